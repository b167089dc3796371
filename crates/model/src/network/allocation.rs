//! Allocation of blocks and addresses within one network.

use std::net::Ipv4Addr;
use std::ops::Bound;

use super::block::AddressBlock;
use super::range::allocate_subrange;
use super::{
    AddressRange, BlockOwner, FIRST_BLOCK_PREFIX, LARGEST_BLOCK_PREFIX, Network,
    has_unencrypted_routes,
};
use crate::id::{NodeId, ServiceId, TaskId};

impl Network {
    /// Whether packets are encrypted between nodes. Returns `None` while that is undecided; the network then has no
    /// tasks.
    pub fn encrypted(&self) -> Option<bool> {
        self.encrypted
    }

    /// Whether ingress may reach this network's tasks on other nodes through the network itself, instead of through the
    /// workers' TLS relay.
    pub fn allows_bypass(&self) -> bool {
        self.encrypted
            .is_some_and(|encrypted| encrypted || has_unencrypted_routes(&self.spec.labels))
    }

    /// Whether no service or task has an address in this network.
    pub fn is_unused(&self) -> bool {
        self.services.is_empty() && self.tasks.is_empty()
    }

    pub fn task_count(&self) -> usize {
        self.tasks.len()
    }

    pub(super) fn release_service_ip(&mut self, service: ServiceId, address: u32) -> bool {
        self.release_address(BlockOwner::Services, address);
        self.services.remove(&service).is_some()
    }

    pub fn ranges(&self) -> &[AddressRange] {
        &self.ranges
    }

    /// Returns the address ranges of an owner's blocks.
    pub fn blocks_of(&self, owner: BlockOwner) -> impl Iterator<Item = AddressRange> {
        self.owned_blocks(owner).map(|(base, block)| AddressRange { base, prefix: block.prefix })
    }

