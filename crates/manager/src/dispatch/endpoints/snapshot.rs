//! The endpoints of the whole cluster, encoded once for all sessions.
//!
//! The maps are persistent. Consecutive snapshots share their unchanged parts, so comparing two of them costs about as much
//! as their differences.

use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher, Hasher as _};
use std::net::IpAddr;
use std::sync::Arc;

use cluster_model::network::{AddressRange, BlockOwner};
use cluster_model::{NetworkId, NodeId, ServiceId, State, StateDiff, TaskId, endpoint};
use cluster_pb::dispatcher::v1 as pb;
use cluster_wire::endpoint_buckets::bucket_of;
use cluster_wire::object;
use imbl::{OrdMap, OrdSet};
use prost::Message;

use crate::dispatch::{ingress, networks};

/// An encoded protobuf message, which sessions copy into their messages.
#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct Entry {
    pub digest: u64,
    pub bytes: Arc<[u8]>,
}

impl Entry {
    pub fn new(message: &impl Message) -> Self {
        let (bytes, mut hasher) = (message.encode_to_vec(), DefaultHasher::new());
        hasher.write(&bytes);
        // An empty message equals the default entry.
        Self { digest: if bytes.is_empty() { 0 } else { hasher.finish() }, bytes: bytes.into() }
    }
}

/// Orders tasks by a multiplicative hash of their ids. The ids of a service are mostly consecutive, and the hash spreads them
/// evenly, so that each task is in about as many samples as the others.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct TaskKey(pub TaskId);

impl Ord for TaskKey {
    fn cmp(&self, other: &Self) -> Ordering {
        let position = |key: &Self| key.0.0.wrapping_mul(0x9E37_79B9_7F4A_7C15);
        position(self).cmp(&position(other))
    }
}

impl PartialOrd for TaskKey {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct ServiceEntries {
    /// The service without its tasks.
    pub header: Entry,
    pub is_routed: bool,
    pub networks: Vec<NetworkId>,
    pub tasks: OrdMap<TaskKey, Entry>,
}

/// An address block of a node.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct NodeBlock {
    pub network: NetworkId,
    pub text: Arc<str>,
    pub digest: u64,
}

impl NodeBlock {
    fn new(node: NodeId, network: NetworkId, range: &AddressRange) -> Self {
        let text: Arc<str> = range.to_string().into();
        let digest = BuildHasherDefault::<DefaultHasher>::default().hash_one((node.0, &text));
        Self { network, text, digest }
    }
}

pub(super) type ServiceMap = OrdMap<ServiceId, Arc<ServiceEntries>>;

#[derive(Clone, Default, PartialEq)]
pub struct EndpointSnapshot {
    pub version: u64,
    /// Whether the cluster has so many nodes that a worker receives only the entries that it needs.
    pub is_large: bool,
    /// The services that have published ports or routes, with their backends.
    pub(super) published: ServiceMap,
    /// The services that have networks, with their running tasks.
    pub(super) attached: ServiceMap,
    pub(super) attached_by_network: OrdSet<(NetworkId, ServiceId)>,
    pub(super) pool: String,
    pub(super) networks: OrdMap<NetworkId, Entry>,
    pub(super) has_bypass: bool,
    /// The nodes, without their blocks.
    pub(super) nodes: OrdMap<NodeId, Entry>,
    /// The addresses of all nodes, by bucket and node.
    pub(super) addresses_by_node: OrdMap<(u8, NodeId), IpAddr>,
    /// The same as one entry for each bucket, because every worker of a large cluster receives them.
    pub(super) node_addresses: OrdMap<u8, Entry>,
    pub(super) blocks_by_node: OrdMap<NodeId, Arc<[NodeBlock]>>,
    pub(super) blocks_by_network: OrdMap<NetworkId, OrdMap<NodeId, Vec<AddressRange>>>,
    /// Routed services by id, and certificates by host.
    pub(super) routes: OrdMap<String, Entry>,
    pub(super) certificates: OrdMap<String, Entry>,
    pub(super) rules: Entry,
}

