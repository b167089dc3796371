//! Who in a network holds which addresses.

use std::net::Ipv4Addr;
use std::ops::Bound;

use super::block::Block;
use super::range::cut;
use super::{FIRST_BLOCK, Holder, LARGEST_BLOCK, Network, Range};
use crate::id::{NodeId, ServiceId, TaskId};

impl Network {
    /// Whether packets are encrypted between nodes; none while that is not decided, and no task is in it.
    pub fn encrypted(&self) -> Option<bool> {
        self.encrypted
    }

    /// Nobody has an address in it.
    pub fn is_unused(&self) -> bool {
        self.services.is_empty() && self.tasks.is_empty()
    }

    pub fn task_count(&self) -> usize {
        self.tasks.len()
    }

    pub(super) fn dismiss_service(&mut self, service: ServiceId, address: u32) -> bool {
        self.free(Holder::Services, address);
        self.services.remove(&service).is_some()
    }

    pub fn ranges(&self) -> &[Range] {
        &self.ranges
    }

    /// The addresses that a holder may give away.
    pub fn blocks_of(&self, holder: Holder) -> impl Iterator<Item = Range> {
        self.held(holder).map(|(base, block)| Range { base, prefix: block.prefix })
    }

    /// The nodes whose blocks may differ from an earlier view.
    pub fn nodes_changed_since<'a>(
        &'a self,
        old: &'a Network,
    ) -> impl Iterator<Item = NodeId> + 'a {
        use imbl::ordmap::DiffItem;
        let changed = old.blocks.diff(&self.blocks).map(|item| match item {
            DiffItem::Add(key, _) | DiffItem::Remove(key, _) => key.0,
            DiffItem::Update { new: (key, _), .. } => key.0,
        });
        changed.filter_map(|holder| match holder {
            Holder::Node(node) => Some(node),
            Holder::Services => None,
        })
    }

    /// Some node holds addresses.
    pub(crate) fn has_nodes(&self) -> bool {
        let first = (Bound::Included((Holder::Node(NodeId(0)), 0)), Bound::Unbounded);
        self.blocks.range::<_, (Holder, u32)>(first).next().is_some()
    }

    /// The nodes that hold addresses, each once.
    pub fn nodes(&self) -> impl Iterator<Item = NodeId> {
        let mut last = None;
        self.blocks.keys().filter_map(move |(holder, _)| match holder {
            Holder::Node(node) if last.replace(*node) != Some(*node) => Some(*node),
            _ => None,
        })
    }

    /// Blocks in which nobody has an address, with the nodes that hold them.
    pub(crate) fn idle_blocks(&self) -> impl Iterator<Item = (NodeId, Range)> {
        self.blocks.iter().filter_map(|((holder, base), block)| match holder {
            Holder::Node(node) if block.taken_count() == 0 => {
                Some((*node, Range { base: *base, prefix: block.prefix }))
            }
            _ => None,
        })
    }

    /// Whether a holder could give one more address away. Only networks whose subnets users chose fill up.
    pub(crate) fn has_room(&self, holder: Holder) -> bool {
        let subnets = &self.spec.subnets;
        subnets.is_empty()
            || self.ranges.len() < subnets.len()
            || self.next_block(FIRST_BLOCK).is_some()
            || self.held(holder).any(|(base, block)| block.taken_count() < block.usable(base))
    }

    /// How many addresses a node may give away.
    pub(crate) fn held_by(&self, node: NodeId) -> u64 {
        self.blocks_of(Holder::Node(node)).map(Range::size).sum()
    }

    /// The services that have an address in this network, in the order of their ids.
    pub fn services(&self) -> impl Iterator<Item = ServiceId> {
        self.services.keys().copied()
    }

    pub fn service_address(&self, service: ServiceId) -> Option<Ipv4Addr> {
        self.services.get(&service).copied().map(Ipv4Addr::from)
    }

    pub fn task_address(&self, task: TaskId) -> Option<Ipv4Addr> {
        self.tasks.get(&task).copied().map(Ipv4Addr::from)
    }

    pub(super) fn held(&self, holder: Holder) -> impl Iterator<Item = (u32, &Block)> {
        let all = (Bound::Included((holder, 0)), Bound::Included((holder, u32::MAX)));
        self.blocks.range::<_, (Holder, u32)>(all).map(|((_, base), block)| (*base, block))
    }

    /// Half of what it has is taken, the next address included; or all, where others want some too.
    pub(super) fn wants_block(&self, holder: Holder) -> bool {
        let count = |(taken, all): (u32, u32), (base, block): (u32, &Block)| {
            (taken + block.taken_count(), all + block.usable(base))
        };
        let (taken, all) = self.held(holder).fold((0, 0), count);
        if self.spec.subnets.is_empty() { (taken + 1) * 2 > all } else { taken == all }
    }

    /// False when no range has room for a block. Where users chose the addresses, all blocks are small.
    pub(super) fn grant(&mut self, holder: Holder) -> bool {
        let held = self.held(holder).map(|(_, block)| block.prefix);
        let largest = held.min().filter(|_| self.spec.subnets.is_empty());
        let wished = largest.map_or(FIRST_BLOCK, |prefix| (prefix - 1).max(LARGEST_BLOCK));
        let Some((block, cut)) = self.next_block(wished) else { return false };
        self.cut = cut;
        self.returned.retain(|returned| *returned != block);
        let held = Block { prefix: block.prefix, ..Block::default() };
        self.blocks.insert((holder, block.base), held);
        true
    }

    /// A block that nobody holds, and how much of the last range is cut off then.
    fn next_block(&self, prefix: u8) -> Option<(Range, u64)> {
        if let Some(back) = self.returned.iter().find(|block| block.prefix == prefix) {
            return Some((*back, self.cut));
        }
        let mut done = self.cut;
        let block = cut(*self.ranges.last()?, &mut done, prefix)?;
        Some((block, done))
    }

    /// From the emptiest of its blocks.
    pub(super) fn next_address(&mut self, holder: Holder) -> Option<u32> {
        let free = |(base, block): &(u32, &Block)| block.usable(*base) - block.taken_count();
        let emptiest = self.held(holder).max_by_key(|held| (free(held), u32::MAX - held.0));
        let (base, block) = emptiest?;
        let mut block = *block;
        let address = block.take(base)?;
        self.blocks.insert((holder, base), block);
        Some(address)
    }

    pub(super) fn free(&mut self, holder: Holder, address: u32) {
        let upto = (Bound::Included((holder, 0)), Bound::Included((holder, address)));
        let found = self.blocks.range::<_, (Holder, u32)>(upto).next_back();
        let Some(((_, base), block)) = found.map(|(key, block)| (*key, *block)) else { return };
        let offset = address - base;
        if u64::from(offset) < (Range { base, prefix: block.prefix }).size() {
            let mut block = block;
            block.taken[offset as usize / 64] &= !(1 << (offset % 64));
            self.blocks.insert((holder, base), block);
        }
    }
}
