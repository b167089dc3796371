//! Computes the services, tasks and nodes that changed between two views, in responses of bounded size.

use std::collections::BTreeSet;

use cluster_model::rights::Rights;
use cluster_model::{NodeId, Service, ServiceId, State, TaskId};
use cluster_pb::control::v1::{ServiceRevisions, WatchResponse};
use cluster_wire::object;
use cluster_wire::spec::task_spec_to_pb;
use prost::Message;

use crate::access::masks::{mask_service, mask_task};
use crate::api::control::task::TaskEncoder;

/// Size at which a response is full. A response that exceeds it by one object still fits in gRPC's default limit of 4
/// MiB.
const RESPONSE_BYTES_MAX: usize = 512 << 10;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum WatchedObject {
    Node(NodeId),
    Service(ServiceId),
    Task(TaskId),
}

pub fn changed_object_pages<'a>(
    previous: &'a State,
    state: &'a State,
    rights: &'a Rights,
    with_revisions: bool,
    now_ms: u64,
) -> impl Iterator<Item = WatchResponse> + use<'a> {
    let mut remaining = changed_objects(previous, state, rights).into_iter().peekable();
    std::iter::from_fn(move || {
        remaining.peek()?;
        let (encoder, mut page, mut bytes) =
            (TaskEncoder::new(state, now_ms), WatchResponse::default(), 0);
        while let Some(next) = remaining.next_if(|_| bytes < RESPONSE_BYTES_MAX) {
            bytes += match next {
                WatchedObject::Node(id) => {
                    let node = state.node(id).map(|node| object::node(state, node));
                    add_object(node, &mut page.nodes, id, &mut page.nodes_gone)
                }
                WatchedObject::Service(id) => {
                    let service = state
                        .service(id)
                        .filter(|service| !service.removed && rights.covers_service(service));
                    let revisions = service.filter(|_| with_revisions);
                    let revisions = revisions
                        .and_then(|current| new_revisions(rights, previous.service(id), current));
                    let bytes = revisions.as_ref().map_or(0, Message::encoded_len);
                    page.revisions.extend(revisions);
                    let service = service
                        .map(|service| mask_service(rights, object::service(state, service)));
                    bytes + add_object(service, &mut page.services, id, &mut page.services_gone)
                }
                WatchedObject::Task(id) => {
                    let task = state
                        .task(id)
                        .filter(|task| is_covered(state, rights, task.service))
                        .map(|task| encoder.encode(task));
                    add_object(task, &mut page.tasks, id, &mut page.tasks_gone)
                }
            };
        }
        Some(page)
    })
}

fn is_covered(state: &State, rights: &Rights, service: ServiceId) -> bool {
    !rights.is_limited_to_stacks()
        || state.service(service).is_some_and(|service| rights.covers_service(service))
}

fn new_revisions(
    rights: &Rights,
    before: Option<&Service>,
    current: &Service,
) -> Option<ServiceRevisions> {
    let is_unchanged = |before: &Service| {
        before.version == current.version && before.revisions.keys().eq(current.revisions.keys())
    };
    let task_specs = current.revisions.iter().map(|(number, revision)| {
        let mut task = task_spec_to_pb(&revision.task);
        mask_task(rights, &mut task);
        (*number, task)
    });
    (!before.is_some_and(is_unchanged)).then(|| ServiceRevisions {
        service_id: current.id.to_string(),
        tasks: task_specs.collect(),
    })
}

/// Returns the objects whose encoding may have changed. Besides the changed objects, these are:
/// - the service and the node of a changed task, because both show task counts;
/// - the tasks of a node that went down or up, because tasks on a down node count as not running.
fn changed_objects(previous: &State, state: &State, rights: &Rights) -> BTreeSet<WatchedObject> {
    let changes = state.changes(previous);
    let mut tasks: Vec<_> =
        changes.tasks.iter().map(|change| (change.task, change.service, change.node)).collect();
    for node in changes
        .nodes
        .iter()
        .filter(|node| previous.is_node_down(**node) != state.is_node_down(**node))
    {
        tasks.extend(state.tasks_of_node(*node).map(|task| (task.id, task.service, task.node)));
    }
    let task_objects = tasks.into_iter().flat_map(|(task, service, node)| {
        let is_visible =
            is_covered(state, rights, service) || is_covered(previous, rights, service);
        [WatchedObject::Task(task), WatchedObject::Service(service)]
            .into_iter()
            .filter(move |_| is_visible)
            .chain(node.map(WatchedObject::Node))
    });
    let is_listed = |view: &State, id| {
        view.service(id).is_some_and(|service| !service.removed && rights.covers_service(service))
    };
    let nodes = changes.nodes.iter().copied().map(WatchedObject::Node);
    let all = nodes
        .chain(changes.services.iter().copied().map(WatchedObject::Service))
        .chain(task_objects);
    // Skip the objects that the client never received, or already knows to be removed.
    all.filter(|object| match *object {
        WatchedObject::Node(id) => previous.node(id).or(state.node(id)).is_some(),
        WatchedObject::Service(id) => is_listed(previous, id) || is_listed(state, id),
        WatchedObject::Task(_) => true,
    })
    .collect()
}

/// Adds an object to `present`, or its id to `removed_ids` if it no longer exists. Returns the number of bytes added.
fn add_object<T: Message>(
    object: Option<T>,
    present: &mut Vec<T>,
    id: impl ToString,
    removed_ids: &mut Vec<String>,
) -> usize {
    let Some(object) = object else {
        removed_ids.push(id.to_string());
        return removed_ids.last().map_or(0, String::len);
    };
    let bytes = object.encoded_len();
    present.push(object);
    bytes
}
