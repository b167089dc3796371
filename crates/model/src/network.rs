//! The networks that tasks share, and their IP address management.
//!
//! A network has address *ranges*, which are divided into *blocks*. A block holds either the task addresses of one
//! node, or the virtual IPs of services. `apply` allocates a task's address when it assigns the task to a node, so the
//! task can start without a further request to a manager.
//!
//! Remote clients may still have a released address cached, so reuse is delayed: a node owns twice as many addresses as
//! it uses, and the addresses of a block are allocated round-robin.

mod allocation;
mod block;
mod range;

use std::collections::BTreeMap;
use std::net::Ipv6Addr;

use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use serde::{Deserialize, Serialize};

use crate::id::{ClusterId, NetworkId, NodeId, ServiceId, TaskId};
use crate::spec::options::{HOST_NETWORK, NO_NETWORK, parse_service_network};
use block::AddressBlock;
use range::allocate_subrange;

pub use range::{AddressRange, ParseRangeError};

/// The network of services that do not specify a network.
pub const DEFAULT_NETWORK: &str = "default";

/// A network with this label set to `true` lets routes reach its tasks on other nodes without encryption. A network that
/// is merely unencrypted does not, because 0.3.0 encrypted these requests in every network.
pub const UNENCRYPTED_ROUTES_LABEL: &str = "cluster.unencrypted-routes";

/// Whether a network's labels opt in with [`UNENCRYPTED_ROUTES_LABEL`].
pub fn has_unencrypted_routes(labels: &BTreeMap<String, String>) -> bool {
    labels.get(UNENCRYPTED_ROUTES_LABEL).is_some_and(|value| value == "true")
}

/// Whether a name is one of Docker's network modes (`none`, `host`, `service:NAME`) rather than a cluster network.
pub fn is_reserved(name: &str) -> bool {
    [NO_NETWORK, HOST_NETWORK].contains(&name) || parse_service_network(name).is_some()
}

/// Returns the 96-bit prefix of all IPv6 addresses of a cluster, which is unique to the cluster (RFC 4193).
pub fn ipv6_prefix(cluster: ClusterId) -> String {
    let mut octets = [0; 16];
    octets[0] = 0xfd;
    octets[1..9].copy_from_slice(&cluster.0.to_be_bytes());
    format!("{}/96", Ipv6Addr::from(octets))
}

/// Prefix length of the first range that a network gets from the cluster's pool. Each further range is twice as large.
const FIRST_RANGE_PREFIX: u8 = 20;
const RANGES_MAX: usize = 8;
/// Prefix length of an owner's first block. Each further block is twice as large, up to `LARGEST_BLOCK_PREFIX`.
const FIRST_BLOCK_PREFIX: u8 = 28;
const LARGEST_BLOCK_PREFIX: u8 = 24;

/// The owner of an address block, for which the block's addresses are allocated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum BlockOwner {
    /// The block holds the virtual IPs of services.
    Services,
    Node(NodeId),
}

/// The user's specification of a network.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NetworkSpec {
    pub name: String,
    pub labels: BTreeMap<String, String>,
    /// The network has no route out of the cluster.
    pub internal: bool,
    /// The subnets from which addresses are allocated, in order. If the list is empty, ranges are allocated from the
    /// cluster's pool as needed.
    pub subnets: Vec<AddressRange>,
    /// Whether packets are encrypted between nodes. `None` means that they are if every node supports kernel
    /// encryption.
    pub encrypted: Option<bool>,
    /// Whether each IPv4 address has an IPv6 counterpart under the cluster's prefix.
    pub ipv6: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Network {
    pub id: NetworkId,
    pub created_at_ms: u64,
    pub spec: NetworkSpec,
    /// The effective encryption setting, which never changes once it is set. If the spec does not set it, the default
    /// depends on the nodes' support for kernel encryption, so it is `None` until there is a node.
    encrypted: Option<bool>,
    ranges: Vec<AddressRange>,
    /// The allocation cursor in the last range: the number of addresses that were put into blocks or skipped.
    #[serde(rename = "cut")]
    cursor: u64,
    /// The blocks of removed nodes, which are free for reuse.
    #[serde(rename = "returned")]
    free_blocks: Vec<AddressRange>,
    /// The allocated blocks, by owner and base address.
    #[serde(with = "crate::format::rows")]
    blocks: OrdMap<(BlockOwner, u32), AddressBlock>,
    /// The virtual IP of each service.
    #[serde(with = "crate::format::rows")]
    services: OrdMap<ServiceId, u32>,
    /// The address of each task.
    #[serde(with = "crate::format::rows")]
    tasks: OrdMap<TaskId, u32>,
}

