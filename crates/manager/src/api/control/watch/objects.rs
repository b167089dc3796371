//! The services, tasks and nodes that look different in a later view, in responses of bounded size.

use std::collections::BTreeSet;

use cluster_model::{NodeId, Service, ServiceId, State, TaskId};
use cluster_pb::control::v1::{ServiceRevisions, WatchResponse};
use cluster_wire::object;
use cluster_wire::spec::task_spec_to_pb;
use prost::Message;

use crate::api::control::task::Shown;

/// One more object always fits below gRPC's usual limit of 4 MiB.
const BYTES_AT_ONCE: usize = 512 << 10;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Object {
    Node(NodeId),
    Service(ServiceId),
    Task(TaskId),
}

pub fn pages<'a>(
    seen: &'a State,
    state: &'a State,
    with_revisions: bool,
    now_ms: u64,
) -> impl Iterator<Item = WatchResponse> + use<'a> {
    let mut left = changed(seen, state).into_iter().peekable();
    std::iter::from_fn(move || {
        left.peek()?;
        let (shown, mut page, mut bytes) = (Shown::of(state, now_ms), WatchResponse::default(), 0);
        while let Some(next) = left.next_if(|_| bytes < BYTES_AT_ONCE) {
            bytes += match next {
                Object::Node(id) => {
                    let node = state.node(id).map(|node| object::node(state, node));
                    add(node, &mut page.nodes, id, &mut page.nodes_gone)
                }
                Object::Service(id) => {
                    let service = state.service(id).filter(|service| !service.removed);
                    let revisions = service.filter(|_| with_revisions);
                    let revisions = revisions.and_then(|now| new_revisions(seen.service(id), now));
                    let bytes = revisions.as_ref().map_or(0, Message::encoded_len);
                    page.revisions.extend(revisions);
                    let service = service.map(|service| object::service(state, service));
                    bytes + add(service, &mut page.services, id, &mut page.services_gone)
                }
                Object::Task(id) => {
                    let task = state.task(id).map(|task| shown.task(task));
                    add(task, &mut page.tasks, id, &mut page.tasks_gone)
                }
            };
        }
        Some(page)
    })
}

fn new_revisions(before: Option<&Service>, now: &Service) -> Option<ServiceRevisions> {
    let is_known = |before: &Service| {
        before.version == now.version && before.revisions.keys().eq(now.revisions.keys())
    };
    let tasks = now.revisions.iter().map(|(number, it)| (*number, task_spec_to_pb(&it.task)));
    (!before.is_some_and(is_known))
        .then(|| ServiceRevisions { service_id: now.id.to_string(), tasks: tasks.collect() })
}

/// Services and nodes show numbers of their tasks, and tasks of a node that is down count as not running.
fn changed(seen: &State, state: &State) -> BTreeSet<Object> {
    let changes = state.changes(seen);
    let mut tasks: Vec<_> = changes.tasks.iter().map(|it| (it.task, it.service, it.node)).collect();
    for node in changes.nodes.iter().filter(|node| seen.is_down(**node) != state.is_down(**node)) {
        tasks.extend(state.tasks_of_node(*node).map(|task| (task.id, task.service, task.node)));
    }
    let of_tasks = tasks.into_iter().flat_map(|(task, service, node)| {
        [Object::Task(task), Object::Service(service)].into_iter().chain(node.map(Object::Node))
    });
    let is_listed = |view: &State, id| view.service(id).is_some_and(|service| !service.removed);
    let nodes = changes.nodes.iter().copied().map(Object::Node);
    let all = nodes.chain(changes.services.iter().copied().map(Object::Service)).chain(of_tasks);
    // What the reader never had, or knows to be gone, is not named.
    all.filter(|object| match *object {
        Object::Node(id) => seen.node(id).or(state.node(id)).is_some(),
        Object::Service(id) => is_listed(seen, id) || is_listed(state, id),
        Object::Task(_) => true,
    })
    .collect()
}

/// Returns its size.
fn add<T: Message>(
    object: Option<T>,
    present: &mut Vec<T>,
    id: impl ToString,
    gone: &mut Vec<String>,
) -> usize {
    let Some(object) = object else {
        gone.push(id.to_string());
        return gone.last().map_or(0, String::len);
    };
    let bytes = object.encoded_len();
    present.push(object);
    bytes
}
