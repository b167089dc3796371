//! Where published ports and names lead, as workers receive it: a full set, then deltas.
//!
//! A delta leads from one published state to the next. Every session begins with the full set of a published
//! state and receives all deltas from a moment before. Deltas older than the full set do no harm: the last of
//! them says about each task what the full set says. A delta may have the version of the one before: a restore withholds
//! tasks without raising it.
//!
//! As little as possible is sent. The version changes only with backends and ports; deltas name single tasks, and are
//! batched for 30 µs per session; only sessions whose tasks wait for a withdrawal hear of it. Yet every worker follows
//! all services: following only those that it needs would slow the first request.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};

use cluster_daemon::lock;
use cluster_model::{Changes, Service, ServiceId, State, endpoint};
use cluster_pb::dispatcher::v1 as pb;
use cluster_wire::object;
use tokio::sync::{broadcast, watch};

use super::{ingress, networks};

/// Deltas that a session may lag behind before it is sent the full set instead.
const BACKLOG: usize = 256;
/// Services that come or go, backends that come, and tasks that go, in one message: below 200 KB.
const ENTRIES_MAX: usize = 2000;

/// The messages of one delta travel together, so that a session that lags misses all of them or none.
pub type Delta = Arc<Vec<pb::Endpoints>>;

/// Computes each delta once for all sessions.
pub struct EndpointFeed {
    deltas: broadcast::Sender<Delta>,
    /// The state that the last delta led to. A session that began with another one could miss what came and went
    /// between two deltas.
    published: Mutex<State>,
    withdrawn: watch::Sender<u64>,
    /// The router computes this once for all sessions.
    pub has_several_ingress_nodes: AtomicBool,
}

impl Default for EndpointFeed {
    fn default() -> Self {
        Self {
            deltas: broadcast::Sender::new(BACKLOG),
            published: Mutex::default(),
            withdrawn: watch::Sender::new(0),
            has_several_ingress_nodes: AtomicBool::new(false),
        }
    }
}

impl EndpointFeed {
    pub fn subscribe(&self) -> broadcast::Receiver<Delta> {
        self.deltas.subscribe()
    }

    pub fn subscribers(&self) -> usize {
        self.deltas.receiver_count()
    }

    /// All endpoints, as the deltas so far make them. Subscribe first: the next delta begins here.
    pub fn full(&self) -> Vec<pb::Endpoints> {
        let published = lock(&self.published).clone();
        full_endpoints(&published)
    }

    /// Whether the state has other endpoints than those published last.
    pub fn is_behind(&self, state: &State) -> bool {
        !state.has_endpoints_of(&lock(&self.published))
    }

    /// Sends the delta to this state, if there is one. Returns how many sessions it went to.
    pub fn publish(&self, state: &State) -> usize {
        // Replaced even without a delta, so that no old state stays in memory. Replaced before the delta is sent:
        // a session that subscribes too late for the delta has it in its full set.
        let last = std::mem::replace(&mut *lock(&self.published), state.clone());
        if self.subscribers() == 0 || state.has_endpoints_of(&last) {
            return 0;
        }
        let delta = endpoint_delta(&last, state, &state.changes(&last));
        // The subscribers may have left since.
        self.deltas.send(Arc::new(delta)).unwrap_or(0)
    }

    /// The version that every live worker has acknowledged, as far as this manager knows.
    pub fn withdrawn(&self) -> u64 {
        *self.withdrawn.borrow()
    }

    pub fn watch_withdrawn(&self) -> watch::Receiver<u64> {
        self.withdrawn.subscribe()
    }

    /// Raises the acknowledged version; it never goes back.
    pub fn raise_withdrawn(&self, version: u64) {
        self.withdrawn.send_if_modified(|known| {
            let higher = version > *known;
            *known = version.max(*known);
            higher
        });
    }
}