impl EndpointSnapshot {
    /// Returns whether the entries that a worker needs depend on its tasks.
    pub fn depends_on_tasks(&self) -> bool {
        self.is_large && !(self.published.is_empty() && self.networks.is_empty())
    }

    /// Turns the snapshot of `old` into that of `new`.
    pub(super) fn update(&mut self, old: &State, new: &State, has_restores: bool) {
        let changes = new.changes(old);
        self.version = new.endpoints_version();
        self.update_networks(old, new, &changes);
        let tasks = networks::affected_tasks(old, new, &changes, has_restores);
        self.update_services(old, new, &changes, tasks);
        self.update_ingress(ingress::encode_delta(old, new, &changes));
    }

    fn update_networks(&mut self, old: &State, new: &State, changes: &StateDiff) {
        self.pool = new.network_pool().map(|pool| pool.to_string()).unwrap_or_default();
        self.has_bypass = networks::has_bypass(new);
        let mut nodes = networks::affected_nodes(old, new, changes);
        for (before, after) in new.networks_changed_since(old) {
            let Some(network) = after.or(before) else { continue };
            let entry = after.map(|network| Entry::new(&networks::network_entry(new, network)));
            set(&mut self.networks, network.id, entry);
            let owners: BTreeSet<NodeId> = match (before, after) {
                (Some(before), Some(after)) => after.nodes_changed_since(before).collect(),
                _ => network.nodes().collect(),
            };
            for node in owners {
                let blocks = after.iter().flat_map(|after| after.blocks_of(BlockOwner::Node(node)));
                if self.set_blocks(network.id, node, blocks.collect()) {
                    nodes.insert(node);
                }
            }
        }
        self.update_node_addresses(new, &nodes);
        for node in nodes {
            let has_blocks = self.blocks_by_node.contains_key(&node);
            let entry = networks::node_entry(new, node, has_blocks, self.has_bypass);
            set(&mut self.nodes, node, entry.as_ref().map(Entry::new));
        }
    }

    fn update_node_addresses(&mut self, state: &State, nodes: &BTreeSet<NodeId>) {
        let mut changed_buckets = BTreeSet::new();
        for &node in nodes {
            let (key, address) = ((bucket_of(node.0), node), networks::tunnel_address(state, node));
            if self.addresses_by_node.get(&key) != address.as_ref() {
                set(&mut self.addresses_by_node, key, address);
                changed_buckets.insert(key.0);
            }
        }
        for bucket in changed_buckets {
            let keys = (bucket, NodeId(0))..=(bucket, NodeId(u64::MAX));
            let addresses = self.addresses_by_node.range(keys).map(|(_, address)| match address {
                IpAddr::V4(address) => address.octets().to_vec(),
                IpAddr::V6(address) => address.octets().to_vec(),
            });
            let message =
                pb::NodeAddresses { bucket: bucket.into(), addresses: addresses.collect() };
            let entry = (!message.addresses.is_empty()).then(|| Entry::new(&message));
            set(&mut self.node_addresses, bucket, entry);
        }
    }

    /// Sets a node's blocks in one network. Returns whether they changed.
    fn set_blocks(&mut self, network: NetworkId, node: NodeId, blocks: Vec<AddressRange>) -> bool {
        let mut owners = self.blocks_by_network.get(&network).cloned().unwrap_or_default();
        if owners.get(&node).map_or(&[][..], Vec::as_slice) == blocks {
            return false;
        }
        let previous = self.blocks_by_node.get(&node).into_iter().flat_map(|all| all.iter());
        let mut all: Vec<_> = previous.filter(|block| block.network != network).cloned().collect();
        all.extend(blocks.iter().map(|range| NodeBlock::new(node, network, range)));
        all.sort();
        set(&mut self.blocks_by_node, node, (!all.is_empty()).then(|| all.into()));
        set(&mut owners, node, (!blocks.is_empty()).then_some(blocks));
        set(&mut self.blocks_by_network, network, (!owners.is_empty()).then_some(owners));
        true
    }

