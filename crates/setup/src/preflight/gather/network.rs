//! Inspects the host's network configuration and runs probes in scratch network namespaces.

use std::fs;
use std::net::IpAddr;

use cluster_daemon::error_chain;
use cluster_network::host_checks::{
    self, FirewallBlocker, FirewallTraffic, InboundPorts, LocalRoute, NetworkDryRun, PortRange,
};
use cluster_network::{BridgeConfig, RouterConfig, router};
use nix::unistd::{AccessFlags, access};

use super::read_trimmed;
use crate::address;
use crate::preflight::facts::{ReversePathFilter, SysctlState};
use crate::preflight::{DaemonRole, PreflightOptions};

const IP_FORWARD_PATH: &str = "/proc/sys/net/ipv4/ip_forward";

pub(super) struct NetworkFacts {
    pub bridge_probe: Result<NetworkDryRun, String>,
    pub router_probe: Option<Result<(), String>>,
    pub nft_version: Result<String, String>,
    pub legacy_tables: Vec<String>,
    pub bridge_is_filtered: bool,
    pub forwarding: SysctlState,
    pub reverse_path: ReversePathFilter,
    pub routes: Result<Vec<LocalRoute>, String>,
    pub ephemeral_ports: Option<(u16, u16)>,
}

pub(super) async fn probe(options: &PreflightOptions) -> NetworkFacts {
    let mut config = BridgeConfig::new("/run/cluster-worker/netns");
    config.bridge_name.clone_from(&options.bridge);
    config.subnet = options.subnet;
    let bridge_probe = tokio::task::spawn_blocking(move || host_checks::dry_run(config)).await;
    let bridge_probe = match bridge_probe {
        Ok(Ok(bridge_probe)) => Ok(bridge_probe),
        Ok(Err(error)) => Err(error.to_string()),
        Err(error) => Err(error.to_string()),
    };
    let routes = host_checks::routes().await.map_err(|error| error.to_string());
    let default_routes = routes.iter().flatten().filter(|route| route.prefix_len == 0);
    let mut uplinks: Vec<&str> = default_routes.map(|route| route.device.as_str()).collect();
    uplinks.sort_unstable();
    uplinks.dedup();
    let reverse_path = ReversePathFilter {
        strict_devices: strict_rp_filter_devices(&uplinks),
        uplink_count: uplinks.len(),
    };
    // The file does not exist unless iptables-legacy is loaded.
    let legacy_table_names = read_trimmed("/proc/net/ip_tables_names").unwrap_or_default();
    NetworkFacts {
        bridge_probe,
        router_probe: if has_router(options) { Some(probe_router().await) } else { None },
        nft_version: host_checks::nft_version().await,
        legacy_tables: legacy_table_names.lines().map(str::to_owned).collect(),
        bridge_is_filtered: read_trimmed("/proc/sys/net/bridge/bridge-nf-call-iptables").as_deref()
            == Some("1"),
        forwarding: SysctlState {
            value: read_trimmed(IP_FORWARD_PATH),
            writable: access(IP_FORWARD_PATH, AccessFlags::W_OK).is_ok(),
        },
        reverse_path,
        routes,
        ephemeral_ports: parse_port_range(
            &read_trimmed("/proc/sys/net/ipv4/ip_local_port_range").unwrap_or_default(),
        ),
    }
}

/// Returns whether the worker has a router, which connects its tasks to cluster networks. If two workers share a host,
/// only the worker with the default bridge has a router.
fn has_router(options: &PreflightOptions) -> bool {
    options.bridge == BridgeConfig::new("").bridge_name
}

/// Builds a router in scratch namespaces, as the worker does at start-up.
async fn probe_router() -> Result<(), String> {
    match tokio::task::spawn_blocking(router::preflight_check).await {
        Ok(Ok(outcome)) => outcome.map_err(|error| error_chain(&error)),
        Ok(Err(error)) => Err(format!("no scratch namespaces: {error}")),
        Err(error) => Err(error.to_string()),
    }
}

