//! The host's firewall rules that guard the VXLAN port: only the tunnels of cluster members may send to it.
//!
//! The source address of an inner packet is not authenticated, so packets from hosts outside the cluster must never be
//! accepted. Peers trust all packets from this host, so local processes and containers must not send to a peer's VXLAN
//! port either. Only the kernel may send there, and its packets are recognized by having no socket owner. If these
//! rules cannot be restored, the tunnel is brought down.
//!
//! In a large cluster, a node may trust this host although it is not among this host's peers. The rules for outgoing
//! packets therefore cover the addresses of all nodes.

use std::collections::BTreeSet;
use std::net::IpAddr;

use super::desired_state::DesiredRouterState;
use super::host_table::NftTableId;

pub fn table(name: &str) -> NftTableId {
    NftTableId { family: "inet", name: name.to_owned() }
}

pub fn rules(table: &NftTableId, port: u16, desired: &DesiredRouterState) -> String {
    let peers = address_sets("cl_members", desired.peers().map(|node| node.underlay_ip));
    let nodes = address_sets("cl_nodes", desired.other_addresses());
    format!(
        "table {table}
delete table {table}
table {table} {{
{peers}{nodes}chain cl_strangers {{
type filter hook input priority -300; policy accept;
udp dport != {port} accept
ip saddr @cl_members accept
ip6 saddr @cl_members6 accept
udp dport {port} drop
}}
chain cl_programs {{
type filter hook output priority -300; policy accept;
udp dport {port} ip daddr @cl_nodes meta skuid >= 0 drop
udp dport {port} ip6 daddr @cl_nodes6 meta skuid >= 0 drop
}}
chain cl_containers {{
type filter hook forward priority -300; policy accept;
udp dport {port} ip daddr @cl_nodes ip saddr != @cl_nodes drop
udp dport {port} ip6 daddr @cl_nodes6 ip6 saddr != @cl_nodes6 drop
}}
}}
"
    )
}

/// Declares the set `name` for the IPv4 addresses, and the same name with a `6` for the IPv6 addresses.
fn address_sets(name: &str, addresses: impl Iterator<Item = IpAddr>) -> String {
    let addresses: BTreeSet<IpAddr> = addresses.collect();
    let declare = |suffix, kind, is_ipv6| {
        let elements = addresses.iter().filter(|address| address.is_ipv6() == is_ipv6);
        let elements = elements.map(IpAddr::to_string).collect::<Vec<_>>().join(", ");
        let clause =
            if elements.is_empty() { elements } else { format!(" elements = {{ {elements} }};") };
        format!("set {name}{suffix} {{ type {kind};{clause} }}\n")
    };
    declare("", "ipv4_addr", false) + &declare("6", "ipv6_addr", true)
}

#[cfg(test)]
mod tests {
    use super::super::sample;
    use super::*;

    #[test]
    fn member_set_contains_only_peers() {
        let text = rules(&table("t"), 7102, &sample::desired_state());
        assert!(
            text.contains("set cl_members { type ipv4_addr; elements = { 192.0.2.2 }; }"),
            "{text}"
        );
        assert!(text.contains("set cl_members6 { type ipv6_addr; }"), "{text}");
    }
}
