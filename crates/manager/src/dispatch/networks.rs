//! Encodes the cluster's networks for workers, either in full or as a delta between two states.

use std::collections::{BTreeMap, BTreeSet};

use cluster_model::endpoint;
use cluster_model::network::{BlockOwner, Network, ipv6_prefix};
use cluster_model::spec::EndpointMode;
use cluster_model::{NodeId, NodeState, ServiceId, State, StateDiff, Task, TaskId};
use cluster_pb::dispatcher::v1 as pb;

use super::volumes::{is_hidden_from_clients, tasks_awaiting_restore};

/// Maximum number of nodes, services and tasks in one message, which keeps it below 200 KB.
const MAX_ENTRIES_PER_MESSAGE: usize = 2000;

/// Encodes the full network state. The result is empty if the cluster has no network.
pub fn encode_full(state: &State) -> Vec<pb::Networks> {
    if state.network_pool().is_none() {
        return Vec::new();
    }
    // Every new session gets this set, so it visits only the tasks and nodes that may be listed.
    let services = state.services().filter_map(|service| {
        let entry = service_entry(state, service.id)?;
        let tasks =
            state.tasks_of_service(service.id).filter_map(|task| task_entry(state, task.id));
        Some(pb::NetworkService { tasks: tasks.collect(), ..entry })
    });
    let nodes: BTreeSet<NodeId> = if has_bypass(state) {
        state.nodes().map(|node| node.id).collect()
    } else {
        state.networks().flat_map(Network::nodes).collect()
    };
    split_into_chunks(pb::Networks {
        nodes: nodes.into_iter().filter_map(|node| node_entry(state, node)).collect(),
        services: services.collect(),
        ..network_definitions(state)
    })
}

/// Encodes the changes that bring a worker from `old` to `new`.
pub fn encode_delta(old: &State, new: &State, changes: &StateDiff) -> Vec<pb::Networks> {
    let Some(_) = new.network_pool() else { return Vec::new() };
    if old.network_pool().is_none() {
        return encode_full(new);
    }
    let (before, current) = (network_definitions(old), network_definitions(new));
    let mut delta = if before == current { pb::Networks::default() } else { current };
    for node in affected_nodes(old, new, changes) {
        match (node_entry(old, node), node_entry(new, node)) {
            (before, after) if before == after => {}
            (_, Some(entry)) => delta.nodes.push(entry),
            (_, None) => delta.nodes_gone.push(node.to_string()),
        }
    }
    let mut services: BTreeMap<ServiceId, pb::NetworkService> = BTreeMap::new();
    // Services that workers did not know before. Their tasks may already run, and must be sent too.
    let mut added: BTreeSet<ServiceId> = BTreeSet::new();
    let delta_entry = |id| Some(pb::NetworkService { delta: true, ..service_entry(new, id)? });
    // Two kinds of change affect all services. Services are sent only once some node has an address block, so the first
    // such node adds all of them. A new network may assign addresses to existing services.
    let network_ids =
        |state: &State| state.networks().map(|network| network.id).collect::<Vec<_>>();
    let affects_all = old.has_node_address_blocks() != new.has_node_address_blocks()
        || network_ids(old) != network_ids(new);
    let all_services =
        [old, new].into_iter().flat_map(|state| state.services().map(|service| service.id));
    let all_services = all_services.filter(|_| affects_all);
    let affected: BTreeSet<ServiceId> =
        changes.services.iter().copied().chain(all_services).collect();
    for id in affected {
        match (service_entry(old, id), service_entry(new, id)) {
            (before, after) if before == after => {}
            (before, Some(_)) => {
                services.extend(delta_entry(id).map(|entry| (id, entry)));
                if before.is_none() {
                    added.insert(id);
                }
            }
            (_, None) => delta.services_gone.push(id.to_string()),
        }
    }
    let mut tasks = affected_tasks(old, new, changes);
    for node in &changes.nodes {
        for state in [old, new] {
            tasks.extend(state.tasks_of_node(*node).map(|task| (task.service, task.id)));
        }
    }
    if !changes.services.is_empty() {
        // A task whose volume awaits a restore may be hidden from clients, and whether it is depends on other services.
        tasks.extend(tasks_awaiting_restore(new).map(|task| (task.service, task.id)));
    }
    for service in &added {
        tasks.extend(new.tasks_of_service(*service).map(|task| (*service, task.id)));
    }
    for (service, task) in tasks {
        let (before, after) = (task_entry(old, task), task_entry(new, task));
        if before == after && (after.is_none() || !added.contains(&service)) {
            continue;
        }
        if !services.contains_key(&service) {
            services.extend(delta_entry(service).map(|entry| (service, entry)));
        }
        let Some(entry) = services.get_mut(&service) else { continue };
        match after {
            Some(task) => entry.tasks.push(task),
            None => entry.gone.push(task.to_string()),
        }
    }
    delta.services = services.into_values().collect();
    if delta == pb::Networks::default() { Vec::new() } else { split_into_chunks(delta) }
}

