//! The network of this machine, and the scratch one.

use std::fs;
use std::net::IpAddr;

use cluster_daemon::chain;
use cluster_network::survey::{self, Entrance, LocalRoute, Obstacle, Ports, Purpose, Trial};
use cluster_network::{BridgeConfig, RouterConfig, router};
use nix::unistd::{AccessFlags, access};

use super::text;
use crate::address;
use crate::preflight::facts::{ReversePath, Setting};
use crate::preflight::{Options, Role};

const FORWARDING: &str = "/proc/sys/net/ipv4/ip_forward";

pub(super) struct Network {
    pub trial: Result<Trial, String>,
    pub router: Option<Result<(), String>>,
    pub nft_version: Result<String, String>,
    pub legacy_tables: Vec<String>,
    pub bridge_is_filtered: bool,
    pub forwarding: Setting,
    pub reverse_path: ReversePath,
    pub routes: Result<Vec<LocalRoute>, String>,
    pub local_ports: Option<(u16, u16)>,
}

pub(super) async fn look(options: &Options) -> Network {
    let mut config = BridgeConfig::new("/run/cluster-worker/netns");
    config.bridge_name.clone_from(&options.bridge);
    config.subnet = options.subnet;
    let trial = tokio::task::spawn_blocking(move || survey::attempt(config)).await;
    let trial = match trial {
        Ok(Ok(trial)) => Ok(trial),
        Ok(Err(error)) => Err(error.to_string()),
        Err(error) => Err(error.to_string()),
    };
    let routes = survey::routes().await.map_err(|error| error.to_string());
    let default_routes = routes.iter().flatten().filter(|route| route.prefix_len == 0);
    let mut uplinks: Vec<&str> = default_routes.map(|route| route.device.as_str()).collect();
    uplinks.sort_unstable();
    uplinks.dedup();
    let reverse_path = ReversePath { strict: strict(&uplinks), uplinks: uplinks.len() };
    // Absent where the old tables are not loaded.
    let legacy = text("/proc/net/ip_tables_names").unwrap_or_default();
    Network {
        trial,
        router: if has_router(options) { Some(try_router().await) } else { None },
        nft_version: survey::nft_version().await,
        legacy_tables: legacy.lines().map(str::to_owned).collect(),
        bridge_is_filtered: text("/proc/sys/net/bridge/bridge-nf-call-iptables").as_deref()
            == Some("1"),
        forwarding: Setting {
            value: text(FORWARDING),
            writable: access(FORWARDING, AccessFlags::W_OK).is_ok(),
        },
        reverse_path,
        routes,
        local_ports: local_ports(
            &text("/proc/sys/net/ipv4/ip_local_port_range").unwrap_or_default(),
        ),
    }
}

/// Of two workers on one machine, only the one with the default bridge has a router.
fn has_router(options: &Options) -> bool {
    options.bridge == BridgeConfig::new("").bridge_name
}

/// Builds a router in scratch namespaces, as the worker does at its start.
async fn try_router() -> Result<(), String> {
    match tokio::task::spawn_blocking(router::attempt).await {
        Ok(Ok(outcome)) => outcome.map_err(|error| chain(&error)),
        Ok(Err(error)) => Err(format!("no scratch namespaces: {error}")),
        Err(error) => Err(error.to_string()),
    }
}

/// What packet filters end of what the role needs.
pub(super) async fn obstacles(options: &Options) -> Result<Vec<Obstacle>, String> {
    let routes = survey::routes().await.map_err(|error| error.to_string())?;
    let uplink = routes.iter().find(|route| route.prefix_len == 0);
    let uplink = uplink.map(|route| route.device.as_str());
    let router = RouterConfig::default();
    let mut devices = vec![(options.bridge.as_str(), options.subnet)];
    if has_router(options) {
        devices.push((&router.device, router.way_out));
    }
    let mut entrance = Entrance::default();
    if !options.listen.is_loopback() {
        // Other nodes come the way on which the managers are. Names may have to be looked up.
        let managers = options.managers.clone();
        let device = tokio::task::spawn_blocking(move || address::device_towards(&managers));
        entrance.device = device.await.ok().flatten();
        entrance.ports.push(Ports::tcp(options.port));
        if options.role == Role::Worker {
            entrance.ports.push(router.tunnels());
        }
    }
    let found = survey::obstacles(&devices, uplink, &entrance).await?;
    let counts = |way: Purpose| matches!(way, Purpose::Ports(_)) || options.role == Role::Worker;
    Ok(found.into_iter().filter(|obstacle| counts(obstacle.way)).collect())
}

/// Filters that close these TCP ports to the world. If they cannot be looked at, [`obstacles`] says why.
pub(super) async fn closed_to_visitors(options: &Options, ports: &[u16]) -> Vec<Obstacle> {
    let routes = survey::routes().await.unwrap_or_default();
    let uplink = routes.iter().find(|route| route.prefix_len == 0);
    let uplink = uplink.map(|route| route.device.as_str());
    let entrance =
        Entrance { device: None, ports: ports.iter().copied().map(Ports::tcp).collect() };
    let devices = [(options.bridge.as_str(), options.subnet)];
    let mut found = survey::obstacles(&devices, uplink, &entrance).await.unwrap_or_default();
    found.retain(|obstacle| matches!(obstacle.way, Purpose::Ports(_)));
    found
}

/// The machine's servers; those that a local one asks where it is the only one, as with systemd-resolved.
pub(super) fn name_servers(own: &str, resolved: &str) -> Vec<IpAddr> {
    let servers = |text: &str| -> Vec<IpAddr> {
        let lines = text.lines().filter_map(|line| line.trim().strip_prefix("nameserver"));
        // A link-local address may name its device.
        let addresses = lines.filter_map(|rest| rest.trim().split('%').next()?.parse().ok());
        addresses.filter(|address: &IpAddr| !address.is_loopback()).collect()
    };
    match servers(own) {
        none if none.is_empty() => servers(resolved),
        found => found,
    }
}

/// Devices that are strict; the larger of a device's value and that of `all` counts.
fn strict(devices: &[&str]) -> Vec<String> {
    let value = |device: &str| -> u32 {
        let path = format!("/proc/sys/net/ipv4/conf/{device}/rp_filter");
        fs::read_to_string(path).ok().and_then(|text| text.trim().parse().ok()).unwrap_or(0)
    };
    let all = value("all");
    let strict = devices.iter().filter(|device| value(device).max(all) == 1);
    strict.map(|device| (*device).to_owned()).collect()
}

fn local_ports(text: &str) -> Option<(u16, u16)> {
    let mut numbers = text.split_whitespace().map(str::parse::<u16>);
    Some((numbers.next()?.ok()?, numbers.next()?.ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_servers_behind_a_local_one_are_found() {
        let stub = "nameserver 127.0.0.53\noptions edns0\n";
        let behind = "nameserver 192.0.2.53\nnameserver fe80::1%2\n";
        let both: [IpAddr; 2] = ["192.0.2.53".parse().unwrap(), "fe80::1".parse().unwrap()];
        assert_eq!(name_servers(stub, behind), both);
        assert_eq!(name_servers("nameserver 192.0.2.1\n", behind).len(), 1);
        assert!(name_servers(stub, "").is_empty());
    }

    #[test]
    fn a_range_of_ports() {
        assert_eq!(local_ports("32768\t60999"), Some((32768, 60999)));
        assert_eq!(local_ports(""), None);
    }
}
