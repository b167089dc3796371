//! Isolates a running container from its clients, with firewall rules in the container's network namespace.
//!
//! Every path to a container ends in that namespace, so one filter covers published ports, HTTP routes, and connections
//! from other containers. Loopback traffic, outbound connections, health probes and the addresses that the caller lists
//! as `peers` are still allowed. The filter stays until [`remove`] is called or the namespace is deleted.
//!
//! This is not a security boundary. A probe is recognised by its TTL of 255, as in RFC 5082. Other packets arrive with
//! a lower TTL, because other local sockets use the default TTL and the router decrements the TTL of the packets that
//! it forwards.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use crate::ListeningPorts;
use crate::kernel::{abort, netns, nft};

/// The TTL of the packets of health probes.
pub(crate) const PROBE_TTL: u32 = 255;
/// The conntrack mark that allows the replies to a probe.
const PROBE_MARK: u32 = 0x636c_6870;
const TABLE: &str = "inet cluster_isolation";

/// Rejects new connections to the namespace pinned to `path` and resets established connections, except from `peers`.
/// Replaces an earlier filter atomically.
pub async fn isolate(path: &Path, peers: &BTreeSet<IpAddr>) -> io::Result<()> {
    let initial_ports = listening_ports(path).await?;
    load_script(path, filter_script(&initial_ports, peers)).await?;
    // A program may have opened a port and accepted a client before the filter took effect.
    let ports: BTreeSet<u16> =
        listening_ports(path).await?.union(&initial_ports).copied().collect();
    if ports != initial_ports {
        load_script(path, filter_script(&ports, peers)).await?;
    }
    // The filter already blocks the clients' connections. Abort them too, or an idle session would keep its locks in
    // the container's server, such as a database.
    let peers = peers.clone();
    let is_client = move |local: SocketAddr, remote: SocketAddr| {
        let is_local = remote.ip().is_loopback() || remote.ip() == local.ip();
        ports.contains(&local.port()) && !is_local && !peers.contains(&remote.ip())
    };
    netns::run_in_pinned(path, move || abort::abort_matching(is_client)).await.map(drop)
}

/// Removes the filter. Succeeds if the filter or the namespace does not exist.
pub async fn remove(path: &Path) -> io::Result<()> {
    load_script(path, removal_script()).await
}

async fn listening_ports(path: &Path) -> io::Result<BTreeSet<u16>> {
    Ok(ListeningPorts::from_netns(path).await?.unwrap_or_default().into_reachable())
}

async fn load_script(path: &Path, script: String) -> io::Result<()> {
    let loaded = netns::run_in_pinned(path, move || Ok(nft::load_blocking(&script))).await?;
    let Some(Err(error)) = loaded else { return Ok(()) };
    // A task is isolated while its volume is restored. A node without working nftables must still be able to restore,
    // so such a node only logs the failure.
    if is_nft_unusable(filter_script(&BTreeSet::new(), &BTreeSet::new())).await? {
        tracing::warn!(%error, "nftables is unusable, so clients can reach a task during its restore");
        return Ok(());
    }
    Err(io::Error::other(error))
}

/// Returns whether `nft` is missing, or rejects `script` even in an empty namespace, as it does if a kernel module is
/// missing.
async fn is_nft_unusable(script: String) -> io::Result<bool> {
    Ok(match netns::run_in_scratch(move || nft::load_blocking(&script)).await? {
        Ok(()) => false,
        Err(nft::NftError::Exec { source, .. }) => source.kind() == io::ErrorKind::NotFound,
        Err(nft::NftError::Rejected { .. }) => true,
    })
}

fn removal_script() -> String {
    format!("table {TABLE}\ndelete table {TABLE}\n")
}

/// Returns the filter's nft script. Established connections are matched by local port, because conntrack does not know
/// the direction of a connection that predates the filter. The output chain blocks the replies to requests that arrived
/// before the filter.
fn filter_script(ports: &BTreeSet<u16>, peers: &BTreeSet<IpAddr>) -> String {
    let removal = removal_script();
    let ports = elements_clause(ports.iter());
    let peers4 = elements_clause(peers.iter().filter(|peer| peer.is_ipv4()));
    let peers6 = elements_clause(peers.iter().filter(|peer| peer.is_ipv6()));
    format!(
        "{removal}table {TABLE} {{
set cl_ports {{ type inet_service; {ports}}}
set cl_peers {{ type ipv4_addr; {peers4}}}
set cl_peers6 {{ type ipv6_addr; {peers6}}}
chain cl_input {{
type filter hook input priority 0; policy accept;
iifname \"lo\" accept
ip saddr @cl_peers accept
ip6 saddr @cl_peers6 accept
meta l4proto tcp ip ttl {PROBE_TTL} ct mark set {PROBE_MARK} accept
tcp flags & rst == rst accept
tcp flags & (syn | ack) == syn reject with tcp reset
tcp dport @cl_ports reject with tcp reset
meta l4proto udp ct direction original drop
}}
chain cl_output {{
type filter hook output priority 0; policy accept;
oifname \"lo\" accept
ip daddr @cl_peers accept
ip6 daddr @cl_peers6 accept
ct mark {PROBE_MARK} accept
tcp flags & rst == rst accept
tcp sport @cl_ports reject with tcp reset
}}
}}
"
    )
}

/// Returns the `elements` clause of a set, or an empty string, because nft rejects an empty clause.
fn elements_clause(values: impl Iterator<Item = impl ToString>) -> String {
    let values: Vec<String> = values.map(|value| value.to_string()).collect();
    if values.is_empty() {
        String::new()
    } else {
        format!("elements = {{ {} }}; ", values.join(", "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn nft_is_unusable_only_if_scratch_namespace_rejects_script() {
        let filter = filter_script(&BTreeSet::new(), &BTreeSet::new());
        assert!(!is_nft_unusable(filter).await.expect("a scratch namespace"));
        // The kernel returns ENOENT for a missing table, as it does for a missing module.
        let bad_script = format!("delete table {TABLE}\n");
        assert!(is_nft_unusable(bad_script).await.expect("a scratch namespace"));
    }
}
