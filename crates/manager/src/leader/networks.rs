//! Makes the network that services share which name none.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use cluster_model::network::{DEFAULT, NetworkSpec, Range};
use cluster_model::{Command, NetworkId, State};

use crate::context::Context;
use crate::ids::mint;

const RETRY: Duration = Duration::from_secs(2);
/// Where addresses of tasks may come from: private ones that few machines and VPNs use, and Docker does not.
const POOLS: [&str; 3] = ["10.192.0.0/10", "10.128.0.0/10", "100.64.0.0/10"];

/// Its package hides from a manager what is in `/proc` beside processes: `/proc/net`, too.
const ROUTES: &str = "/proc/self/net/route";

pub async fn run(context: Context) -> anyhow::Result<()> {
    loop {
        let state = context.raft.view().state;
        if state.network_pool().is_some() {
            return std::future::pending().await;
        }
        if state.cluster().is_some() {
            let command = Command::CreateNetwork {
                id: NetworkId(mint()),
                spec: NetworkSpec { name: DEFAULT.to_owned(), ..NetworkSpec::default() },
                pool: pool(&state, &own_routes()),
                at_ms: context.clock.now_ms(),
            };
            match context.propose(command).await {
                Ok(_) => tracing::info!("tasks share a network from now on"),
                Err(failure) => tracing::debug!(reason = %failure, "no network yet"),
            }
        }
        tokio::time::sleep(RETRY).await;
    }
}

/// Where this machine has ways to, such as an office behind a VPN.
fn own_routes() -> Vec<Range> {
    routes(&std::fs::read_to_string(ROUTES).unwrap_or_default())
}

/// Destination and mask are the second and the eighth column, in the machine's order of bytes. The default route
/// leads nowhere special.
fn routes(table: &str) -> Vec<Range> {
    let range = |line: &str| {
        let columns: Vec<&str> = line.split_ascii_whitespace().collect();
        let number = |column: usize| u32::from_str_radix(columns.get(column)?, 16).ok();
        let destination = Ipv4Addr::from(number(1)?.to_ne_bytes());
        format!("{destination}/{}", number(7)?.count_ones()).parse().ok()
    };
    table.lines().skip(1).filter_map(range).collect()
}

/// The first pool that no known machine has its own address in, nor this one a way to; the last one if all do.
fn pool(state: &State, routes: &[Range]) -> Range {
    let nodes = state.nodes().map(|node| node.description.address.as_str());
    let managers = state.cluster().into_iter().flat_map(|cluster| cluster.managers.values());
    let managers = managers.map(|manager| manager.address.as_str());
    let address = |text: &str| {
        text.parse::<IpAddr>().ok().or_else(|| Some(text.parse::<SocketAddr>().ok()?.ip()))
    };
    let machines: Vec<IpAddr> = nodes.chain(managers).filter_map(address).collect();
    let is_used = |pool: &Range| {
        machines.iter().any(|machine| matches!(machine, IpAddr::V4(v4) if pool.contains(*v4)))
            || routes.iter().any(|route| route.overlaps(*pool))
    };
    let pools: Vec<Range> = POOLS.iter().filter_map(|text| text.parse().ok()).collect();
    pools.iter().copied().find(|pool| !is_used(pool)).unwrap_or(pools[pools.len() - 1])
}

#[cfg(test)]
mod tests {
    use cluster_model::node::NodeDescription;
    use cluster_model::{NodeId, apply};

    use super::*;

    #[test]
    fn routes_are_read_as_the_kernel_tells_them() {
        let table = "Iface Destination Gateway Flags RefCnt Use Metric Mask MTU Window IRTT\n\
                     eth0 00000000 0100000A 0003 0 0 0 00000000 0 0 0\n\
                     tun0 0000C80A 00000000 0001 0 0 0 0000FFFF 0 0 0";
        let found: Vec<String> = routes(table).iter().map(ToString::to_string).collect();
        assert_eq!(found, ["10.200.0.0/16"]);
        // As with ProcSubset=pid of systemd.exec(5).
        assert!(ROUTES.starts_with("/proc/self/"));
        assert!(std::fs::read_to_string(ROUTES).unwrap().starts_with("Iface"));
    }

    #[test]
    fn the_pool_is_one_that_no_machine_lives_in() {
        let mut state = State::default();
        assert_eq!(pool(&state, &[]).to_string(), POOLS[0]);
        // A VPN may lead to all private addresses that begin with 10.
        for (route, expected) in [("10.192.7.0/24", POOLS[1]), ("10.0.0.0/8", POOLS[2])] {
            assert_eq!(pool(&state, &[route.parse().unwrap()]).to_string(), expected);
        }
        for (number, address) in [(1, "10.200.0.5"), (2, "::1")] {
            let (id, name) = (NodeId(number), format!("n{number}"));
            let register = Command::RegisterNode { id, name, at_ms: 1 };
            assert!(apply(&mut state, number * 2, &register).reply.is_ok());
            let description = NodeDescription { address: address.into(), ..Default::default() };
            let ready = Command::NodeReady { id, description: Box::new(description), at_ms: 1 };
            assert!(apply(&mut state, number * 2 + 1, &ready).reply.is_ok());
        }
        assert_eq!(pool(&state, &[]).to_string(), POOLS[1]);
    }
}
