//! The shared state of a node's volumes: the managers' work orders, and the results to report.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use cluster_daemon::lock;
use cluster_pb::dispatcher::v1 as pb;
use tokio::sync::{Notify, watch};

use crate::backup::isolation::Isolation;
use crate::backup::snapshots::{self, Snapshots};
use crate::node::LocalNode;
use crate::replication::findings::Findings;
use crate::replication::lease::Leases;
use crate::storage::attachments::Holds;
use crate::storage::file_systems::Form;
use crate::storage::image_files;
use crate::storage::mount_refs::{Claim, Claims};
use crate::storage::subvolumes::Subvolumes;
use crate::unwind::blocking;

const BEGUN_MAX: usize = 1_000;

/// Shared by sessions, supervisors and [`crate::work::run`].
pub struct Volumes {
    pub node: LocalNode,
    pub wanted: watch::Sender<pb::VolumeWork>,
    pub(crate) done: Mutex<Done>,
    /// There is something to report to the managers.
    pub news: Notify,
    pub holds: Holds,
    pub claims: Claims,
    pub findings: Findings,
    pub leases: Leases,
    pub(crate) snapshots: Snapshots,
    pub(crate) isolation: Isolation,
    /// Held while containers are frozen. A shim tracks one freeze, but second copies and backups share a task.
    pub(crate) freezing: tokio::sync::Mutex<()>,
}

impl Volumes {
    pub fn new(node: LocalNode) -> Self {
        let (wanted, orders) = watch::channel(pb::VolumeWork::default());
        Self {
            leases: Leases::load(node.data.leases()),
            node,
            wanted,
            isolation: Isolation::new(orders),
            done: Mutex::default(),
            news: Notify::new(),
            holds: Holds::default(),
            claims: Claims::default(),
            snapshots: Snapshots::default(),
            findings: Findings::default(),
            freezing: tokio::sync::Mutex::default(),
        }
    }

    /// Of a copy on btrfs.
    pub fn subvolumes(&self, copy: &Path) -> Subvolumes {
        Subvolumes::new(&self.node.file_systems, copy)
    }

    /// Returns the data directory of a copy, which stays mounted as long as the claim exists.
    pub(crate) async fn open(&self, claim: &Arc<Claim>, form: Form) -> io::Result<PathBuf> {
        let (file_systems, claim) = (self.node.file_systems.clone(), claim.clone());
        blocking(move || image_files::open(&file_systems, &claim, form)).await
    }
}

/// By what it was asked for with.
#[derive(Default)]
pub(crate) struct Done {
    /// With what went wrong; empty: nothing.
    pub sent: BTreeMap<(u64, bool), String>,
    pub discarded: Vec<pb::PartCopy>,
    /// Tickets of parts that the other node has but for the last changes, the newest last. While tasks of such a
    /// part end nobody asks for it.
    begun: VecDeque<u64>,
    /// Backups, checks and restores, by their tickets.
    finished: BTreeMap<u64, pb::FinishedWork>,
}

impl Done {
    pub fn begin(&mut self, ticket: u64) {
        self.begun.push_back(ticket);
        if self.begun.len() > BEGUN_MAX {
            self.begun.pop_front();
        }
    }
}

impl Volumes {
    /// Takes the managers' list.
    pub fn follow(&self, work: pb::VolumeWork) {
        self.leases.follow(&work);
        let mut done = lock(&self.done);
        done.discarded.retain(|copy| work.discard.contains(copy));
        let asked: BTreeSet<(u64, bool)> = work.send.iter().map(key).collect();
        done.sent.retain(|key, _| asked.contains(key));
        done.finished.retain(|ticket, _| names(&work, *ticket));
        drop(done);
        self.wanted.send_replace(work);
        self.news.notify_one();
    }

    /// What was done and is still requested; none if there is nothing to report.
    pub fn report(&self) -> Option<pb::VolumeReport> {
        let snapshots = snapshots::report(self);
        let (shipped, ready) = self.findings.report(&self.wanted.borrow());
        let done = lock(&self.done);
        let copied = done.sent.iter().map(|((ticket, last), error)| {
            let (ticket, last, error) = (*ticket, *last, error.clone());
            pb::CopiedPart { ticket, last, error }
        });
        let report = pb::VolumeReport {
            snapshots,
            copied: copied.collect(),
            discarded: done.discarded.clone(),
            finished: done.finished.values().cloned().collect(),
            shipped,
            ready,
        };
        (report != pb::VolumeReport::default()).then_some(report)
    }

    /// It is reported for as long as the managers name its ticket.
    pub fn finish(&self, finished: pb::FinishedWork) {
        if names(&self.wanted.borrow(), finished.ticket) {
            lock(&self.done).finished.insert(finished.ticket, finished);
            self.news.notify_one();
        }
    }

    pub fn is_finished(&self, ticket: u64) -> bool {
        lock(&self.done).finished.contains_key(&ticket)
    }

    /// Whether the other node has an earlier copy of this.
    pub fn has_begun(&self, item: &pb::SendPart) -> bool {
        lock(&self.done).begun.contains(&item.ticket)
    }

    pub(crate) fn is_done(&self, item: &pb::SendPart) -> bool {
        lock(&self.done).sent.contains_key(&key(item))
    }
}

/// Whether a backup, check or restore has this ticket.
pub fn names(work: &pb::VolumeWork, ticket: u64) -> bool {
    work.back_up.iter().any(|item| item.ticket == ticket)
        || work.restore.iter().any(|item| item.ticket == ticket)
}

pub(crate) fn key(item: &pb::SendPart) -> (u64, bool) {
    (item.ticket, item.last)
}
