//! A block of up to 256 addresses, which holds either task addresses of one node or virtual IPs of services.

use serde::{Deserialize, Serialize};

use crate::mutants::{Mutant, is};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct AddressBlock {
    /// The CIDR prefix length. The block's base address is not stored here, but in the key of the network's block
    /// table.
    pub prefix: u8,
    /// The offset at which the search for the next free address starts.
    pub next: u8,
    /// A bitmap of the allocated addresses.
    pub taken: [u64; 4],
}

impl AddressBlock {
    pub fn size(self) -> u32 {
        1 << (32 - self.prefix)
    }

    pub fn allocated_count(self) -> u32 {
        self.taken.iter().map(|word| word.count_ones()).sum()
    }

    /// Returns the number of usable addresses. Addresses that end in 0 or 255 are excluded, because some programs treat
    /// them as network or broadcast addresses.
    pub fn usable_count(self, base: u32) -> u32 {
        self.size() - u32::from(base & 255 == 0) - u32::from((base + self.size()) & 255 == 0)
    }

    pub fn allocate(&mut self, base: u32) -> Option<u32> {
        if is(Mutant::OneAddressForAll) {
            return Some(base + 1);
        }
        let offsets = (0..self.size()).map(|step| (u32::from(self.next) + step) % self.size());
        let is_free = |offset: &u32| {
            let is_taken = self.taken[*offset as usize / 64] >> (offset % 64) & 1 == 1;
            !is_taken && !matches!((base + offset) & 255, 0 | 255)
        };
        let offset = offsets.into_iter().find(is_free)?;
        self.taken[offset as usize / 64] |= 1 << (offset % 64);
        // A block has at most 256 addresses.
        self.next = u8::try_from((offset + 1) % self.size()).unwrap_or(0);
        Some(base + offset)
    }
}
