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

/// The part that does not depend on tasks. Incoming packets can be let through only where translated outgoing ones can
/// be noted.
pub fn frame(with_arrivals: bool, has_direct: bool) -> String {
    // Probes of the route itself go the long way.
    let near = "ip ttl > 1 ip daddr vmap @near";
    let arrival = if with_arrivals { near } else { "" };
    let translated = |device: &str| {
        let chain = format!(
            "chain translated_{device} {{
type filter hook egress device \"{device}\" priority 0; policy accept;
meta mark {TRANSLATED_MARK} ip saddr vmap @notes
meta mark set 0
}}
"
        );
        if with_arrivals { chain } else { String::new() }
    };
    let direct = format!(
        "chain arrive_directly {{
type filter hook ingress device \"{DIRECT}\" priority -10; policy accept;
{arrival}
}}
{}",
        translated(DIRECT)
    );
    let direct = if has_direct { direct.as_str() } else { "" };
    let arrivals = format!(
        "chain arrive {{
type filter hook ingress device \"{TUNNEL}\" priority -10; policy accept;
{near}
}}
{}",
        translated(TUNNEL)
    );
    let arrivals = if with_arrivals { arrivals.as_str() } else { "" };
    format!(
        "table netdev {TABLE} {{
map near {{ type ipv4_addr : verdict; }}
map notes {{ type ipv4_addr : verdict; }}
{arrivals}{direct}chain strangers {{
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
            "add set netdev {TABLE} of_{network} {{ type ipv4_addr; }}
add map netdev {TABLE} direct_{network} {{ type ipv4_addr : ipv4_addr; }}
add chain netdev {TABLE} out_{network}
"
        );
        let direct = format!("fwd ip to {block} map @direct_{network} device \"{DIRECT}\"");
        let tunnel = format!("{block} @of_{network} fwd ip to {block} device \"{DEVICE}\"");
        // The rest of a packet in parts has no ports, so all of it goes the long way.
        let whole = "ip frag-off & 0x3fff == 0";
        let fits = format!("ip length <= {} ip ttl > {STEPS}", new.packet_max);
        for kind in
            [format!("{whole} tcp flags & syn == 0"), format!("{whole} ip protocol udp {fits}")]
        {
            for way in [has_direct.then_some(&direct), Some(&tunnel)].into_iter().flatten() {
                let _ = writeln!(text, "add rule netdev {TABLE} out_{network} {kind} {way}");
            }
        }
    }
    for (cable, addresses) in &new.near {
        for (address, network) in addresses {
            let way =
                format!("ip saddr & {MASK} @of_{network} fwd ip to ip daddr device \"{cable}\"");
            let _ = write!(
                text,
                "add set netdev {TABLE} led_{address} {{ type ipv4_addr; size 65536; flags dynamic; }}
add chain netdev {TABLE} note_{address}
add rule netdev {TABLE} note_{address} add @led_{address} {{ ip daddr }}
add element netdev {TABLE} notes {{ {address} : jump note_{address} }}
add chain netdev {TABLE} in_{address}
add rule netdev {TABLE} in_{address} ip saddr @led_{address} return
add rule netdev {TABLE} in_{address} {way}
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
        add(&format!("led_{client}"), vec![task.to_string()]);
    }
    for (network, blocks) in &new.far {
        add(&format!("of_{network}"), blocks.keys().map(Ipv4Addr::to_string).collect());
    }
    for (network, blocks) in &new.direct {
        let led = blocks.iter().map(|(block, machine)| format!("{block} : {machine}"));
        add(&format!("direct_{network}"), led.collect());
    }
    let near = |(address, _): (&Ipv4Addr, &String)| format!("{address} : jump in_{address}");
    add("near", new.addresses().map(near).collect());
    for (cable, addresses) in &new.near {
        let _ = writeln!(
            text,
            "add chain netdev {TABLE} {cable} {{ type filter hook ingress device \"{cable}\" priority 0; }}"
        );
        for (address, network) in addresses {
            // Where the long way translates connections to a task it may give others to that task another port.
            let _ = write!(
                text,
                "add rule netdev {TABLE} {cable} ip saddr {address} ip daddr @led_{address} accept
add rule netdev {TABLE} {cable} ip saddr {address} goto out_{network}
"
            );
        }
    }
    text
}
