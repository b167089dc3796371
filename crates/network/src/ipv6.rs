//! Dual-stack addressing. Each IPv6 address in the cluster is the cluster's prefix with an embedded IPv4 address (RFC
//! 6052). IPv6 therefore needs no separate ranges, blocks or allocation: every decision about an address applies to
//! both families.

use std::fmt;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// The first 96 bits of all IPv6 addresses of a cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Ipv6Prefix([u8; 12]);

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is not an IPv6 prefix in the form fd00:1:2:3:4:5::/96")]
pub struct ParseIpv6PrefixError(String);

impl Ipv6Prefix {
    /// The prefix length in bits.
    pub const LENGTH: u8 = 96;

    pub fn embed(self, address: Ipv4Addr) -> Ipv6Addr {
        let mut octets = [0; 16];
        octets[..12].copy_from_slice(&self.0);
        octets[12..].copy_from_slice(&address.octets());
        octets.into()
    }

    /// Returns the embedded IPv4 address, or `None` if `address` has a different prefix.
    pub fn extract(self, address: Ipv6Addr) -> Option<Ipv4Addr> {
        let octets = address.octets();
        let (prefix, rest) = octets.split_last_chunk::<4>()?;
        (prefix == self.0).then(|| (*rest).into())
    }
}

impl fmt::Display for Ipv6Prefix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.embed(Ipv4Addr::UNSPECIFIED), Self::LENGTH)
    }
}

impl FromStr for Ipv6Prefix {
    type Err = ParseIpv6PrefixError;

    fn from_str(text: &str) -> Result<Self, ParseIpv6PrefixError> {
        let parse = || {
            let octets = text.strip_suffix("/96")?.parse::<Ipv6Addr>().ok()?.octets();
            let (prefix, rest) = octets.split_first_chunk()?;
            (rest == [0; 4]).then_some(Ipv6Prefix(*prefix))
        };
        parse().ok_or_else(|| ParseIpv6PrefixError(text.to_owned()))
    }
}

impl TryFrom<String> for Ipv6Prefix {
    type Error = ParseIpv6PrefixError;

    fn try_from(text: String) -> Result<Self, ParseIpv6PrefixError> {
        text.parse()
    }
}

impl From<Ipv6Prefix> for String {
    fn from(prefix: Ipv6Prefix) -> Self {
        prefix.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn embedded_address_is_extracted_only_with_its_prefix() {
        let prefix: Ipv6Prefix = "fd01:2:3:4:5:6::/96".parse().unwrap();
        let address = Ipv4Addr::new(10, 192, 0, 7);
        assert_eq!(prefix.embed(address).to_string(), "fd01:2:3:4:5:6:ac0:7");
        assert_eq!(prefix.extract(prefix.embed(address)), Some(address));
        assert_eq!(prefix.extract("fd01:2:3:4:5:7:ac0:7".parse().unwrap()), None);
        assert_eq!(prefix.to_string().parse(), Ok(prefix));
        for invalid in ["", "fd01::", "fd01::/64", "fd01::1/96", "10.0.0.0/96"] {
            assert!(invalid.parse::<Ipv6Prefix>().is_err(), "{invalid}");
        }
    }
}
