//! Leases for parts (volume instances) that have a second copy (a replica on another node, the secondary). A container
//! that uses such a part runs only while a manager or the secondary responds to this node.
//!
//! *Flow*: the managers specify which copies have a lease. The first heartbeat that a manager or the secondary
//! acknowledges *arms* the lease, which creates the copy's lease file for the shims to read. Later heartbeats renew the
//! lease. After [`LEASE_STOP_MS`] without an acknowledgement, task supervisors stop their containers. After
//! [`LEASE_KILL_MS`] the shims kill them.
//!
//! *Guarantees*: a lease counts from the time when the heartbeat was *sent*, so it never expires later on this node
//! than the responder assumes. The files are in memory, so no call in this module waits for a disk.
//!
//! *On failure*: a restarted worker resumes from the files. A reboot clears them, so no container with a btrfs copy
//! starts before the managers have specified whether the copy has a lease. The disk may also have been rolled back, so the
//! container waits until the primary has compared its data with the second copy's.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use cluster_daemon::lock;
use cluster_model::volume::PartCopy;
use cluster_model::volume::copies::{LEASE_KILL_MS, LEASE_STOP_MS};
use cluster_pb::dispatcher::v1 as pb;
use cluster_runtime::lease::BootInstant;
use cluster_runtime::{Lease, lease as file};
use tokio::sync::Notify;

use super::reports::has_been_synced;
use crate::orders::{AssignedVolume, copy_from_pb};

/// Maximum age of a heartbeat that may arm a lease. A lease counts from its heartbeat, so an older heartbeat would
/// create a nearly expired lease, which would stop a container that is already running.
const MAX_ARMING_AGE_MS: u64 = LEASE_STOP_MS / 3;
/// For this long after a renewal that came too late to prevent the kill, a container's death is still attributed to the
/// expired lease.
const KILL_ATTRIBUTION_WINDOW_MS: u64 = 5_000;

pub struct VolumeLeases {
    dir: PathBuf,
    state: Mutex<LeaseState>,
    /// Notified when a blocked container may have become able to start, and when the worker begins to shut down.
    pub changed: Notify,
}

#[derive(Default)]
struct LeaseState {
    /// The lease files that the managers request, or `None` until this process has received work orders.
    desired: Option<BTreeSet<PathBuf>>,
    /// The lease files of the copies that may be older than their second copies, by the operation id of the replication.
    unverified: BTreeMap<u64, PathBuf>,
    /// The lease files that exist.
    armed: BTreeMap<PathBuf, ArmedLease>,
    /// When the newest acknowledged heartbeat was sent.
    last_heartbeat: Option<BootInstant>,
    /// Number of consecutive failed writes of lease files.
    write_failures: u32,
    /// The worker is about to stop for longer than a lease lasts.
    is_shutting_down: bool,
}

struct ArmedLease {
    /// The renewal time that the lease file contains.
    renewed_at: BootInstant,
    /// This process has renewed the lease itself. A file that was only loaded may be from another boot.
    is_confirmed: bool,
    /// When the lease was last renewed after the shims' kill deadline had passed.
    late_renewal_at: Option<BootInstant>,
}

impl VolumeLeases {
    /// Loads the lease files that an earlier worker process wrote.
    pub fn load(dir: PathBuf) -> Self {
        let files = fs::read_dir(&dir).into_iter().flatten().flatten();
        let armed = files.map(|entry| entry.path()).filter_map(|path| {
            let renewed_at = BootInstant::ago(file::age_ms(&path)?);
            Some((path, ArmedLease { renewed_at, is_confirmed: false, late_renewal_at: None }))
        });
        let state = LeaseState { armed: armed.collect(), ..LeaseState::default() };
        Self { dir, state: Mutex::new(state), changed: Notify::new() }
    }

    /// Arms the requested leases, now or at the next acknowledgement, and removes all other leases.
    pub fn set_desired(&self, work: &pb::VolumeWork) {
        let leased = work.ship.iter().filter(|part| part.leased);
        let copies = leased.filter_map(|part| copy_from_pb(part.from.clone()?).ok());
        let desired: BTreeSet<PathBuf> = copies.map(|copy| self.lease_file(&copy)).collect();
        let mut state = lock(&self.state);
        state.armed.retain(|path, _| desired.contains(path) || !remove_lease_file(path));
        if state.desired.replace(desired).is_none() {
            let synced = work.ship.iter().filter(|part| has_been_synced(part));
            let files = synced.filter_map(|part| {
                Some((part.ticket, self.lease_file(&copy_from_pb(part.from.clone()?).ok()?)))
            });
            state.unverified = files.collect();
        }
        state.unverified.retain(|id, _| work.ship.iter().any(|part| part.ticket == *id));
        state.renew_all();
        self.changed.notify_waiters();
    }

    /// Sets whether containers must wait, because the copy is or may be older than its second copy.
    pub(super) fn set_unverified(&self, operation_id: u64, copy: &PartCopy, is_unverified: bool) {
        let mut state = lock(&self.state);
        if is_unverified {
            state.unverified.insert(operation_id, self.lease_file(copy));
        } else if state.unverified.remove(&operation_id).is_some() {
            self.changed.notify_waiters();
        }
    }

    /// Renews all leases, because a manager has acknowledged the heartbeat that was sent at `sent`.
    pub fn renew_all(&self, sent: BootInstant) {
        let mut state = lock(&self.state);
        state.last_heartbeat = state.last_heartbeat.max(Some(sent));
        state.renew_all();
        self.changed.notify_waiters();
    }

