//! Resolves the object references that users type: a full ID, an exact name, or a unique ID prefix. Services and
//! tasks outside the caller's stacks are not found.

use cluster_model::queue::QueuedChange;
use cluster_model::rights::Rights;
use cluster_model::{Cluster, ManagerMember, Node, NodeId, Service, State, Task};
use cluster_wire::{ApiError, Code};

/// Minimum length of an ID prefix. A user who removes `db` twice must not remove a service whose ID happens to start
/// with `db`. Six characters carry 29 bits.
const MIN_PREFIX_LEN: usize = 6;
const MAX_SUGGESTIONS: usize = 3;

pub fn cluster(state: &State) -> Result<&Cluster, ApiError> {
    state
        .cluster()
        .ok_or_else(|| ApiError::new(Code::Bootstrapped, "the cluster is not bootstrapped yet"))
}

pub fn service<'a>(
    state: &'a State,
    rights: &Rights,
    reference: &str,
) -> Result<&'a Service, ApiError> {
    if let Some(service) = service_exact(state, rights, reference) {
        return Ok(service);
    }
    if let Some(queued) = state
        .queued_change(reference)
        .filter(|queued| rights.covers_labels(&queued.change.spec().labels))
    {
        return Err(not_created_error(state, queued));
    }
    let is_live = |service: &&Service| !service.removed && rights.covers_service(service);
    let found = find_by_prefix("service", reference, state.services().filter(is_live), |service| {
        service.id.to_string()
    });
    found.map_err(|mut error| {
        // Compose's users type the key of a service, without the name of its stack.
        let has_key = |service: &&Service| {
            let key = service
                .stack_name()
                .and_then(|stack| service.spec.name.strip_prefix(stack)?.strip_prefix('_'));
            key == Some(reference)
        };
        let names = state
            .services()
            .filter(is_live)
            .filter(has_key)
            .map(|service| format!("`{}`", service.spec.name));
        let names: Vec<String> = names.take(MAX_SUGGESTIONS).collect();
        if error.code == Code::NotFound && !names.is_empty() {
            error.message = format!("{}; did you mean {}?", error.message, names.join(" or "));
        }
        error
    })
}

/// Returns the error for a service that exists only as a queued change.
fn not_created_error(state: &State, queued: &QueuedChange) -> ApiError {
    let pending = cluster_planner::queue::pending_dependencies(state, queued);
    let pending: Vec<&str> = pending.map(|dependency| dependency.service.as_str()).collect();
    let name = queued.name();
    let message = match &queued.failure {
        Some(reason) => {
            format!("service `{name}` does not exist, and its queued change was given up: {reason}")
        }
        None if pending.is_empty() => format!("service `{name}` is queued and not created yet"),
        None => format!(
            "service `{name}` is queued and not created yet: it waits for {}",
            pending.join(", ")
        ),
    };
    ApiError::new(Code::NotFound, message)
}

/// Returns the normalized host name if a route has exactly this host.
pub fn exact_route_host(
    state: &State,
    rights: &Rights,
    requested_host: &str,
) -> Result<String, ApiError> {
    let first_service_route = || service_exact(state, rights, requested_host)?.routes().first();
    let hint = match (matching_route_host(state, rights, requested_host), first_service_route()) {
        (Some(host), _) if host == normalize_host(requested_host) => return Ok(host),
        (Some(wildcard), _) => format!("; the name belongs to `{wildcard}`"),
        (None, Some(route)) => format!("; give a host of that service, such as `{}`", route.host),
        (None, None) => String::new(),
    };
    let mut error = ApiError::not_found("route", requested_host);
    error.message.push_str(&hint);
    Err(error)
}

/// Returns the route host that matches a name: the name itself, or else the wildcard that covers it.
pub fn matching_route_host(state: &State, rights: &Rights, requested_host: &str) -> Option<String> {
    let name = normalize_host(requested_host);
    let wildcard = name.split_once('.').map(|(_, parent)| format!("*.{parent}"));
    [Some(name), wildcard]
        .into_iter()
        .flatten()
        .find(|host| state.routes_of_host(host).any(|(_, service)| rights.covers_service(service)))
}

fn normalize_host(host: &str) -> String {
    host.trim_end_matches('.').to_ascii_lowercase()
}

