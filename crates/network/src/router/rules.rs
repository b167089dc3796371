//! The router's nftables ruleset. The rules are static; only the elements of its sets change.
//!
//! The policy is default deny: only packets that the rules mark are routed. Without the ruleset nothing passes, and
//! `nft list ruleset` shows everything that is allowed.
//!
//! Forbidden TCP connections also get a reset. With only an ICMP error, the client would fail a second later, at its
//! next SYN, because its socket is still busy sending when the first error arrives.
//!
//! IPv6 uses the same rules between tasks with different keywords, so both families behave identically. Proxies reach
//! tasks only by IPv4.
//!
//! The proxy for published ports connects to tasks through transparent sockets in the router, bound to the client's
//! address. A task's replies are delivered to such a socket regardless of their destination address.
//!
//! Ingress reaches a task on another node from a transparent socket too, bound to its node's ingress address (see
//! `bypass_scope.rs`). The task's router admits such a connection only while the mesh holds a permit for the task's
//! port, and translates its source to the gateway's address.

use std::fmt::Write;

use super::bypass_scope::{ENCRYPTED_RANGE, INGRESS_RANGE, UNENCRYPTED_RANGE};
use super::direct::DIRECT_DEVICE;
use super::load_balancer::MAP_SIZES;
use super::{
    ALLOWED_MARK, DNAT_MARK, DOCKER_RESOLVER, ENCRYPTED_PERMIT_MARK, GATEWAY, OUTSIDE_CLIENT_MARK,
    REFUSED_MARK, TRANSPARENT_MARK, TUNNEL_DEVICE, UNENCRYPTED_PERMIT_MARK, UPLINK_DEVICE,
    VETH_PREFIX, WIREGUARD_DEVICE,
};
use crate::Ipv6Prefix;
use crate::kernel::family::IpFamily;

pub const NFT_TABLE: &str = "cluster";
/// The chain that counts the UDP flows to services. NAT chains see only the first packet of a flow.
pub const UDP_FLOWS_CHAIN: &str = "cl_udp_flows";

/// The name and type of each set, written for IPv4.
pub const SETS: [(&str, &str); 9] = [
    // Pairs of the router's end of a task's veth and an address of that task.
    ("cl_from", "type ifname . ipv4_addr"),
    // Valid source addresses of other nodes, in unencrypted and in encrypted networks.
    ("cl_blocks", "type ipv4_addr; flags interval"),
    ("cl_encrypted", "type ipv4_addr; flags interval"),
    // Pairs of subnets that may communicate.
    ("cl_same", "type ipv4_addr . ipv4_addr; flags interval"),
    // Sources that may reach external networks, and the cluster's own addresses, which are not external.
    ("cl_outward", "type ipv4_addr; flags interval"),
    ("cl_inside", "type ipv4_addr; flags interval"),
    // This node's address blocks, and the addresses assigned to its tasks.
    ("cl_here", "type ipv4_addr; flags interval"),
    ("cl_tasks", "type ipv4_addr"),
    // Hairpin pairs, which match a task that reaches itself through a service.
    ("cl_self", "type ipv4_addr . ipv4_addr"),
];

/// Conntrack mark for accepted connections through a virtual IP to another node. Later packets of such a connection
/// skip most rules. The rules check only that both addresses still belong to their task or node, because the results of
/// the other checks cannot change.
const SERVICE_CT_MARK: u32 = 1;
/// Conntrack mark for accepted connections from the ingress of another node.
const INGRESS_CT_MARK: u32 = 2;
/// The source ports of these connections after translation. The router's own sockets use the ports above them.
const INGRESS_PORTS: &str = "1024-32767";

/// Key of a service's first bucket in a load balancing map. Bucket numbers are briefly stored as packet marks, so they
/// are greater than the marks that select a routing table.
pub const FIRST_BUCKET: u32 = 1000;

/// Returns the name of the map that has `size` buckets for each service.
pub fn map_name(size: usize) -> String {
    format!("cl_m{size}")
}

/// Returns the script that replaces the whole ruleset. All its sets are empty.
pub fn base_ruleset(ipv6: Option<Ipv6Prefix>) -> String {
    let ipv6 = ipv6.map(|prefix| family_table(IpFamily::Ipv6(prefix))).unwrap_or_default();
    let ipv4 = family_table(IpFamily::Ipv4);
    format!(
        "table netdev {NFT_TABLE}
delete table netdev {NFT_TABLE}
table netdev {NFT_TABLE} {{
chain cl_tunnel {{
type filter hook ingress device \"{TUNNEL_DEVICE}\" priority 0; policy accept;
meta pkttype set host
}}
}}
{ipv4}{ipv6}"
    )
}

