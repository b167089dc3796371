//! Manages the base snapshots that a primary keeps for incremental sends, and the disk space that they use. A *round*
//! is one replicated snapshot. A *copy* is a volume's data on one node, and is identified by its *epoch*.
//!
//! For each destination node, the primary keeps the last round that both sides have, as the base of the next
//! incremental send. A round pins the blocks that the task has overwritten since. If the volume is
//! [nearly full](FileSystemSpace::is_nearly_full) and the free space has halved since the base was created, all rounds are deleted and the next send is a full
//! one. A nearly full volume whose free space does not shrink keeps its base.
//!
//! A volume with no free space at all never keeps a base, although its free space cannot shrink any further. A base
//! would harm the task in two ways. It would pin the space of deleted files. It would also make overwrites fail:
//! volumes are mounted with `nodatacow`, so a task can overwrite its files in a full volume, but only while no snapshot
//! shares their blocks.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cluster_daemon::lock;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior};

use super::Primaries;
use super::round::OutgoingPart;
use crate::orders::decode_required_copy;
use crate::replication::protocol::{SnapshotId, is_btrfs_error};
use crate::storage::file_systems::FileSystemSpace;
use crate::storage::subvolumes::{CopySubvolumes, SubvolumeKind};
use crate::unwind::blocking;

/// Interval between checks of a volume's free space.
const SPACE_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Replaces [`SPACE_POLL_INTERVAL`] while this node has no copy to check.
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// After a base was evicted to free space, no round runs for this long, so that the task can use the space. It is well
/// below the default `max-loss`, so that a small volume's copy does not become late.
const EVICTION_COOLDOWN: Duration = Duration::from_secs(10);
/// Lifetime of an unused base. It covers the time between the transfers of a volume move, or until a former primary is
/// synced again.
const UNUSED_BASE_TTL: Duration = Duration::from_secs(3600);
/// Placeholder epoch for rounds that were found on disk and whose destination is unknown.
const UNKNOWN_EPOCH: u64 = 0;
/// Number of btrfs failures after which a full send replaces the incremental one. The same incremental stream would
/// fail forever: it contains zeros for new holes, which may not fit, and some kernels have bugs with certain renames.
const MAX_INCREMENTAL_FAILURES: u32 = 3;

/// All bases, keyed by copy directory and then by the epoch of the destination copy.
#[derive(Default)]
pub struct BaseRegistry(Mutex<BTreeMap<PathBuf, BTreeMap<u64, Arc<IncrementalBase>>>>);

/// The base snapshot for incremental sends of one part to one destination.
pub struct IncrementalBase {
    /// Serializes rounds, because moving the volume to its secondary's node shares this base with regular replication.
    pub round_lock: tokio::sync::Mutex<()>,
    state: Mutex<BaseState>,
    /// When the base was last evicted to free space.
    evicted_at: watch::Sender<Option<Instant>>,
}

struct BaseState {
    /// The newest round that both nodes have.
    common_round: Option<u64>,
    /// The round that was sent last. The secondary may have it even without having confirmed it.
    sent_round: Option<u64>,
    /// The first round that this process created for the destination.
    first_round: Option<u64>,
    /// The secondary has not listed its rounds yet, so any round from before this process started may be the common
    /// one.
    awaits_listing: bool,
    /// Free space of the volume when the older of `common_round` and `sent_round` was created.
    free_bytes: Option<u64>,
    used_at: Instant,
    /// Number of btrfs failures since the last successful round.
    failures: u32,
}

impl BaseRegistry {
    pub(super) fn for_part(&self, part: &OutgoingPart) -> Arc<IncrementalBase> {
        let base = self.get_or_create(&part.copy_dir, part.to.epoch);
        lock(&base.state).used_at = Instant::now();
        base
    }

