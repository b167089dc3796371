//! The packet filter of the router. Its rules never change; what changes are the elements of its sets.
//!
//! It forbids by not allowing: only packets that it marks find a route. Without it nothing passes, and `nft list
//! ruleset` shows all that is allowed. It also resets connections that it forbids: a program that connects would learn
//! of a missing route only a second later, as its socket is busy at first.
//!
//! IPv6 has the same filter with its own keywords, so what is true of the one is true of the other.
//!
//! Published ports connect to tasks from sockets here, with their visitors' addresses. A task's replies go back to such
//! a socket, whatever their destination address.

use std::fmt::Write;

use super::direct::DIRECT;
use super::slots::SIZES;
use super::{
    DOCKER_RESOLVER, ENCRYPTED, GATEWAY, MARK, OUT, REFUSED_MARK, TRANSLATED_MARK, TUNNEL,
    VISITORS_MARK,
};
use crate::Ipv6Prefix;
use crate::kernel::family::Family;

pub const TABLE: &str = "cluster";

/// The sets and what they hold, with the keywords of IPv4.
pub const SETS: [(&str, &str); 9] = [
    // Our end of a task's cable, and an address of the task.
    ("cl_from", "type ifname . ipv4_addr"),
    // What other nodes may send from, in clear networks and in encrypted ones.
    ("cl_blocks", "type ipv4_addr; flags interval"),
    ("cl_encrypted", "type ipv4_addr; flags interval"),
    // Addresses that may talk to each other.
    ("cl_same", "type ipv4_addr . ipv4_addr; flags interval"),
    // What may go to the outside, and what is not there.
    ("cl_outward", "type ipv4_addr; flags interval"),
    ("cl_inside", "type ipv4_addr; flags interval"),
    // What this node may give to tasks, and what it has given.
    ("cl_here", "type ipv4_addr; flags interval"),
    ("cl_tasks", "type ipv4_addr"),
    // A task that reaches itself through a service.
    ("cl_self", "type ipv4_addr . ipv4_addr"),
];

/// Connections by a service's address to another node that were let through. Their packets meet fewer rules: of what
/// was checked then, only the owner of an address can change.
const LED_MARK: u32 = 1;

/// The number of a service's first slot in a map. Slot numbers are briefly packet marks, so they lie above the marks
/// that select a routing table.
pub const FIRST_SLOT: u32 = 1000;

/// The map that has `size` numbers for each service.
pub fn map(size: usize) -> String {
    format!("cl_m{size}")
}

/// The whole filter without elements, in place of whatever was there.
pub fn rules(ipv6: Option<Ipv6Prefix>) -> String {
    let ipv6 = ipv6.map(|prefix| of(Family::Ipv6(prefix))).unwrap_or_default();
    let ipv4 = of(Family::Ipv4);
    format!(
        "table netdev {TABLE}
delete table netdev {TABLE}
table netdev {TABLE} {{
chain cl_tunnel {{
type filter hook ingress device \"{TUNNEL}\" priority 0; policy accept;
meta pkttype set host
}}
}}
{ipv4}{ipv6}"
    )
}

/// The rules that refuse what is forbidden, for once all elements are there. The kernel begins to use rules a moment before
/// the elements of some sets, and services come last: until then connections would end or be refused that only have to
/// wait, such as those to a service's address, which leads nowhere by itself.
pub fn resets(ipv6: Option<Ipv6Prefix>) -> String {
    let families = std::iter::once(Family::Ipv4).chain(ipv6.map(Family::Ipv6));
    let of = |family: Family| {
        let ip = family.word();
        format!(
            "add rule {ip} {TABLE} cl_own meta l4proto tcp counter reject with tcp reset
add rule {ip} {TABLE} cl_own meta mark set {REFUSED_MARK}
add rule {ip} {TABLE} cl_asked meta mark set {REFUSED_MARK}
flush chain {ip} {TABLE} cl_allowed
add rule {ip} {TABLE} cl_allowed meta l4proto tcp {ip} daddr @cl_here {ip} daddr != @cl_tasks counter reject with tcp reset
add rule {ip} {TABLE} cl_allowed meta l4proto tcp {ip} daddr != @cl_here {ip} daddr != @cl_blocks {ip} daddr != @cl_encrypted counter reject with tcp reset
add rule {ip} {TABLE} cl_allowed meta mark set {MARK}
"
        )
    };
    families.map(of).collect()
}

