//! The host's nftables rules for the direct path, which sends task packets over the LAN without a tunnel. The rules
//! forward packets between the router's veth pair and the host's NIC.
//!
//! The kernel gives outgoing packets the MAC addresses of the sending and the receiving host, so switches see only one
//! MAC address for each NIC. Incoming packets for local tasks never enter the host's IP stack. To inspect the rules,
//! run `nft list table netdev cluster_router`.

use std::net::Ipv4Addr;

use super::{LanSegment, virtual_mac};
use crate::kernel::netlink::NetworkInterface;
use crate::router::host_table::NftTableId;

pub fn table(name: &str) -> NftTableId {
    NftTableId { family: "netdev", name: name.to_owned() }
}

/// Returns the rules that forward between `veth`, which connects to the router, and the NIC. The router validates the
/// source addresses. `cl_machines` maps each peer's virtual MAC address to its host's IP address, and `cl_here` holds
/// this node's address blocks.
pub fn rules(
    table: &NftTableId,
    veth: &str,
    nic: &NetworkInterface,
    segment: &LanSegment,
) -> String {
    let NetworkInterface { index, name: nic, .. } = nic;
    let peer_map = elements_clause(
        segment.peers.keys().map(|peer| format!("{} : {peer}", format_virtual_mac(*peer))),
    );
    let local_blocks = elements_clause(segment.blocks.iter().map(ToString::to_string));
    format!(
        "# NIC index {index}: a new index forces a reload, because chains are deleted with their device.
table {table}
delete table {table}
table {table} {{
map cl_machines {{ type ether_addr : ipv4_addr;{peer_map} }}
set cl_here {{ type ipv4_addr; flags interval;{local_blocks} }}
chain cl_leave {{
type filter hook ingress device \"{veth}\" priority 0; policy drop;
fwd ip to ether daddr map @cl_machines device \"{nic}\"
ether daddr ff:ff:ff:ff:ff:ff ip ttl 1 fwd to \"{nic}\"
}}
chain cl_arrive {{
type filter hook ingress device \"{nic}\" priority 0; policy accept;
ip daddr @cl_here fwd to \"{veth}\"
ip daddr 255.255.255.255 ip ttl 1 dup to \"{veth}\"
}}
}}
"
    )
}

fn elements_clause(items: impl Iterator<Item = String>) -> String {
    let items: Vec<String> = items.collect();
    if items.is_empty() {
        String::new()
    } else {
        format!(" elements = {{ {} }};", items.join(", "))
    }
}

fn format_virtual_mac(host: Ipv4Addr) -> String {
    virtual_mac(host).map(|byte| format!("{byte:02x}")).join(":")
}
