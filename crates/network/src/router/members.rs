//! The machine's rules for the tunnel: only tunnels of members send to its port.
//!
//! The inner packets name their own sender, so a stranger's must never get in. Other members trust this machine, so
//! neither its programs nor its containers may send there: only the kernel does, which has no user. If these rules
//! cannot be restored, the tunnel is closed.

use std::net::IpAddr;

use super::loaded::Table;
use super::wanted::Wanted;

pub fn table(name: &str) -> Table {
    Table { family: "inet", name: name.to_owned() }
}

pub fn rules(table: &Table, port: u16, wanted: &Wanted) -> String {
    let of = |is_v6: bool| {
        let members = wanted.peers().map(|node| node.underlay).filter(|ip| ip.is_ipv6() == is_v6);
        let members: std::collections::BTreeSet<IpAddr> = members.collect();
        let members: Vec<String> = members.iter().map(IpAddr::to_string).collect();
        if members.is_empty() {
            String::new()
        } else {
            format!(" elements = {{ {} }};", members.join(", "))
        }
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
udp dport {port} ip daddr @cl_members meta skuid >= 0 drop
udp dport {port} ip6 daddr @cl_members6 meta skuid >= 0 drop
}}
chain cl_containers {{
type filter hook forward priority -300; policy accept;
udp dport {port} ip daddr @cl_members ip saddr != @cl_members drop
udp dport {port} ip6 daddr @cl_members6 ip6 saddr != @cl_members6 drop
}}
}}
",
        of(false),
        of(true)
    )
}

#[cfg(test)]
mod tests {
    use super::super::sample;
    use super::*;

    #[test]
    fn members_are_the_other_nodes() {
        let text = rules(&table("t"), 7102, &sample::wanted());
        assert!(
            text.contains("set cl_members { type ipv4_addr; elements = { 192.0.2.2 }; }"),
            "{text}"
        );
        assert!(text.contains("set cl_members6 { type ipv6_addr; }"), "{text}");
    }
}
