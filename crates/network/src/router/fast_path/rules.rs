//! The nftables rules of the fast path.
//!
//! The rules are stateless, and never forward traffic that the slow path (the router's IP stack) forbids. So the first
//! packet of a connection and its first reply take the slow path, as does all traffic that the slow path translates
//! (DNAT) on this node.
//!
//! - `cl_near` maps a local task's address to the chain that delivers its incoming packets.
//! - `cl_of_NETWORK` holds the network's remote address blocks, and `cl_direct_NETWORK` the blocks that need no tunnel.
//! - `cl_led_ADDRESS` holds the remote tasks that a local task has reached through a virtual IP.
//! - `cl_notes` maps a local task's address to the chain that adds entries to its `cl_led_ADDRESS` set.

use std::collections::BTreeSet;
use std::fmt::Write;
use std::net::Ipv4Addr;

use super::plan::{self, FastPathPlan};
use super::{FAST_PATH_DEVICE, FAST_PATH_TABLE};
use crate::router::direct::DIRECT_DEVICE;
use crate::router::{DNAT_MARK, TUNNEL_DEVICE};

const BLOCK_NETMASK: Ipv4Addr = Ipv4Addr::from_bits(plan::BLOCK_MASK);
/// UDP packets with at most this TTL are treated as path probes, and take the slow path.
const LOW_TTL: u8 = 8;
/// A write that changes nothing, but makes the kernel copy the IP header, up to its checksum, into the packet's linear
/// buffer.
///
/// On Linux 6.1, `fwd ip to` accesses the TTL in that buffer without copying it there first (`nft_fwd_neigh_eval`). It
/// therefore drops packets whose header the network card left in a separate page, as virtio does with fragments and
/// large pings.
const PULL_HEADER: &str = "ip id set ip id";

/// Returns a script that loads only if the netdev egress hook exists (Linux 5.16 and nft 1.0.1). The script leaves no
/// rules behind.
pub fn egress_probe() -> String {
    format!(
        "add table netdev {FAST_PATH_TABLE}
add chain netdev {FAST_PATH_TABLE} cl_probe {{ type filter hook egress device \"lo\" priority 0; }}
delete table netdev {FAST_PATH_TABLE}
"
    )
}

/// Returns the task-independent rules. Their egress chains record which outgoing connections are translated.
pub fn base_table(has_direct: bool) -> String {
    // Path probes have a TTL of 1, and take the slow path.
    let chains = |device: &str| {
        format!(
            "chain cl_arrive_{device} {{
type filter hook ingress device \"{device}\" priority -10; policy accept;
ip ttl > 1 ip daddr vmap @cl_near
}}
chain cl_translated_{device} {{
type filter hook egress device \"{device}\" priority 0; policy accept;
meta mark {DNAT_MARK} ip saddr vmap @cl_notes
meta mark set 0
}}
"
        )
    };
    let tunnel = chains(TUNNEL_DEVICE);
    let direct = if has_direct { chains(DIRECT_DEVICE) } else { String::new() };
    format!(
        "table netdev {FAST_PATH_TABLE} {{
map cl_near {{ type ipv4_addr : verdict; }}
map cl_notes {{ type ipv4_addr : verdict; }}
{tunnel}{direct}chain cl_strangers {{
type filter hook ingress device \"{FAST_PATH_DEVICE}\" priority 0; policy drop;
}}
}}
"
    )
}