fn of(family: Family) -> String {
    let (ip, gateway) = (family.word(), family.ip(GATEWAY));
    let (address, errors) = match family {
        Family::Ipv4 => ("ipv4_addr", "icmp"),
        Family::Ipv6(_) => ("ipv6_addr", "icmpv6"),
    };
    let mut sets = String::new();
    for (name, kind) in SETS {
        let kind = kind.replace("ipv4_addr", address);
        let _ = writeln!(sets, "set {name} {{ {kind}; }}");
    }
    let mut balance = String::new();
    for size in SIZES {
        // nft 1.0.2 rejects `numgen` in a concatenation, so the number passes through the packet's mark. The next
        // chain clears the mark.
        let name = map(size);
        let draw = format!("meta mark set numgen random mod {size} offset {FIRST_SLOT}");
        let _ = writeln!(sets, "map {name} {{ type {address} . mark : {address}; }}");
        let _ = writeln!(balance, "{draw} dnat {ip} to {ip} daddr . meta mark map @{name}");
    }
    if family == Family::Ipv4 {
        let _ = writeln!(balance, "ip daddr {DOCKER_RESOLVER} dnat to {GATEWAY}");
    }
    // Probes of the direct way go no further.
    let probes = match family {
        Family::Ipv4 => format!("iifname \"{DIRECT}\" ip ttl 1 drop\n"),
        Family::Ipv6(_) => String::new(),
    };
    format!(
        "table {ip} {TABLE}
delete table {ip} {TABLE}
table {ip} {TABLE} {{
{sets}
chain cl_services {{
type nat hook prerouting priority -100; policy accept;
{balance}}}
chain cl_pass {{
type filter hook prerouting priority -90; policy accept;
iifname \"lo\" accept
{probes}meta mark set 0
ct mark {LED_MARK} iifname . {ip} saddr @cl_from {ip} daddr @cl_blocks meta mark set {MARK} accept
ct mark {LED_MARK} iifname {{ \"{TUNNEL}\", \"{DIRECT}\" }} {ip} saddr @cl_blocks {ip} daddr @cl_tasks meta mark set {MARK} accept
iifname \"{OUT}\" ct state established,related meta mark set {MARK}
iifname \"{OUT}\" accept
iifname \"{TUNNEL}\" {ip} saddr @cl_blocks goto cl_known
iifname \"{ENCRYPTED}\" {ip} saddr @cl_encrypted goto cl_known
iifname \"{DIRECT}\" {ip} saddr @cl_blocks goto cl_known
iifname {{ \"{TUNNEL}\", \"{DIRECT}\" }} {ip} saddr {gateway} meta l4proto {errors} meta mark set {MARK} accept
iifname . {ip} saddr @cl_from socket transparent 1 meta mark set {VISITORS_MARK} accept
iifname . {ip} saddr @cl_from goto cl_own
drop
}}
chain cl_own {{
{ip} daddr {gateway} goto cl_asked
{ip} saddr @cl_outward {ip} daddr != @cl_inside meta mark set {MARK} accept
{ip} saddr . {ip} daddr @cl_same goto cl_allowed
}}
chain cl_asked {{
ct state established,related meta mark set {MARK} accept
meta l4proto {errors} meta mark set {MARK} accept
meta l4proto {{ tcp, udp }} th dport 53 meta mark set {MARK} accept
meta l4proto tcp counter reject with tcp reset
}}
chain cl_known {{
{ip} saddr . {ip} daddr @cl_same goto cl_allowed
}}
chain cl_allowed {{
{ip} daddr @cl_tasks meta mark set {MARK}
{ip} daddr @cl_blocks meta mark set {MARK}
{ip} daddr @cl_encrypted meta mark set {MARK}
}}
chain cl_segments {{
type filter hook forward priority 0; policy accept;
meta mark set 0
tcp flags syn tcp option maxseg size set rt mtu
oifname {{ \"{TUNNEL}\", \"{DIRECT}\" }} ct status dnat ct mark set {LED_MARK} meta mark set {TRANSLATED_MARK}
}}
chain cl_sources {{
type nat hook postrouting priority 100; policy accept;
oifname \"{OUT}\" masquerade fully-random
{ip} saddr . {ip} daddr @cl_self snat to {gateway}
}}
}}
"
    )
}
