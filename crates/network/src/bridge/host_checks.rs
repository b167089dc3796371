//! Preflight checks of whether this host can provide container networking.
//!
//! The checks run before installation and do not change the host. The dry run uses a dedicated thread in a scratch
//! network namespace, which is deleted when the thread exits.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::net::Ipv4Addr;
use std::os::fd::AsFd;

use nix::sched::{CloneFlags, unshare};

use super::config::{self, BridgeConfig};
use super::firewall;
use super::host_firewall::TrafficPath;
use super::ruleset::HostRuleset;
use super::subnet::Subnet;
use crate::kernel::netlink::{BridgeVethPair, Netlink};
use crate::kernel::nft;

pub use super::host_firewall::{
    FirewallBlocker, FirewallTraffic, InboundPorts, PacketProtocol, PortRange,
};

/// The result of a dry run of the network setup. The error strings are shown to users.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NetworkDryRun {
    /// Whether a bridge and a veth pair could be created and deleted.
    pub devices: Result<(), String>,
    /// Whether our firewall rules could be loaded.
    pub rules: Result<(), String>,
}

/// An IPv4 route of this host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocalRoute {
    pub destination: Ipv4Addr,
    pub prefix_len: u8,
    pub device: String,
}

/// Existing routes that overlap a container subnet.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SubnetConflicts {
    /// A device to which all or part of the subnet is already routed. This makes the subnet unusable.
    pub conflicting_device: Option<String>,
    /// Devices with a wider route that the subnet partly shadows.
    pub shadowed_devices: Vec<String>,
}

/// Performs the setup of [`Bridge::ensure`](super::Bridge::ensure) in a scratch namespace. Returns an error if that
/// namespace cannot be created.
pub fn dry_run(config: BridgeConfig) -> io::Result<NetworkDryRun> {
    let thread = std::thread::Builder::new().name("trial".to_owned()).spawn(move || {
        unshare(CloneFlags::CLONE_NEWNET)?;
        // Use a single-threaded runtime, because only this thread is in the scratch namespace.
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        Ok(runtime.block_on(async {
            let devices = create_test_devices(&config).await.map_err(|error| error.to_string());
            let script = firewall::bridge_rules(&config);
            let script = script + &firewall::guard_rules(&config.bridge_name, &BTreeSet::new());
            // Really load the rules: a syntax check would not test the kernel's support for NAT and other features.
            let rules = nft::load(&script).await.map_err(|error| format_error(&error));
            NetworkDryRun { devices, rules }
        }))
    })?;
    thread.join().unwrap_or_else(|_| Err(io::Error::other("the thread panicked")))
}

async fn create_test_devices(config: &BridgeConfig) -> io::Result<()> {
    let context = |step: &'static str| {
        move |error: io::Error| io::Error::new(error.kind(), format!("{step}: {error}"))
    };
    let netns = File::open("/proc/thread-self/ns/net").map_err(context("opening the namespace"))?;
    let netlink = Netlink::open().map_err(context("opening a netlink socket"))?;
    let (bridge, gateway) = (&config.bridge_name, config.subnet.gateway());
    let created = netlink.add_bridge(bridge, config::mac_for_ip(gateway), 1500).await;
    created.map_err(context("creating a bridge"))?;
    let link = netlink.link(bridge).await?.ok_or(io::ErrorKind::NotFound);
    let link = link.map_err(io::Error::from).map_err(context("finding the bridge"))?;
    let veth = BridgeVethPair {
        host_end: &config.host_veth_name("trial"),
        container_end: "eth0",
        bridge: link.index,
        mtu: 1500,
        container_mac: config::mac_for_ip(gateway),
        netns: netns.as_fd(),
    };
    netlink.add_bridge_veth(veth).await.map_err(context("creating a veth pair"))?;
    let added = netlink.add_address(link.index, gateway, config.subnet.prefix_len()).await;
    added.map_err(context("giving the bridge its address"))?;
    netlink.delete_link(link.index).await.map_err(context("deleting the bridge"))
}

/// Returns the version of `nft`, such as `1.0.6`.
pub async fn nft_version() -> Result<String, String> {
    nft::version().await.map_err(|error| format_error(&error))
}

