//! Computes all warnings from the state and from [`WarningInputs`]. `cluster info` shows them, and each becomes an
//! alert.
//!
//! Every other problem that a command reports either raises another kind of alert or has a reason to raise none:
//!
//! | command | report | alert, or why there is none |
//! | --- | --- | --- |
//! | `cluster info` | a storm | `storm` |
//! | | no quorum; managers that a follower cannot reach | Only a leader can send alerts. An `--alive` target covers this. |
//! | `node ls` | down | `node_down`, unless the node was drained |
//! | | unknown | The node has joined but has never run a task. |
//! | | paused, drained | A user asked for it. |
//! | `explain` | pending; waiting for an unreachable node | `service_waits`; `node_down` |
//! | | failed, crash loop, unhealthy, not ready, out of memory | `service_fails`, `service_down` |
//! | | a rollout that its policy paused or rolled back | `update_failed` |
//! | | a rollout that a user paused, or that awaits promotion | A user asked for it. |
//! | | a job failed or timed out; a launch was skipped or replaced | `job_failed` |
//! | | a schedule without a next run | The schedule follows its cron expression. |
//! | | no connections until a restore ends | This is progress. A failure is `restore_failed`. |
//! | | nothing listens on a published port without a route | Services often publish optional ports. |
//! | | zombie processes, an unknown stop signal, a better node | These are hints about a task that works. |
//! | `route ls` | no ready task | `service_down` |
//! | | no worker serves routes | `node_down`, or one of the `ingress_*` warnings |
//! | | paused, no replicas | A user asked for it. |
//! | | an uploaded certificate that no route uses | No client is affected. |
//! | `volume ls` | the node is down | `node_down` |
//! | | moving, converting, filling, restoring, being taken over | This is progress. Failures are warnings. |
//! | | an import awaits `volume finish` | A user asked for it. |
//! | `log-target ls` | no report | `node_down` |
//! | | nothing sent yet | The services may have written nothing. |
//! | | the last rejection; earlier losses | These are in the past. New losses are `log_lines_lost`. |

mod log_targets;
pub mod nodes;
mod observations;
mod replicas;
mod slow_servers;
mod space;

use cluster_model::State;
use cluster_model::alerts::{ClusterWarning, WarningKind};
use cluster_planner::{acme, follow};
use cluster_wire::{ApiError, Code, warnings};

use self::observations::WarningInputs;
pub use self::observations::WorkerMeasurements;
use crate::api::control::{dns, maintenance, proposals, routes};
use crate::context::ManagerContext;
use crate::managers::member_status::{list_from_leader, list_managers};

/// Fetches the status of the managers, and computes the warnings on a background thread.
pub async fn gather(
    context: &ManagerContext,
    measurements: &WorkerMeasurements,
    stale: bool,
) -> Result<Vec<ClusterWarning>, ApiError> {
    compute(context, list_managers(context, stale).await, measurements).await
}

/// Like [`gather`], but returns `None` if no leader responds.
pub async fn gather_from_leader(
    context: &ManagerContext,
    measurements: &WorkerMeasurements,
) -> Result<Option<Vec<ClusterWarning>>, ApiError> {
    let Some(managers) = list_from_leader(context).await else { return Ok(None) };
    compute(context, managers, measurements).await.map(Some)
}

async fn compute(
    context: &ManagerContext,
    managers: cluster_pb::control::v1::ListManagersResponse,
    measurements: &WorkerMeasurements,
) -> Result<Vec<ClusterWarning>, ApiError> {
    let (state, measurements) = (context.raft.view().state, measurements.clone());
    let now = crate::leader::alerts::planner_now(context);
    let evaluation = context
        .background_executor
        .run(move || evaluate(&state, &WarningInputs::new(&state, managers, measurements, now)));
    evaluation.await.map_err(|error| ApiError::new(Code::Internal, error.to_string()))
}

fn evaluate(state: &State, inputs: &WarningInputs) -> Vec<ClusterWarning> {
    let WarningInputs { managers, settings, volumes, measurements, now } = inputs;
    let mut active = nodes::membership_warnings(&managers.managers);
    active.extend(nodes::two_managers_warning(&managers.managers));
    active.extend(managers.leader_warnings.iter().cloned().filter_map(warnings::from_pb));
    active.extend(
        managers.managers.iter().flat_map(|manager| nodes::manager_warnings(state, manager)),
    );
    active.extend(
        state
            .nodes()
            .flat_map(|node| nodes::worker_warnings(state, node, measurements.usage.get(&node.id))),
    );
    active.extend(state.nodes().filter_map(|node| nodes::duplicate_warning(state, node, now.ms)));
    active.extend(slow_servers::warnings(state, &managers.managers, &measurements.usage, now.ms));
    active.extend(replicas::warnings(state));
    active.extend(follow::warnings(state, now.wall_ms));
    active.extend(routes::warnings(state));
    active.extend(dns::warnings(state));
    active.extend(maintenance::warning(state, now.ms));
    active.extend(routes::FailingRoutes::from_reports(measurements.usage.values()).warnings(state));
    active.extend(proposals::warnings(state, now.ms));
    active.extend(acme::typed_warnings(state, now.wall_ms));
    active.extend(warnings::backup_settings_warning(settings, volumes, now.ms));
    // While a state backup fails, only the failure warning is produced. Carry over an open overdue warning, so that its
    // alert is not reported as resolved.
    if active.iter().any(|warning| warning.kind == WarningKind::StateBackupFailed) {
        active.extend(carry_over_warning(state, WarningKind::StateBackupOverdue, ""));
    }
    for volume in volumes.iter().filter(|volume| state.branch_of_volume(&volume.name).is_none()) {
        active.extend(
            volume.parts.iter().flat_map(|part| warnings::warnings_for_part(volume, part, now.ms)),
        );
        active.extend(space::volume_warnings(state, volume));
    }
    active.extend(log_targets::warnings(state, measurements));
    let is_in_branch = |name: &String| {
        let service = state.service_named(name).and_then(|id| state.service(id));
        service.is_some_and(|service| state.branch_of(&service.spec.labels).is_some())
    };
    active.retain(|warning| {
        warning.services.is_empty() || !warning.services.iter().all(is_in_branch)
    });
    active
}

/// Returns the warning of an open alert, for use while its condition cannot be checked. A missing measurement must not
/// resolve an alert.
pub fn carry_over_warning(state: &State, kind: WarningKind, name: &str) -> Option<ClusterWarning> {
    let alert = state.monitoring().alerts.open_warning(kind, name)?;
    Some(ClusterWarning::new(kind, name, &alert.text))
}

#[cfg(test)]
mod tests;
