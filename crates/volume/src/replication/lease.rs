//! Leases of parts with a second copy: a container that has such a part runs only while somebody answers this node.
//!
//! *Flow*: the managers say which copies have one. It is armed, and then renewed, by each heartbeat that a manager
//! acknowledges and each answer of the second copy's worker. After [`LEASE_STOP_MS`] without either, supervisors stop
//! their containers; after [`LEASE_KILL_MS`] the shims kill them, which read one file for each copy.
//! *Guarantees*: what counts is when the question was *sent*, so a lease never ends later here than for those who
//! answered. The files are in memory, and no call here waits for a disk.
//! *On failure*: a restarted worker goes on from the files. After a reboot there are none, so no container of a copy on
//! btrfs begins before the managers have said whether it has a lease.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use cluster_daemon::lock;
use cluster_model::volume::PartCopy;
use cluster_model::volume::copies::{LEASE_KILL_MS, LEASE_STOP_MS};
use cluster_pb::dispatcher::v1 as pb;
use cluster_runtime::lease::Moment;
use cluster_runtime::{Lease, lease as file};
use tokio::sync::Notify;

use crate::orders::{GivenVolume, copy_from_pb};

/// Only a younger answer arms a lease: the container runs already, and an old answer would end it.
const ARMING_AGE_MS: u64 = LEASE_STOP_MS / 3;
/// A shim's kill is put down to a lease that was renewed just afterwards, if it is seen within this.
const BLAMED_MS: u64 = 5_000;

pub struct Leases {
    folder: PathBuf,
    known: Mutex<Known>,
    /// Notified when a container may be allowed to begin that was not, and on release.
    pub news: Notify,
}

#[derive(Default)]
struct Known {
    /// The files that managers ask for. None: no manager has told this process.
    wanted: Option<BTreeSet<PathBuf>>,
    /// The files that are there.
    armed: BTreeMap<PathBuf, Armed>,
    /// When the newest acknowledged heartbeat was sent.
    heard: Option<Moment>,
    /// Writes that failed in a row.
    failures: u32,
    /// The worker is about to stop for longer than a lease.
    is_released: bool,
}

struct Armed {
    /// As in the file.
    renewed: Moment,
    /// This process had an answer. A file alone may be of another boot.
    is_confirmed: bool,
    /// When it was last renewed too late for the shims.
    revived: Option<Moment>,
}

impl Leases {
    /// Goes on from what an earlier process wrote.
    pub fn load(folder: PathBuf) -> Self {
        let files = fs::read_dir(&folder).into_iter().flatten().flatten();
        let armed = files.map(|entry| entry.path()).filter_map(|path| {
            let renewed = Moment::ago(file::age_ms(&path)?);
            Some((path, Armed { renewed, is_confirmed: false, revived: None }))
        });
        let known = Known { armed: armed.collect(), ..Known::default() };
        Self { folder, known: Mutex::new(known), news: Notify::new() }
    }

    /// Arms the leases that the managers ask for, or has the next answer do so, and lifts all others.
    pub fn follow(&self, work: &pb::VolumeWork) {
        let leased = work.ship.iter().filter(|part| part.leased);
        let copies = leased.filter_map(|part| copy_from_pb(part.from.clone()?).ok());
        let wanted: BTreeSet<PathBuf> = copies.map(|copy| self.file(&copy)).collect();
        let mut known = lock(&self.known);
        known.armed.retain(|path, _| wanted.contains(path) || !lift(path));
        known.wanted = Some(wanted);
        known.renew_all();
        self.news.notify_waiters();
    }

    /// A manager has acknowledged the heartbeat that was sent at this moment.
    pub fn renew_all(&self, sent: Moment) {
        let mut known = lock(&self.known);
        known.heard = known.heard.max(Some(sent));
        known.renew_all();
        self.news.notify_waiters();
    }

    /// The worker with the second copy has answered what was sent at this moment.
    pub fn renew(&self, copy: &PartCopy, sent: Moment) {
        let (path, mut known) = (self.file(copy), lock(&self.known));
        if known.wanted.as_ref().is_some_and(|wanted| wanted.contains(&path)) {
            known.renew(path, sent);
            self.news.notify_waiters();
        }
    }

    /// Makes supervisors stop all tasks with a lease, and start no others. Renewals go on, so that shims do not kill these
    /// tasks during their grace periods.
    pub fn release(&self) {
        lock(&self.known).is_released = true;
        self.news.notify_waiters();
    }

