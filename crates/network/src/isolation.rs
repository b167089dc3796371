//! Cuts a running container off from its clients, with a packet filter in its own network namespace.
//!
//! Every path to a container ends in that namespace, so one filter covers published ports, routes, and connections from
//! other containers. Loopback traffic, connections that the container opens, its peers and health probes still pass.
//! The filter stays until [`lift`] is called or the namespace is deleted.
//!
//! This is no security boundary. A probe is recognised by its TTL, as in RFC 5082: other local sockets use the default
//! TTL, and the router decrements that of the packets which it forwards.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use crate::Listeners;
use crate::kernel::{abort, netns, nft};

/// The TTL of the packets of health probes.
pub(crate) const PROBE_TTL: u32 = 255;
/// The conntrack mark that lets the replies to a probe out.
const PROBE_MARK: u32 = 0x636c_6870;
const TABLE: &str = "inet cluster_isolation";

/// Refuses new connections to the namespace that `path` pins and resets the open ones, except those from `peers`.
/// Replaces an earlier filter atomically.
pub async fn isolate(path: &Path, peers: &BTreeSet<IpAddr>) -> io::Result<()> {
    let listed = listening_ports(path).await?;
    load(path, rules(&listed, peers)).await?;
    // A program may have opened a port and accepted a client before the filter took effect.
    let ports: BTreeSet<u16> = listening_ports(path).await?.union(&listed).copied().collect();
    if ports != listed {
        load(path, rules(&ports, peers)).await?;
    }
    // The filter already stops these connections, but an idle session would keep its locks in the server.
    let peers = peers.clone();
    let is_client = move |local: SocketAddr, remote: SocketAddr| {
        let is_local = remote.ip().is_loopback() || remote.ip() == local.ip();
        ports.contains(&local.port()) && !is_local && !peers.contains(&remote.ip())
    };
    netns::inside(path, move || abort::abort_matching(is_client)).await.map(drop)
}

/// Removes the filter. It is no error if the filter or the namespace does not exist.
pub async fn lift(path: &Path) -> io::Result<()> {
    load(path, removal()).await
}

async fn listening_ports(path: &Path) -> io::Result<BTreeSet<u16>> {
    Ok(Listeners::of(path).await?.unwrap_or_default().into_reachable())
}

async fn load(path: &Path, text: String) -> io::Result<()> {
    let loaded = netns::inside(path, move || Ok(nft::load_blocking(&text))).await?;
    let Some(Err(error)) = loaded else { return Ok(()) };
    // Nodes without working nftables run tasks too, and must be able to restore their data.
    if is_unsupported(rules(&BTreeSet::new(), &BTreeSet::new())).await? {
        tracing::warn!(%error, "nftables is unusable, so clients can reach a task during its restore");
        return Ok(());
    }
    Err(io::Error::other(error))
}

/// Whether `nft` is missing, or refuses these rules even in an empty namespace, as it does without a kernel module.
async fn is_unsupported(text: String) -> io::Result<bool> {
    Ok(match netns::in_scratch(move || nft::load_blocking(&text)).await? {
        Ok(()) => false,
        Err(nft::Error::Run { source, .. }) => source.kind() == io::ErrorKind::NotFound,
        Err(nft::Error::Refused { .. }) => true,
    })
}

fn removal() -> String {
    format!("table {TABLE}\ndelete table {TABLE}\n")
}

/// Open connections are matched by their local port, because conntrack cannot tell who opened a connection that is
/// older than the filter. The output chain stops the replies to requests that arrived before the filter.
fn rules(ports: &BTreeSet<u16>, peers: &BTreeSet<IpAddr>) -> String {
    let removal = removal();
    let ports = elements(ports.iter());
    let peers4 = elements(peers.iter().filter(|peer| peer.is_ipv4()));
    let peers6 = elements(peers.iter().filter(|peer| peer.is_ipv6()));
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

/// The clause that fills a set; nft rejects an empty one.
fn elements(values: impl Iterator<Item = impl ToString>) -> String {
    let values: Vec<String> = values.map(|value| value.to_string()).collect();
    match values.is_empty() {
        true => String::new(),
        false => format!("elements = {{ {} }}; ", values.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn filter_is_unsupported_only_if_an_empty_namespace_refuses_it() {
        let filter = rules(&BTreeSet::new(), &BTreeSet::new());
        assert!(!is_unsupported(filter).await.expect("a scratch namespace"));
        // The kernel answers ENOENT for a missing table, as it does for a missing module.
        let refused = format!("delete table {TABLE}\n");
        assert!(is_unsupported(refused).await.expect("a scratch namespace"));
    }
}
