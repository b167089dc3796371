//! Computes all warnings from the state and from [`Observations`]. `cluster info` shows them, and each becomes an alert.
//!
//! Everything else that a command reports as wrong is another kind of trouble, or has a reason for not being one:
//!
//! | command | report | alert, or why there is none |
//! | --- | --- | --- |
//! | `cluster info` | a storm | `storm` |
//! | | no majority; managers that do not answer a follower | Only a leader can send. An `--alive` target covers this. |
//! | `node ls` | down | `node_down`, unless the node was drained |
//! | | unknown | The node has joined but has never run a task. |
//! | | paused, drained | A user asked for it. |
//! | `explain` | pending; held on a silent node | `service_waits`; `node_down` |
//! | | failed, crash loop, unhealthy, not ready, out of memory | `service_fails`, `service_down` |
//! | | a rollout that its policy paused or rolled back | `update_failed` |
//! | | a rollout that a user paused, or that awaits promotion | A user asked for it. |
//! | | a job failed or timed out; a launch was skipped or replaced | `job_failed` |
//! | | a schedule without a further moment | It does what its expression says. |
//! | | no connections until a restore ends | This is progress. A failure is `restore_failed`. |
//! | | nothing listens on a published port without a route | Services often publish optional ports. |
//! | | zombie processes, an unknown stop signal, a better node | These are hints about a task that works. |
//! | `route ls` | no ready task | `service_down` |
//! | | no worker serves routes | `node_down`, or one of the `ingress_*` warnings |
//! | | paused, no replicas | A user asked for it. |
//! | | an uploaded certificate that no route uses | No visitor is affected. |
//! | `volume ls` | the node is down | `node_down` |
//! | | moving, converting, filling, restoring, being taken over | This is progress. Failures are warnings. |
//! | | an import awaits `volume finish` | A user asked for it. |
//! | `log-target ls` | no report | `node_down`, or `log_forwarding_outdated` |
//! | | nothing sent yet | The services may have written nothing. |
//! | | the last refusal; earlier losses | These are history. New losses are `log_lines_lost`. |

mod log_targets;
pub mod machines;
mod observations;
mod space;

use cluster_model::State;
use cluster_model::alerts::{Warning, WarningKind};
use cluster_planner::acme;
use cluster_wire::{Code, Failure, warnings};

pub use self::observations::Measurements;
use self::observations::Observations;
use crate::api::control::routes;
use crate::context::Context;
use crate::managers::survey::survey;

/// Surveys the managers, and computes the warnings on a background thread.
pub async fn gather(
    context: &Context,
    measurements: &Measurements,
    stale: bool,
) -> Result<Vec<Warning>, Failure> {
    let managers = survey(context, stale).await;
    let (state, measurements) = (context.raft.view().state, measurements.clone());
    let now = crate::leader::alerts::now(context);
    let computing = context
        .background
        .run(move || evaluate(&state, &Observations::new(&state, managers, measurements, now)));
    computing.await.map_err(|error| Failure::new(Code::Internal, error.to_string()))
}

fn evaluate(state: &State, observed: &Observations) -> Vec<Warning> {
    let Observations { managers, settings, volumes, measurements, now } = observed;
    let mut all = machines::of_membership(&managers.managers);
    all.extend(managers.leader_warnings.iter().cloned().filter_map(warnings::from_pb));
    all.extend(managers.managers.iter().flat_map(|it| machines::of_manager(state, it)));
    all.extend(
        state.nodes().flat_map(|it| machines::of_worker(state, it, measurements.usage.get(&it.id))),
    );
    all.extend(routes::warnings(state));
    all.extend(acme::typed_warnings(state, now.date_ms));
    all.extend(warnings::of_settings(settings, volumes, now.ms));
    // A failure replaces the warning that the backup is overdue, but does not resolve it.
    if all.iter().any(|it| it.kind == WarningKind::StateBackupFailed) {
        all.extend(last_known(state, WarningKind::StateBackupOverdue, ""));
    }
    for volume in volumes {
        all.extend(volume.parts.iter().flat_map(|it| warnings::of_part(volume, it, now.ms)));
        all.extend(space::of_volume(state, volume));
    }
    all.extend(log_targets::warnings(state, measurements));
    all
}

/// Repeats an open warning while its condition cannot be checked. A missing measurement must not resolve an alert.
pub fn last_known(state: &State, kind: WarningKind, name: &str) -> Option<Warning> {
    let open = state.monitoring().alerts.open_warning(kind, name)?;
    Some(Warning::new(kind, name, &open.text))
}

#[cfg(test)]
mod tests;