/// Returns whether workers get the same node entries in both states, given that the endpoints version is the same. That
/// version does not cover the nodes that are listed only for the bypass.
pub fn has_same_bypass_nodes(old: &State, new: &State) -> bool {
    let is_unchanged = |node| node_entry(old, node) == node_entry(new, node);
    match (has_bypass(old), has_bypass(new)) {
        (true, true) => new.nodes_changed_since(old).all(is_unchanged),
        (before, after) => before == after,
    }
}

fn has_bypass(state: &State) -> bool {
    state.networks().any(Network::allows_bypass)
}

/// Returns the changed tasks, plus all tasks of each service that started or stopped falling back to unhealthy tasks.
pub fn affected_tasks(
    old: &State,
    new: &State,
    changes: &StateDiff,
) -> BTreeSet<(ServiceId, TaskId)> {
    let mut tasks: BTreeSet<(ServiceId, TaskId)> =
        changes.tasks.iter().map(|change| (change.service, change.task)).collect();
    let services = tasks.iter().map(|(service, _)| *service);
    let services: BTreeSet<ServiceId> = services.chain(changes.services.iter().copied()).collect();
    let fallback = |state: &State, id: ServiceId| {
        endpoint::falls_back_to_unhealthy(state, id).then(|| endpoint::unproven_revision(state, id))
    };
    let fallback_changed = |id: &ServiceId| fallback(old, *id) != fallback(new, *id);
    for service in services.into_iter().filter(fallback_changed) {
        tasks.extend(new.tasks_of_service(service).map(|task| (service, task.id)));
    }
    tasks
}

/// Returns the nodes whose address blocks or state changed, and the down nodes that may have lost their last task.
fn affected_nodes(old: &State, new: &State, changes: &StateDiff) -> BTreeSet<NodeId> {
    let mut nodes: BTreeSet<NodeId> = changes.nodes.iter().copied().collect();
    if has_bypass(old) != has_bypass(new) {
        nodes.extend(new.nodes().map(|node| node.id));
    }
    for network in new.networks() {
        match old.networks().find(|other| other.id == network.id) {
            Some(other) => nodes.extend(network.nodes_changed_since(other)),
            None => nodes.extend(network.nodes()),
        }
    }
    // The address blocks of a removed network may be reassigned.
    let is_removed = |network: &&Network| new.networks().all(|other| other.id != network.id);
    nodes.extend(old.networks().filter(is_removed).flat_map(Network::nodes));
    let task_nodes = changes.tasks.iter().filter_map(|change| change.node);
    nodes.extend(task_nodes.filter(|node| new.is_node_down(*node)));
    nodes
}

/// Encodes the network definitions, without nodes and services.
fn network_definitions(state: &State) -> pb::Networks {
    let ipv6_prefix = state.cluster().map(|cluster| ipv6_prefix(cluster.id)).unwrap_or_default();
    let entry = |network: &Network| pb::Network {
        network_id: network.id.to_string(),
        name: network.spec.name.clone(),
        subnets: network.ranges().iter().map(ToString::to_string).collect(),
        internal: network.spec.internal,
        encrypted: network.encrypted() == Some(true),
        ipv6_prefix: if network.spec.ipv6 { ipv6_prefix.clone() } else { String::new() },
        allows_bypass: network.allows_bypass(),
    };
    pb::Networks {
        pool: state.network_pool().map(|pool| pool.to_string()).unwrap_or_default(),
        networks: state.networks().map(entry).collect(),
        ..pb::Networks::default()
    }
}

