//! The rounds that a home keeps, and the room that they take.
//!
//! For each node that it sends to, the home keeps the last round that both have, as the base of the next difference.
//! A round holds on to what the writer has replaced since. Where less than a tenth of the volume is free and half of
//! the room has gone since the base was made, all rounds go and the next copy is a whole one. A nearly full volume
//! whose free space does not shrink keeps its base.
//!
//! A volume with no free space at all never keeps a base, even an unchanged one. Volumes are mounted with `nodatacow`,
//! so a task can overwrite its files in a full volume, but only while no snapshot shares their blocks. A base would also
//! keep the space of deleted files. Neither would show as a further loss of free space.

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

use super::Shipper;
use super::round::Parcel;
use crate::orders::named;
use crate::replication::protocol::{Name, is_btrfs_error};
use crate::storage::file_systems::Space;
use crate::storage::subvolumes::{Shelf, Subvolumes};
use crate::unwind::blocking;

/// How often free room is looked at.
const LOOK: Duration = Duration::from_secs(1);
/// After rounds went for room, the writer has the volume to itself for so long.
const REST: Duration = Duration::from_secs(30);
/// A base that nobody asks for stays so long: between the copies of a move, or until an old home is filled again.
const UNUSED: Duration = Duration::from_secs(3600);
/// In place of an epoch: the rounds that were found in a copy, for whoever may have them.
const FOUND: u64 = 0;
/// After btrfs failed at so many differences, a whole copy is sent. The same difference would fail for ever: it has
/// zeros in place of new holes, which may not fit, and kernels have had faults with certain renames.
const FAILURES_MAX: u32 = 3;

/// By copy, and by the epoch that it is sent to.
#[derive(Default)]
pub struct Bases(Mutex<BTreeMap<PathBuf, BTreeMap<u64, Arc<Base>>>>);

pub struct Base {
    /// One round at a time: a move to the second copy takes turns with its shipping.
    pub turn: tokio::sync::Mutex<()>,
    kept: Mutex<Kept>,
    /// When the rounds last had to go.
    crowded_at: watch::Sender<Option<Instant>>,
}

struct Kept {
    common: Option<u64>,
    /// The other node may have it, even if it never said so.
    sent: Option<u64>,
    /// The first round that this process made for it.
    first: Option<u64>,
    /// The other node has not listed its rounds yet, so any round from before this process may be the common one.
    awaits_listing: bool,
    /// When the older of the two was made.
    free_bytes: Option<u64>,
    used_at: Instant,
    /// Of btrfs, since the last round arrived.
    failures: u32,
}

impl Bases {
    pub(super) fn of(&self, parcel: &Parcel) -> Arc<Base> {
        let base = self.get(&parcel.folder, parcel.to.epoch);
        lock(&base.kept).used_at = Instant::now();
        base
    }

    fn get(&self, copy: &Path, epoch: u64) -> Arc<Base> {
        let new = || {
            let kept = Kept {
                common: None,
                sent: None,
                first: None,
                awaits_listing: epoch != FOUND,
                free_bytes: None,
                used_at: Instant::now(),
                failures: 0,
            };
            let crowded_at = watch::Sender::new(None);
            Arc::new(Base { turn: tokio::sync::Mutex::new(()), kept: Mutex::new(kept), crowded_at })
        };
        lock(&self.0).entry(copy.to_owned()).or_default().entry(epoch).or_insert_with(new).clone()
    }

    fn within(&self, copy: &Path) -> Vec<Arc<Base>> {
        lock(&self.0).get(copy).into_iter().flat_map(BTreeMap::values).cloned().collect()
    }

    /// Returns whether any was forgotten.
    fn forget_unused(&self, copy: &Path) -> bool {
        let mut all = lock(&self.0);
        let Some(bases) = all.get_mut(copy) else { return false };
        let before = bases.len();
        bases.retain(|_, base| {
            base.turn.try_lock().is_err() || lock(&base.kept).used_at.elapsed() < UNUSED
        });
        let left = bases.len();
        if left == 0 {
            all.remove(copy);
        }
        left < before
    }
}