    fn get_or_create(&self, copy_dir: &Path, epoch: u64) -> Arc<IncrementalBase> {
        let new_base = || {
            let state = BaseState {
                common_round: None,
                sent_round: None,
                first_round: None,
                awaits_listing: epoch != UNKNOWN_EPOCH,
                free_bytes: None,
                used_at: Instant::now(),
                failures: 0,
            };
            let evicted_at = watch::Sender::new(None);
            Arc::new(IncrementalBase {
                round_lock: tokio::sync::Mutex::new(()),
                state: Mutex::new(state),
                evicted_at,
            })
        };
        lock(&self.0)
            .entry(copy_dir.to_owned())
            .or_default()
            .entry(epoch)
            .or_insert_with(new_base)
            .clone()
    }

    fn for_copy(&self, copy_dir: &Path) -> Vec<Arc<IncrementalBase>> {
        lock(&self.0).get(copy_dir).into_iter().flat_map(BTreeMap::values).cloned().collect()
    }

    /// Removes the bases of a copy that have expired. Returns whether any was removed.
    fn remove_unused(&self, copy_dir: &Path) -> bool {
        let mut by_copy = lock(&self.0);
        let Some(bases) = by_copy.get_mut(copy_dir) else { return false };
        let before = bases.len();
        bases.retain(|_, base| {
            base.round_lock.try_lock().is_err()
                || lock(&base.state).used_at.elapsed() < UNUSED_BASE_TTL
        });
        let remaining = bases.len();
        if remaining == 0 {
            by_copy.remove(copy_dir);
        }
        remaining < before
    }
}

impl IncrementalBase {
    pub fn start_round(&self, parent: Option<SnapshotId>, round: u64, space: FileSystemSpace) {
        let mut state = lock(&self.state);
        state.common_round =
            if let Some(SnapshotId::Round(common)) = parent { Some(common) } else { None };
        (state.sent_round, state.awaits_listing) = (Some(round), false);
        state.first_round.get_or_insert(round);
        state.free_bytes = state.common_round.and(state.free_bytes).or(Some(space.free_bytes));
    }

    /// Records that the secondary has the sent round. `space` was measured when that round started.
    pub fn confirm_round(&self, space: FileSystemSpace) {
        let mut state = lock(&self.state);
        (state.common_round, state.free_bytes) = (state.sent_round.take(), Some(space.free_bytes));
        state.failures = 0;
    }

    /// Counts btrfs errors only: a broken connection does not indicate a faulty incremental stream.
    pub fn record_failure(&self, error: &io::Error) {
        if is_btrfs_error(error) {
            let mut state = lock(&self.state);
            state.failures = state.failures.saturating_add(1);
        }
    }

    pub fn needs_full_send(&self) -> bool {
        lock(&self.state).failures >= MAX_INCREMENTAL_FAILURES
    }

    /// Resolves when a round must be aborted to free space for the task. A volume move ignores [`EVICTION_COOLDOWN`],
    /// because a user is waiting for the move.
    pub async fn wait_for_eviction(&self, is_move: bool) -> io::Error {
        let since = Instant::now();
        let is_evicted = |at: &Option<Instant>| {
            at.is_some_and(|at| since <= at || !is_move && since < at + EVICTION_COOLDOWN)
        };
        let _ = self.evicted_at.subscribe().wait_for(is_evicted).await;
        io::Error::other(
            "the volume is nearly full, and its task needs the rest: give it a larger size",
        )
    }

    fn has_rounds(&self) -> bool {
        let state = lock(&self.state);
        state.common_round.or(state.sent_round).is_some()
    }
}

/// Returns whether the bases pin too much space. After a restart, the free space at the creation of the existing rounds
/// is unknown, so the free space at the first check is used in its place.
fn need_eviction(bases: &[Arc<IncrementalBase>], space: FileSystemSpace) -> bool {
    let any_base_has_rounds = bases.iter().any(|base| base.has_rounds());
    bases.iter().filter(|base| base.has_rounds() || !any_base_has_rounds).any(|base| {
        let initial_free = *lock(&base.state).free_bytes.get_or_insert(space.free_bytes);
        space.is_nearly_full() && space.free_bytes <= initial_free / 2
    })
}

