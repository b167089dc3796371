//! Ranges of addresses, and how a large one is cut up.

use std::fmt;
use std::net::Ipv4Addr;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// Addresses that begin alike.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Range {
    pub(super) base: u32,
    pub(super) prefix: u8,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is not a range of addresses; write for example 10.200.0.0/24")]
pub struct ParseRangeError(String);

impl Range {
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

    pub fn overlaps(self, other: Range) -> bool {
        self.contains(other.base()) || other.contains(self.base())
    }

    pub(super) fn size(self) -> u64 {
        1 << (32 - self.prefix)
    }
}

impl fmt::Display for Range {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.base(), self.prefix)
    }
}

impl FromStr for Range {
    type Err = ParseRangeError;

    fn from_str(text: &str) -> Result<Self, ParseRangeError> {
        let refuse = || ParseRangeError(text.chars().take(40).collect());
        let (base, prefix) = text.split_once('/').ok_or_else(refuse)?;
        let base: Ipv4Addr = base.parse().map_err(|_| refuse())?;
        let prefix = prefix.parse().ok().filter(|prefix| (1..=32).contains(prefix));
        let range = Range { base: base.into(), prefix: prefix.ok_or_else(refuse)? };
        match u64::from(range.base) % range.size() {
            0 => Ok(range),
            _ => Err(refuse()),
        }
    }
}

/// The next part of `whole` that has this prefix and was not cut off before.
pub(super) fn cut(whole: Range, done: &mut u64, prefix: u8) -> Option<Range> {
    let size = 1u64 << (32 - prefix);
    let begin = done.next_multiple_of(size);
    if prefix < whole.prefix || begin + size > whole.size() {
        return None;
    }
    *done = begin + size;
    let base = u32::try_from(u64::from(whole.base) + begin).ok()?;
    Some(Range { base, prefix })
}
