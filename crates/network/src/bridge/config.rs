//! Bridge configuration, its validation, and notices about degraded networking.

use std::fmt;
use std::net::Ipv4Addr;
use std::path::PathBuf;

use super::host_firewall::{FirewallBlocker, FirewallTraffic, PortRange};
use super::{BridgeAttachment, Subnet};
use crate::kernel::nft;

/// Names and addresses of a bridge. Two workers on one host must use different values.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BridgeConfig {
    /// Device name, at most 15 characters.
    pub bridge_name: String,
    pub subnet: Subnet,
    /// Runtime directory that holds one pinned namespace file per container and nothing else.
    pub netns_dir: PathBuf,
    /// Name of the nftables table that this bridge owns exclusively.
    pub nft_table: String,
    /// Name prefix of the host ends of the veth pairs, at most 4 characters.
    pub veth_prefix: String,
    /// Drops connections to iSCSI at link-local addresses, where Oracle's cloud serves the host's disks without
    /// authentication.
    pub blocks_iscsi: bool,
}

impl BridgeConfig {
    pub fn new(netns_dir: impl Into<PathBuf>) -> Self {
        BridgeConfig {
            bridge_name: "cluster0".to_owned(),
            subnet: Subnet::DEFAULT,
            netns_dir: netns_dir.into(),
            nft_table: "cluster_bridge".to_owned(),
            veth_prefix: "cv".to_owned(),
            blocks_iscsi: false,
        }
    }

    pub(super) fn validate(&self) -> Result<(), BridgeConfigError> {
        let is_valid_name = |text: &str, max_len: usize| {
            (1..=max_len).contains(&text.len())
                && text.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-' || b == b'_')
        };
        if !is_valid_name(&self.bridge_name, 15) {
            return Err(BridgeConfigError::BridgeName(self.bridge_name.clone()));
        }
        if !is_valid_name(&self.veth_prefix, MAX_VETH_PREFIX_LEN) {
            return Err(BridgeConfigError::VethPrefix(self.veth_prefix.clone()));
        }
        // nft requires a leading letter and allows no dashes.
        let table = &self.nft_table;
        let starts_with_letter = table.starts_with(|c: char| c.is_ascii_alphabetic());
        if !is_valid_name(table, 64) || table.contains('-') || !starts_with_letter {
            return Err(BridgeConfigError::TableName(table.clone()));
        }
        Ok(())
    }

    pub(super) fn host_veth_name(&self, id: &str) -> String {
        let tag = stable_hash(id) >> (64 - 4 * VETH_HASH_DIGITS);
        format!("{}{tag:0width$x}", self.veth_prefix, width = VETH_HASH_DIGITS)
    }

    pub(super) fn attachment(&self, id: &str, ip: Ipv4Addr) -> BridgeAttachment {
        BridgeAttachment {
            netns: self.netns_dir.join(id),
            ip,
            gateway: self.subnet.gateway(),
            prefix_len: self.subnet.prefix_len(),
            host_device: self.host_veth_name(id),
        }
    }
}

const MAX_VETH_PREFIX_LEN: usize = 4;
/// Hex digits of the id's hash in a veth name. Device names are limited to 15 characters, and 44 bits are enough to
/// avoid collisions on one host.
const VETH_HASH_DIGITS: usize = 11;

/// A configured name that the kernel would reject.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BridgeConfigError {
    #[error("bridge name `{0}` must be 1 to 15 letters, digits, - or _")]
    BridgeName(String),
    #[error("device prefix `{0}` must be 1 to 4 letters, digits, - or _")]
    VethPrefix(String),
    #[error("packet filter table `{0}` must be letters, digits or _, a letter first")]
    TableName(String),
}

/// A warning that container networking on this host is degraded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NetworkNotice {
    /// nftables is unusable. Containers can reach each other and this host, but have no outbound access and no
    /// protection from inbound connections.
    NoNftables { reason: String },
    /// Another program's firewall drops outbound packets of containers, or the replies.
    ForwardDropped { chain: String, remedy: String },
    /// Another program's firewall blocks containers from this host's ports, including published ports.
    HostPortsBlocked { chain: String, remedy: String },
    /// Another program's firewall blocks ports that other nodes need to reach on this host.
    NodePortsBlocked { ports: PortRange, chain: String, remedy: String },
    /// The container subnet shadows part of a wider route.
    ShadowsRoute { subnet: Subnet, device: String },
    /// Packets of encrypted networks cannot leave this host.
    NoEncryption { reason: String },
    /// The router (the network namespace that forwards the tasks' packets) fails to apply the network configuration
    /// that the managers send.
    RouterOutOfSync { reason: String },
    /// Dual-stack networks have only IPv4 on this host.
    NoIpv6 { reason: String },
}