/// Filters `rounds` down to the rounds that no base needs or may need.
fn retain_unneeded(rounds: &mut Vec<u64>, bases: &[Arc<IncrementalBase>]) {
    if bases.iter().any(|base| lock(&base.state).awaits_listing) {
        let first = bases.iter().filter_map(|base| lock(&base.state).first_round).min();
        rounds.retain(|round| first.is_some_and(|first| *round >= first));
    }
    for base in bases {
        let state = lock(&base.state);
        rounds.retain(|round| ![state.common_round, state.sent_round].contains(&Some(*round)));
    }
}

impl Primaries {
    /// Periodically evicts bases that pin too much space, and prunes unused bases. Never returns.
    pub(super) async fn maintain_bases(&self) {
        let mut tick = tokio::time::interval(SPACE_POLL_INTERVAL);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (mut checks, mut busy) = (FuturesUnordered::new(), BTreeSet::new());
        loop {
            tokio::select! {
                biased;
                Some(copy_dir) = checks.next() => {
                    busy.remove(&copy_dir);
                }
                _ = tick.tick() => {
                    let sizes = self.volumes.desired.borrow().sizes.clone();
                    let primaries = sizes.iter().filter_map(|part| decode_required_copy(&part.copy).ok());
                    let mut copies: Vec<PathBuf> = lock(&self.bases.0).keys().cloned().collect();
                    copies.extend(primaries.map(|copy_dir| self.volumes.node.dirs.copy_dir(&copy_dir)));
                    if copies.is_empty() {
                        tick.reset_after(IDLE_POLL_INTERVAL);
                    }
                    for copy_dir in copies {
                        if busy.insert(copy_dir.clone()) {
                            checks.push(self.check_copy(copy_dir));
                        }
                    }
                }
            }
        }
    }

    async fn check_copy(&self, copy_dir: PathBuf) -> PathBuf {
        if let Err(error) = self.evict_if_needed(&self.volumes.subvolumes(&copy_dir)).await {
            tracing::debug!(%error, copy = %copy_dir.display(), "failed to check the base snapshots of a copy");
        }
        copy_dir
    }

    async fn evict_if_needed(&self, subvolumes: &CopySubvolumes) -> io::Result<()> {
        let has_removed = self.bases.remove_unused(subvolumes.copy_dir());
        let owned = subvolumes.clone();
        let space = blocking(move || {
            let has_rounds =
                owned.data_path().try_exists()? && !owned.list(SubvolumeKind::Round)?.is_empty();
            has_rounds.then(|| owned.space()).transpose()
        });
        let Some(space) = space.await? else { return Ok(()) };
        let mut bases = self.bases.for_copy(subvolumes.copy_dir());
        if has_removed && bases.is_empty() {
            self.prune(subvolumes).await;
            lock(&self.pruned).remove(subvolumes.copy_dir());
            return Ok(());
        }
        if bases.is_empty() {
            bases.push(self.bases.get_or_create(subvolumes.copy_dir(), UNKNOWN_EPOCH));
        }
        let has_pruned = space.is_nearly_full() && lock(&self.pruned).remove(subvolumes.copy_dir());
        if !need_eviction(&bases, space) && !has_pruned {
            return Ok(());
        }
        // The space may still be held by rounds that are deleted but not yet reclaimed.
        let owned = subvolumes.clone();
        let space = blocking(move || owned.reclaim_space().and_then(|()| owned.space())).await?;
        if !need_eviction(&bases, space) {
            return Ok(());
        }
        tracing::info!(copy = %subvolumes.copy_dir().display(), "volume is nearly full; its next round will be a full send");
        // If only the base of a long initial sync pins the space, only that base is evicted, so that the copies on
        // other destinations stay current.
        let any_base_has_rounds = bases.iter().any(|base| base.has_rounds());
        for base in &bases {
            lock(&base.state).awaits_listing = false;
            if any_base_has_rounds
                && base.has_rounds()
                && !need_eviction(std::slice::from_ref(base), space)
            {
                continue;
            }
            base.evicted_at.send_replace(Some(Instant::now()));
            let _guard = base.round_lock.lock().await;
            let mut state = lock(&base.state);
            (state.common_round, state.sent_round) = (None, None);
        }
        self.prune(subvolumes).await;
        let owned = subvolumes.clone();
        blocking(move || owned.reclaim_space()).await
    }