/// Returns the firewall rules that drop traffic which the role needs.
pub(super) async fn firewall_blockers(
    options: &PreflightOptions,
) -> Result<Vec<FirewallBlocker>, String> {
    let routes = host_checks::routes().await.map_err(|error| error.to_string())?;
    let uplink = routes.iter().find(|route| route.prefix_len == 0);
    let uplink = uplink.map(|route| route.device.as_str());
    let router = RouterConfig::default();
    let mut devices = vec![(options.bridge.as_str(), options.subnet)];
    if has_router(options) {
        devices.push((&router.host_device, router.uplink_subnet));
    }
    let mut inbound = InboundPorts::default();
    if !options.listen.is_loopback() {
        // Other nodes connect through the device that leads to the managers. Finding it may block on DNS.
        let managers = options.managers.clone();
        let device = tokio::task::spawn_blocking(move || address::device_towards(&managers));
        inbound.device = device.await.ok().flatten();
        inbound.ports.push(PortRange::tcp(options.port));
        if options.role == DaemonRole::Worker {
            inbound.ports.push(router.tunnel_ports());
        }
    }
    let blockers = host_checks::firewall_blockers(&devices, uplink, &inbound).await?;
    let is_relevant = |traffic: FirewallTraffic| {
        matches!(traffic, FirewallTraffic::Inbound(_)) || options.role == DaemonRole::Worker
    };
    Ok(blockers.into_iter().filter(|blocker| is_relevant(blocker.traffic)).collect())
}

/// Returns the firewall rules that block external clients from these TCP ports. Errors are ignored here, because
/// [`firewall_blockers`] reports them.
pub(super) async fn public_port_blockers(
    options: &PreflightOptions,
    ports: &[u16],
) -> Vec<FirewallBlocker> {
    let routes = host_checks::routes().await.unwrap_or_default();
    let uplink = routes.iter().find(|route| route.prefix_len == 0);
    let uplink = uplink.map(|route| route.device.as_str());
    let inbound =
        InboundPorts { device: None, ports: ports.iter().copied().map(PortRange::tcp).collect() };
    let devices = [(options.bridge.as_str(), options.subnet)];
    let mut blockers =
        host_checks::firewall_blockers(&devices, uplink, &inbound).await.unwrap_or_default();
    blockers.retain(|blocker| matches!(blocker.traffic, FirewallTraffic::Inbound(_)));
    blockers
}

/// Returns the host's non-loopback DNS servers. If resolv.conf lists only a local stub resolver, such as
/// systemd-resolved, returns the stub's upstream servers.
pub(super) fn name_servers(resolv_conf: &str, upstream_conf: &str) -> Vec<IpAddr> {
    let parse_servers = |text: &str| -> Vec<IpAddr> {
        let lines = text.lines().filter_map(|line| line.trim().strip_prefix("nameserver"));
        // A link-local address may have a zone suffix, such as `%eth0`.
        let addresses = lines.filter_map(|rest| rest.trim().split('%').next()?.parse().ok());
        addresses.filter(|address: &IpAddr| !address.is_loopback()).collect()
    };
    match parse_servers(resolv_conf) {
        servers if servers.is_empty() => parse_servers(upstream_conf),
        servers => servers,
    }
}

/// Returns the devices with strict reverse path filtering. The kernel uses the maximum of a device's value and the
/// value of `all`.
fn strict_rp_filter_devices(devices: &[&str]) -> Vec<String> {
    let rp_filter = |device: &str| -> u32 {
        let path = format!("/proc/sys/net/ipv4/conf/{device}/rp_filter");
        fs::read_to_string(path).ok().and_then(|text| text.trim().parse().ok()).unwrap_or(0)
    };
    let global_value = rp_filter("all");
    let strict = devices.iter().filter(|device| rp_filter(device).max(global_value) == 1);
    strict.map(|device| (*device).to_owned()).collect()
}

fn parse_port_range(text: &str) -> Option<(u16, u16)> {
    let mut numbers = text.split_whitespace().map(str::parse::<u16>);
    Some((numbers.next()?.ok()?, numbers.next()?.ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stub_resolver_is_replaced_by_its_upstreams() {
        let stub = "nameserver 127.0.0.53\noptions edns0\n";
        let upstream = "nameserver 192.0.2.53\nnameserver fe80::1%2\n";
        let upstream_servers: [IpAddr; 2] =
            ["192.0.2.53".parse().unwrap(), "fe80::1".parse().unwrap()];
        assert_eq!(name_servers(stub, upstream), upstream_servers);
        assert_eq!(name_servers("nameserver 192.0.2.1\n", upstream).len(), 1);
        assert!(name_servers(stub, "").is_empty());
    }

    #[test]
    fn local_port_range_is_parsed() {
        assert_eq!(parse_port_range("32768\t60999"), Some((32768, 60999)));
        assert_eq!(parse_port_range(""), None);
    }
}