impl Base {
    pub fn begin(&self, parent: Option<Name>, round: u64, space: Space) {
        let mut kept = lock(&self.kept);
        kept.common = if let Some(Name::Round(common)) = parent { Some(common) } else { None };
        (kept.sent, kept.awaits_listing) = (Some(round), false);
        kept.first.get_or_insert(round);
        kept.free_bytes = kept.common.and(kept.free_bytes).or(Some(space.free_bytes));
    }

    /// The other node has what was sent. `space` is as it was then.
    pub fn advance(&self, space: Space) {
        let mut kept = lock(&self.kept);
        (kept.common, kept.free_bytes) = (kept.sent.take(), Some(space.free_bytes));
        kept.failures = 0;
    }

    /// A connection that breaks says nothing against the difference.
    pub fn note_failure(&self, error: &io::Error) {
        if is_btrfs_error(error) {
            let mut kept = lock(&self.kept);
            kept.failures = kept.failures.saturating_add(1);
        }
    }

    pub fn needs_whole(&self) -> bool {
        lock(&self.kept).failures >= FAILURES_MAX
    }

    /// Resolves when a round has to make way for the writer. Somebody waits for a move, so that is tried at once.
    pub async fn crowded(&self, moves: bool) -> io::Error {
        let since = Instant::now();
        let is_now =
            |at: &Option<Instant>| at.is_some_and(|at| since <= at || !moves && since < at + REST);
        let _ = self.crowded_at.subscribe().wait_for(is_now).await;
        io::Error::other(
            "less than a tenth of the volume is free, and its task needs that: give it a larger size",
        )
    }

    fn has_rounds(&self) -> bool {
        let kept = lock(&self.kept);
        kept.common.or(kept.sent).is_some()
    }
}

/// After a restart no base knows its rounds, and the room counts from the first look.
fn take_room(bases: &[Arc<Base>], space: Space) -> bool {
    let are_known = bases.iter().any(|base| base.has_rounds());
    bases.iter().filter(|base| base.has_rounds() || !are_known).any(|base| {
        let then = *lock(&base.kept).free_bytes.get_or_insert(space.free_bytes);
        space.is_tight() && space.free_bytes <= then / 2
    })
}

/// Leaves in `rounds` those that no base needs or may need.
fn retain_unneeded(rounds: &mut Vec<u64>, bases: &[Arc<Base>]) {
    if bases.iter().any(|base| lock(&base.kept).awaits_listing) {
        let first = bases.iter().filter_map(|base| lock(&base.kept).first).min();
        rounds.retain(|round| first.is_some_and(|first| *round >= first));
    }
    for base in bases {
        let kept = lock(&base.kept);
        rounds.retain(|round| ![kept.common, kept.sent].contains(&Some(*round)));
    }
}

impl Shipper {
    /// Does not end.
    pub(super) async fn look_after_bases(&self) {
        let mut tick = tokio::time::interval(LOOK);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (mut looking, mut busy) = (FuturesUnordered::new(), BTreeSet::new());
        loop {
            tokio::select! {
                biased;
                Some(copy) = looking.next() => {
                    busy.remove(&copy);
                }
                _ = tick.tick() => {
                    let sizes = self.volumes.wanted.borrow().sizes.clone();
                    let homes = sizes.iter().filter_map(|part| named(&part.copy).ok());
                    let mut copies: Vec<PathBuf> = lock(&self.bases.0).keys().cloned().collect();
                    copies.extend(homes.map(|copy| self.volumes.node.data.part(&copy)));
                    for copy in copies {
                        if busy.insert(copy.clone()) {
                            looking.push(self.look_at(copy));
                        }
                    }
                }
            }
        }
    }

    async fn look_at(&self, copy: PathBuf) -> PathBuf {
        if let Err(error) = self.make_room(&self.volumes.subvolumes(&copy)).await {
            tracing::debug!(%error, copy = %copy.display(), "the rounds of a copy were not looked at");
        }
        copy
    }

