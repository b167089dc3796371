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
    ("from", "typeof iifname . ip saddr"),
    // What other nodes may send from, in clear networks and in encrypted ones.
    ("blocks", "type ipv4_addr; flags interval"),
    ("encrypted", "type ipv4_addr; flags interval"),
    // Addresses that may talk to each other.
    ("same", "type ipv4_addr . ipv4_addr; flags interval"),
    // What may go to the outside, and what is not there.
    ("outward", "type ipv4_addr; flags interval"),
    ("inside", "type ipv4_addr; flags interval"),
    // What this node may give to tasks, and what it has given.
    ("here", "type ipv4_addr; flags interval"),
    ("tasks", "type ipv4_addr"),
    // A task that reaches itself through a service.
    ("self", "type ipv4_addr . ipv4_addr"),
];

/// Connections by a service's address to another node that were let through. Their packets meet fewer rules: of what
/// was checked then, only the owner of an address can change.
const LED_MARK: u32 = 1;

/// The map that has `size` numbers for each service.
pub fn map(size: usize) -> String {
    format!("m{size}")
}

/// The whole filter without elements, in place of whatever was there.
pub fn rules(ipv6: Option<Ipv6Prefix>) -> String {
    let ipv6 = ipv6.map(|prefix| of(Family::Ipv6(prefix))).unwrap_or_default();
    let ipv4 = of(Family::Ipv4);
    format!(
        "table netdev {TABLE}
delete table netdev {TABLE}
table netdev {TABLE} {{
chain tunnel {{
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
            "add rule {ip} {TABLE} own meta l4proto tcp counter reject with tcp reset
add rule {ip} {TABLE} own meta mark set {REFUSED_MARK}
add rule {ip} {TABLE} asked meta mark set {REFUSED_MARK}
flush chain {ip} {TABLE} allowed
add rule {ip} {TABLE} allowed meta l4proto tcp {ip} daddr @here {ip} daddr != @tasks counter reject with tcp reset
add rule {ip} {TABLE} allowed meta l4proto tcp {ip} daddr != @here {ip} daddr != @blocks {ip} daddr != @encrypted counter reject with tcp reset
add rule {ip} {TABLE} allowed meta mark set {MARK}
"
        )
    };
    families.map(of).collect()
}

fn of(family: Family) -> String {
    let (ip, gateway) = (family.word(), family.ip(GATEWAY));
    let (address, errors) = match family {
        Family::Ipv4 => ("ipv4_addr", "icmp"),
        Family::Ipv6(_) => ("ipv6_addr", "ipv6-icmp"),
    };
    let mut sets = String::new();
    for (name, kind) in SETS {
        let kind = kind.replace("ipv4_addr", address).replace("ip saddr", &format!("{ip} saddr"));
        let _ = writeln!(sets, "set {name} {{ {kind}; }}");
    }
    let mut balance = String::new();
    for size in SIZES {
        let (name, key) = (map(size), format!("{ip} daddr . numgen random mod {size}"));
        let _ = writeln!(sets, "map {name} {{ typeof {key} : {ip} daddr; }}");
        let _ = writeln!(balance, "dnat {ip} to {key} map @{name}");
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
chain services {{
type nat hook prerouting priority -100; policy accept;
{balance}}}
chain pass {{
type filter hook prerouting priority -90; policy accept;
iifname \"lo\" accept
{probes}meta mark set 0
ct mark {LED_MARK} iifname . {ip} saddr @from {ip} daddr @blocks meta mark set {MARK} accept
ct mark {LED_MARK} iifname {{ \"{TUNNEL}\", \"{DIRECT}\" }} {ip} saddr @blocks {ip} daddr @tasks meta mark set {MARK} accept
iifname \"{OUT}\" ct state established,related meta mark set {MARK}
iifname \"{OUT}\" accept
iifname \"{TUNNEL}\" {ip} saddr @blocks goto known
iifname \"{ENCRYPTED}\" {ip} saddr @encrypted goto known
iifname \"{DIRECT}\" {ip} saddr @blocks goto known
iifname {{ \"{TUNNEL}\", \"{DIRECT}\" }} {ip} saddr {gateway} meta l4proto {errors} meta mark set {MARK} accept
iifname . {ip} saddr @from socket transparent 1 meta mark set {VISITORS_MARK} accept
iifname . {ip} saddr @from goto own
drop
}}
chain own {{
{ip} daddr {gateway} goto asked
{ip} saddr @outward {ip} daddr != @inside meta mark set {MARK} accept
{ip} saddr . {ip} daddr @same goto allowed
}}
chain asked {{
ct state established,related meta mark set {MARK} accept
meta l4proto {errors} meta mark set {MARK} accept
meta l4proto {{ tcp, udp }} th dport 53 meta mark set {MARK} accept
meta l4proto tcp counter reject with tcp reset
}}
chain known {{
{ip} saddr . {ip} daddr @same goto allowed
}}
chain allowed {{
{ip} daddr @tasks meta mark set {MARK}
{ip} daddr @blocks meta mark set {MARK}
{ip} daddr @encrypted meta mark set {MARK}
}}
chain segments {{
type filter hook forward priority 0; policy accept;
meta mark set 0
tcp flags syn tcp option maxseg size set rt mtu
oifname {{ \"{TUNNEL}\", \"{DIRECT}\" }} ct status dnat ct mark set {LED_MARK} meta mark set {TRANSLATED_MARK}
}}
chain sources {{
type nat hook postrouting priority 100; policy accept;
oifname \"{OUT}\" masquerade fully-random
{ip} saddr . {ip} daddr @self snat to {gateway}
}}
}}
"
    )
}
