//! IPv4 address ranges in CIDR notation, and their division into smaller ranges.

use std::fmt;
use std::net::Ipv4Addr;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// An IPv4 CIDR range, such as `10.200.0.0/24`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AddressRange {
    pub(super) base: u32,
    pub(super) prefix: u8,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is not a range of addresses; write for example 10.200.0.0/24")]
pub struct ParseRangeError(String);

impl AddressRange {
    pub fn base(self) -> Ipv4Addr {
        self.base.into()
    }

    pub fn prefix(self) -> u8 {
        self.prefix
    }

    pub fn contains(self, address: Ipv4Addr) -> bool {
        u32::from(address)
            .checked_sub(self.base)
            .is_some_and(|offset| u64::from(offset) < self.size())
    }

    pub fn overlaps(self, other: AddressRange) -> bool {
        self.contains(other.base()) || other.contains(self.base())
    }

    pub(super) fn size(self) -> u64 {
        1 << (32 - self.prefix)
    }
}

impl fmt::Display for AddressRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.base(), self.prefix)
    }
}

impl FromStr for AddressRange {
    type Err = ParseRangeError;

    fn from_str(text: &str) -> Result<Self, ParseRangeError> {
        let error = || ParseRangeError(text.chars().take(40).collect());
        let (base, prefix) = text.split_once('/').ok_or_else(error)?;
        let base: Ipv4Addr = base.parse().map_err(|_| error())?;
        let prefix = prefix.parse().ok().filter(|prefix| (1..=32).contains(prefix));
        let range = AddressRange { base: base.into(), prefix: prefix.ok_or_else(error)? };
        match u64::from(range.base) % range.size() {
            0 => Ok(range),
            _ => Err(error()),
        }
    }
}

/// Allocates the next aligned subrange of `parent` with this prefix length, and advances `cursor` past it.
pub(super) fn allocate_subrange(
    parent: AddressRange,
    cursor: &mut u64,
    prefix: u8,
) -> Option<AddressRange> {
    let size = 1u64 << (32 - prefix);
    let start = cursor.next_multiple_of(size);
    if prefix < parent.prefix || start + size > parent.size() {
        return None;
    }
    *cursor = start + size;
    let base = u32::try_from(u64::from(parent.base) + start).ok()?;
    Some(AddressRange { base, prefix })
}