    async fn make_room(&self, copy: &Subvolumes) -> io::Result<()> {
        let has_forgotten = self.bases.forget_unused(copy.copy());
        let own = copy.clone();
        let space = blocking(move || {
            let has_rounds = own.data().try_exists()? && !own.list(Shelf::Shipped)?.is_empty();
            has_rounds.then(|| own.space()).transpose()
        });
        let Some(space) = space.await? else { return Ok(()) };
        let mut bases = self.bases.within(copy.copy());
        if has_forgotten && bases.is_empty() {
            self.prune(copy).await;
            return Ok(());
        }
        if bases.is_empty() {
            bases.push(self.bases.get(copy.copy(), FOUND));
        }
        if !take_room(&bases, space) {
            return Ok(());
        }
        // Rounds that are deleted already may be what takes it.
        let own = copy.clone();
        let space = blocking(move || own.reclaim().and_then(|()| own.space())).await?;
        if !take_room(&bases, space) {
            return Ok(());
        }
        tracing::info!(copy = %copy.copy().display(), "a volume is nearly full; its next copy is a whole one");
        // A base that a long fill has pinned goes alone, so that the other copy stays current.
        let are_known = bases.iter().any(|base| base.has_rounds());
        for base in &bases {
            lock(&base.kept).awaits_listing = false;
            if are_known && base.has_rounds() && !take_room(std::slice::from_ref(base), space) {
                continue;
            }
            base.crowded_at.send_replace(Some(Instant::now()));
            let _turn = base.turn.lock().await;
            let mut kept = lock(&base.kept);
            (kept.common, kept.sent) = (None, None);
        }
        self.prune(copy).await;
        let own = copy.clone();
        blocking(move || own.reclaim()).await
    }

    /// Deletes the rounds that are nobody's base. What fails goes the next time.
    pub(super) async fn prune(&self, copy: &Subvolumes) {
        let pruned = async {
            let own = copy.clone();
            // First: a round is noted before it is made.
            let mut rounds = blocking(move || own.list(Shelf::Shipped)).await?;
            retain_unneeded(&mut rounds, &self.bases.within(copy.copy()));
            let own = copy.clone();
            blocking(move || match own.data().try_exists()? {
                true => rounds.into_iter().try_for_each(|round| own.delete(Shelf::Shipped, round)),
                // It has become a second copy, whose rounds are all that it has.
                false => Ok(()),
            })
            .await
        };
        if let Err(error) = pruned.await {
            tracing::debug!(%error, copy = %copy.copy().display(), "a round stays for now");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replication::protocol::BtrfsError;

    #[test]
    fn rounds_from_before_a_restart_stay_until_every_copy_has_listed_its_own() {
        let (bases, copy) = (Bases::default(), Path::new("copy"));
        let (second, replacement) = (bases.get(copy, 2), bases.get(copy, 3));
        let space = Space { size_bytes: 100, free_bytes: 90 };
        let unneeded = || {
            let mut rounds = vec![4, 5, 6, 7];
            retain_unneeded(&mut rounds, &bases.within(copy));
            rounds
        };
        replacement.begin(None, 6, space);
        replacement.begin(None, 7, space);
        assert_eq!(unneeded(), [6]);
        second.begin(Some(Name::Round(5)), 8, space);
        assert_eq!(unneeded(), [4, 6]);
    }

    #[test]
    fn only_errors_of_btrfs_lead_to_a_whole_copy() {
        let base = Bases::default().get(Path::new("copy"), 2);
        for _ in 0..FAILURES_MAX {
            base.note_failure(&io::Error::other("on db-btrfs: connection reset"));
        }
        assert!(!base.needs_whole());
        for _ in 0..FAILURES_MAX {
            base.note_failure(&io::Error::other(BtrfsError("no space".to_owned())));
        }
        assert!(base.needs_whole());
    }

    #[test]
    fn nearly_full_volume_keeps_its_base_but_a_completely_full_one_does_not() {
        let drops_base = |free_before, free_now| {
            let space = |free_bytes| Space { size_bytes: 1000, free_bytes };
            let base = Bases::default().get(Path::new("copy"), 2);
            base.begin(None, 1, space(free_before));
            take_room(&[base], space(free_now))
        };
        assert!(!drops_base(50, 50));
        assert!(drops_base(50, 25));
        assert!(drops_base(0, 0));
    }
}
