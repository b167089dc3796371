//! Backups of copies, their checks, and restores from them, with restic.
//!
//! *Flow*: [`run`] starts what the managers name, and reports how it ended. Backups and checks take turns; what a
//! stopped task waits for does not. Work that is no longer named ends at its next step, and restic at once.
//! *On failure* of this worker restic dies with it and the work is done again, but for what the [`journal`] forbids.

mod check;
mod cleanup;
mod command;
mod create;
mod damage;
pub mod error;
pub mod isolation;
mod journal;
mod ownership;
mod restore;
pub(crate) mod revert;
mod sets;
pub mod snapshots;
mod source;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use cluster_daemon::chain;
use cluster_model::volume::backup_hosts::{is_of_other_cluster, is_same_or_ancestor};
use cluster_model::volume::backups::Method;
use cluster_pb::control::v1::Backup;
use cluster_pb::dispatcher::v1 as pb;
use cluster_pb::dispatcher::v1::back_up_part::Work;
use cluster_pb::dispatcher::v1::restore_part::Source;
use cluster_restic::{Repository, Snapshot, Target};
use cluster_wire::backups::SET_ASIDE;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use self::error::{BackupError, error_message};
use crate::node::LocalNode;
use crate::orders::named;
use crate::storage::file_systems::Form;
use crate::storage::mount_refs::Claim;
use crate::unwind::blocking;
use crate::volumes::{Volumes, names};

/// What a dump is called in its snapshot.
const DUMP: &str = "dump";
/// Each may take as much memory as a backup.
const URGENT_MAX: usize = 4;
const TIDYING: Duration = Duration::from_secs(600);

/// One piece of work.
struct Job {
    volumes: Arc<Volumes>,
    ticket: u64,
    /// The tickets of the other members of a backup set. The work ends if any of them is called off.
    partners: Vec<u64>,
}

enum Order {
    BackUp(pb::BackUpPart),
    Restore(Box<pb::RestorePart>, pb::FromBackup),
}

/// Does what is wanted. Does not end.
pub async fn run(volumes: Arc<Volumes>) {
    tokio::join!(run_jobs(volumes.clone()), isolation::run(&volumes));
}

async fn run_jobs(volumes: Arc<Volumes>) {
    let mut wanted = volumes.wanted.subscribe();
    wanted.mark_changed();
    let (routine, urgent) = (Arc::new(Semaphore::new(1)), Arc::new(Semaphore::new(URGENT_MAX)));
    let mut running = JoinSet::new();
    let mut tickets: BTreeMap<tokio::task::Id, Vec<u64>> = BTreeMap::new();
    let mut tidying = tokio::time::interval(TIDYING);
    loop {
        tokio::select! {
            biased;
            _ = tidying.tick() => {
                let (volumes, busy) = (volumes.clone(), tickets.values().flatten().copied().collect::<Vec<_>>());
                if let Err(error) = blocking(move || cleanup::tidy(&volumes, &busy)).await {
                    tracing::warn!(error = chain(&error), "what a backup left behind stays for now");
                }
            }
            Some(ended) = running.join_next_with_id(), if !running.is_empty() => {
                let task = ended.as_ref().map_or_else(|error| error.id(), |(task, _)| *task);
                let Some(own) = tickets.remove(&task) else { continue };
                for finished in ended.map_or_else(|error| end_all(&own, &chain(&error)), |(_, finished)| finished) {
                    volumes.finish(finished);
                }
            }
            _ = wanted.changed() => {}
        }
        let (orders, sets) = {
            let work = wanted.borrow_and_update();
            (orders(&work), sets::orders(&work))
        };
        for (ticket, order) in orders {
            if tickets.values().any(|busy| busy.contains(&ticket)) || volumes.is_finished(ticket) {
                continue;
            }
            let is_routine = matches!(&order, Order::BackUp(item) if !item.stopped);
            let turns = if is_routine { routine.clone() } else { urgent.clone() };
            let job = Job { volumes: volumes.clone(), ticket, partners: Vec::new() };
            let work = async move { Vec::from_iter(Box::pin(job.carry_out(order, &turns)).await) };
            tickets.insert(running.spawn(work).id(), vec![ticket]);
        }
        for items in sets {
            let own: Vec<u64> = items.iter().map(|item| item.ticket).collect();
            let Some((&ticket, partners)) = own.split_first() else { continue };
            let is_running = tickets.values().flatten().any(|busy| own.contains(busy));
            if is_running || own.iter().all(|ticket| volumes.is_finished(*ticket)) {
                continue;
            }
            let is_routine = items.iter().all(|item| !item.stopped);
            let turns = if is_routine { routine.clone() } else { urgent.clone() };
            let job = Job { volumes: volumes.clone(), ticket, partners: partners.to_vec() };
            let work = async move { Box::pin(job.carry_out_set(&items, &turns)).await };
            tickets.insert(running.spawn(work).id(), own);
        }
    }
}

/// Reports the same end for each ticket, without a backup. An empty error means success.
fn end_all(tickets: &[u64], error: &str) -> Vec<pb::FinishedWork> {
    let end = |&ticket: &u64| pb::FinishedWork { ticket, error: error.to_owned(), backup: None };
    tickets.iter().map(end).collect()
}

fn orders(work: &pb::VolumeWork) -> Vec<(u64, Order)> {
    let backups = work.back_up.iter().filter(|item| item.set.is_empty());
    let backups = backups.map(|item| (item.ticket, Order::BackUp(item.clone())));
    let restores = work.restore.iter().filter_map(|item| match &item.source {
        Some(Source::Backup(from)) => {
            Some((item.ticket, Order::Restore(Box::new(item.clone()), from.clone())))
        }
        _ => None,
    });
    backups.chain(restores).collect()
}

