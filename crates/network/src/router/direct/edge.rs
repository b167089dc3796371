//! Where the direct way meets the network card: the machine's rules that pass packets from one to the other.
//!
//! Outgoing packets get both machines' hardware addresses from the kernel, so switches see one on each card. Incoming
//! packets for tasks here never enter the machine's IP stack. To inspect the rules, run `nft list table netdev
//! cluster_router`.

use std::net::Ipv4Addr;

use super::{Segment, mac_of};
use crate::kernel::netlink::Card;
use crate::router::loaded::Table;

pub fn table(name: &str) -> Table {
    Table { family: "netdev", name: name.to_owned() }
}

/// Between `cable`, which leads to the router, and the card. The router itself decides whose packets it accepts.
pub fn rules(table: &Table, cable: &str, card: &Card, segment: &Segment) -> String {
    let Card { index, name: card, .. } = card;
    let machines = elements(segment.peers.keys().map(|peer| format!("{} : {peer}", shown(*peer))));
    let here = elements(segment.blocks.iter().map(ToString::to_string));
    format!(
        "# The rules of a card go with it: another one, number {index}, needs its own.
table {table}
delete table {table}
table {table} {{
map cl_machines {{ type ether_addr : ipv4_addr;{machines} }}
set cl_here {{ type ipv4_addr; flags interval;{here} }}
chain cl_leave {{
type filter hook ingress device \"{cable}\" priority 0; policy drop;
fwd ip to ether daddr map @cl_machines device \"{card}\"
ether daddr ff:ff:ff:ff:ff:ff ip ttl 1 fwd to \"{card}\"
}}
chain cl_arrive {{
type filter hook ingress device \"{card}\" priority 0; policy accept;
ip daddr @cl_here fwd to \"{cable}\"
ip daddr 255.255.255.255 ip ttl 1 dup to \"{cable}\"
}}
}}
"
    )
}

fn elements(all: impl Iterator<Item = String>) -> String {
    let all: Vec<String> = all.collect();
    if all.is_empty() { String::new() } else { format!(" elements = {{ {} }};", all.join(", ")) }
}

fn shown(machine: Ipv4Addr) -> String {
    mac_of(machine).map(|byte| format!("{byte:02x}")).join(":")
}