/// Returns the firewall chains on this host that block containers or other nodes. `devices` lists each device on which
/// container traffic arrives, with its subnet.
pub async fn firewall_blockers(
    devices: &[(&str, Subnet)],
    uplink: Option<&str>,
    inbound: &InboundPorts,
) -> Result<Vec<FirewallBlocker>, String> {
    let ruleset = HostRuleset::read().await.map_err(|error| format_error(&error))?;
    let paths =
        devices.iter().map(|(bridge, subnet)| TrafficPath { bridge, subnet: *subnet, uplink });
    let container_blockers = paths.clone().flat_map(|path| path.container_blockers(&ruleset));
    // Inbound traffic does not pass through any of these devices, so checking it for the first device is enough.
    let node_blockers = paths.take(1).flat_map(|path| path.inbound_blockers(inbound, &ruleset));
    Ok(container_blockers.chain(node_blockers).collect())
}

/// Returns the routes of the main table in the namespace of the calling thread.
pub async fn routes() -> io::Result<Vec<LocalRoute>> {
    let netlink = Netlink::open()?;
    let (routes, links) = (netlink.routes().await?, netlink.links().await?);
    Ok(routes.iter().map(|route| LocalRoute::new(route, &links)).collect())
}

impl LocalRoute {
    pub(super) fn new(
        route: &crate::kernel::netlink::KernelRoute,
        links: &[crate::kernel::netlink::Link],
    ) -> Self {
        let device = links.iter().find(|link| Some(link.index) == route.device);
        LocalRoute {
            destination: route.destination,
            prefix_len: route.prefix_len,
            device: device.map_or("none", |link| link.name.as_str()).to_owned(),
        }
    }
}

/// Checks a subnet against the existing routes, ignoring our own routes via `bridge`. A wider route is not fatal,
/// because our route is more specific and takes precedence.
pub fn subnet_conflicts(subnet: Subnet, bridge: &str, routes: &[LocalRoute]) -> SubnetConflicts {
    let mut result = SubnetConflicts::default();
    for route in routes.iter().filter(|r| r.prefix_len > 0 && r.device != bridge) {
        let mask = u32::MAX << (32 - u32::from(route.prefix_len));
        if subnet.contains(route.destination) && route.prefix_len >= subnet.prefix_len() {
            result.conflicting_device.get_or_insert_with(|| route.device.clone());
        } else if u32::from(subnet.network()) & mask == u32::from(route.destination) & mask {
            result.shadowed_devices.push(route.device.clone());
        }
    }
    result
}

fn format_error(error: &nft::NftError) -> String {
    match std::error::Error::source(error) {
        Some(source) => format!("{error}: {source}"),
        None => error.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn route(destination: [u8; 4], prefix_len: u8, device: &str) -> LocalRoute {
        LocalRoute { destination: destination.into(), prefix_len, device: device.to_owned() }
    }

    #[test]
    fn narrower_route_conflicts_and_wider_route_is_shadowed() {
        let subnet = Subnet::DEFAULT;
        let routes = [
            route([0, 0, 0, 0], 0, "eth0"),
            route([10, 88, 0, 0], 16, "cluster0"),
            route([192, 168, 0, 0], 16, "eth1"),
        ];
        assert_eq!(subnet_conflicts(subnet, "cluster0", &routes), SubnetConflicts::default());
        let narrower = [route([10, 88, 7, 0], 24, "tun0")];
        assert_eq!(
            subnet_conflicts(subnet, "cluster0", &narrower).conflicting_device.as_deref(),
            Some("tun0")
        );
        let wider = [route([10, 0, 0, 0], 8, "eth0")];
        let result = subnet_conflicts(subnet, "cluster0", &wider);
        assert_eq!(
            (result.conflicting_device, result.shadowed_devices),
            (None, vec!["eth0".to_owned()])
        );
    }

    #[test]
    fn dry_run_leaves_host_devices_unchanged() {
        let before = std::fs::read_to_string("/proc/net/dev").unwrap();
        let result = dry_run(BridgeConfig::new("/run/none")).expect("a scratch namespace");
        assert_eq!(result.devices, Ok(()));
        let device_names = |net_dev: &str| -> Vec<String> {
            net_dev
                .lines()
                .filter_map(|line| Some(line.split_once(':')?.0.trim().to_owned()))
                .collect()
        };
        let after = std::fs::read_to_string("/proc/net/dev").unwrap();
        assert_eq!(device_names(&before), device_names(&after));
    }
}
