//! Networks that tasks share, and who has which address in them.
//!
//! A network has *ranges* of addresses; a node, or the services together, hold *blocks* of them. `apply`
//! gives a task its address with its node, so that it needs no manager to start, and a node as many
//! addresses again as it uses: an address comes back only after all others of its block, because programs
//! elsewhere may still know it.

mod block;
mod holders;
mod range;

use std::collections::BTreeMap;
use std::net::Ipv6Addr;

use imbl::OrdMap;
use serde::{Deserialize, Serialize};

use crate::id::{ClusterId, NetworkId, NodeId, ServiceId, TaskId};
use crate::spec::options::{HOST_NETWORK, NO_NETWORK, service_with_network};
use block::Block;
use range::cut;

pub use range::{ParseRangeError, Range};

/// Services that name no network share this one.
pub const DEFAULT: &str = "default";

/// Whether a name stands for something else than a network of the cluster, as in Docker's words.
pub fn is_reserved(name: &str) -> bool {
    [NO_NETWORK, HOST_NETWORK].contains(&name) || service_with_network(name).is_some()
}

/// What all IPv6 addresses of a cluster begin with: 96 bits that no other cluster has (RFC 4193).
pub fn ipv6_prefix(cluster: ClusterId) -> String {
    let mut octets = [0; 16];
    octets[0] = 0xfd;
    octets[1..9].copy_from_slice(&cluster.0.to_be_bytes());
    format!("{}/96", Ipv6Addr::from(octets))
}

/// Addresses from the cluster's pool that a network begins with; each further range is twice as large.
const FIRST_RANGE: u8 = 20;
const RANGES_MAX: usize = 8;
/// The first block of a holder; the next ones double, up to the largest.
const FIRST_BLOCK: u8 = 28;
const LARGEST_BLOCK: u8 = 24;

/// Who may give the addresses of a block away.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Holder {
    /// Addresses that lead to all tasks of a service.
    Services,
    Node(NodeId),
}

/// Written by users.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NetworkSpec {
    pub name: String,
    pub labels: BTreeMap<String, String>,
    /// Without a way out of the cluster.
    pub internal: bool,
    /// Where its addresses come from, used up one after the other; none: from the cluster's pool, as many as
    /// it takes.
    pub subnets: Vec<Range>,
    /// Whether packets are encrypted between nodes. None: if every node can do it with its kernel.
    pub encrypted: Option<bool>,
    /// Whether each address has an IPv6 one, behind the cluster's prefix.
    pub ipv6: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Network {
    pub id: NetworkId,
    pub created_at_ms: u64,
    pub spec: NetworkSpec,
    /// What became of the wish in its spec, for good. None until a node is there to go by.
    encrypted: Option<bool>,
    ranges: Vec<Range>,
    /// Of the last range: so many addresses are in blocks, or were left out.
    cut: u64,
    /// Blocks of nodes that were removed.
    returned: Vec<Range>,
    #[serde(with = "crate::format::rows")]
    blocks: OrdMap<(Holder, u32), Block>,
    #[serde(with = "crate::format::rows")]
    services: OrdMap<ServiceId, u32>,
    #[serde(with = "crate::format::rows")]
    tasks: OrdMap<TaskId, u32>,
}

/// All networks of a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Networks {
    /// What ranges are cut from.
    pool: Range,
    /// So many addresses of it are in ranges, or were.
    cut: u64,
    /// Ranges of networks that were removed.
    returned: Vec<Range>,
    #[serde(with = "crate::format::rows")]
    table: OrdMap<NetworkId, Network>,
}

impl Networks {
    pub fn new(pool: Range) -> Self {
        Self { pool, cut: 0, returned: Vec::new(), table: OrdMap::new() }
    }

    pub fn pool(&self) -> Range {
        self.pool
    }

    pub fn all(&self) -> impl Iterator<Item = &Network> {
        self.table.values()
    }

    /// Adds a network; false when the pool has no range left for it.
    pub fn add(&mut self, id: NetworkId, spec: NetworkSpec, created_at_ms: u64) -> bool {
        let first = spec.subnets.first().copied().or_else(|| self.range(FIRST_RANGE));
        let Some(range) = first else { return false };
        let network = Network {
            id,
            created_at_ms,
            encrypted: spec.encrypted,
            spec,
            ranges: vec![range],
            cut: 0,
            returned: Vec::new(),
            blocks: OrdMap::new(),
            services: OrdMap::new(),
            tasks: OrdMap::new(),
        };
        self.table.insert(id, network);
        true
    }

    /// Decides for the networks that nobody decided for.
    pub fn settle_encryption(&mut self, encrypted: bool, is_due: impl Fn(&Network) -> bool) {
        for id in self.ids() {
            if let Some(network) = self.table.get_mut(&id).filter(|network| is_due(network)) {
                network.encrypted.get_or_insert(encrypted);
            }
        }
    }

    fn named(&self, name: &str) -> Option<NetworkId> {
        self.all().find(|network| network.spec.name == name).map(|network| network.id)
    }

