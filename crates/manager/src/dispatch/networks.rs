//! What workers receive about the networks that tasks share: everything, or what changed between two states.

use std::collections::{BTreeMap, BTreeSet};

use cluster_model::endpoint;
use cluster_model::network::{Holder, Network, ipv6_prefix};
use cluster_model::spec::EndpointMode;
use cluster_model::{Changes, NodeId, NodeState, ServiceId, State, Task, TaskId};
use cluster_pb::dispatcher::v1 as pb;

use super::volumes::{is_hidden, tasks_awaiting_restore};

/// Nodes, services and tasks in one message: below 200 KB.
const ENTRIES_MAX: usize = 2000;

/// All of a state; nothing where there is no network.
pub fn full(state: &State) -> Vec<pb::Networks> {
    if state.network_pool().is_none() {
        return Vec::new();
    }
    let nodes: BTreeSet<NodeId> = state.networks().flat_map(Network::nodes).collect();
    let mut services: BTreeMap<ServiceId, pb::NetworkService> = state
        .services()
        .filter_map(|service| Some((service.id, service_entry(state, service.id)?)))
        .collect();
    for task in state.tasks() {
        if let (Some(service), Some(entry)) =
            (services.get_mut(&task.service), task_entry(state, task.id))
        {
            service.tasks.push(entry);
        }
    }
    parts(pb::Networks {
        nodes: nodes.into_iter().filter_map(|node| node_entry(state, node)).collect(),
        services: services.into_values().collect(),
        ..networks(state)
    })
}

/// What a worker that knows `old` has to receive to know `new`.
pub fn delta(old: &State, new: &State, changes: &Changes) -> Vec<pb::Networks> {
    let Some(_) = new.network_pool() else { return Vec::new() };
    if old.network_pool().is_none() {
        return full(new);
    }
    let (before, now) = (networks(old), networks(new));
    let mut delta = if before == now { pb::Networks::default() } else { now };
    for node in concerned_nodes(old, new, changes) {
        match (node_entry(old, node), node_entry(new, node)) {
            (before, after) if before == after => {}
            (_, Some(entry)) => delta.nodes.push(entry),
            (_, None) => delta.nodes_gone.push(node.to_string()),
        }
    }
    let mut services: BTreeMap<ServiceId, pb::NetworkService> = BTreeMap::new();
    // Their tasks may run already, with names from now on.
    let mut named: BTreeSet<ServiceId> = BTreeSet::new();
    let change = |id| Some(pb::NetworkService { delta: true, ..service_entry(new, id)? });
    // No services were sent before the first node had tasks that look up names, and a new network may give addresses
    // to services that were there before it.
    let ids = |state: &State| state.networks().map(|network| network.id).collect::<Vec<_>>();
    let concerns_all = old.has_routers() != new.has_routers() || ids(old) != ids(new);
    let all = [old, new].into_iter().flat_map(|state| state.services().map(|service| service.id));
    let all = all.filter(|_| concerns_all);
    let concerned: BTreeSet<ServiceId> = changes.services.iter().copied().chain(all).collect();
    for id in concerned {
        match (service_entry(old, id), service_entry(new, id)) {
            (before, after) if before == after => {}
            (before, Some(_)) => {
                services.extend(change(id).map(|entry| (id, entry)));
                if before.is_none() {
                    named.insert(id);
                }
            }
            (_, None) => delta.services_gone.push(id.to_string()),
        }
    }
    let mut tasks = concerned_tasks(old, new, changes);
    for node in &changes.nodes {
        for state in [old, new] {
            tasks.extend(state.tasks_of_node(*node).map(|task| (task.service, task.id)));
        }
    }
    if !changes.services.is_empty() {
        // Whether they are hidden depends on other services.
        tasks.extend(tasks_awaiting_restore(new).map(|task| (task.service, task.id)));
    }
    for service in &named {
        tasks.extend(new.tasks_of_service(*service).map(|task| (*service, task.id)));
    }
    for (service, task) in tasks {
        let (before, after) = (task_entry(old, task), task_entry(new, task));
        if before == after && (after.is_none() || !named.contains(&service)) {
            continue;
        }
        if !services.contains_key(&service) {
            services.extend(change(service).map(|entry| (service, entry)));
        }
        let Some(entry) = services.get_mut(&service) else { continue };
        match after {
            Some(task) => entry.tasks.push(task),
            None => entry.gone.push(task.to_string()),
        }
    }
    delta.services = services.into_values().collect();
    if delta == pb::Networks::default() { Vec::new() } else { parts(delta) }
}

/// Tasks that changed, and their siblings where the last healthy one went or the first one came.
pub fn concerned_tasks(
    old: &State,
    new: &State,
    changes: &Changes,
) -> BTreeSet<(ServiceId, TaskId)> {
    let mut tasks: BTreeSet<(ServiceId, TaskId)> =
        changes.tasks.iter().map(|change| (change.service, change.task)).collect();
    let services = tasks.iter().map(|(service, _)| *service);
    let services: BTreeSet<ServiceId> = services.chain(changes.services.iter().copied()).collect();
    let has_turned =
        |id: &ServiceId| endpoint::takes_any(old, *id) != endpoint::takes_any(new, *id);
    for service in services.into_iter().filter(has_turned) {
        tasks.extend(new.tasks_of_service(service).map(|task| (service, task.id)));
    }
    tasks
}

