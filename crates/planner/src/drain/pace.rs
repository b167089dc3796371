//! How many slots of a service move at once: never more than may be without a healthy task, although
//! most have one all the time, since whatever starts takes its share of the machines.
//!
//! Slots that keep failing, have no hope or take too long to come up hold the others no further than
//! to one at a time.

use std::collections::BTreeSet;

use cluster_model::task::Moved;
use cluster_model::volume::PartName;
use cluster_model::{Reason, Task};

use super::{DrainVerdict, must_move};
use crate::budget::{is_healthy, slots_wanted};
use crate::now::due;
use crate::schedule;
use crate::slots::{Slot, StageView, is_unplaced};

/// How long a slot is waited for, from the creation of its task.
const PATIENCE_MS: u64 = 10 * 60 * 1000;

pub(super) struct Pace {
    allowed: u32,
    unhealthy: u32,
    /// Healthy tasks that may end before others serve.
    ends: u32,
    /// Successors that may begin.
    begins: u32,
    /// The service can do without all that no other node takes: what stays elsewhere is enough.
    spares: bool,
    /// When the last of the slots that are waited for is no longer, and which that is.
    coming: Option<(u64, u32)>,
    /// Parts of volumes that the tasks of this pass let go.
    let_go: BTreeSet<(String, PartName)>,
}

impl Pace {
    pub fn of(view: &StageView<'_>) -> Self {
        let state = view.state;
        let (mut filled, mut healthy, mut moving) = (0u32, 0u32, 0u32);
        let mut coming: Option<(u64, u32)> = None;
        // Nothing is won by waiting.
        let mut nowhere = false;
        let mut is_awaited = false;
        let (mut stays, mut at_risk) = (false, 0u32);
        for slot in view.slots.iter().filter(|slot| slot.lead().is_some()) {
            filled += 1;
            let is_well = slot.tasks().any(|task| is_healthy(state, task));
            healthy += u32::from(is_well);
            let next = slot.newcomer().filter(|next| !is_healthy(state, next));
            if is_well {
                let leaves = |task: &Task| must_move(state, view.service, task).is_some();
                let leaves = slot.holder().is_some_and(leaves);
                let may_come = next.is_some_and(|next| !is_unplaced(next));
                stays |= !leaves;
                at_risk += u32::from(leaves && !may_come);
            }
            let Some(awaited) = (if is_well { next } else { slot.holder() }) else { continue };
            let is_stuck =
                is_unplaced(awaited) && (nowhere || schedule::is_hopeless(state, awaited));
            nowhere |= is_stuck && is_moving(awaited);
            if let Some(until_ms) = hope(&slot, awaited, view.now_ms).filter(|_| !is_stuck) {
                moving += 1;
                is_awaited |= !is_well;
                coming = coming.max(Some((until_ms, slot.number())));
            }
        }
        let total = slots_wanted(view.service, filled);
        let unhealthy = total - healthy;
        let bound = view.service.spec.max_unavailable.of(total);
        let spares = stays && unhealthy.saturating_add(at_risk) <= bound;
        let allowed = bound.max(1);
        // What is broken for good must not hold the others for ever.
        let least = u32::from(!is_awaited);
        let ends = allowed.saturating_sub(unhealthy).max(least);
        let begins = if nowhere { u32::MAX } else { allowed.saturating_sub(moving) };
        Self { allowed, unhealthy, ends, begins, spares, coming, let_go: BTreeSet::new() }
    }

    /// For a successor that is to start.
    pub fn begin<'a>(&mut self, deadline_ms: Option<u64>) -> DrainVerdict<'a> {
        if self.begins > 0 {
            self.begins -= 1;
            return DrainVerdict::Begins;
        }
        let (slot, until_ms) = self.awaited(deadline_ms);
        DrainVerdict::Queues { allowed: self.allowed, slot, until_ms }
    }

    /// For a healthy task that no other node takes.
    pub fn spares(&self) -> bool {
        self.spares
    }

    /// For a healthy task that has to end first.
    pub fn stop<'a>(&mut self, deadline_ms: Option<u64>) -> DrainVerdict<'a> {
        if self.ends > 0 {
            self.ends -= 1;
            self.unhealthy += 1;
            return DrainVerdict::Now;
        }
        let (slot, until_ms) = self.awaited(deadline_ms);
        DrainVerdict::Waits { unhealthy: self.unhealthy, allowed: self.allowed, slot, until_ms }
    }

    /// The same for one that keeps a part of a volume from moving. Those who share it go together.
    pub fn stop_with<'a>(
        &mut self,
        (volume, part): (&str, PartName),
        deadline_ms: Option<u64>,
    ) -> DrainVerdict<'a> {
        let part = (volume.to_owned(), part);
        if self.let_go.contains(&part) {
            return DrainVerdict::Now;
        }
        let verdict = self.stop(deadline_ms);
        if matches!(verdict, DrainVerdict::Now) {
            self.let_go.insert(part);
        }
        verdict
    }

    fn awaited(&self, deadline_ms: Option<u64>) -> (Option<u32>, Option<u64>) {
        let patience_ms = self.coming.map(|(until_ms, _)| until_ms);
        (self.coming.map(|(_, slot)| slot), crate::earlier(patience_ms, deadline_ms))
    }
}

/// Until when a slot's task may be expected to come up; none when it was seen to fail, or had its
/// time.
pub(crate) fn hope(slot: &Slot<'_>, awaited: &Task, now_ms: u64) -> Option<u64> {
    // A successor counts on.
    let before = slot.holder().filter(|holder| holder.id != awaited.id);
    let failed = awaited.restarts > before.map_or(0, |holder| holder.restarts);
    let newest_ms = slot.newest().map_or(awaited.created_at_ms, |task| task.created_at_ms);
    due(now_ms, newest_ms, PATIENCE_MS).filter(|_| !failed)
}

/// The task replaces one that had to leave its node.
fn is_moving(task: &Task) -> bool {
    matches!(
        task.reason,
        Reason::Reschedule(Moved::NodeDrained | Moved::ConstraintsNotMet | Moved::Volume)
    )
}
