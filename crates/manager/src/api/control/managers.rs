//! The group of managers; `crate::managers` does the work.

use cluster_pb::control::v1 as pb;
use cluster_wire::Failure;
use tonic::Status;

use crate::context::Context;
use crate::managers::{change, survey};

pub async fn list_managers(
    context: &Context,
    request: pb::ListManagersRequest,
) -> Result<pb::ListManagersResponse, Failure> {
    let mut listed = survey::survey(context, request.stale).await;
    let own = context.node_id.to_string();
    for manager in &mut listed.managers {
        manager.answering = manager.id == own;
    }
    Ok(listed)
}

pub async fn change_manager(
    context: &Context,
    request: pb::ChangeManagerRequest,
) -> Result<pb::ChangeManagerResponse, Status> {
    change::change(context, request).await
}
