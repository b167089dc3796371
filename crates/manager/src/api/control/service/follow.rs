//! The admission rules for following a tag that need the planner, the state or the workers.

use cluster_model::follow::{FAILURE_LABEL, FOLLOW_LABEL, FollowSchedule, SEEN_LABEL};
use cluster_model::{ServiceId, ServiceSpec};
use cluster_planner::cron;
use cluster_wire::ApiError;

use crate::api::control::images;
use crate::context::ManagerContext;

/// Undoes the labels with which the API shows the status of following, because clients send them back. An unchanged spec
/// then stays equal to the stored one.
pub(super) fn restore_stored_status_labels(spec: &mut ServiceSpec, stored: &ServiceSpec) {
    if !stored.labels.contains_key(FOLLOW_LABEL) {
        return;
    }
    for key in [SEEN_LABEL, FAILURE_LABEL] {
        spec.labels.remove(key);
        let kept = stored.labels.get(key).filter(|_| spec.labels.contains_key(FOLLOW_LABEL));
        spec.labels.extend(kept.map(|value| (key.to_owned(), value.clone())));
    }
}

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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn update_changes_no_status_label_while_the_service_follows() {
        let spec = |labels: &[(&str, &str)]| ServiceSpec {
            labels: labels.iter().map(|(key, value)| ((*key).into(), (*value).into())).collect(),
            ..ServiceSpec::default()
        };
        let (follow, old, shown) =
            ((FOLLOW_LABEL, "tag"), (SEEN_LABEL, "1@a"), (SEEN_LABEL, "2@b"));
        for (stored, sent, expected) in [
            (spec(&[follow]), spec(&[follow, shown]), spec(&[follow])),
            (spec(&[follow, old]), spec(&[follow, shown]), spec(&[follow, old])),
            (spec(&[follow, old]), spec(&[shown]), spec(&[])),
            (spec(&[old]), spec(&[old]), spec(&[old])),
        ] {
            let mut admitted = sent;
            restore_stored_status_labels(&mut admitted, &stored);
            assert_eq!(admitted, expected);
        }
    }
}
