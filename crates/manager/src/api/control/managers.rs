//! Handlers for listing and changing managers. The logic is in `crate::managers`.

use cluster_pb::control::v1 as pb;
use cluster_wire::ApiError;
use tonic::Status;

use crate::context::ManagerContext;
use crate::managers::{change, member_status};

pub async fn list_managers(
    context: &ManagerContext,
    request: pb::ListManagersRequest,
) -> Result<pb::ListManagersResponse, ApiError> {
    let mut response = member_status::list_managers(context, request.stale).await;
    if context.rights.is_limited_to_stacks() {
        // The leader's warnings also name the images, volumes and hosts of other stacks.
        (response.warnings, response.leader_warnings) = Default::default();
    }
    let own_id = context.node_id.to_string();
    for manager in &mut response.managers {
        manager.answering = manager.id == own_id;
    }
    Ok(response)
}

pub async fn change_manager(
    context: &ManagerContext,
    request: pb::ChangeManagerRequest,
) -> Result<pb::ChangeManagerResponse, Status> {
    let (name, action) = (format!("manager {}", request.manager), request.change.clone());
    let response = change::submit(context, request).await?;
    context.record_action(&name, &action);
    Ok(response)
}