/// Returns the rules that reject forbidden traffic, to be loaded after all elements. The kernel activates rules
/// slightly before the elements of some sets, and services are loaded last. Rejecting earlier would break connections
/// that only need to wait, such as connections to a virtual IP, which has no route of its own.
pub fn reject_rules(ipv6: Option<Ipv6Prefix>) -> String {
    let families = std::iter::once(IpFamily::Ipv4).chain(ipv6.map(IpFamily::Ipv6));
    let family_rules = |family: IpFamily| {
        let ip = family.nft_keyword();
        format!(
            "add rule {ip} {NFT_TABLE} cl_own meta l4proto tcp counter reject with tcp reset
add rule {ip} {NFT_TABLE} cl_own meta mark set {REFUSED_MARK}
add rule {ip} {NFT_TABLE} cl_asked meta mark set {REFUSED_MARK}
flush chain {ip} {NFT_TABLE} cl_allowed
add rule {ip} {NFT_TABLE} cl_allowed meta l4proto tcp {ip} daddr @cl_here {ip} daddr != @cl_tasks counter reject with tcp reset
add rule {ip} {NFT_TABLE} cl_allowed meta l4proto tcp {ip} daddr != @cl_here {ip} daddr != @cl_blocks {ip} daddr != @cl_encrypted counter reject with tcp reset
add rule {ip} {NFT_TABLE} cl_allowed meta mark set {ALLOWED_MARK}
"
        )
    };
    families.map(family_rules).collect()
}

/// The rules that only the IPv4 table has, by chain.
#[derive(Default)]
struct Ipv4Rules {
    services: String,
    pass: String,
    own: String,
    known: String,
    segments: String,
    sources: String,
}

impl Ipv4Rules {
    fn new() -> Self {
        let admit = format!(
            "ip daddr @cl_tasks ct mark set {INGRESS_CT_MARK} meta mark set {ALLOWED_MARK}"
        );
        Self {
            services: format!("ip daddr {DOCKER_RESOLVER} dnat to {GATEWAY}\n"),
            // Probes of the direct path have a TTL of 1. The prober's packet socket has already received them.
            pass: format!("iifname \"{DIRECT_DEVICE}\" ip ttl 1 drop\n"),
            // Replies to a remote ingress go to a local socket only while it resets their connection. A local task may
            // not reply to this node's own ingress address, or another node could direct the ingress to any port of
            // any local task.
            own: format!(
                "ct mark {INGRESS_CT_MARK} socket transparent 1 meta mark set {TRANSPARENT_MARK} accept
ct mark {INGRESS_CT_MARK} meta mark set {ALLOWED_MARK} accept
ip daddr != {INGRESS_RANGE} socket transparent 1 meta mark set {TRANSPARENT_MARK} accept
ip daddr {INGRESS_RANGE} socket mark {OUTSIDE_CLIENT_MARK} meta mark set {TRANSPARENT_MARK} accept
"
            ),
            known: format!(
                "ip daddr {INGRESS_RANGE} ct direction reply meta mark set {TRANSPARENT_MARK} accept
ct mark {INGRESS_CT_MARK} meta mark set {ALLOWED_MARK} accept
ip saddr {UNENCRYPTED_RANGE} meta l4proto tcp ct state new socket mark {UNENCRYPTED_PERMIT_MARK} {admit}
ip saddr {ENCRYPTED_RANGE} meta l4proto tcp ct state new socket mark {ENCRYPTED_PERMIT_MARK} {admit}
"
            ),
            // Replies to a remote ingress never take the default route, where they would be unencrypted.
            segments: format!("oifname \"{UPLINK_DEVICE}\" ct mark {INGRESS_CT_MARK} drop\n"),
            sources: format!(
                "ct mark {INGRESS_CT_MARK} meta l4proto tcp snat to {GATEWAY}:{INGRESS_PORTS}\n"
            ),
        }
    }
}