/// All networks of a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct NetworkTable {
    /// The address pool from which ranges are allocated.
    pool: AddressRange,
    /// The allocation cursor in the pool: the number of addresses that have been put into ranges so far.
    #[serde(rename = "cut")]
    cursor: u64,
    /// The ranges of removed networks, which are free for reuse.
    #[serde(rename = "returned")]
    free_ranges: Vec<AddressRange>,
    #[serde(with = "crate::format::rows")]
    table: OrdMap<NetworkId, Network>,
}

impl NetworkTable {
    pub fn new(pool: AddressRange) -> Self {
        Self { pool, cursor: 0, free_ranges: Vec::new(), table: OrdMap::new() }
    }

    pub fn pool(&self) -> AddressRange {
        self.pool
    }

    pub fn all(&self) -> impl Iterator<Item = &Network> {
        self.table.values()
    }

    /// Returns the old and the new version of each network that was added, changed or removed.
    pub fn changed_since<'a>(
        &'a self,
        old: &'a Self,
    ) -> impl Iterator<Item = (Option<&'a Network>, Option<&'a Network>)> {
        old.table.diff(&self.table).map(|item| match item {
            DiffItem::Add(_, network) => (None, Some(network)),
            DiffItem::Update { old, new } => (Some(old.1), Some(new.1)),
            DiffItem::Remove(_, network) => (Some(network), None),
        })
    }

    /// Adds a network. Returns `false` if the pool has no free range for it.
    pub fn add(&mut self, id: NetworkId, spec: NetworkSpec, created_at_ms: u64) -> bool {
        let first_range =
            spec.subnets.first().copied().or_else(|| self.allocate_range(FIRST_RANGE_PREFIX));
        let Some(range) = first_range else { return false };
        let network = Network {
            id,
            created_at_ms,
            encrypted: spec.encrypted,
            spec,
            ranges: vec![range],
            cursor: 0,
            free_blocks: Vec::new(),
            blocks: OrdMap::new(),
            services: OrdMap::new(),
            tasks: OrdMap::new(),
        };
        self.table.insert(id, network);
        true
    }

    /// Sets the encryption of each network that matches `should_resolve` and has no effective setting yet.
    pub fn resolve_encryption(
        &mut self,
        encrypted: bool,
        should_resolve: impl Fn(&Network) -> bool,
    ) {
        for id in self.ids() {
            if let Some(network) = self.table.get_mut(&id).filter(|network| should_resolve(network))
            {
                network.encrypted.get_or_insert(encrypted);
            }
        }
    }

    fn find_by_name(&self, name: &str) -> Option<NetworkId> {
        self.all().find(|network| network.spec.name == name).map(|network| network.id)
    }

    /// Attaches a service to exactly these networks. Returns whether anything changed.
    pub fn set_service_networks(&mut self, service: ServiceId, names: &[&str]) -> bool {
        let mut changed = false;
        for id in self.ids() {
            let Some(network) = self.table.get(&id) else { continue };
            let is_desired = names.contains(&network.spec.name.as_str());
            let current = network.services.get(&service).copied();
            changed |= match (current, is_desired) {
                (None, true) => self.allocate_service_ip(id, service),
                (Some(address), false) => {
                    let network = self.table.get_mut(&id);
                    network.is_some_and(|network| network.release_service_ip(service, address))
                }
                _ => false,
            };
        }
        changed
    }

    fn allocate_service_ip(&mut self, id: NetworkId, service: ServiceId) -> bool {
        let Some(address) = self.allocate_address(id, BlockOwner::Services) else { return false };
        let network = self.table.get_mut(&id);
        network.is_some_and(|network| network.services.insert(service, address).is_none())
    }

    /// Allocates an address for a task in each of these networks, from the blocks of its node.
    pub fn allocate_task_ips(&mut self, task: TaskId, node: NodeId, names: &[&str]) {
        for name in names {
            let Some(id) = self.find_by_name(name) else { continue };
            let address = self.allocate_address(id, BlockOwner::Node(node));
            if let (Some(address), Some(network)) = (address, self.table.get_mut(&id)) {
                network.tasks.insert(task, address);
            }
        }
    }

    /// If the network has no free address for `owner`, reassigns an idle block from a node that `can_donate` accepts.
    /// Returns `false` if `owner` already has a free address, or if no such block exists.
    pub fn reassign_idle_block(
        &mut self,
        name: &str,
        owner: BlockOwner,
        can_donate: impl Fn(NodeId) -> bool,
    ) -> bool {
        let network = self.find_by_name(name).and_then(|id| self.table.get_mut(&id));
        let Some(network) = network.filter(|network| !network.can_allocate(owner)) else {
            return false;
        };
        let idle = network.idle_blocks().find(|(node, _)| can_donate(*node));
        let Some((node, block)) = idle else { return false };
        network.blocks.remove(&(BlockOwner::Node(node), block.base));
        let moved = AddressBlock { prefix: block.prefix, ..AddressBlock::default() };
        network.blocks.insert((owner, block.base), moved);
        true
    }

    /// Appends user-defined subnets to a network.
    pub fn extend(&mut self, id: NetworkId, subnets: &[AddressRange]) {
        if let Some(network) = self.table.get_mut(&id) {
            network.spec.subnets.extend(subnets);
        }
    }

    /// Removes a network. Ranges that came from the pool become available to other networks.
    pub fn remove(&mut self, id: NetworkId) {
        if let Some(network) = self.table.remove(&id)
            && network.spec.subnets.is_empty()
        {
            self.free_ranges.extend(network.ranges);
        }
    }

    /// Allocates the next range of the pool that has this prefix length and overlaps no user-defined subnet.
    fn allocate_range(&mut self, prefix: u8) -> Option<AddressRange> {
        let overlaps_subnet = |range: AddressRange| {
            let mut subnets = self.table.values().flat_map(|network| &network.spec.subnets);
            subnets.any(|subnet| subnet.overlaps(range))
        };
        let is_free = |range: &AddressRange| range.prefix == prefix && !overlaps_subnet(*range);
        if let Some(index) = self.free_ranges.iter().position(is_free) {
            return Some(self.free_ranges.remove(index));
        }
        let mut cursor = self.cursor;
        loop {
            let range = allocate_subrange(self.pool, &mut cursor, prefix)?;
            if !overlaps_subnet(range) {
                self.cursor = cursor;
                return Some(range);
            }
        }
    }

    /// Returns the range that a network gets when its last range is exhausted.
    fn next_range(&mut self, id: NetworkId) -> Option<AddressRange> {
        let network = self.table.get(&id)?;
        if !network.spec.subnets.is_empty() {
            return network.spec.subnets.get(network.ranges.len()).copied();
        }
        // Ranges double in size: the first has 4,096 addresses, and all together have up to a million.
        let last_prefix =
            network.ranges.last().map_or(FIRST_RANGE_PREFIX + 1, |range| range.prefix);
        if network.ranges.len() < RANGES_MAX { self.allocate_range(last_prefix - 1) } else { None }
    }

    pub fn release_task_ips(&mut self, task: TaskId, node: Option<NodeId>) {
        // Editing a network copies it, so the other networks are only read.
        let joined = self.all().filter(|network| network.tasks.contains_key(&task));
        for id in joined.map(|network| network.id).collect::<Vec<_>>() {
            let Some(network) = self.table.get_mut(&id) else { continue };
            if let (Some(address), Some(node)) = (network.tasks.remove(&task), node) {
                network.release_address(BlockOwner::Node(node), address);
            }
        }
    }

    /// Releases the blocks of a removed node for reuse.
    pub fn release_node_blocks(&mut self, node: NodeId) {
        for id in self.ids() {
            let Some(network) = self.table.get_mut(&id) else { continue };
            let blocks: Vec<AddressRange> = network.blocks_of(BlockOwner::Node(node)).collect();
            for block in &blocks {
                network.blocks.remove(&(BlockOwner::Node(node), block.base));
            }
            network.free_blocks.extend(blocks);
        }
    }

    fn ids(&self) -> Vec<NetworkId> {
        self.table.keys().copied().collect()
    }

    fn allocate_address(&mut self, id: NetworkId, owner: BlockOwner) -> Option<u32> {
        let network = self.table.get_mut(&id)?;
        if network.needs_block(owner)
            && !network.allocate_block(owner)
            && let Some(range) = self.next_range(id)
            && let Some(network) = self.table.get_mut(&id)
        {
            network.ranges.push(range);
            network.cursor = 0;
            network.allocate_block(owner);
        }
        self.table.get_mut(&id)?.allocate_from_blocks(owner)
    }
}

#[cfg(test)]
mod tests;