    /// Returns the nodes whose blocks may differ from an earlier version of this network.
    pub fn nodes_changed_since<'a>(
        &'a self,
        old: &'a Network,
    ) -> impl Iterator<Item = NodeId> + 'a {
        use imbl::ordmap::DiffItem;
        let changed = old.blocks.diff(&self.blocks).map(|item| match item {
            DiffItem::Add(key, _) | DiffItem::Remove(key, _) => key.0,
            DiffItem::Update { new: (key, _), .. } => key.0,
        });
        changed.filter_map(|owner| match owner {
            BlockOwner::Node(node) => Some(node),
            BlockOwner::Services => None,
        })
    }

    /// Whether any node owns a block.
    pub(crate) fn has_nodes(&self) -> bool {
        let node_keys = (Bound::Included((BlockOwner::Node(NodeId(0)), 0)), Bound::Unbounded);
        self.blocks.range::<_, (BlockOwner, u32)>(node_keys).next().is_some()
    }

    /// Returns the nodes that own blocks, without duplicates.
    pub fn nodes(&self) -> impl Iterator<Item = NodeId> {
        let mut last = None;
        self.blocks.keys().filter_map(move |(owner, _)| match owner {
            BlockOwner::Node(node) if last.replace(*node) != Some(*node) => Some(*node),
            _ => None,
        })
    }

    /// Returns the blocks that have no allocated address, with the nodes that own them.
    pub(crate) fn idle_blocks(&self) -> impl Iterator<Item = (NodeId, AddressRange)> {
        self.blocks.iter().filter_map(|((owner, base), block)| match owner {
            BlockOwner::Node(node) if block.allocated_count() == 0 => {
                Some((*node, AddressRange { base: *base, prefix: block.prefix }))
            }
            _ => None,
        })
    }

    /// Whether another address can be allocated for an owner. A network that takes its ranges from the cluster's pool
    /// is assumed to be able to grow, so only a network with user-defined subnets can be full.
    pub(crate) fn can_allocate(&self, owner: BlockOwner) -> bool {
        let subnets = &self.spec.subnets;
        subnets.is_empty()
            || self.ranges.len() < subnets.len()
            || self.next_block(FIRST_BLOCK_PREFIX).is_some()
            || self
                .owned_blocks(owner)
                .any(|(base, block)| block.allocated_count() < block.usable_count(base))
    }

    /// Returns the total number of addresses in a node's blocks.
    pub(crate) fn node_address_count(&self, node: NodeId) -> u64 {
        self.blocks_of(BlockOwner::Node(node)).map(AddressRange::size).sum()
    }

    /// Returns the services that have an address in this network, ordered by id.
    pub fn services(&self) -> impl Iterator<Item = ServiceId> {
        self.services.keys().copied()
    }

    pub fn service_address(&self, service: ServiceId) -> Option<Ipv4Addr> {
        self.services.get(&service).copied().map(Ipv4Addr::from)
    }

    pub fn task_address(&self, task: TaskId) -> Option<Ipv4Addr> {
        self.tasks.get(&task).copied().map(Ipv4Addr::from)
    }

    pub(super) fn owned_blocks(
        &self,
        owner: BlockOwner,
    ) -> impl Iterator<Item = (u32, &AddressBlock)> {
        let keys = (Bound::Included((owner, 0)), Bound::Included((owner, u32::MAX)));
        self.blocks.range::<_, (BlockOwner, u32)>(keys).map(|((_, base), block)| (*base, block))
    }

    /// Whether an owner needs another block, because the next allocation would use more than half of the owner's
    /// addresses. In user-defined subnets, addresses are scarce, so an owner gets another block only when its blocks
    /// are full.
    pub(super) fn needs_block(&self, owner: BlockOwner) -> bool {
        let add_block = |(taken, total): (u32, u32), (base, block): (u32, &AddressBlock)| {
            (taken + block.allocated_count(), total + block.usable_count(base))
        };
        let (taken, total) = self.owned_blocks(owner).fold((0, 0), add_block);
        if self.spec.subnets.is_empty() { (taken + 1) * 2 > total } else { taken == total }
    }

    /// Allocates a block to an owner. Returns `false` if no range has a free block. In user-defined subnets, all blocks
    /// have the minimum size.
    pub(super) fn allocate_block(&mut self, owner: BlockOwner) -> bool {
        let prefixes = self.owned_blocks(owner).map(|(_, block)| block.prefix);
        let largest_block_prefix = prefixes.min().filter(|_| self.spec.subnets.is_empty());
        let next_prefix = largest_block_prefix
            .map_or(FIRST_BLOCK_PREFIX, |prefix| (prefix - 1).max(LARGEST_BLOCK_PREFIX));
        let Some((block, cursor)) = self.next_block(next_prefix) else { return false };
        self.cursor = cursor;
        self.free_blocks.retain(|free| *free != block);
        let new_block = AddressBlock { prefix: block.prefix, ..AddressBlock::default() };
        self.blocks.insert((owner, block.base), new_block);
        true
    }

    /// Returns a free block without allocating it, and the value that `cursor` must get if the block is allocated.
    fn next_block(&self, prefix: u8) -> Option<(AddressRange, u64)> {
        if let Some(reused) = self.free_blocks.iter().find(|block| block.prefix == prefix) {
            return Some((*reused, self.cursor));
        }
        let mut cursor = self.cursor;
        let block = allocate_subrange(*self.ranges.last()?, &mut cursor, prefix)?;
        Some((block, cursor))
    }

    /// Allocates an address from the owner's block that has the most free addresses.
    pub(super) fn allocate_from_blocks(&mut self, owner: BlockOwner) -> Option<u32> {
        let free_count = |(base, block): &(u32, &AddressBlock)| {
            block.usable_count(*base) - block.allocated_count()
        };
        let emptiest =
            self.owned_blocks(owner).max_by_key(|entry| (free_count(entry), u32::MAX - entry.0));
        let (base, block) = emptiest?;
        let mut block = *block;
        let address = block.allocate(base)?;
        self.blocks.insert((owner, base), block);
        Some(address)
    }

    pub(super) fn release_address(&mut self, owner: BlockOwner, address: u32) {
        let keys = (Bound::Included((owner, 0)), Bound::Included((owner, address)));
        let found = self.blocks.range::<_, (BlockOwner, u32)>(keys).next_back();
        let Some(((_, base), block)) = found.map(|(key, block)| (*key, *block)) else { return };
        let offset = address - base;
        if u64::from(offset) < (AddressRange { base, prefix: block.prefix }).size() {
            let mut block = block;
            block.taken[offset as usize / 64] &= !(1 << (offset % 64));
            self.blocks.insert((owner, base), block);
        }
    }
}
