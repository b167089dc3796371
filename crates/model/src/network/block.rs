//! Addresses that one node, or the services together, give away.

use serde::{Deserialize, Serialize};

use crate::mutants::{Mutant, is};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Block {
    pub prefix: u8,
    /// Where the search for the next address begins.
    pub next: u8,
    /// One bit an address.
    pub taken: [u64; 4],
}

impl Block {
    pub fn size(self) -> u32 {
        1 << (32 - self.prefix)
    }

    pub fn taken_count(self) -> u32 {
        self.taken.iter().map(|word| word.count_ones()).sum()
    }

    /// Without the addresses that some programs take for those of whole networks.
    pub fn usable(self, base: u32) -> u32 {
        self.size() - u32::from(base & 255 == 0) - u32::from((base + self.size()) & 255 == 0)
    }

    pub fn take(&mut self, base: u32) -> Option<u32> {
        if is(Mutant::OneAddressForAll) {
            return Some(base + 1);
        }
        let offsets = (0..self.size()).map(|step| (u32::from(self.next) + step) % self.size());
        let is_free = |offset: &u32| {
            let taken = self.taken[*offset as usize / 64] >> (offset % 64) & 1 == 1;
            !taken && !matches!((base + offset) & 255, 0 | 255)
        };
        let offset = offsets.into_iter().find(is_free)?;
        self.taken[offset as usize / 64] |= 1 << (offset % 64);
        // A block has at most 256 addresses.
        self.next = u8::try_from((offset + 1) % self.size()).unwrap_or(0);
        Some(base + offset)
    }
}