    /// Renews one lease, because the secondary has acknowledged the heartbeat that was sent at `sent`.
    pub fn renew(&self, copy: &PartCopy, sent: BootInstant) {
        let (path, mut state) = (self.lease_file(copy), lock(&self.state));
        if state.desired.as_ref().is_some_and(|desired| desired.contains(&path)) {
            state.renew(path, sent);
            self.changed.notify_waiters();
        }
    }

    /// Makes supervisors stop all tasks with a lease, and start no new ones. Renewals continue, so that shims do not
    /// kill these tasks during their grace periods.
    pub fn begin_shutdown(&self) {
        lock(&self.state).is_shutting_down = true;
        self.changed.notify_waiters();
    }

    pub fn is_worker_stopping(&self) -> bool {
        lock(&self.state).is_shutting_down
    }

    pub fn armed_count(&self) -> usize {
        lock(&self.state).armed.len()
    }

    /// Returns whether a task must stop because of [`Self::begin_shutdown`].
    pub fn must_stop_for_shutdown(&self, lease: &Lease) -> bool {
        let state = lock(&self.state);
        let is_leased = |path| state.desired.as_ref().is_some_and(|desired| desired.contains(path));
        state.is_shutting_down && lease.files.iter().any(is_leased)
    }

    /// Returns whether the lease is enforced: without renewals, the copy's containers are killed even if this process
    /// dies.
    pub fn is_armed(&self, copy: &PartCopy) -> bool {
        lock(&self.state).armed.contains_key(&self.lease_file(copy))
    }

    /// Returns the lease to create a task's container with. It covers all btrfs copies, because each may become leased
    /// while the container runs.
    pub fn for_task(&self, volumes: &[AssignedVolume]) -> Option<Lease> {
        let on_btrfs = volumes.iter().filter(|volume| volume.btrfs);
        let files: Vec<_> =
            on_btrfs.filter_map(|volume| Some(self.lease_file(volume.copy.as_ref()?))).collect();
        (!files.is_empty()).then_some(Lease { files, kill_after_ms: LEASE_KILL_MS })
    }

    /// Returns whether a container with this lease may be created or started.
    pub fn allows_start(&self, lease: &Lease) -> bool {
        let state = lock(&self.state);
        let Some(desired) = &state.desired else { return false };
        lease.files.iter().all(|path| match state.armed.get(path) {
            _ if state.unverified.values().any(|unverified| unverified == path) => false,
            Some(armed) => armed.is_confirmed && armed.renewed_at.elapsed_ms() < LEASE_STOP_MS,
            None => !desired.contains(path),
        })
    }

    /// Returns the time since the lease was last renewed, or 0 while it is not armed.
    pub fn ms_since_renewal(&self, lease: &Lease) -> u64 {
        let state = lock(&self.state);
        let armed = lease.files.iter().filter_map(|path| state.armed.get(path));
        armed.map(|armed| armed.renewed_at.elapsed_ms()).max().unwrap_or(0)
    }

    /// Returns whether shims are killing the containers of this lease, or were until a moment ago.
    pub fn has_recently_expired(&self, lease: &Lease) -> bool {
        let state = lock(&self.state);
        lease.files.iter().filter_map(|path| state.armed.get(path)).any(|armed| {
            armed.renewed_at.elapsed_ms() >= LEASE_KILL_MS
                || armed
                    .late_renewal_at
                    .is_some_and(|at| at.elapsed_ms() < KILL_ATTRIBUTION_WINDOW_MS)
        })
    }

    /// Returns the path of a copy's lease file. The name must stay stable, because the shims of running containers use
    /// it.
    fn lease_file(&self, copy: &PartCopy) -> PathBuf {
        let PartCopy { volume, volume_id, part, epoch } = copy;
        // The name is included, because volumes that one command creates have the same id.
        self.dir.join(format!("{volume}-{volume_id}-{part}-{epoch}"))
    }
}

impl LeaseState {
    fn renew_all(&mut self) {
        let Some(sent) = self.last_heartbeat else { return };
        let paths: Vec<PathBuf> = match &self.desired {
            Some(desired) => desired.iter().cloned().collect(),
            None => self.armed.keys().cloned().collect(),
        };
        paths.into_iter().for_each(|path| self.renew(path, sent));
    }

    fn renew(&mut self, path: PathBuf, sent: BootInstant) {
        let late_renewal_at = match self.armed.get(&path) {
            Some(armed) if armed.is_confirmed && armed.renewed_at >= sent => return,
            Some(armed) if armed.renewed_at.elapsed_ms() >= LEASE_KILL_MS => {
                Some(BootInstant::now())
            }
            Some(armed) => armed.late_renewal_at,
            None if sent.elapsed_ms() > MAX_ARMING_AGE_MS => return,
            None => None,
        };
        match file::write(&path, sent.since_boot_ms()) {
            Ok(()) => {
                self.write_failures = 0;
                self.armed.insert(
                    path,
                    ArmedLease { renewed_at: sent, is_confirmed: true, late_renewal_at },
                );
            }
            Err(error) => {
                self.write_failures = self.write_failures.saturating_add(1);
                // The warning is rate-limited, because a full directory would trigger it at every heartbeat.
                if self.write_failures.is_power_of_two() {
                    let file = path.display();
                    tracing::warn!(%error, %file, "failed to renew a lease; its tasks will stop");
                }
            }
        }
    }
}

/// Removes a lease file, and returns whether it is gone.
fn remove_lease_file(path: &Path) -> bool {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            let file = path.display();
            tracing::warn!(%error, %file, "failed to remove a lease; its tasks will stop");
            false
        }
        _ => true,
    }
}

#[cfg(test)]
mod tests;