/// Returns the sets and chains that `added` needs, except for the entries and hooks that activate forwarding.
pub fn supporting_rules(
    added: &FastPathPlan,
    installed: &FastPathPlan,
    has_direct: bool,
) -> String {
    let mut text = String::new();
    let block_expr = format!("ip daddr & {BLOCK_NETMASK}");
    for network in
        added.remote_blocks.keys().filter(|network| !installed.remote_blocks.contains_key(*network))
    {
        let _ = write!(
            text,
            "add set netdev {FAST_PATH_TABLE} cl_of_{network} {{ type ipv4_addr; }}
add map netdev {FAST_PATH_TABLE} cl_direct_{network} {{ type ipv4_addr : ipv4_addr; }}
add chain netdev {FAST_PATH_TABLE} cl_out_{network}
"
        );
        let direct =
            format!("fwd ip to {block_expr} map @cl_direct_{network} device \"{DIRECT_DEVICE}\"");
        let tunnel = format!(
            "{block_expr} @cl_of_{network} fwd ip to {block_expr} device \"{FAST_PATH_DEVICE}\""
        );
        // Later fragments carry no ports, so all fragments take the slow path.
        let unfragmented = "ip frag-off & 0x3fff == 0";
        let length_and_ttl = format!("ip length <= {} ip ttl > {LOW_TTL}", added.max_packet_len);
        for matcher in [
            format!("{unfragmented} tcp flags & syn == 0"),
            format!("{unfragmented} ip protocol udp {length_and_ttl}"),
        ] {
            for action in [has_direct.then_some(&direct), Some(&tunnel)].into_iter().flatten() {
                let _ = writeln!(
                    text,
                    "add rule netdev {FAST_PATH_TABLE} cl_out_{network} {matcher} {action}"
                );
            }
        }
    }
    for (veth, addresses) in &added.local_veths {
        for (address, network) in addresses {
            let forward = format!("{PULL_HEADER} fwd ip to ip daddr device \"{veth}\"");
            let action = format!("ip saddr & {BLOCK_NETMASK} @cl_of_{network} {forward}");
            let _ = write!(
                text,
                "add set netdev {FAST_PATH_TABLE} cl_led_{address} {{ type ipv4_addr; size 65536; flags dynamic; }}
add chain netdev {FAST_PATH_TABLE} cl_note_{address}
add rule netdev {FAST_PATH_TABLE} cl_note_{address} add @cl_led_{address} {{ ip daddr }}
add element netdev {FAST_PATH_TABLE} cl_notes {{ {address} : jump cl_note_{address} }}
add chain netdev {FAST_PATH_TABLE} cl_in_{address}
add rule netdev {FAST_PATH_TABLE} cl_in_{address} ip saddr @cl_led_{address} return
add rule netdev {FAST_PATH_TABLE} cl_in_{address} {action}
"
            );
        }
    }
    text
}

/// Returns the rules that activate forwarding for `added`. `dnat_pairs` lists local tasks with the remote tasks that
/// they reach through a virtual IP.
pub fn activation_rules(
    added: &FastPathPlan,
    dnat_pairs: &BTreeSet<(Ipv4Addr, Ipv4Addr)>,
) -> String {
    let mut text = String::new();
    let mut add = |set: &str, elements: Vec<String>| {
        if !elements.is_empty() {
            let elements = elements.join(", ");
            let _ = writeln!(text, "add element netdev {FAST_PATH_TABLE} {set} {{ {elements} }}");
        }
    };
    let is_new = |client: &Ipv4Addr| added.local_addresses().any(|(address, _)| address == client);
    for (client, task) in dnat_pairs.iter().filter(|(client, _)| is_new(client)) {
        add(&format!("cl_led_{client}"), vec![task.to_string()]);
    }
    for (network, blocks) in &added.remote_blocks {
        add(&format!("cl_of_{network}"), blocks.keys().map(Ipv4Addr::to_string).collect());
    }
    for (network, blocks) in &added.direct_blocks {
        let entries = blocks.iter().map(|(block, host)| format!("{block} : {host}"));
        add(&format!("cl_direct_{network}"), entries.collect());
    }
    let local_entry =
        |(address, _): (&Ipv4Addr, &String)| format!("{address} : jump cl_in_{address}");
    add("cl_near", added.local_addresses().map(local_entry).collect());
    for (veth, addresses) in &added.local_veths {
        let _ = writeln!(
            text,
            "add chain netdev {FAST_PATH_TABLE} cl_{veth} {{ type filter hook ingress device \"{veth}\" priority 0; }}"
        );
        for (address, network) in addresses {
            // If the slow path translates some connections to a remote task, it may also remap the ports of other
            // connections to that task. All traffic to such a task therefore stays on the slow path.
            let _ = write!(
                text,
                "add rule netdev {FAST_PATH_TABLE} cl_{veth} ip saddr {address} ip daddr @cl_led_{address} accept
add rule netdev {FAST_PATH_TABLE} cl_{veth} ip saddr {address} goto cl_out_{network}
"
            );
        }
    }
    text
}