    pub fn is_worker_stopping(&self) -> bool {
        lock(&self.known).is_released
    }

    pub fn armed_count(&self) -> usize {
        lock(&self.known).armed.len()
    }

    /// Whether a task must stop because of [`Self::release`].
    pub fn is_released(&self, lease: &Lease) -> bool {
        let known = lock(&self.known);
        let is_leased = |path| known.wanted.as_ref().is_some_and(|wanted| wanted.contains(path));
        known.is_released && lease.files.iter().any(is_leased)
    }

    /// Containers that have the copy end when nobody answers, whatever becomes of this process.
    pub fn is_armed(&self, copy: &PartCopy) -> bool {
        lock(&self.known).armed.contains_key(&self.file(copy))
    }

    /// What the task's container is made with: any of its copies on btrfs may get a lease while it runs.
    pub fn of_task(&self, volumes: &[GivenVolume]) -> Option<Lease> {
        let on_btrfs = volumes.iter().filter(|volume| volume.btrfs);
        let files: Vec<_> = on_btrfs.filter_map(|it| Some(self.file(it.copy.as_ref()?))).collect();
        (!files.is_empty()).then_some(Lease { files, kill_after_ms: LEASE_KILL_MS })
    }

    /// A container may be made or started.
    pub fn lets_begin(&self, lease: &Lease) -> bool {
        let known = lock(&self.known);
        let Some(wanted) = &known.wanted else { return false };
        lease.files.iter().all(|path| match known.armed.get(path) {
            Some(armed) => armed.is_confirmed && armed.renewed.elapsed_ms() < LEASE_STOP_MS,
            None => !wanted.contains(path),
        })
    }

    /// The time without an answer; 0 while it is not armed.
    pub fn silence_ms(&self, lease: &Lease) -> u64 {
        let known = lock(&self.known);
        let armed = lease.files.iter().filter_map(|path| known.armed.get(path));
        armed.map(|armed| armed.renewed.elapsed_ms()).max().unwrap_or(0)
    }

    /// Shims kill its containers, or did so until a moment ago.
    pub fn has_killed(&self, lease: &Lease) -> bool {
        let known = lock(&self.known);
        lease.files.iter().filter_map(|path| known.armed.get(path)).any(|armed| {
            armed.renewed.elapsed_ms() >= LEASE_KILL_MS
                || armed.revived.is_some_and(|at| at.elapsed_ms() < BLAMED_MS)
        })
    }

    /// Shims of running containers know this name.
    fn file(&self, copy: &PartCopy) -> PathBuf {
        let PartCopy { volume, volume_id, part, epoch } = copy;
        // Volumes that one command makes have the same id.
        self.folder.join(format!("{volume}-{volume_id}-{part}-{epoch}"))
    }
}

impl Known {
    fn renew_all(&mut self) {
        let Some(sent) = self.heard else { return };
        let paths: Vec<PathBuf> = match &self.wanted {
            Some(wanted) => wanted.iter().cloned().collect(),
            None => self.armed.keys().cloned().collect(),
        };
        paths.into_iter().for_each(|path| self.renew(path, sent));
    }

    fn renew(&mut self, path: PathBuf, sent: Moment) {
        let revived = match self.armed.get(&path) {
            Some(armed) if armed.is_confirmed && armed.renewed >= sent => return,
            Some(armed) if armed.renewed.elapsed_ms() >= LEASE_KILL_MS => Some(Moment::now()),
            Some(armed) => armed.revived,
            None if sent.elapsed_ms() > ARMING_AGE_MS => return,
            None => None,
        };
        match file::write(&path, sent.since_boot_ms()) {
            Ok(()) => {
                self.failures = 0;
                self.armed.insert(path, Armed { renewed: sent, is_confirmed: true, revived });
            }
            Err(error) => {
                self.failures = self.failures.saturating_add(1);
                // Not at each heartbeat for as long as the folder is full.
                if self.failures.is_power_of_two() {
                    let file = path.display();
                    tracing::warn!(%error, %file, "a lease is not renewed; its tasks will stop");
                }
            }
        }
    }
}

/// Returns whether the file is gone.
fn lift(path: &Path) -> bool {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            let file = path.display();
            tracing::warn!(%error, %file, "a lease cannot be lifted; its tasks will stop");
            false
        }
        _ => true,
    }
}

#[cfg(test)]
mod tests;
