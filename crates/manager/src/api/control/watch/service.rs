//! `WatchService`: sends a service and its tasks at once, and again whenever they change.

use cluster_daemon::OnError;
use cluster_model::rights::Rights;
use cluster_model::{ServiceId, Task};
use cluster_pb::control::v1::{WatchServiceRequest, WatchServiceResponse};
use cluster_raft::StateView;
use cluster_wire::{ApiError, object};
use futures::Stream;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use crate::access::masks::mask_service;
use crate::api::control::task::TaskEncoder;
use crate::context::ManagerContext;

/// Maximum number of responses that wait for a slow client. Each supersedes the previous one, so a few are enough.
const QUEUED_RESPONSES_MAX: usize = 4;
/// Maximum number of tasks in a response. The counts in the service object always cover all tasks.
const TASKS_MAX: usize = 2000;

pub async fn watch_service(
    context: &ManagerContext,
    request: WatchServiceRequest,
) -> Result<impl Stream<Item = Result<WatchServiceResponse, Status>> + use<>, ApiError> {
    // Subscribe before reading, so that a change in between is not missed.
    let mut feed = context.raft.subscribe_applied();
    let view = context.read(false).await?;
    let id = context.find_service(&view.state, &request.service)?.id;
    let (sender, receiver) = mpsc::channel(QUEUED_RESPONSES_MAX);
    let (raft, clock, rights) =
        (context.raft.clone(), context.clock.clone(), context.rights.clone());
    let watch_loop = async move {
        let mut last_view = view;
        if sender.send(Ok(build_response(&last_view, &rights, id, clock.now_ms()))).await.is_err() {
            return;
        }
        loop {
            tokio::select! {
                changed = feed.changed() => if changed.is_err() { return },
                () = sender.closed() => return,
            }
            let view = raft.view();
            let changes = view.state.changes(&last_view.state);
            let service_changed = changes.services.contains(&id)
                || changes.tasks.iter().any(|task| task.service == id);
            let has_tasks_on = |node| view.state.services_of_node(node).contains(&id);
            let only_nodes_changed =
                !service_changed && changes.nodes.iter().any(|node| has_tasks_on(*node));
            let previous_view = std::mem::replace(&mut last_view, view);
            if last_view
                .state
                .service(id)
                .is_none_or(|service| service.removed || !rights.covers_service(service))
            {
                return;
            }
            if !service_changed && !only_nodes_changed {
                continue;
            }
            let now_ms = clock.now_ms();
            let update = build_response(&last_view, &rights, id, now_ms);
            // A node's liveness affects the counts and messages of its tasks. Most other node changes do not affect the
            // response.
            if only_nodes_changed
                && has_same_objects(&build_response(&previous_view, &rights, id, now_ms), &update)
            {
                continue;
            }
            if sender.send(Ok(update)).await.is_err() {
                return;
            }
        }
    };
    context.dispatch.request_scope.spawn("watch", OnError::Log, watch_loop);
    Ok(ReceiverStream::new(receiver))
}

fn has_same_objects(left: &WatchServiceResponse, right: &WatchServiceResponse) -> bool {
    (&left.service, &left.tasks) == (&right.service, &right.tasks)
}

fn build_response(
    view: &StateView,
    rights: &Rights,
    id: ServiceId,
    now_ms: u64,
) -> WatchServiceResponse {
    let state = &view.state;
    let encoder = TaskEncoder::new(state, now_ms);
    let mut tasks: Vec<&Task> = state.tasks_of_service(id).collect();
    tasks.sort_by_key(|task| (!task.fills_slot(), task.slot, task.id));
    WatchServiceResponse {
        service: state
            .service(id)
            .map(|service| mask_service(rights, object::service(state, service))),
        tasks: tasks.iter().take(TASKS_MAX).map(|task| encoder.encode(task)).collect(),
        index: view.applied_index,
    }
}