    /// Updates the services task by task, so that one changed task in a service of thousands costs one entry.
    fn update_services(
        &mut self,
        old: &State,
        new: &State,
        changes: &StateDiff,
        mut tasks: BTreeSet<(ServiceId, TaskId)>,
    ) {
        for id in networks::affected_services(old, new, changes) {
            let service = new.service(id);
            let published = service.filter(|service| endpoint::is_published(service));
            let published = published.map(|service| ServiceEntries {
                header: Entry::new(&object::service_ports_to_pb(service)),
                is_routed: !service.route_ports().is_empty(),
                ..ServiceEntries::default()
            });
            let attached = service.and_then(|service| {
                Some(ServiceEntries {
                    header: Entry::new(&networks::service_entry(new, service)?),
                    networks: new.addresses_of_service(service).map(|(id, ..)| id).collect(),
                    ..ServiceEntries::default()
                })
            });
            for network in self.attached.get(&id).iter().flat_map(|previous| &previous.networks) {
                self.attached_by_network.remove(&(*network, id));
            }
            let memberships = attached.iter().flat_map(|service| &service.networks);
            self.attached_by_network.extend(memberships.map(|network| (*network, id)));
            // The tasks of a newly listed service may already run.
            if set_service(&mut self.published, id, published)
                | set_service(&mut self.attached, id, attached)
            {
                tasks.extend(new.tasks_of_service(id).map(|task| (id, task.id)));
            }
        }
        for node in &changes.nodes {
            // A node may have hundreds of tasks whose services are not listed.
            let is_listed =
                |id| self.published.contains_key(&id) || self.attached.contains_key(&id);
            for state in [old, new] {
                let listed = state.tasks_of_node_filtered(*node, is_listed);
                tasks.extend(listed.map(|task| (task.service, task.id)));
            }
        }
        for (service, id) in tasks {
            set_task(&mut self.published, service, id, || {
                Some(object::backend_to_pb(&endpoint::task_backend(new, new.task(id)?)?))
            });
            set_task(&mut self.attached, service, id, || networks::task_entry(new, new.task(id)?));
        }
    }

    fn update_ingress(&mut self, delta: pb::Ingress) {
        for id in delta.services_gone {
            self.routes.remove(&id);
        }
        for service in delta.services {
            self.routes.insert(service.service_id.clone(), Entry::new(&service));
        }
        for host in delta.certificates_gone {
            self.certificates.remove(&host);
        }
        for certificate in delta.certificates {
            self.certificates.insert(certificate.host.clone(), Entry::new(&certificate));
        }
        if let Some(rules) = delta.rules {
            self.rules = Entry::new(&rules);
        }
    }
}

/// Sets or removes a value. An equal value is kept, so that the map still shares that part with the previous snapshot.
fn set<K: Ord + Clone, V: Clone + PartialEq>(map: &mut OrdMap<K, V>, key: K, value: Option<V>) {
    if map.get(&key) != value.as_ref() {
        match value {
            Some(value) => map.insert(key, value),
            None => map.remove(&key),
        };
    }
}

/// Sets or removes a service, and keeps its tasks. Returns whether the service is new in the map.
fn set_service(map: &mut ServiceMap, id: ServiceId, service: Option<ServiceEntries>) -> bool {
    let tasks = map.get(&id).map(|previous| previous.tasks.clone());
    let is_new = tasks.is_none() && service.is_some();
    let tasks = tasks.unwrap_or_default();
    set(map, id, service.map(|service| Arc::new(ServiceEntries { tasks, ..service })));
    is_new
}

/// Sets or removes a task, if its service is in the map.
fn set_task<T: Message>(
    map: &mut ServiceMap,
    service: ServiceId,
    task: TaskId,
    message: impl FnOnce() -> Option<T>,
) {
    let Some(entries) = map.get(&service) else { return };
    let entry = message().as_ref().map(Entry::new);
    if entries.tasks.get(&TaskKey(task)) != entry.as_ref()
        && let Some(entries) = map.get_mut(&service)
    {
        set(&mut Arc::make_mut(entries).tasks, TaskKey(task), entry);
    }
}
