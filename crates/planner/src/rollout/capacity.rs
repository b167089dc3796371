//! Checks whether a replacement that does not fit alongside the old task would fit in its place.
//!
//! The old task is stopped on the strength of this check, so the check is conservative: the old task's own node must
//! accept the new task once the old task is gone.

use cluster_model::Task;
use cluster_model::fit::{self, NodeProjection, PlacementRequest};

use crate::slots::ServicePlanInput;

pub(super) fn fits_without_old_task(view: &ServicePlanInput<'_>, old: &Task, new: &Task) -> bool {
    let node = old.node.and_then(|node| view.state.node(node));
    let (Some(node), Some(spec)) = (node, view.service.placement_spec(new.revision)) else {
        return false;
    };
    let request = PlacementRequest { service: view.service.id, spec, task: new };
    let gone = |task: &Task| task.id == old.id;
    fit::find_obstacle(view.state, node, request, NodeProjection { is_gone: &gone, incoming: &[] })
        .is_none()
}
