//! Finding objects by what users type: a full id, an exact name, or a unique id prefix.

use cluster_model::queue::QueuedChange;
use cluster_model::{Cluster, Manager, Node, NodeId, Service, State, Task};
use cluster_wire::{Code, Failure};

/// Shortest id prefix that is looked up. A user who removes `db` twice must not hit a service whose id happens to
/// begin so: six characters are 29 bits.
const PREFIX_MIN: usize = 6;

pub fn cluster(state: &State) -> Result<&Cluster, Failure> {
    state
        .cluster()
        .ok_or_else(|| Failure::new(Code::Bootstrapped, "the cluster is not bootstrapped yet"))
}

pub fn service<'a>(state: &'a State, text: &str) -> Result<&'a Service, Failure> {
    if let Some(found) = service_in_full(state, text) {
        return Ok(found);
    }
    if let Some(queued) = state.queued(text) {
        return Err(not_created(state, queued));
    }
    let live = |service: &&Service| !service.removed;
    by_prefix("service", text, state.services().filter(live), |service| service.id.to_string())
}

/// The error for a service that exists only as a queued change.
fn not_created(state: &State, queued: &QueuedChange) -> Failure {
    let pending = cluster_planner::queue::pending(state, queued);
    let pending: Vec<&str> = pending.map(|dependency| dependency.service.as_str()).collect();
    let name = queued.name();
    let message = match &queued.failure {
        Some(why) => {
            format!("service `{name}` does not exist, and its queued change was given up: {why}")
        }
        None if pending.is_empty() => format!("service `{name}` is queued and not created yet"),
        None => format!(
            "service `{name}` is queued and not created yet: it waits for {}",
            pending.join(", ")
        ),
    };
    Failure::new(Code::NotFound, message)
}

/// A host that some route names, as it is stored.
pub fn routed_host(state: &State, text: &str) -> Result<String, Failure> {
    let of_service = || service_in_full(state, text)?.routes().first();
    let instead = match (serving_host(state, text), of_service()) {
        (Some(host), _) if host == as_stored(text) => return Ok(host),
        (Some(wildcard), _) => format!("; the name belongs to `{wildcard}`"),
        (None, Some(route)) => format!("; give a host of that service, such as `{}`", route.host),
        (None, None) => String::new(),
    };
    let mut failure = Failure::not_found("route", text);
    failure.message.push_str(&instead);
    Err(failure)
}

/// The host of the routes that serve a name: the name itself, or else its wildcard.
pub fn serving_host(state: &State, text: &str) -> Option<String> {
    let name = as_stored(text);
    let wildcard = name.split_once('.').map(|(_, parent)| format!("*.{parent}"));
    [Some(name), wildcard]
        .into_iter()
        .flatten()
        .find(|it| state.routes_of_host(it).next().is_some())
}

fn as_stored(host: &str) -> String {
    host.trim_end_matches('.').to_ascii_lowercase()
}

/// By a full id or an exact name.
pub fn service_in_full<'a>(state: &'a State, text: &str) -> Option<&'a Service> {
    let live = |service: &&Service| !service.removed;
    let by_id = text.parse().ok().and_then(|id| state.service(id)).filter(live);
    by_id.or_else(|| state.service_named(text).and_then(|id| state.service(id)))
}

pub fn node<'a>(state: &'a State, text: &str) -> Result<&'a Node, Failure> {
    if let Some(found) = text.parse().ok().and_then(|id| state.node(id)) {
        return Ok(found);
    }
    if let Some(found) = state.node_named(text).and_then(|id| state.node(id)) {
        return Ok(found);
    }
    by_prefix("node", text, state.nodes(), |node| node.id.to_string())
}

/// A machine of the cluster.
pub enum AnyNode<'a> {
    Manager(NodeId, &'a Manager),
    Worker(&'a Node),
}

impl AnyNode<'_> {
    fn id(&self) -> NodeId {
        match self {
            AnyNode::Manager(id, _) => *id,
            AnyNode::Worker(node) => node.id,
        }
    }

    fn name(&self) -> &str {
        match self {
            AnyNode::Manager(_, manager) => &manager.name,
            AnyNode::Worker(node) => &node.name,
        }
    }
}

/// A manager or a worker. Both daemons of one machine may have its name: then an id is needed.
pub fn any_node<'a>(state: &'a State, text: &str) -> Result<AnyNode<'a>, Failure> {
    let managers = state.cluster().into_iter().flat_map(|cluster| &cluster.managers);
    let managers = managers.map(|(id, manager)| AnyNode::Manager(*id, manager));
    let nodes: Vec<AnyNode<'a>> = managers.chain(state.nodes().map(AnyNode::Worker)).collect();
    let id = text.parse::<NodeId>().ok();
    let exact = |node: &AnyNode<'_>| Some(node.id()) == id || node.name() == text;
    match nodes.iter().filter(|node| exact(node)).count() {
        0 => by_prefix("node", text, nodes.into_iter(), |node| node.id().to_string()),
        1 => nodes.into_iter().find(exact).ok_or_else(|| Failure::not_found("node", text)),
        _ => {
            let ids: Vec<String> =
                nodes.iter().filter(|node| exact(node)).map(|m| m.id().to_string()).collect();
            let message =
                format!("a manager and a worker are both called that: {}", ids.join(", "));
            Err(Failure::new(Code::Ambiguous, message))
        }
    }
}

/// A manager, by its id, name or beginning of the id.
pub fn manager(state: &State, text: &str) -> Result<(NodeId, String), Failure> {
    let managers = || state.cluster().into_iter().flat_map(|cluster| &cluster.managers);
    let exact = managers().find(|(id, manager)| {
        manager.name == text || text.parse::<NodeId>().is_ok_and(|asked| asked == **id)
    });
    if let Some((id, manager)) = exact {
        return Ok((*id, manager.name.clone()));
    }
    let found = by_prefix("manager", text, managers(), |(id, _)| id.to_string())?;
    Ok((*found.0, found.1.name.clone()))
}

pub fn task<'a>(state: &'a State, text: &str) -> Result<&'a Task, Failure> {
    if let Some(found) = text.parse().ok().and_then(|id| state.task(id)) {
        return Ok(found);
    }
    by_prefix("task", text, state.tasks_beginning(text), |task| task.id.to_string())
}

fn by_prefix<T>(
    kind: &str,
    text: &str,
    all: impl Iterator<Item = T>,
    id: impl Fn(&T) -> String,
) -> Result<T, Failure> {
    let mut found = all.filter(|object| id(object).starts_with(text));
    if text.len() < PREFIX_MIN {
        let message = format!(
            "this cluster has no {kind} `{text}`; of an id at least {PREFIX_MIN} characters are needed"
        );
        let meant = !text.is_empty() && found.next().is_some();
        return Err(match meant {
            true => Failure { message, ..Failure::not_found(kind, text) },
            false => Failure::not_found(kind, text),
        });
    }
    match (found.next(), found.next()) {
        (Some(only), None) => Ok(only),
        (None, _) => Err(Failure::not_found(kind, text)),
        (Some(_), Some(_)) => {
            let shown: String = text.chars().take(20).collect();
            Err(Failure::new(
                Code::Ambiguous,
                format!("several {kind}s have ids that begin with `{shown}`"),
            ))
        }
    }
}
