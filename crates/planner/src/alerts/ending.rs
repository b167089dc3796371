//! When a trouble that is found no more has ended, and in which words.

use cluster_model::alerts::{Kind, Trouble};
use cluster_model::{Availability, JobOutcome, Service};

use super::services::{is_left_behind, serves};
use super::{CALM_MS, Look, SECOND_MS, launches};

/// What comes back for less than this has not come back.
const STEADY_MS: u64 = 5 * SECOND_MS;
/// A new leader knows nothing of the other managers until they have reported, or been silent.
const WARNING_GONE_MS: u64 = 20 * SECOND_MS;
/// Restarts in a row after which a ready task is likely to end again.
const LOOP_FROM: u32 = 3;

pub(super) struct Ending {
    /// For so long it must not be found.
    pub after_ms: u64,
    pub text: String,
}

pub(super) fn of(look: Look<'_>, trouble: &Trouble) -> Ending {
    let (state, object) = (look.state, &trouble.object);
    let (after_ms, text) = match trouble.kind {
        Kind::Storm => (0, "the storm is over".to_owned()),
        Kind::NodeDown => match state.node_named(object).and_then(|id| state.node(id)) {
            None => (0, format!("{object} was removed")),
            Some(node)
                if state.is_down(node.id) && node.spec.availability == Availability::Drain =>
            {
                (0, format!("{object} was drained"))
            }
            Some(_) => (STEADY_MS, format!("{object} is back")),
        },
        Kind::ManagerSilent => {
            let mut managers = state.cluster().into_iter().flat_map(|it| it.managers.values());
            match managers.any(|manager| manager.name == *object) {
                true => (WARNING_GONE_MS, format!("manager {object} is back")),
                false => (0, format!("manager {object} was removed")),
            }
        }
        Kind::TargetFails if state.monitoring().alerts.targets.contains_key(object) => {
            (0, format!("alert target {object} is reached again"))
        }
        Kind::TargetFails => (0, format!("alert target {object} was removed")),
        Kind::Warning => {
            let without_advice = trouble.text.split("; ").next().unwrap_or_default();
            (WARNING_GONE_MS, format!("resolved: \"{without_advice}\""))
        }
        Kind::UpdateFailed
        | Kind::JobFailed
        | Kind::ServiceFails
        | Kind::ServiceWaits
        | Kind::ServiceDown => {
            let service = state.service_named(object).and_then(|id| state.service(id));
            let (after_ms, what) =
                service.map_or((0, "was removed"), |it| of_service(look, it, trouble));
            (after_ms, format!("{object} {what}"))
        }
    };
    Ending { after_ms, text }
}

fn of_service(look: Look<'_>, service: &Service, trouble: &Trouble) -> (u64, &'static str) {
    let tasks = || look.state.tasks_of_service(service.id);
    match trouble.kind {
        Kind::UpdateFailed => (0, "has moved on from its failed update"),
        Kind::JobFailed if service.spec.job.schedule.is_some() => {
            // A job that always takes longer than its period would otherwise cause two messages for each launch.
            let is_on_time = launches::latest_succeeded(look.state, service);
            (if is_on_time { 0 } else { CALM_MS }, "no longer fails")
        }
        Kind::JobFailed if service.run.outcome == JobOutcome::Succeeded => (0, "succeeded"),
        // Between an attempt's end and the verdict on the run.
        Kind::JobFailed => (STEADY_MS, "runs again"),
        Kind::ServiceWaits => (STEADY_MS, "no longer waits"),
        _ if !tasks().any(|task| task.is_wanted()) => (0, "is no longer to run any task"),
        // An update has watched its tasks for as long as its user asked.
        Kind::ServiceFails
            if is_left_behind(service, trouble.revision) && !has_restarted(look, service, 1) =>
        {
            (0, "no longer fails since its update")
        }
        Kind::ServiceFails => (CALM_MS, "no longer fails"),
        // A task of a crash loop is ready for a moment each time.
        _ if look.open(Kind::ServiceFails, &trouble.object).is_some()
            || has_restarted(look, service, LOOP_FROM) =>
        {
            (CALM_MS, "is up again")
        }
        _ => (STEADY_MS, "is up again"),
    }
}

fn has_restarted(look: Look<'_>, service: &Service, times: u32) -> bool {
    let mut tasks = look.state.tasks_of_service(service.id);
    tasks.any(|task| serves(look.state, task) && task.restarts >= times)
}