/// Finds a service by its full ID or exact name, without prefix matching.
pub fn service_exact<'a>(
    state: &'a State,
    rights: &Rights,
    reference: &str,
) -> Option<&'a Service> {
    let is_live = |service: &&Service| !service.removed;
    let by_id = reference.parse().ok().and_then(|id| state.service(id)).filter(is_live);
    let found = by_id.or_else(|| state.service_named(reference).and_then(|id| state.service(id)));
    found.filter(|service| rights.covers_service(service))
}

pub fn node<'a>(state: &'a State, reference: &str) -> Result<&'a Node, ApiError> {
    if let Some(node) = reference.parse().ok().and_then(|id| state.node(id)) {
        return Ok(node);
    }
    if let Some(node) = state.node_named(reference).and_then(|id| state.node(id)) {
        return Ok(node);
    }
    find_by_prefix("node", reference, state.nodes(), |node| node.id.to_string())
}

/// A cluster node of either role.
pub enum AnyNode<'a> {
    Manager(NodeId, &'a ManagerMember),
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

/// Finds a manager or a worker. The two daemons of one host usually have the same name, which then selects the worker.
pub fn any_node<'a>(state: &'a State, reference: &str) -> Result<AnyNode<'a>, ApiError> {
    let managers = state.cluster().into_iter().flat_map(|cluster| &cluster.managers);
    let managers = managers.map(|(id, manager)| AnyNode::Manager(*id, manager));
    let mut nodes: Vec<AnyNode<'a>> = state.nodes().map(AnyNode::Worker).chain(managers).collect();
    let id = reference.parse::<NodeId>().ok();
    let is_exact = |node: &AnyNode<'_>| Some(node.id()) == id || node.name() == reference;
    match nodes.iter().position(is_exact) {
        Some(index) => Ok(nodes.swap_remove(index)),
        None => find_by_prefix("node", reference, nodes.into_iter(), |node| node.id().to_string()),
    }
}

/// Finds a manager by its ID, name or ID prefix, and returns its ID and name.
pub fn manager(state: &State, reference: &str) -> Result<(NodeId, String), ApiError> {
    let managers = || state.cluster().into_iter().flat_map(|cluster| &cluster.managers);
    let exact = managers().find(|(id, manager)| {
        manager.name == reference || reference.parse::<NodeId>().is_ok_and(|parsed| parsed == **id)
    });
    if let Some((id, manager)) = exact {
        return Ok((*id, manager.name.clone()));
    }
    let entry = find_by_prefix("manager", reference, managers(), |(id, _)| id.to_string())?;
    Ok((*entry.0, entry.1.name.clone()))
}

pub fn task<'a>(state: &'a State, rights: &Rights, reference: &str) -> Result<&'a Task, ApiError> {
    let is_visible = |task: &&Task| {
        !rights.is_limited_to_stacks()
            || state.service(task.service).is_some_and(|service| rights.covers_service(service))
    };
    if let Some(task) = reference.parse().ok().and_then(|id| state.task(id)).filter(is_visible) {
        return Ok(task);
    }
    find_by_prefix(
        "task",
        reference,
        state.tasks_with_id_prefix(reference).filter(is_visible),
        |task| task.id.to_string(),
    )
}

/// Finds the only object whose ID starts with `text`. `kind` names the type of object in error messages.
fn find_by_prefix<T>(
    kind: &str,
    text: &str,
    objects: impl Iterator<Item = T>,
    id_of: impl Fn(&T) -> String,
) -> Result<T, ApiError> {
    let mut matches = objects.filter(|object| id_of(object).starts_with(text));
    if text.len() < MIN_PREFIX_LEN {
        let message = format!(
            "this cluster has no {kind} `{text}`; of an id at least {MIN_PREFIX_LEN} characters are needed"
        );
        let has_match = !text.is_empty() && matches.next().is_some();
        return Err(if has_match {
            ApiError { message, ..ApiError::not_found(kind, text) }
        } else {
            ApiError::not_found(kind, text)
        });
    }
    match (matches.next(), matches.next()) {
        (Some(only), None) => Ok(only),
        (None, _) => Err(ApiError::not_found(kind, text)),
        (Some(_), Some(_)) => {
            let prefix: String = text.chars().take(20).collect();
            Err(ApiError::new(
                Code::Ambiguous,
                format!("several {kind}s have ids that begin with `{prefix}`"),
            ))
        }
    }
}