/// Encodes a node with its address blocks. Returns `None` once the node is down and has no tasks left. A node without
/// blocks is listed only if its ingress may need replies from the tasks of other nodes.
fn node_entry(state: &State, id: NodeId) -> Option<pb::NetworkNode> {
    let node = state.node(id)?;
    if node.state == NodeState::Down && state.node_usage(id).tasks == 0 {
        return None;
    }
    let blocks = state.networks().flat_map(|network| network.blocks_of(BlockOwner::Node(id)));
    let blocks: Vec<String> = blocks.map(|block| block.to_string()).collect();
    let is_listed = !blocks.is_empty()
        || (node.state != NodeState::Down && node.has_router() && has_bypass(state));
    let encryption = node.description.worker.encryption.as_ref();
    is_listed.then(|| pb::NetworkNode {
        node_id: id.to_string(),
        address: node.description.address.clone(),
        mtu: node.description.worker.mtu.unwrap_or_default(),
        blocks,
        public_key: encryption.map(|encryption| encryption.public_key.clone()).unwrap_or_default(),
        has_kernel_wireguard: encryption.is_some_and(|encryption| encryption.by_kernel),
        mesh_port: node.description.mesh_port.into(),
    })
}

/// Encodes a service without its tasks.
fn service_entry(state: &State, id: ServiceId) -> Option<pb::NetworkService> {
    let service =
        state.service(id).filter(|service| !service.removed && state.has_node_address_blocks())?;
    let has_vip = service.spec.task.container.options.endpoint_mode == EndpointMode::Vip;
    let memberships = state.addresses_of_service(service).map(|(network, address, aliases)| {
        pb::NetworkMembership {
            network_id: network.to_string(),
            address: if has_vip { address.to_string() } else { String::new() },
            aliases: aliases.to_vec(),
        }
    });
    let networks: Vec<pb::NetworkMembership> = memberships.collect();
    (!networks.is_empty()).then(|| pb::NetworkService {
        service_id: id.to_string(),
        name: service.spec.name.clone(),
        application: service.stack_name().unwrap_or_default().to_owned(),
        created_at_ms: service.created_at_ms,
        networks,
        ..pb::NetworkService::default()
    })
}

/// Encodes a task, if its container is running.
fn task_entry(state: &State, id: TaskId) -> Option<pb::NetworkTask> {
    let task = state.task(id).filter(|task| task.is_up())?;
    state.node(task.node?).filter(|node| node.state == NodeState::Ready)?;
    let addresses = task_addresses(state, task);
    let hidden = is_hidden_from_clients(state, task);
    (!addresses.is_empty()).then(|| pb::NetworkTask {
        task_id: id.to_string(),
        slot: task.slot,
        addresses,
        created_at_ms: task.created_at_ms,
        waits: hidden || !endpoint::accepts_connections_ignoring_restore(state, task),
        hidden,
    })
}

/// Returns the task's address in each of its networks.
pub fn task_addresses(state: &State, task: &Task) -> Vec<pb::NetworkAddress> {
    let addresses = state.addresses_of_task(task).map(|(network, address)| pb::NetworkAddress {
        network_id: network.to_string(),
        address: address.to_string(),
    });
    addresses.collect()
}

/// Splits a message into messages of bounded size. If a service does not fit into one message, its remaining tasks are
/// sent as deltas.
fn split_into_chunks(whole: pb::Networks) -> Vec<pb::Networks> {
    let pb::Networks { nodes, services, .. } = whole;
    let first = pb::Networks { nodes: Vec::new(), services: Vec::new(), ..whole };
    let mut chunks = vec![first];
    let mut entries = 0;
    let reserve_entry = |chunks: &mut Vec<pb::Networks>, entries: &mut usize| {
        if *entries >= MAX_ENTRIES_PER_MESSAGE {
            chunks.push(pb::Networks::default());
            *entries = 0;
        }
        *entries += 1;
    };
    for node in nodes {
        reserve_entry(&mut chunks, &mut entries);
        chunks.last_mut().into_iter().for_each(|chunk| chunk.nodes.push(node.clone()));
    }
    for mut service in services {
        let mut tasks = std::mem::take(&mut service.tasks).into_iter().peekable();
        loop {
            reserve_entry(&mut chunks, &mut entries);
            let mut piece = service.clone();
            piece
                .tasks
                .extend(tasks.by_ref().take(MAX_ENTRIES_PER_MESSAGE.saturating_sub(entries)));
            entries += piece.tasks.len();
            chunks.last_mut().into_iter().for_each(|chunk| chunk.services.push(piece.clone()));
            if tasks.peek().is_none() {
                break;
            }
            service.delta = true;
            service.gone.clear();
        }
    }
    chunks
}