    /// Puts a service into these networks and no others. Returns whether that changed anything.
    pub fn place_service(&mut self, service: ServiceId, names: &[&str]) -> bool {
        let mut changed = false;
        for id in self.ids() {
            let Some(network) = self.table.get(&id) else { continue };
            let is_wanted = names.contains(&network.spec.name.as_str());
            let held = network.services.get(&service).copied();
            changed |= match (held, is_wanted) {
                (None, true) => self.admit_service(id, service),
                (Some(address), false) => {
                    let network = self.table.get_mut(&id);
                    network.is_some_and(|network| network.dismiss_service(service, address))
                }
                _ => false,
            };
        }
        changed
    }

    fn admit_service(&mut self, id: NetworkId, service: ServiceId) -> bool {
        let Some(address) = self.take(id, Holder::Services) else { return false };
        let network = self.table.get_mut(&id);
        network.is_some_and(|network| network.services.insert(service, address).is_none())
    }

    /// Gives a task an address of its node's in each of these networks.
    pub fn admit_task(&mut self, task: TaskId, node: NodeId, names: &[&str]) {
        for name in names {
            let Some(id) = self.named(name) else { continue };
            let address = self.take(id, Holder::Node(node));
            if let (Some(address), Some(network)) = (address, self.table.get_mut(&id)) {
                network.tasks.insert(task, address);
            }
        }
    }

    /// Takes an empty block from a node that `may_give` one, for a network that has none left for `holder`. False: it
    /// has room already, or nobody gives.
    pub fn move_block(
        &mut self,
        name: &str,
        holder: Holder,
        may_give: impl Fn(NodeId) -> bool,
    ) -> bool {
        let network = self.named(name).and_then(|id| self.table.get_mut(&id));
        let Some(network) = network.filter(|network| !network.has_room(holder)) else {
            return false;
        };
        let idle = network.idle_blocks().find(|(node, _)| may_give(*node));
        let Some((node, block)) = idle else { return false };
        network.blocks.remove(&(Holder::Node(node), block.base));
        let moved = Block { prefix: block.prefix, ..Block::default() };
        network.blocks.insert((holder, block.base), moved);
        true
    }

    /// Users give a network more of the addresses that they choose for it.
    pub fn extend(&mut self, id: NetworkId, subnets: &[Range]) {
        if let Some(network) = self.table.get_mut(&id) {
            network.spec.subnets.extend(subnets);
        }
    }

    /// Its addresses may be those of another network.
    pub fn remove(&mut self, id: NetworkId) {
        if let Some(network) = self.table.remove(&id)
            && network.spec.subnets.is_empty()
        {
            self.returned.extend(network.ranges);
        }
    }

    /// The next part of the pool that has this prefix, and that no user chose for a network.
    fn range(&mut self, prefix: u8) -> Option<Range> {
        let chosen = |range: Range| {
            let mut chosen = self.table.values().flat_map(|network| &network.spec.subnets);
            chosen.any(|subnet| subnet.overlaps(range))
        };
        let is_free = |range: &Range| range.prefix == prefix && !chosen(*range);
        if let Some(place) = self.returned.iter().position(is_free) {
            return Some(self.returned.remove(place));
        }
        let mut done = self.cut;
        loop {
            let range = cut(self.pool, &mut done, prefix)?;
            if !chosen(range) {
                self.cut = done;
                return Some(range);
            }
        }
    }

    /// The range that a network gets when the last one is used up.
    fn next_range(&mut self, id: NetworkId) -> Option<Range> {
        let network = self.table.get(&id)?;
        if !network.spec.subnets.is_empty() {
            return network.spec.subnets.get(network.ranges.len()).copied();
        }
        // Ranges grow: 4,096 addresses first, up to a million in all.
        let last = network.ranges.last().map_or(FIRST_RANGE + 1, |range| range.prefix);
        if network.ranges.len() < RANGES_MAX { self.range(last - 1) } else { None }
    }

    pub fn dismiss_task(&mut self, task: TaskId, node: Option<NodeId>) {
        for id in self.ids() {
            let Some(network) = self.table.get_mut(&id) else { continue };
            if let (Some(address), Some(node)) = (network.tasks.remove(&task), node) {
                network.free(Holder::Node(node), address);
            }
        }
    }

    /// A node was removed: others may have its blocks.
    pub fn take_back(&mut self, node: NodeId) {
        for id in self.ids() {
            let Some(network) = self.table.get_mut(&id) else { continue };
            let blocks: Vec<Range> = network.blocks_of(Holder::Node(node)).collect();
            for block in &blocks {
                network.blocks.remove(&(Holder::Node(node), block.base));
            }
            network.returned.extend(blocks);
        }
    }

    fn ids(&self) -> Vec<NetworkId> {
        self.table.keys().copied().collect()
    }

    fn take(&mut self, id: NetworkId, holder: Holder) -> Option<u32> {
        let network = self.table.get_mut(&id)?;
        if network.wants_block(holder)
            && !network.grant(holder)
            && let Some(range) = self.next_range(id)
            && let Some(network) = self.table.get_mut(&id)
        {
            network.ranges.push(range);
            network.cut = 0;
            network.grant(holder);
        }
        self.table.get_mut(&id)?.next_address(holder)
    }
}

#[cfg(test)]
mod tests;