    /// Deletes the rounds that no base needs. A failed deletion is retried by the next call.
    pub(super) async fn prune(&self, subvolumes: &CopySubvolumes) {
        let pruned = async {
            let owned = subvolumes.clone();
            // The rounds are listed before the bases are read. A round is recorded in its base before its snapshot is
            // created, so a new round is never mistaken for an unneeded one.
            let mut rounds = blocking(move || owned.list(SubvolumeKind::Round)).await?;
            retain_unneeded(&mut rounds, &self.bases.for_copy(subvolumes.copy_dir()));
            if !rounds.is_empty() {
                lock(&self.pruned).insert(subvolumes.copy_dir().to_owned());
            }
            let owned = subvolumes.clone();
            blocking(move || {
                if owned.data_path().try_exists()? {
                    rounds
                        .into_iter()
                        .try_for_each(|round| owned.delete(SubvolumeKind::Round, round))
                } else {
                    // The copy has become a secondary, whose rounds are its only data.
                    Ok(())
                }
            })
            .await
        };
        if let Err(error) = pruned.await {
            tracing::debug!(%error, copy = %subvolumes.copy_dir().display(), "failed to delete an obsolete round");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replication::protocol::BtrfsError;

    #[test]
    fn pre_restart_rounds_are_kept_until_all_secondaries_list_theirs() {
        let (bases, copy_dir) = (BaseRegistry::default(), Path::new("copy"));
        let (second, replacement) =
            (bases.get_or_create(copy_dir, 2), bases.get_or_create(copy_dir, 3));
        let space = FileSystemSpace { size_bytes: 100, free_bytes: 90, reserve_bytes: 0 };
        let unneeded = || {
            let mut rounds = vec![4, 5, 6, 7];
            retain_unneeded(&mut rounds, &bases.for_copy(copy_dir));
            rounds
        };
        replacement.start_round(None, 6, space);
        replacement.start_round(None, 7, space);
        assert_eq!(unneeded(), [6]);
        second.start_round(Some(SnapshotId::Round(5)), 8, space);
        assert_eq!(unneeded(), [4, 6]);
    }

    #[test]
    fn only_btrfs_errors_trigger_a_full_send() {
        let base = BaseRegistry::default().get_or_create(Path::new("copy"), 2);
        for _ in 0..MAX_INCREMENTAL_FAILURES {
            base.record_failure(&io::Error::other("on db-btrfs: connection reset"));
        }
        assert!(!base.needs_full_send());
        for _ in 0..MAX_INCREMENTAL_FAILURES {
            base.record_failure(&io::Error::other(BtrfsError("no space".to_owned())));
        }
        assert!(base.needs_full_send());
    }

    #[test]
    fn base_survives_nearly_full_volume_but_not_full_volume() {
        let drops_base = |free_before, free_now| {
            let space =
                |free_bytes| FileSystemSpace { size_bytes: 1000, free_bytes, reserve_bytes: 0 };
            let base = BaseRegistry::default().get_or_create(Path::new("copy"), 2);
            base.start_round(None, 1, space(free_before));
            need_eviction(&[base], space(free_now))
        };
        assert!(!drops_base(50, 50));
        assert!(drops_base(50, 25));
        assert!(drops_base(0, 0));
    }
}
