//! The handler for the maintenance record, and the warning about an interrupted command.

use cluster_input::quote::{one_line, truncate_with_ellipsis};
use cluster_model::alerts::{ClusterWarning, WarningKind};
use cluster_model::maintenance::{MaintenanceChange, MaintenanceStep, MaintenanceTarget};
use cluster_model::{Command, NodeState, State};
use cluster_pb::control::v1 as pb;
use cluster_wire::ApiError;
use cluster_wire::states::StateName as _;

use crate::context::ManagerContext;

const MAX_TEXT_CHARS: usize = 1000;

pub async fn change_maintenance(
    context: &ManagerContext,
    request: pb::ChangeMaintenanceRequest,
) -> Result<pb::ChangeMaintenanceResponse, ApiError> {
    let text = |text: &str| truncate_with_ellipsis(&one_line(text), MAX_TEXT_CHARS);
    let id = |field, id: &str| {
        (!id.is_empty())
            .then(|| id.parse().map_err(|error| ApiError::invalid_field(field, error)))
            .transpose()
    };
    let step = match request.target {
        _ if request.end => MaintenanceStep::End,
        None => MaintenanceStep::Renew,
        Some(target) => MaintenanceStep::Hold(MaintenanceTarget {
            command: text(&target.command),
            server: text(&target.server),
            worker: id("target.worker_id", &target.worker_id)?,
            manager: id("target.manager_id", &target.manager_id)?,
            extends_lease: target.extends_lease,
        }),
    };
    let change = MaintenanceChange { holder: request.holder, step, at_ms: context.clock.now_ms() };
    context.propose(Command::ChangeMaintenance(Box::new(change))).await?;
    Ok(pb::ChangeMaintenanceResponse {
        maintenance: to_pb(&context.read(false).await?.state, context.clock.now_ms()),
    })
}

pub(super) fn to_pb(state: &State, now_ms: u64) -> Option<pb::Maintenance> {
    state.maintenance().map(|record| pb::Maintenance {
        command: record.target.command.clone(),
        user: record.user.clone(),
        server: record.target.server.clone(),
        earlier_availability: record.earlier_availability.name().to_owned(),
        is_valid: record.is_valid(now_ms),
        elapsed_ms: record
            .is_resumable(now_ms)
            .then(|| now_ms.saturating_sub(record.started_at_ms)),
    })
}

pub fn warning(state: &State, now_ms: u64) -> Option<ClusterWarning> {
    let record = state.maintenance().filter(|record| !record.is_valid(now_ms))?;
    let MaintenanceTarget { command, server, worker, .. } = &record.target;
    let condition = match worker.and_then(|id| state.node(id)) {
        Some(node) if node.state != NodeState::Ready => ", which is down",
        Some(node) if node.spec.availability != record.earlier_availability => {
            ", which is still drained"
        }
        _ => "",
    };
    let text = format!(
        "`clusterctl {command}` has stopped at {server}{condition}; run it again to continue, or give it up with \
         `clusterctl cluster update --end-maintenance`"
    );
    Some(ClusterWarning::new(WarningKind::MaintenanceInterrupted, "", text))
}
