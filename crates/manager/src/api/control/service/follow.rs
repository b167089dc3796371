//! The admission rules for following a tag that need the planner, the state or the workers.

use cluster_model::follow::{FOLLOW_LABEL, FollowSchedule};
use cluster_model::{ServiceId, ServiceSpec};
use cluster_planner::cron;
use cluster_wire::ApiError;

use crate::api::control::images;
use crate::context::ManagerContext;

pub(super) fn check_schedule(spec: &ServiceSpec) -> Result<(), ApiError> {
    match FollowSchedule::from_labels(&spec.labels) {
        FollowSchedule::Cron(cron) => cron::validate(cron, "")
            .map_err(|problem| ApiError::invalid_field("follow_schedule", problem)),
        FollowSchedule::Interval { .. } => Ok(()),
    }
}

/// Checks a service that begins to follow a tag. Returns a warning if an update could not be undone completely.
pub(super) async fn admit(
    context: &ManagerContext,
    id: ServiceId,
    spec: &ServiceSpec,
) -> Result<Option<String>, ApiError> {
    let follows = |spec: &ServiceSpec| spec.labels.contains_key(FOLLOW_LABEL);
    if !follows(spec) {
        return Ok(None);
    }
    let state = context.raft.view().state;
    if state.service(id).is_some_and(|service| follows(&service.spec)) {
        return Ok(None);
    }
    let image = &spec.task.container.image;
    if images::is_loaded(context, image).await {
        let problem = format!("{image} was loaded from an archive, so no registry has newer ones");
        return Err(ApiError::invalid_field("follow", problem));
    }
    let lacks_snapshots = |name: &&str| {
        state.volume(name).is_none_or(|volume| {
            !volume.spec.is_external() && volume.spec.protection.snapshots_kept() == 0
        })
    };
    Ok(spec.task.volumes().find(lacks_snapshots).map(|volume| {
        format!(
            "service {}: a new image may convert the data in volume {volume}, and only a snapshot can undo that; \
             `clusterctl volume inspect {volume}` shows whether it has snapshots",
            spec.name
        )
    }))
}
