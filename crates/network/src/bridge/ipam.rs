//! IP address management (IPAM) for the bridge's subnet.
//!
//! The allocator is a bitmap plus a queue of freed addresses. It hands out never-used addresses first, then the least
//! recently freed. This delays reuse, so that stale references (conntrack entries, client caches) are unlikely to reach
//! a different container. The state is rebuilt from the kernel at start-up and is not persisted.

use std::collections::VecDeque;
use std::net::Ipv4Addr;

use super::subnet::Subnet;

#[derive(Debug)]
pub struct Ipam {
    subnet: Subnet,
    used_bitmap: Vec<u64>,
    /// The lowest index that was never allocated.
    next_unused: u32,
    /// Freed indexes, oldest first.
    freed: VecDeque<u32>,
}

/// The first allocatable index: `.0` is the network address and `.1` is the gateway.
const FIRST_HOST_INDEX: u32 = 2;

impl Ipam {
    /// Creates an allocator with `taken` marked as used. Other addresses below the highest taken address count as
    /// freed, because a previous worker process probably used them.
    pub fn new(subnet: Subnet, taken: &[Ipv4Addr]) -> Self {
        let words = subnet.address_count().div_ceil(64) as usize;
        let mut ipam = Ipam {
            subnet,
            used_bitmap: vec![0; words],
            next_unused: FIRST_HOST_INDEX,
            freed: VecDeque::new(),
        };
        for index in taken.iter().filter_map(|address| subnet.index_of(*address)) {
            ipam.set_used(index, true);
            ipam.next_unused = ipam.next_unused.max(index + 1);
        }
        ipam.freed = (FIRST_HOST_INDEX..ipam.next_unused).filter(|i| !ipam.is_used(*i)).collect();
        ipam
    }

    pub fn allocate(&mut self) -> Option<Ipv4Addr> {
        let last = self.subnet.address_count() - 2; // excludes the broadcast address
        let index = if self.next_unused <= last {
            self.next_unused += 1;
            self.next_unused - 1
        } else {
            self.freed.pop_front()?
        };
        self.set_used(index, true);
        Some(self.subnet.address_at(index))
    }

    /// Releases an address. Does nothing if the address is not allocated.
    pub fn free(&mut self, address: Ipv4Addr) {
        let Some(index) = self.subnet.index_of(address) else {
            return;
        };
        if self.is_used(index) {
            self.set_used(index, false);
            self.freed.push_back(index);
        }
    }

    fn is_used(&self, index: u32) -> bool {
        self.used_bitmap[(index / 64) as usize] & (1 << (index % 64)) != 0
    }

    fn set_used(&mut self, index: u32, used: bool) {
        let word = &mut self.used_bitmap[(index / 64) as usize];
        let bit = 1 << (index % 64);
        *word = if used { *word | bit } else { *word & !bit };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn subnet() -> Subnet {
        "10.1.0.0/29".parse().unwrap()
    }

    fn ip(last: u8) -> Ipv4Addr {
        Ipv4Addr::new(10, 1, 0, last)
    }

    #[test]
    fn each_address_is_allocated_once_until_exhausted() {
        let mut ipam = Ipam::new(subnet(), &[]);
        let all: Vec<_> = std::iter::from_fn(|| ipam.allocate()).collect();
        assert_eq!(all, (2..=6).map(ip).collect::<Vec<_>>());
        assert_eq!(ipam.allocate(), None);
    }

    #[test]
    fn unused_addresses_precede_oldest_freed_addresses() {
        let mut ipam = Ipam::new(subnet(), &[]);
        let (two, three) = (ipam.allocate().unwrap(), ipam.allocate().unwrap());
        ipam.free(three);
        ipam.free(two);
        let next: Vec<_> = std::iter::from_fn(|| ipam.allocate()).collect();
        assert_eq!(next, vec![ip(4), ip(5), ip(6), ip(3), ip(2)]);
    }

    #[test]
    fn double_free_does_not_allocate_twice() {
        let mut ipam = Ipam::new(subnet(), &[]);
        let two = ipam.allocate().unwrap();
        ipam.free(two);
        ipam.free(two);
        ipam.free(Ipv4Addr::new(192, 0, 2, 1));
        assert_eq!(std::iter::from_fn(|| ipam.allocate()).count(), 5);
    }

    #[test]
    fn allocation_resumes_after_adopted_addresses() {
        let mut ipam = Ipam::new(subnet(), &[ip(4)]);
        let next: Vec<_> = std::iter::from_fn(|| ipam.allocate()).collect();
        assert_eq!(next, vec![ip(5), ip(6), ip(2), ip(3)]);
    }
}