/// Returns the table of one IP family. `cl_services` translates virtual IPs, and `cl_pass` validates the source of each
/// packet. Packets of local tasks continue in `cl_own`, and then in `cl_asked` if they are for the router itself.
/// Packets of other nodes continue in `cl_known`. `cl_segments` clamps the TCP MSS, and `cl_sources` applies SNAT.
fn family_table(family: IpFamily) -> String {
    let (ip, gateway) = (family.nft_keyword(), family.to_kernel_ip(GATEWAY));
    let (address_type, icmp) = match family {
        IpFamily::Ipv4 => ("ipv4_addr", "icmp"),
        IpFamily::Ipv6(_) => ("ipv6_addr", "icmpv6"),
    };
    let mut sets = String::new();
    for (name, kind) in SETS {
        let kind = kind.replace("ipv4_addr", address_type);
        let _ = writeln!(sets, "set {name} {{ {kind}; }}");
    }
    let mut dnat_rules = String::new();
    for size in MAP_SIZES {
        // nft 1.0.2 rejects `numgen` in a concatenation, so the number passes through the packet's mark. The next
        // chain clears the mark.
        let name = map_name(size);
        let pick_bucket = format!("meta mark set numgen random mod {size} offset {FIRST_BUCKET}");
        let _ = writeln!(sets, "map {name} {{ type {address_type} . mark : {address_type}; }}");
        let _ =
            writeln!(dnat_rules, "{pick_bucket} dnat {ip} to {ip} daddr . meta mark map @{name}");
    }
    let Ipv4Rules { services, pass, own, known, segments, sources } =
        if family == IpFamily::Ipv4 { Ipv4Rules::new() } else { Ipv4Rules::default() };
    format!(
        "table {ip} {NFT_TABLE}
delete table {ip} {NFT_TABLE}
table {ip} {NFT_TABLE} {{
{sets}
chain cl_services {{
type nat hook prerouting priority -100; policy accept;
{dnat_rules}{services}}}
chain cl_pass {{
type filter hook prerouting priority -90; policy accept;
iifname \"lo\" accept
meta mark set 0
iifname \"{VETH_PREFIX}*\" iifname . {ip} saddr @cl_from goto cl_own
{pass}ct mark {SERVICE_CT_MARK} iifname {{ \"{TUNNEL_DEVICE}\", \"{DIRECT_DEVICE}\" }} {ip} saddr @cl_blocks {ip} daddr @cl_tasks meta mark set {ALLOWED_MARK} accept
iifname \"{UPLINK_DEVICE}\" ct state established,related meta mark set {ALLOWED_MARK}
iifname \"{UPLINK_DEVICE}\" accept
iifname \"{TUNNEL_DEVICE}\" {ip} saddr @cl_blocks goto cl_known
iifname \"{WIREGUARD_DEVICE}\" {ip} saddr @cl_encrypted goto cl_known
iifname \"{DIRECT_DEVICE}\" {ip} saddr @cl_blocks goto cl_known
iifname {{ \"{TUNNEL_DEVICE}\", \"{DIRECT_DEVICE}\" }} {ip} saddr {gateway} meta l4proto {icmp} meta mark set {ALLOWED_MARK} accept
drop
}}
chain cl_own {{
ct mark {SERVICE_CT_MARK} {ip} daddr @cl_blocks meta mark set {ALLOWED_MARK} accept
{own}{ip} daddr {gateway} goto cl_asked
{ip} saddr @cl_outward {ip} daddr != @cl_inside meta mark set {ALLOWED_MARK} accept
{ip} saddr . {ip} daddr @cl_same goto cl_allowed
}}
chain cl_asked {{
ct state established,related meta mark set {ALLOWED_MARK} accept
meta l4proto {icmp} meta mark set {ALLOWED_MARK} accept
meta l4proto {{ tcp, udp }} th dport 53 meta mark set {ALLOWED_MARK} accept
meta l4proto tcp counter reject with tcp reset
}}
chain cl_known {{
{ip} saddr . {ip} daddr @cl_same goto cl_allowed
{known}}}
chain cl_allowed {{
{ip} daddr @cl_tasks meta mark set {ALLOWED_MARK}
{ip} daddr @cl_blocks meta mark set {ALLOWED_MARK}
{ip} daddr @cl_encrypted meta mark set {ALLOWED_MARK}
}}
chain cl_segments {{
type filter hook forward priority 0; policy accept;
{segments}meta mark set 0
tcp flags syn tcp option maxseg size set rt mtu
oifname {{ \"{TUNNEL_DEVICE}\", \"{DIRECT_DEVICE}\" }} ct status dnat ct mark set {SERVICE_CT_MARK} meta mark set {DNAT_MARK}
}}
chain {UDP_FLOWS_CHAIN} {{
counter
}}
chain cl_sources {{
type nat hook postrouting priority 100; policy accept;
meta l4proto udp ct status dnat jump {UDP_FLOWS_CHAIN}
oifname \"{UPLINK_DEVICE}\" masquerade fully-random
{ip} saddr . {ip} daddr @cl_self snat to {gateway}
{sources}}}
}}
"
    )
}