impl Job {
    /// None: nobody asks any more.
    async fn carry_out(&self, order: Order, turns: &Semaphore) -> Option<pb::FinishedWork> {
        let _turn =
            self.while_wanted(async { Ok::<_, BackupError>(turns.acquire().await) }).await.ok()?;
        let mut backup = None;
        let (work, copy, outcome) = match &order {
            Order::BackUp(item) => match Work::try_from(item.work) {
                Ok(Work::Backup) => ("backup", &item.from, self.back_up(item, &mut backup).await),
                Ok(Work::Check) => ("check", &item.from, self.check(item).await),
                Ok(Work::Verify) => ("verify", &item.from, self.verify(item).await),
                Ok(Work::Open) => ("open", &item.from, Box::pin(self.open(item)).await.map(drop)),
                Err(_) => ("unknown", &item.from, Err(BackupError::UnknownWork)),
            },
            Order::Restore(item, from) => ("restore", &item.to, self.restore(item, from).await),
        };
        let pb::PartCopy { volume, part, .. } =
            copy.clone().and_then(|stored| stored.copy).unwrap_or_default();
        if !names(&self.volumes.wanted.borrow(), self.ticket) {
            tracing::info!(work, volume, part, "work on backups was called off");
            return None;
        }
        match &outcome {
            Ok(()) => tracing::info!(work, volume, part, "work on backups is done"),
            Err(error) => tracing::warn!(work, volume, part, %error, "work on backups failed"),
        }
        Some(pb::FinishedWork { ticket: self.ticket, error: error_message(outcome), backup })
    }

    /// For steps that are safe to stop waiting for.
    async fn while_wanted<T, E: Into<BackupError>>(
        &self,
        step: impl Future<Output = Result<T, E>>,
    ) -> Result<T, BackupError> {
        let mut wanted = self.volumes.wanted.subscribe();
        tokio::select! {
            biased;
            _ = wanted.wait_for(|work| !self.is_wanted(work)) => Err(BackupError::Cancelled),
            done = Box::pin(step) => done.map_err(Into::into),
        }
    }

    fn is_wanted(&self, work: &pb::VolumeWork) -> bool {
        names(work, self.ticket) && self.partners.iter().all(|ticket| names(work, *ticket))
    }

    fn claim(&self, stored: Option<&pb::StoredCopy>) -> Result<(Arc<Claim>, Form), BackupError> {
        let pb::StoredCopy { copy, size_bytes, btrfs } = stored.cloned().unwrap_or_default();
        let copy = named(&copy)?;
        let claim = self.volumes.claims.claim(self.volumes.node.data.part(&copy), self.ticket);
        Ok((Arc::new(claim), Form { size_bytes, btrfs }))
    }
}

/// Also returns the host name of the volume's backups.
fn repository<'a>(
    node: &LocalNode,
    given: Option<&'a pb::Repository>,
) -> Result<(Repository, &'a str), BackupError> {
    let given = given.ok_or(BackupError::NoRepository)?;
    let target = Target::new(&given.address, &given.credentials)?;
    // Backups may be written where containers may write.
    if let Some(path) = target.path().filter(|_| !node.allowed_binds.is_empty()) {
        let there = path.ancestors().find_map(|path| path.canonicalize().ok()).unwrap_or_default();
        let climbs = path.components().any(|part| part == std::path::Component::ParentDir);
        if climbs || !node.allowed_binds.iter().any(|folder| there.starts_with(folder)) {
            return Err(BackupError::PathNotAllowed {
                path: path.to_owned(),
                node: node.name.clone(),
            });
        }
    }
    let repository =
        Repository::new(target, &given.password).with_bandwidth_limit(node.backup_bandwidth_kib);
    Ok((repository.working_in(node.data.backups()), &given.host))
}

/// Returns the backups of every host, the oldest first, and the ids of those that another cluster made.
pub async fn list(
    node: &LocalNode,
    given: &pb::Repository,
) -> Result<(Vec<Backup>, Vec<String>), BackupError> {
    let repository = repository(node, Some(given))?.0;
    ownership::share_keys(&repository).await;
    let snapshots = match repository.snapshots().await {
        Err(cluster_restic::Error::Missing { .. }) => Vec::new(),
        listed => listed?,
    };
    let foreign = snapshots.iter().filter(|it| is_of_other_cluster(&it.host, &given.host));
    let foreign = foreign.map(|snapshot| snapshot.id.clone()).collect();
    let ours = snapshots.into_iter().filter(|snapshot| snapshot.method.parse::<Method>().is_ok());
    let backup = |Snapshot { id, at_ms, bytes, method, is_set_aside, set, .. }| Backup {
        id,
        at_ms,
        bytes,
        method: if is_set_aside { SET_ASIDE.to_owned() } else { method },
        set,
    };
    Ok((ours.map(backup).collect(), foreign))
}

/// The backup of this id; without one, the newest of the host, including those from before a recovery.
async fn find(
    repository: &Repository,
    host: &str,
    id: &str,
) -> Result<(Snapshot, Method), BackupError> {
    let is_it = |snapshot: &Snapshot| match id {
        "" => is_same_or_ancestor(&snapshot.host, host) && !snapshot.is_set_aside,
        id => snapshot.is_named(id),
    };
    let snapshots = repository.snapshots().await?;
    let mut found = snapshots.into_iter().rev().filter(is_it);
    let found = found.find_map(|snapshot| Some((snapshot.clone(), snapshot.method.parse().ok()?)));
    let address = repository.target().address().to_string();
    found.ok_or_else(|| BackupError::NotFound { id: id.to_owned(), address })
}
