//! Temporary IPv6 addresses (RFC 8981).
//!
//! A host that has temporary addresses prefers them as source addresses, but each expires after a few days. Other nodes
//! must therefore be given the permanent address of the same network.

use std::fs;
use std::net::{IpAddr, Ipv6Addr};

/// The IPv6 addresses of this network namespace. Columns: address, device index, prefix length, scope, flags, device
/// name.
const IF_INET6_PATH: &str = "/proc/self/net/if_inet6";
/// This flag and the following three are values of the kernel's `enum ifa_flags`.
const TEMPORARY: u8 = 0x01;
const DAD_FAILED: u8 = 0x08;
const DEPRECATED: u8 = 0x20;
const TENTATIVE: u8 = 0x40;

/// An IPv6 address of this host, parsed from one line of `if_inet6`.
#[derive(Clone, Copy, Debug)]
pub(super) struct LocalIpv6 {
    ip: Ipv6Addr,
    device_index: u32,
    prefix_len: u32,
    flags: u8,
}

impl LocalIpv6 {
    fn parse(line: &str) -> Option<Self> {
        let mut fields = line.split_whitespace();
        let ip = u128::from_str_radix(fields.next()?, 16).ok()?;
        let device_index = u32::from_str_radix(fields.next()?, 16).ok()?;
        let prefix_len = u32::from_str_radix(fields.next()?, 16).ok()?;
        let _scope = fields.next()?;
        let flags = u8::from_str_radix(fields.next()?, 16).ok()?;
        Some(Self { ip: ip.into(), device_index, prefix_len, flags })
    }

    fn has_flag(&self, flag: u8) -> bool {
        self.flags & flag != 0
    }

    fn network(&self) -> u128 {
        let host_bits = 128u32.saturating_sub(self.prefix_len);
        self.ip.to_bits().checked_shr(host_bits).unwrap_or(0)
    }
}

/// Returns the IPv6 addresses of this host. The list is empty if IPv6 is disabled.
pub(super) fn local_addresses() -> Vec<LocalIpv6> {
    parse(&fs::read_to_string(IF_INET6_PATH).unwrap_or_default())
}

fn parse(table: &str) -> Vec<LocalIpv6> {
    table.lines().filter_map(LocalIpv6::parse).collect()
}

/// Maps a temporary address to a permanent address of the same device and network. Returns `ip` unchanged if it is not
/// temporary or has no such counterpart.
pub(super) fn prefer_permanent(ip: IpAddr, addresses: &[LocalIpv6]) -> IpAddr {
    let is_temporary = |local: &&LocalIpv6| IpAddr::V6(local.ip) == ip && local.has_flag(TEMPORARY);
    let Some(temporary) = addresses.iter().find(is_temporary) else { return ip };
    let is_counterpart = |local: &&LocalIpv6| {
        let same_network =
            local.device_index == temporary.device_index && local.network() == temporary.network();
        same_network && !local.has_flag(TEMPORARY | DAD_FAILED | DEPRECATED | TENTATIVE)
    };
    addresses.iter().find(is_counterpart).map_or(ip, |local| local.ip.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sample input in the format of the kernel's `if6_seq_show`.
    const TABLE: &str = "\
00000000000000000000000000000001 01 80 10 80       lo
20010db8000000010c37a5fffe000001 02 40 00 00     eth0
20010db800000001795be1d0442a9c0d 02 40 00 01     eth0
20010db8000000015c11d2f1a09b7e35 02 40 00 21     eth0
20010db8000000020c37a5fffe000002 03 40 00 00     eth1
20010db80000000361e0b0c1d2e3f405 04 40 00 01     eth2
fe800000000000000c37a5fffe000001 02 40 20 80     eth0
";

    #[test]
    fn temporary_address_maps_to_its_permanent_counterpart() {
        let addresses = parse(TABLE);
        assert_eq!(addresses.len(), 7);
        let resolve = |ip: &str| prefer_permanent(ip.parse().unwrap(), &addresses).to_string();
        let permanent = "2001:db8:0:1:c37:a5ff:fe00:1";
        assert_eq!(resolve("2001:db8:0:1:795b:e1d0:442a:9c0d"), permanent);
        assert_eq!(
            resolve("2001:db8:0:1:5c11:d2f1:a09b:7e35"),
            permanent,
            "deprecated temporary address"
        );
        for unchanged in [permanent, "10.0.0.1", "::1", "2001:db8:0:3:61e0:b0c1:d2e3:f405"] {
            assert_eq!(resolve(unchanged), unchanged);
        }
    }

    #[test]
    fn malformed_lines_are_skipped() {
        assert!(parse("zz 01 40 00 00 x\n\n20010db8 02\n").is_empty());
    }
}