/// Nodes whose blocks or state changed, and those that are down and may have lost their last task.
fn concerned_nodes(old: &State, new: &State, changes: &Changes) -> BTreeSet<NodeId> {
    let mut nodes: BTreeSet<NodeId> = changes.nodes.iter().copied().collect();
    for network in new.networks() {
        match old.networks().find(|known| known.id == network.id) {
            Some(known) => nodes.extend(network.nodes_changed_since(known)),
            None => nodes.extend(network.nodes()),
        }
    }
    // Others may get the blocks of a network that is gone.
    let is_gone = |network: &&Network| new.networks().all(|known| known.id != network.id);
    nodes.extend(old.networks().filter(is_gone).flat_map(Network::nodes));
    let of_tasks = changes.tasks.iter().filter_map(|change| change.node);
    nodes.extend(of_tasks.filter(|node| new.is_down(*node)));
    nodes
}

/// The networks themselves.
fn networks(state: &State) -> pb::Networks {
    let ipv6_prefix = state.cluster().map(|cluster| ipv6_prefix(cluster.id)).unwrap_or_default();
    let entry = |network: &Network| pb::Network {
        network_id: network.id.to_string(),
        name: network.spec.name.clone(),
        subnets: network.ranges().iter().map(ToString::to_string).collect(),
        internal: network.spec.internal,
        encrypted: network.encrypted() == Some(true),
        ipv6_prefix: if network.spec.ipv6 { ipv6_prefix.clone() } else { String::new() },
    };
    pb::Networks {
        pool: state.network_pool().map(|pool| pool.to_string()).unwrap_or_default(),
        networks: state.networks().map(entry).collect(),
        ..pb::Networks::default()
    }
}

/// A node with its addresses, until it is down and nothing of it is waited for.
fn node_entry(state: &State, id: NodeId) -> Option<pb::NetworkNode> {
    let node = state.node(id)?;
    if node.state == NodeState::Down && state.usage(id).tasks == 0 {
        return None;
    }
    let blocks = state.networks().flat_map(|network| network.blocks_of(Holder::Node(id)));
    let blocks: Vec<String> = blocks.map(|block| block.to_string()).collect();
    (!blocks.is_empty()).then(|| pb::NetworkNode {
        node_id: id.to_string(),
        address: node.description.address.clone(),
        mtu: node.description.worker.mtu.unwrap_or_default(),
        blocks,
        public_key: node
            .description
            .worker
            .encryption
            .as_ref()
            .map(|it| it.public_key.clone())
            .unwrap_or_default(),
    })
}

/// A service without its tasks.
fn service_entry(state: &State, id: ServiceId) -> Option<pb::NetworkService> {
    let service = state.service(id).filter(|service| !service.removed && state.has_routers())?;
    let has_address = service.spec.task.container.options.endpoint_mode == EndpointMode::Vip;
    let joined = state.addresses_of_service(service).map(|(network, address, aliases)| {
        pb::NetworkMembership {
            network_id: network.to_string(),
            address: if has_address { address.to_string() } else { String::new() },
            aliases: aliases.to_vec(),
        }
    });
    let networks: Vec<pb::NetworkMembership> = joined.collect();
    (!networks.is_empty()).then(|| pb::NetworkService {
        service_id: id.to_string(),
        name: service.spec.name.clone(),
        application: service.application().unwrap_or_default().to_owned(),
        created_at_ms: service.created_at_ms,
        networks,
        ..pb::NetworkService::default()
    })
}

/// A task whose container runs.
fn task_entry(state: &State, id: TaskId) -> Option<pb::NetworkTask> {
    let task = state.task(id).filter(|task| task.is_up())?;
    state.node(task.node?).filter(|node| node.state == NodeState::Ready)?;
    let addresses = addresses(state, task);
    let hidden = is_hidden(state, task);
    (!addresses.is_empty()).then(|| pb::NetworkTask {
        task_id: id.to_string(),
        slot: task.slot,
        addresses,
        created_at_ms: task.created_at_ms,
        waits: hidden || !endpoint::takes_connections_unless_restored(state, task),
        hidden,
    })
}

/// A task's own addresses.
pub fn addresses(state: &State, task: &Task) -> Vec<pb::NetworkAddress> {
    let own = state.addresses_of_task(task).map(|(network, address)| pb::NetworkAddress {
        network_id: network.to_string(),
        address: address.to_string(),
    });
    own.collect()
}

/// Cuts it into messages of bounded size. Of a service that does not fit into one, what follows the first
/// part is a change to it.
fn parts(whole: pb::Networks) -> Vec<pb::Networks> {
    let pb::Networks { nodes, services, .. } = whole;
    let first = pb::Networks { nodes: Vec::new(), services: Vec::new(), ..whole };
    let mut parts = vec![first];
    let mut held = 0;
    let room = |parts: &mut Vec<pb::Networks>, held: &mut usize| {
        if *held >= ENTRIES_MAX {
            parts.push(pb::Networks::default());
            *held = 0;
        }
        *held += 1;
    };
    for node in nodes {
        room(&mut parts, &mut held);
        parts.last_mut().into_iter().for_each(|part| part.nodes.push(node.clone()));
    }
    for mut service in services {
        let mut tasks = std::mem::take(&mut service.tasks).into_iter().peekable();
        loop {
            room(&mut parts, &mut held);
            let mut piece = service.clone();
            piece.tasks.extend(tasks.by_ref().take(ENTRIES_MAX.saturating_sub(held)));
            held += piece.tasks.len();
            parts.last_mut().into_iter().for_each(|part| part.services.push(piece.clone()));
            if tasks.peek().is_none() {
                break;
            }
            service.delta = true;
            service.gone.clear();
        }
    }
    parts
}
