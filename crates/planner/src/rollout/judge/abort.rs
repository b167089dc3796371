//! The conditions that abort a rollout. Each check returns a message for users.

use cluster_model::spec::FailureAction;
use cluster_model::spec::rollout::PPM;
use cluster_model::{DesiredState, Rollout};

use super::super::canary;
use super::super::progress::{RolloutProgress, SlotProgress};
use crate::slots::{ServicePlanInput, Slot, StageSteps};

/// Lower and upper bound for the circuit breaker's threshold, which is half the number of slots.
const CIRCUIT_BREAKER_BOUNDS: (u32, u32) = (3, 200);

/// Checks whether more slots have failed than the policy allows.
pub(super) fn check_failure_ratio(
    view: &ServicePlanInput<'_>,
    progress: &RolloutProgress<'_>,
    rollout: &Rollout,
) -> Option<String> {
    let policy = view.service.update_policy();
    let failed_ppm = u64::from(rollout.failures) * u64::from(PPM);
    let allowed_ppm = u64::from(rollout.total) * u64::from(policy.max_failure_ratio_ppm);
    let last = progress.failures().max_by_key(|failure| failure.last.status.at_ms)?;
    // The ratio is ignored if the failure action is to continue.
    let stops = policy.failure_action != FailureAction::Continue;
    (stops && failed_ppm > allowed_ppm).then(|| {
        format!("{} of {} slots failed; {}", rollout.failures, rollout.total, last.describe())
    })
}

/// The circuit breaker: checks whether no task of the revision has run within the threshold of attempts.
pub(super) fn check_circuit_breaker(
    progress: &RolloutProgress<'_>,
    rollout: &Rollout,
) -> Option<String> {
    let mut tasks = progress.slots.iter().flat_map(|status| status.slot.tasks());
    let ran = tasks.any(|task| {
        task.revision == rollout.to
            && (task.is_serving()
                || task.created_at_ms >= rollout.started_at_ms && task.status.started_at_ms > 0)
    });
    let attempts = progress.failures().fold(0u32, |sum, f| sum.saturating_add(f.attempts()));
    let threshold =
        progress.slot_count().div_ceil(2).clamp(CIRCUIT_BREAKER_BOUNDS.0, CIRCUIT_BREAKER_BOUNDS.1);
    let last = progress.failures().max_by_key(|failure| failure.last.status.at_ms)?;
    (!ran && attempts >= threshold).then(|| {
        format!(
            "no task of revision {} ran in {attempts} attempts; {}",
            rollout.to,
            last.describe()
        )
    })
}

/// Checks whether the remaining slots have exhausted their attempts, or no slot has become ready within the progress
/// deadline.
pub(super) fn check_stalled(
    view: &ServicePlanInput<'_>,
    progress: &RolloutProgress<'_>,
    rollout: &Rollout,
    steps: &mut StageSteps,
) -> Option<String> {
    // Only canaries are updated before the promotion.
    let is_attempted =
        |status: &SlotProgress<'_>| view.canary_count() == 0 || canary::is_canary(view, status);
    let mut unready = progress
        .slots
        .iter()
        .filter(|entry| is_attempted(entry) && !entry.healthy && !entry.waits_for_capacity())
        .peekable();
    // A slot without a task exhausted its attempts before this rollout started, under the rollout's target revision.
    let is_exhausted = |status: &SlotProgress<'_>| {
        status.existing_task.is_none()
            || status.up_to_date_task.is_none() && status.is_exhausted(view)
    };
    if unready.peek().is_some() && unready.all(is_exhausted) {
        let reason = progress.failures().last().map_or_else(String::new, |last| last.describe());
        return Some(format!("the restart policy allows no other attempt; {reason}"));
    }
    let policy = view.service.update_policy();
    let deadline_ms = policy.progress_deadline_ms?;
    // The deadline is extended by the update delay, and by the shutdown time of an old task that is stopping.
    let has_stopping_task = |slot: &Slot<'_>| {
        slot.tasks().any(|task| task.desired > DesiredState::Running && task.holds_resources())
    };
    let old_spec = view.service.task_spec(rollout.from);
    let old_spec =
        old_spec.filter(|_| progress.slots.iter().any(|status| has_stopping_task(&status.slot)));
    let shutdown_ms = old_spec.map_or(0, |old_spec| {
        old_spec.drain_timeout_ms.saturating_add(old_spec.container.stop_grace_period_ms)
    });
    let allowance_ms = policy.delay_ms.saturating_add(shutdown_ms);
    let since_ms = view.applied.wait_start_ms(view.now, rollout.version, rollout.progress_at_ms);
    let at_ms = since_ms.saturating_add(allowance_ms).saturating_add(deadline_ms);
    if view.now_ms < at_ms {
        steps.wake_at(at_ms);
        return None;
    }
    Some(format!("no slot came up for {} s; {}", deadline_ms / 1000, describe_blocker(progress)))
}

/// Describes the obstacle that blocks the rollout.
fn describe_blocker(progress: &RolloutProgress<'_>) -> String {
    let started =
        || progress.slots.iter().filter(|entry| !entry.healthy && entry.up_to_date_task.is_some());
    // For a slot that has failed, the failure is more useful than the message that it waits for the next attempt.
    let without_failure = started().filter(|status| status.failure.is_none());
    let waiting = without_failure.filter_map(|status| status.up_to_date_task).find_map(|task| {
        let reason = task.status.details.message.as_ref()?;
        Some(format!("slot {} waits: {reason}", task.slot))
    });
    let failed = || progress.failures().last().map(|failure| failure.describe());
    let starting = || {
        let task = started().find_map(|status| status.up_to_date_task)?;
        Some(format!("task {} of slot {} is {}, not ready", task.id, task.slot, task.status.state))
    };
    waiting
        .or_else(failed)
        .or_else(starting)
        .unwrap_or_else(|| "the slots that are left wait for others".to_owned())
}
