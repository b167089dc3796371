//! Decides when an alert whose finding has disappeared is resolved, and provides the text of the resolution.

use cluster_model::alerts::{Alert, AlertKind};
use cluster_model::{JobOutcome, NodeAvailability, Service};

use super::services::{is_serving, is_superseded};
use super::{AlertEvaluation, RECOVERY_MS, SECOND_MS, launches};

/// A recovery that lasts less than this does not resolve an alert.
const MIN_STABLE_MS: u64 = 5 * SECOND_MS;
/// Delay before a warning is resolved. A new leader has no warnings about the other managers until they have reported
/// or timed out, and that gap must not count as a recovery.
const WARNING_RESOLVE_DELAY_MS: u64 = 20 * SECOND_MS;
/// Number of consecutive restarts after which a ready task is likely to exit again.
const CRASH_LOOP_RESTARTS: u32 = 3;

pub(super) struct AlertResolution {
    /// Duration for which the finding must be absent.
    pub after_ms: u64,
    pub text: String,
}

pub(super) fn for_alert(eval: AlertEvaluation<'_>, alert: &Alert) -> AlertResolution {
    let (state, object) = (eval.state, &alert.object);
    let (after_ms, text) = match alert.kind {
        AlertKind::Storm => (0, "the storm is over".to_owned()),
        AlertKind::NodeDown => match state.node_named(object).and_then(|id| state.node(id)) {
            None => (0, format!("{object} was removed")),
            Some(node)
                if state.is_node_down(node.id)
                    && node.spec.availability == NodeAvailability::Drain =>
            {
                (0, format!("{object} was drained"))
            }
            Some(_) => (MIN_STABLE_MS, format!("{object} is back")),
        },
        AlertKind::ManagerSilent => {
            let mut managers =
                state.cluster().into_iter().flat_map(|cluster| cluster.managers.values());
            if managers.any(|manager| manager.name == *object) {
                (WARNING_RESOLVE_DELAY_MS, format!("manager {object} is back"))
            } else {
                (0, format!("manager {object} was removed"))
            }
        }
        AlertKind::TargetFails if state.monitoring().alerts.targets.contains_key(object) => {
            (0, format!("alert target {object} is reached again"))
        }
        AlertKind::TargetFails => (0, format!("alert target {object} was removed")),
        AlertKind::Warning => {
            let without_advice = alert.text.split("; ").next().unwrap_or_default();
            (WARNING_RESOLVE_DELAY_MS, format!("resolved: \"{without_advice}\""))
        }
        AlertKind::UpdateFailed
        | AlertKind::JobFailed
        | AlertKind::ServiceFails
        | AlertKind::ServiceWaits
        | AlertKind::ServiceDown => {
            let service = state.service_named(object).and_then(|id| state.service(id));
            let (after_ms, outcome) =
                service.map_or((0, "was removed"), |found| for_service_alert(eval, found, alert));
            (after_ms, format!("{object} {outcome}"))
        }
    };
    AlertResolution { after_ms, text }
}

fn for_service_alert(
    eval: AlertEvaluation<'_>,
    service: &Service,
    alert: &Alert,
) -> (u64, &'static str) {
    let tasks = || eval.state.tasks_of_service(service.id);
    match alert.kind {
        AlertKind::UpdateFailed => (0, "has moved on from its failed update"),
        AlertKind::JobFailed if service.spec.job.schedule.is_some() => {
            // A job that always takes longer than its period would otherwise cause two messages for each launch.
            let is_on_time = launches::latest_succeeded(eval.state, service);
            (if is_on_time { 0 } else { RECOVERY_MS }, "no longer fails")
        }
        AlertKind::JobFailed if service.run.outcome == JobOutcome::Succeeded => (0, "succeeded"),
        // The delay covers the gap between the end of an attempt and the outcome of the run.
        AlertKind::JobFailed => (MIN_STABLE_MS, "runs again"),
        AlertKind::ServiceWaits => (MIN_STABLE_MS, "no longer waits"),
        _ if !tasks().any(|task| task.should_run()) => (0, "is no longer to run any task"),
        // The update has already monitored its tasks for as long as the user configured.
        AlertKind::ServiceFails
            if is_superseded(service, alert.revision) && !has_restarted_task(eval, service, 1) =>
        {
            (0, "no longer fails since its update")
        }
        AlertKind::ServiceFails => (RECOVERY_MS, "no longer fails"),
        // In a crash loop, each task is ready for a short time.
        _ if eval.find_open_alert(AlertKind::ServiceFails, &alert.object).is_some()
            || has_restarted_task(eval, service, CRASH_LOOP_RESTARTS) =>
        {
            (RECOVERY_MS, "is up again")
        }
        _ => (MIN_STABLE_MS, "is up again"),
    }
}

fn has_restarted_task(eval: AlertEvaluation<'_>, service: &Service, times: u32) -> bool {
    let mut tasks = eval.state.tasks_of_service(service.id);
    tasks.any(|task| is_serving(eval.state, task) && task.restarts >= times)
}