/// What changed, task by task: a service of thousands of which one changed costs one.
fn endpoint_delta(old: &State, new: &State, changes: &Changes) -> Vec<pb::Endpoints> {
    let mut whole = BTreeSet::new();
    let mut gone = Vec::new();
    for id in &changes.services {
        match (published(old, *id), published(new, *id)) {
            (Some(_), None) => gone.push(id.to_string()),
            (Some(before), Some(after)) if has_same_ports(before, after) => {}
            (_, Some(_)) => drop(whole.insert(*id)),
            (None, None) => {}
        }
    }
    let mut concerned = networks::concerned_tasks(old, new, changes);
    for node in &changes.nodes {
        for state in [old, new] {
            // Most services have no ports, and a node may have hundreds of their tasks.
            let serving = state
                .tasks_of_node_in(*node, |service| published(state, service).is_some())
                .filter(|task| endpoint::takes_connections(state, task));
            concerned.extend(serving.map(|task| (task.service, task.id)));
        }
    }
    let mut changed: BTreeMap<ServiceId, pb::ServiceEndpoints> = BTreeMap::new();
    for (id, task) in concerned {
        let Some(service) = published(new, id).filter(|_| !whole.contains(&id)) else { continue };
        let backend = |state: &State| endpoint::backend(state, state.task(task)?);
        let (before, after) = (backend(old), backend(new));
        if before == after {
            continue;
        }
        let change = changed.entry(id).or_insert_with(|| object::endpoints_change(service));
        match after {
            Some(backend) => change.backends.push(object::backend(&backend)),
            None => change.gone.push(task.to_string()),
        }
    }
    let whole = whole.into_iter().filter_map(|id| endpoint::of_service(new, id));
    let services = whole.map(|service| object::endpoints(&service)).chain(changed.into_values());
    let messages = parts(new.endpoints_version(), false, services.collect(), gone);
    let messages = join(messages, networks::delta(old, new, changes), |it| &mut it.networks);
    join(messages, ingress::delta(old, new, changes), |it| &mut it.ingress)
}

fn has_same_ports(before: &Service, after: &Service) -> bool {
    before.ports == after.ports && before.route_ports() == after.route_ports()
}

fn published(state: &State, id: ServiceId) -> Option<&Service> {
    state.service(id).filter(|service| endpoint::is_published(service))
}

/// All endpoints of a state.
fn full_endpoints(state: &State) -> Vec<pb::Endpoints> {
    let services = endpoint::publishing_services(state)
        .filter_map(|id| endpoint::of_service(state, id))
        .map(|endpoints| object::endpoints(&endpoints))
        .collect();
    let messages = parts(state.endpoints_version(), true, services, Vec::new());
    let messages = join(messages, networks::full(state), |it| &mut it.networks);
    join(messages, ingress::full(state), |it| &mut it.ingress)
}

/// Adds the parts of one field of the messages. The last message stays the last.
fn join<Part>(
    mut messages: Vec<pb::Endpoints>,
    mut parts: Vec<Part>,
    field: fn(&mut pb::Endpoints) -> &mut Option<Part>,
) -> Vec<pb::Endpoints> {
    let Some(mut last) = messages.pop() else { return messages };
    *field(&mut last) = parts.pop();
    let (version, full) = (last.version, last.full);
    for part in parts {
        let mut message = pb::Endpoints { version, full, more: true, ..pb::Endpoints::default() };
        *field(&mut message) = Some(part);
        messages.push(message);
    }
    messages.push(last);
    messages
}

/// Cuts a set into messages of bounded size; the last has `more` unset. Of a service that does not fit
/// into one message, what follows the first part is a change to it.
fn parts(
    version: u64,
    full: bool,
    services: Vec<pb::ServiceEndpoints>,
    gone: Vec<String>,
) -> Vec<pb::Endpoints> {
    let blank = || pb::Endpoints { version, full, more: true, ..pb::Endpoints::default() };
    let mut messages = Vec::new();
    let mut message = blank();
    let mut held = 0;
    for id in gone {
        if held >= ENTRIES_MAX {
            messages.push(std::mem::replace(&mut message, blank()));
            held = 0;
        }
        message.gone.push(id);
        held += 1;
    }
    for mut service in services {
        let mut backends = std::mem::take(&mut service.backends).into_iter().peekable();
        let mut gone = std::mem::take(&mut service.gone).into_iter().peekable();
        loop {
            if held >= ENTRIES_MAX {
                messages.push(std::mem::replace(&mut message, blank()));
                held = 0;
            }
            // The service itself is an entry.
            held += 1;
            let mut part = service.clone();
            part.backends.extend(backends.by_ref().take(ENTRIES_MAX - held));
            held += part.backends.len();
            part.gone.extend(gone.by_ref().take(ENTRIES_MAX - held));
            held += part.gone.len();
            message.services.push(part);
            if backends.peek().is_none() && gone.peek().is_none() {
                break;
            }
            service.delta = true;
        }
    }
    message.more = false;
    messages.push(message);
    messages
}

#[cfg(test)]
mod tests;
