//! Reaches tasks that run in gVisor. Such a task has its own network stack, so its network namespace shows neither its
//! address nor its sockets.

use std::collections::BTreeMap;
use std::io;
use std::net::Ipv4Addr;
use std::time::Duration;

use cluster_network::{ListeningPorts, UnreachablePort};
use futures::StreamExt as _;

use crate::node::Node;

/// The container label with the address of a sandboxed task. Other containers do not have it.
pub const ADDRESS_LABEL: &str = "cluster.sandbox-address";
/// Maximum time for a sandbox to accept or refuse a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_CONCURRENT_CONNECTS: usize = 16;

/// Returns the address of a container with these labels, if it is sandboxed and has a network.
pub fn address(labels: &BTreeMap<String, String>) -> Option<Ipv4Addr> {
    labels.get(ADDRESS_LABEL)?.parse().ok()
}

/// Returns the subset of `ports` on which the container `id` does not listen. In a sandbox, this opens and closes a
/// connection to each port.
pub async fn closed_ports(
    node: &Node,
    id: &str,
    labels: &BTreeMap<String, String>,
    ports: &[u16],
) -> io::Result<Vec<UnreachablePort>> {
    let network = &node.drivers.network;
    let Some(address) = address(labels) else { return network.closed_ports(id, ports).await };
    let try_port = |port: u16| async move {
        let connected =
            tokio::time::timeout(CONNECT_TIMEOUT, network.connect_probe((address, port).into()))
                .await;
        matches!(connected, Ok(Ok(_))).then_some(port)
    };
    let attempts = futures::stream::iter(ports.to_vec())
        .map(try_port)
        .buffer_unordered(MAX_CONCURRENT_CONNECTS);
    let open: Vec<Option<u16>> = attempts.collect().await;
    Ok(ListeningPorts::from_reachable(open.into_iter().flatten().collect()).find_unreachable(ports))
}
