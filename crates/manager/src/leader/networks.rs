//! Creates the default network, which is shared by all services that name no network.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use cluster_model::network::{AddressRange, DEFAULT_NETWORK, NetworkSpec};
use cluster_model::{Command, NetworkId, State};

use crate::context::ManagerContext;
use crate::ids::random_id;

const RETRY_DELAY: Duration = Duration::from_secs(2);
/// Candidate pools for task addresses: private ranges that few hosts and VPNs use, and that Docker does not use.
const POOLS: [&str; 3] = ["10.192.0.0/10", "10.128.0.0/10", "100.64.0.0/10"];

/// The routing table. `/proc/net` cannot be used, because the manager's packaged service hides everything in `/proc`
/// except processes.
const ROUTE_TABLE_PATH: &str = "/proc/self/net/route";

pub async fn run(context: ManagerContext) -> anyhow::Result<()> {
    loop {
        let state = context.raft.view().state;
        if state.network_pool().is_some() {
            return std::future::pending().await;
        }
        if state.cluster().is_some() {
            let command = Command::CreateNetwork {
                id: NetworkId(random_id()),
                spec: NetworkSpec { name: DEFAULT_NETWORK.to_owned(), ..NetworkSpec::default() },
                pool: choose_pool(&state, &host_routes()),
                at_ms: context.clock.now_ms(),
            };
            match context.propose(command).await {
                Ok(_) => tracing::info!("created the default network"),
                Err(failure) => {
                    tracing::debug!(reason = %failure, "failed to create the default network")
                }
            }
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Returns the ranges that this host has routes to, such as an office behind a VPN.
fn host_routes() -> Vec<AddressRange> {
    parse_routes(&std::fs::read_to_string(ROUTE_TABLE_PATH).unwrap_or_default())
}

/// Parses the kernel's routing table. The destination and the mask are the second and the eighth column, in native byte
/// order. The default route is ignored.
fn parse_routes(table: &str) -> Vec<AddressRange> {
    let parse_line = |line: &str| {
        let columns: Vec<&str> = line.split_ascii_whitespace().collect();
        let hex_column = |column: usize| u32::from_str_radix(columns.get(column)?, 16).ok();
        let destination = Ipv4Addr::from(hex_column(1)?.to_ne_bytes());
        format!("{destination}/{}", hex_column(7)?.count_ones()).parse().ok()
    };
    table.lines().skip(1).filter_map(parse_line).collect()
}

/// Returns the first pool that contains no known host's address and overlaps none of `routes`, or the last pool if all
/// are in use.
fn choose_pool(state: &State, routes: &[AddressRange]) -> AddressRange {
    let nodes = state.nodes().map(|node| node.description.address.as_str());
    let managers = state.cluster().into_iter().flat_map(|cluster| cluster.managers.values());
    let managers = managers.map(|manager| manager.address.as_str());
    let parse_ip = |text: &str| {
        text.parse::<IpAddr>().ok().or_else(|| Some(text.parse::<SocketAddr>().ok()?.ip()))
    };
    let hosts: Vec<IpAddr> = nodes.chain(managers).filter_map(parse_ip).collect();
    let is_used = |pool: &AddressRange| {
        hosts.iter().any(|host| matches!(host, IpAddr::V4(v4) if pool.contains(*v4)))
            || routes.iter().any(|route| route.overlaps(*pool))
    };
    let pools: Vec<AddressRange> = POOLS.iter().filter_map(|text| text.parse().ok()).collect();
    pools.iter().copied().find(|pool| !is_used(pool)).unwrap_or(pools[pools.len() - 1])
}

#[cfg(test)]
mod tests {
    use cluster_model::node::NodeDescription;
    use cluster_model::{NodeId, apply};

    use super::*;

    #[test]
    fn kernel_route_table_is_parsed() {
        let table = "Iface Destination Gateway Flags RefCnt Use Metric Mask MTU Window IRTT\n\
                     eth0 00000000 0100000A 0003 0 0 0 00000000 0 0 0\n\
                     tun0 0000C80A 00000000 0001 0 0 0 0000FFFF 0 0 0";
        let found: Vec<String> = parse_routes(table).iter().map(ToString::to_string).collect();
        assert_eq!(found, ["10.200.0.0/16"]);
        assert!(std::fs::read_to_string(ROUTE_TABLE_PATH).unwrap().starts_with("Iface"));
    }

    #[test]
    fn pool_avoids_host_addresses_and_routes() {
        let mut state = State::default();
        assert_eq!(choose_pool(&state, &[]).to_string(), POOLS[0]);
        // A VPN may route all of 10.0.0.0/8.
        for (route, expected) in [("10.192.7.0/24", POOLS[1]), ("10.0.0.0/8", POOLS[2])] {
            assert_eq!(choose_pool(&state, &[route.parse().unwrap()]).to_string(), expected);
        }
        for (number, address) in [(1, "10.200.0.5"), (2, "::1")] {
            let (id, name) = (NodeId(number), format!("n{number}"));
            let register = Command::RegisterNode { id, name, at_ms: 1 };
            assert!(apply(&mut state, number * 2, &register).reply.is_ok());
            let description = NodeDescription { address: address.into(), ..Default::default() };
            let ready = Command::NodeReady { id, description: Box::new(description), at_ms: 1 };
            assert!(apply(&mut state, number * 2 + 1, &ready).reply.is_ok());
        }
        assert_eq!(choose_pool(&state, &[]).to_string(), POOLS[1]);
    }
}
