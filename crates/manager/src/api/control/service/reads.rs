//! Handlers that read services and their revisions.

use cluster_model::{Service, State};
use cluster_pb::control::v1 as pb;
use cluster_pb::types::v1 as types;
use cluster_planner::cron;
use cluster_wire::{ApiError, object};

use crate::access::masks;
use crate::api::control::pagination::{page_limit, take_page};
use crate::context::ManagerContext;

pub async fn get_service(
    context: &ManagerContext,
    request: pb::GetServiceRequest,
) -> Result<pb::GetServiceResponse, ApiError> {
    let view = context.read(request.stale).await?;
    let service = context.find_service(&view.state, &request.service)?;
    let service = Some(service_to_pb(
        context,
        &view.state,
        service,
        object::count_tasks(&view.state, service),
    ));
    Ok(pb::GetServiceResponse { service, index: view.applied_index })
}

pub async fn list_services(
    context: &ManagerContext,
    request: pb::ListServicesRequest,
) -> Result<pb::ListServicesResponse, ApiError> {
    let view = context.read(request.stale).await?;
    let limit = page_limit(request.limit);
    let matching = view
        .state
        .services_after_name(&request.after)
        .filter(|service| context.rights.covers_service(service));
    let mut counts = context.dispatch.task_counts.reader(&view.state);
    let services =
        matching.map(|service| service_to_pb(context, &view.state, service, counts.get(service)));
    let (services, more) = take_page(services, limit);
    let counted = counts.commit();
    tracing::debug!(counted, shown = services.len(), "listed services");
    let last = services.last().filter(|_| more);
    let next = last.and_then(|last| last.spec.as_ref()).map(|spec| spec.name.clone());
    let next = next.unwrap_or_default();
    Ok(pb::ListServicesResponse { services, index: view.applied_index, next })
}

pub async fn list_revisions(
    context: &ManagerContext,
    request: pb::ListRevisionsRequest,
) -> Result<pb::ListRevisionsResponse, ApiError> {
    let view = context.read(request.stale).await?;
    let service = context.find_service(&view.state, &request.service)?;
    let mut revisions = object::revisions_to_pb(&view.state, service);
    masks::mask_revisions(&context.rights, &mut revisions);
    Ok(pb::ListRevisionsResponse {
        service_id: service.id.to_string(),
        revisions,
        index: view.applied_index,
    })
}

/// Encodes a service for users, including the time of its next scheduled launch.
fn service_to_pb(
    context: &ManagerContext,
    state: &State,
    service: &Service,
    counts: object::TaskCounts,
) -> types::Service {
    let mut service_pb = object::service_with_counts(state, service, counts);
    if let Some(schedule) = &service.spec.job.schedule {
        let after_ms = context.clock.wall_clock_ms().max(service.last_launch_ms);
        service_pb.next_launch_ms = cron::next_after(schedule, after_ms).unwrap_or(0);
    }
    masks::mask_service(&context.rights, service_pb)
}
