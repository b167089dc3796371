//! The host's firewall rules that guard the VXLAN port: only the tunnels of cluster members may send to it.
//!
//! The source address of an inner packet is not authenticated, so packets from hosts outside the cluster must never be
//! accepted. Peers trust all packets from this host, so local processes and containers must not send to a peer's VXLAN
//! port either. Only the kernel may send there, and its packets are recognized by having no socket owner. If these
//! rules cannot be restored, the tunnel is brought down.
//!
//! In a large cluster, a node may trust this host although it is not among this host's peers. Local processes and containers
//! then must not send to that port of any address.

use std::net::IpAddr;

use super::desired_state::DesiredRouterState;
use super::host_table::NftTableId;

pub fn table(name: &str) -> NftTableId {
    NftTableId { family: "inet", name: name.to_owned() }
}

pub fn rules(table: &NftTableId, port: u16, desired: &DesiredRouterState) -> String {
    let elements_clause = |is_v6: bool| {
        let members =
            desired.peers().map(|node| node.underlay_ip).filter(|ip| ip.is_ipv6() == is_v6);
        let members: std::collections::BTreeSet<IpAddr> = members.collect();
        let members: Vec<String> = members.iter().map(IpAddr::to_string).collect();
        if members.is_empty() {
            String::new()
        } else {
            format!(" elements = {{ {} }};", members.join(", "))
        }
    };
    let [to_members, to_members6] = if desired.has_unlisted_nodes {
        ["meta nfproto ipv4", "meta nfproto ipv6"]
    } else {
        ["ip daddr @cl_members", "ip6 daddr @cl_members6"]
    };
    format!(
        "table {table}
delete table {table}
table {table} {{
set cl_members {{ type ipv4_addr;{} }}
set cl_members6 {{ type ipv6_addr;{} }}
chain cl_strangers {{
type filter hook input priority -300; policy accept;
udp dport != {port} accept
ip saddr @cl_members accept
ip6 saddr @cl_members6 accept
udp dport {port} drop
}}
chain cl_programs {{
type filter hook output priority -300; policy accept;
udp dport {port} {to_members} meta skuid >= 0 drop
udp dport {port} {to_members6} meta skuid >= 0 drop
}}
chain cl_containers {{
type filter hook forward priority -300; policy accept;
udp dport {port} {to_members} ip saddr != @cl_members drop
udp dport {port} {to_members6} ip6 saddr != @cl_members6 drop
}}
}}
",
        elements_clause(false),
        elements_clause(true)
    )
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