impl NetworkNotice {
    pub(super) fn no_nftables(error: &nft::NftError) -> Self {
        let reason = match std::error::Error::source(error) {
            Some(source) => format!("{error}: {source}"),
            None => error.to_string(),
        };
        NetworkNotice::NoNftables { reason }
    }

    pub(super) fn from_blocker(blocker: FirewallBlocker) -> Self {
        let FirewallBlocker { traffic, chain, remedy, .. } = blocker;
        match traffic {
            FirewallTraffic::Outbound | FirewallTraffic::Reply => {
                NetworkNotice::ForwardDropped { chain, remedy }
            }
            FirewallTraffic::ToHost => NetworkNotice::HostPortsBlocked { chain, remedy },
            FirewallTraffic::Inbound(ports) => {
                NetworkNotice::NodePortsBlocked { ports, chain, remedy }
            }
        }
    }
}

impl fmt::Display for NetworkNotice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            NetworkNotice::NoNftables { reason } => write!(
                f,
                "no packet filter ({reason}): containers have no way out of this machine and no \
                 protection from outside; install nftables"
            ),
            NetworkNotice::NoEncryption { reason } => {
                write!(f, "tasks of encrypted networks reach no other nodes: {reason}")
            }
            NetworkNotice::RouterOutOfSync { reason } => {
                write!(f, "tasks here do not follow changes of the cluster's networks: {reason}")
            }
            NetworkNotice::NoIpv6 { reason } => {
                write!(f, "tasks have no IPv6 addresses on this machine: {reason}")
            }
            NetworkNotice::ForwardDropped { chain: place, remedy } => write!(
                f,
                "the packet filter `{place}` does not let containers reach other machines; allow it: \
                 {remedy}"
            ),
            NetworkNotice::HostPortsBlocked { chain: place, remedy } => write!(
                f,
                "the packet filter `{place}` does not let containers reach ports of this machine, \
                 published ones too; allow it: {remedy}"
            ),
            NetworkNotice::NodePortsBlocked { ports, chain: place, remedy } => write!(
                f,
                "the packet filter `{place}` does not let other nodes reach {ports} of this machine; \
                 allow it: {remedy}"
            ),
            NetworkNotice::ShadowsRoute { subnet, device } => write!(
                f,
                "the container subnet {subnet} hides part of a network reached through {device}"
            ),
        }
    }
}

/// Returns whether a container id is safe to use as a file name.
pub(crate) fn is_valid_id(id: &str) -> bool {
    (1..=64).contains(&id.len())
        && id.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-' || b == b'_')
}

/// Computes the FNV-1a hash, which is stable across runs, unlike the standard hasher.
pub(crate) fn stable_hash(id: &str) -> u64 {
    id.bytes().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01b3)
    })
}

/// Derives a locally administered MAC address from an IP address, so that ARP caches stay valid when the IP address
/// moves to another container.
pub(crate) fn mac_for_ip(ip: Ipv4Addr) -> [u8; 6] {
    let [a, b, c, d] = ip.octets();
    [0x02, 0x42, a, b, c, d]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn device_names_fit_and_are_stable() {
        let mut config = BridgeConfig::new("/run/x");
        config.veth_prefix = "abcd".to_owned();
        assert_eq!(config.validate(), Ok(()));
        let name = config.host_veth_name("0123456789abc");
        assert_eq!(name.len(), 15);
        assert_eq!(name, config.host_veth_name("0123456789abc"));
        assert_ne!(name, config.host_veth_name("0123456789abd"));
    }

    #[test]
    fn invalid_names_are_rejected() {
        let valid = BridgeConfig::new("/run/x");
        for name in ["", "a-name-of-16-chr", "a b", "a/b", "a\nb"] {
            let config = BridgeConfig { bridge_name: name.to_owned(), ..valid.clone() };
            assert_eq!(config.validate(), Err(BridgeConfigError::BridgeName(name.into())));
        }
        for table in ["", "1x", "a-b", "a b", "x;y"] {
            let config = BridgeConfig { nft_table: table.to_owned(), ..valid.clone() };
            assert_eq!(config.validate(), Err(BridgeConfigError::TableName(table.into())));
        }
        assert!(
            !is_valid_id("../x") && !is_valid_id("") && !is_valid_id("a.b") && is_valid_id("0a-_Z")
        );
    }
}
