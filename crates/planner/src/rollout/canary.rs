//! Canaries: slots that run the new revision alongside the old one, before any old task is stopped.

use cluster_model::Task;
use cluster_model::service::RolloutState;

use super::parallelism::create_replacement;
use super::progress::{RolloutProgress, SlotProgress};
use super::rollout_state;
use crate::now::upcoming_deadline;
use crate::slots::{ServicePlanInput, StageSteps};

/// The combined status of a rollout's canaries.
pub(super) enum CanaryStatus {
    /// All canaries have run for the monitor period. Contains their number.
    Healthy(u32),
    /// The monitor period of all canaries ends at this time, unless one fails.
    MonitoredUntil(u64),
    /// Some canaries are missing or not serving.
    NotReady,
}

/// Starts the configured number of canaries, preferring slots whose old task is running.
pub(super) fn plan(
    view: &ServicePlanInput<'_>,
    progress: &RolloutProgress<'_>,
    steps: &mut StageSteps,
) {
    match rollout_state(view) {
        Some(RolloutState::Running | RolloutState::AwaitingPromotion) => {}
        Some(RolloutState::PausedByUser | RolloutState::Paused | RolloutState::Completed)
        | None => return,
    }
    let missing =
        desired_count(view, progress).saturating_sub(canary_slots(view, progress).count());
    let mut candidates: Vec<(&Task, &SlotProgress<'_>)> = progress
        .slots
        .iter()
        .filter(|status| status.outdated && !is_canary(view, status))
        // A slot may already have a replacement task, left over from a cancelled drain.
        .filter(|status| !status.must_leave_node(view) && status.slot.replacement().is_none())
        .filter_map(|status| Some((status.slot.active_task()?, status)))
        .collect();
    candidates.sort_unstable_by_key(|(active, _)| (!view.is_live(active), active.slot));
    for (active, status) in candidates.into_iter().take(missing) {
        if !steps.take_quota() {
            return;
        }
        create_replacement(view, &status.slot, active, steps);
    }
}

pub(super) fn assess(view: &ServicePlanInput<'_>, progress: &RolloutProgress<'_>) -> CanaryStatus {
    let mut healthy = 0;
    let mut until_ms = 0;
    for status in canary_slots(view, progress) {
        let Some(task) = status.up_to_date_task.filter(|task| task.is_serving()) else {
            return CanaryStatus::NotReady;
        };
        let monitor_ms = view.service.update_policy().monitor_ms;
        until_ms = until_ms.max(
            upcoming_deadline(view.now_ms, progress.ready_since(task), monitor_ms).unwrap_or(0),
        );
        healthy += 1;
    }
    if healthy < desired_count(view, progress) {
        return CanaryStatus::NotReady;
    }
    match until_ms {
        0 => CanaryStatus::Healthy(u32::try_from(healthy).unwrap_or(u32::MAX)),
        at_ms => CanaryStatus::MonitoredUntil(at_ms),
    }
}

/// Returns the configured number of canaries, limited to the number of slots to update.
fn desired_count(view: &ServicePlanInput<'_>, progress: &RolloutProgress<'_>) -> usize {
    let configured = usize::try_from(view.canary_count()).unwrap_or(usize::MAX);
    let is_candidate = |entry: &&SlotProgress<'_>| entry.outdated || is_canary(view, entry);
    configured.min(progress.slots.iter().filter(is_candidate).count())
}

fn canary_slots<'s, 'a>(
    view: &'s ServicePlanInput<'_>,
    progress: &'s RolloutProgress<'a>,
) -> impl Iterator<Item = &'s SlotProgress<'a>> {
    progress.slots.iter().filter(|status| is_canary(view, status))
}

/// Returns whether the slot has a task of the new revision, or has exhausted its attempts with that revision.
pub(super) fn is_canary(view: &ServicePlanInput<'_>, status: &SlotProgress<'_>) -> bool {
    status.task_from_update(view).is_some() || status.is_exhausted(view)
}
