//! The rules of the short filter.
//!
//! It lets nothing through that the long one forbids, and knows nothing of connections. So the first packet of a
//! connection and its first reply go the long way, as does all that the long one translates on this node.

use std::collections::BTreeSet;
use std::fmt::Write;
use std::net::Ipv4Addr;

use super::plan::{self, Plan};
use super::{DEVICE, TABLE};
use crate::router::direct::DIRECT;
use crate::router::{TRANSLATED_MARK, TUNNEL};

const MASK: Ipv4Addr = Ipv4Addr::from_bits(plan::MASK);
/// Datagrams with fewer hops left are probes of the route itself.
const STEPS: u8 = 8;
/// A write that changes nothing, but makes the kernel pull the IP header up to its checksum into the packet's linear
/// part. On Linux 6.1 `fwd ip to` reads and writes the TTL there without pulling it (`nft_fwd_neigh_eval`), and so drops
/// packets whose header a network card left in a page, as virtio does with fragments and large pings.
const PULL_HEADER: &str = "ip id set ip id";

/// Rules that load only where the netdev egress hook exists (Linux 5.16 and nft 1.0.1). They leave nothing behind.
pub fn egress_probe() -> String {
    format!(
        "add table netdev {TABLE}
add chain netdev {TABLE} cl_probe {{ type filter hook egress device \"lo\" priority 0; }}
delete table netdev {TABLE}
"
    )
}

/// The part that does not depend on tasks. Its egress chains record which outgoing connections are translated.
pub fn frame(has_direct: bool) -> String {
    // Probes of the route itself have one hop left, and go the long way.
    let chains = |device: &str| {
        format!(
            "chain cl_arrive_{device} {{
type filter hook ingress device \"{device}\" priority -10; policy accept;
ip ttl > 1 ip daddr vmap @cl_near
}}
chain cl_translated_{device} {{
type filter hook egress device \"{device}\" priority 0; policy accept;
meta mark {TRANSLATED_MARK} ip saddr vmap @cl_notes
meta mark set 0
}}
"
        )
    };
    let tunnel = chains(TUNNEL);
    let direct = if has_direct { chains(DIRECT) } else { String::new() };
    format!(
        "table netdev {TABLE} {{
map cl_near {{ type ipv4_addr : verdict; }}
map cl_notes {{ type ipv4_addr : verdict; }}
{tunnel}{direct}chain cl_strangers {{
type filter hook ingress device \"{DEVICE}\" priority 0; policy drop;
}}
}}
"
    )
}

/// Everything that `new` needs but for what opens the way.
pub fn foundation(new: &Plan, known: &Plan, has_direct: bool) -> String {
    let mut text = String::new();
    let block = format!("ip daddr & {MASK}");
    for network in new.far.keys().filter(|network| !known.far.contains_key(*network)) {
        let _ = write!(
            text,
            "add set netdev {TABLE} cl_of_{network} {{ type ipv4_addr; }}
add map netdev {TABLE} cl_direct_{network} {{ type ipv4_addr : ipv4_addr; }}
add chain netdev {TABLE} cl_out_{network}
"
        );
        let direct = format!("fwd ip to {block} map @cl_direct_{network} device \"{DIRECT}\"");
        let tunnel = format!("{block} @cl_of_{network} fwd ip to {block} device \"{DEVICE}\"");
        // The rest of a packet in parts has no ports, so all of it goes the long way.
        let whole = "ip frag-off & 0x3fff == 0";
        let fits = format!("ip length <= {} ip ttl > {STEPS}", new.packet_max);
        for kind in
            [format!("{whole} tcp flags & syn == 0"), format!("{whole} ip protocol udp {fits}")]
        {
            for way in [has_direct.then_some(&direct), Some(&tunnel)].into_iter().flatten() {
                let _ = writeln!(text, "add rule netdev {TABLE} cl_out_{network} {kind} {way}");
            }
        }
    }
    for (cable, addresses) in &new.near {
        for (address, network) in addresses {
            let forward = format!("{PULL_HEADER} fwd ip to ip daddr device \"{cable}\"");
            let way = format!("ip saddr & {MASK} @cl_of_{network} {forward}");
            let _ = write!(
                text,
                "add set netdev {TABLE} cl_led_{address} {{ type ipv4_addr; size 65536; flags dynamic; }}
add chain netdev {TABLE} cl_note_{address}
add rule netdev {TABLE} cl_note_{address} add @cl_led_{address} {{ ip daddr }}
add element netdev {TABLE} cl_notes {{ {address} : jump cl_note_{address} }}
add chain netdev {TABLE} cl_in_{address}
add rule netdev {TABLE} cl_in_{address} ip saddr @cl_led_{address} return
add rule netdev {TABLE} cl_in_{address} {way}
"
            );
        }
    }
    text
}

/// Opens the way for `new`. `led` are tasks elsewhere that tasks here reach by a service's address.
pub fn opening(new: &Plan, led: &BTreeSet<(Ipv4Addr, Ipv4Addr)>) -> String {
    let mut text = String::new();
    let mut add = |set: &str, elements: Vec<String>| {
        if !elements.is_empty() {
            let elements = elements.join(", ");
            let _ = writeln!(text, "add element netdev {TABLE} {set} {{ {elements} }}");
        }
    };
    let is_new = |client: &Ipv4Addr| new.addresses().any(|(address, _)| address == client);
    for (client, task) in led.iter().filter(|(client, _)| is_new(client)) {
        add(&format!("cl_led_{client}"), vec![task.to_string()]);
    }
    for (network, blocks) in &new.far {
        add(&format!("cl_of_{network}"), blocks.keys().map(Ipv4Addr::to_string).collect());
    }
    for (network, blocks) in &new.direct {
        let led = blocks.iter().map(|(block, machine)| format!("{block} : {machine}"));
        add(&format!("cl_direct_{network}"), led.collect());
    }
    let near = |(address, _): (&Ipv4Addr, &String)| format!("{address} : jump cl_in_{address}");
    add("cl_near", new.addresses().map(near).collect());
    for (cable, addresses) in &new.near {
        let _ = writeln!(
            text,
            "add chain netdev {TABLE} cl_{cable} {{ type filter hook ingress device \"{cable}\" priority 0; }}"
        );
        for (address, network) in addresses {
            // Where the long way translates connections to a task it may give others to that task another port.
            let _ = write!(
                text,
                "add rule netdev {TABLE} cl_{cable} ip saddr {address} ip daddr @cl_led_{address} accept
add rule netdev {TABLE} cl_{cable} ip saddr {address} goto cl_out_{network}
"
            );
        }
    }
    text
}
