//! The bridge's firewall rules, in a dedicated nftables table.
//!
//! The rules are loaded in one transaction, so a partial ruleset is never active. The tables of other programs are not
//! modified here.

use std::collections::BTreeSet;

use super::BridgeConfig;

/// Name of the table that stops this host from routing between its other networks. All workers on the host share the
/// table, so it lists all their bridges.
///
/// The sets and the chain of this table lack the `cl_` prefix that the names in our other tables have, and must keep
/// their names. The other tables are replaced on every load, but this one holds state that workers of earlier releases
/// read by these names, including after a downgrade.
pub const GUARD_TABLE: &str = "cluster_guard";

/// Name of the set in [`GUARD_TABLE`] that lists the devices that already forwarded packets before a worker enabled
/// forwarding on this host. Packets that arrive on these devices are still forwarded.
pub const FORWARDERS_SET: &str = "forwarders";

/// Returns the nft script that creates [`GUARD_TABLE`] and adds `bridge` to it.
pub fn guard_rules(bridge: &str, forwarders: &BTreeSet<String>) -> String {
    let add =
        |name: &String| format!("add element ip {GUARD_TABLE} {FORWARDERS_SET} {{ \"{name}\" }}\n");
    let forwarders: String = forwarders.iter().map(add).collect();
    format!(
        "add table ip {GUARD_TABLE}\n\
         add set ip {GUARD_TABLE} {FORWARDERS_SET} {{ type ifname; }}\n\
         {forwarders}\
         add set ip {GUARD_TABLE} bridges {{ type ifname; }}\n\
         add element ip {GUARD_TABLE} bridges {{ \"{bridge}\" }}\n\
         add chain ip {GUARD_TABLE} forward {{ type filter hook forward priority 0; policy accept; }}\n\
         flush chain ip {GUARD_TABLE} forward\n\
         add rule ip {GUARD_TABLE} forward iifname != @{FORWARDERS_SET} iifname != @bridges oifname != @bridges drop\n"
    )
}

/// Returns the nft script for the bridge's table. It masquerades traffic that leaves the subnet and drops new
/// connections into the subnet. The host itself can still connect, because its packets are not forwarded.
pub fn bridge_rules(config: &BridgeConfig) -> String {
    let BridgeConfig { nft_table: table, bridge_name: bridge, subnet, .. } = config;
    let iscsi_rule = if config.blocks_iscsi {
        format!("\t\tiifname \"{bridge}\" ip daddr 169.254.0.0/16 tcp dport 3260 drop\n")
    } else {
        String::new()
    };
    format!(
        "table ip {table}\n\
         delete table ip {table}\n\
         table ip {table} {{\n\
         \tchain cl_forward {{\n\
         \t\ttype filter hook forward priority 0; policy accept;\n\
         \t\tiifname \"{bridge}\" oifname != \"{bridge}\" ct state invalid drop\n\
         {iscsi_rule}\
         \t\toifname \"{bridge}\" iifname != \"{bridge}\" ct state established,related accept\n\
         \t\toifname \"{bridge}\" iifname != \"{bridge}\" drop\n\
         \t}}\n\
         \tchain cl_postrouting {{\n\
         \t\ttype nat hook postrouting priority 100; policy accept;\n\
         \t\tip saddr {subnet} oifname != \"{bridge}\" masquerade fully-random\n\
         \t}}\n\
         }}\n"
    )
}

/// Returns the nft script for additional chains in the bridge's table. They are loaded separately, because some kernels
/// lack `nft_socket`.
///
/// The kernel does not apply NAT to a TCP segment that is far ahead of its connection's window, as happens after loss
/// and reordering. A reply to a container then appears to be addressed to the host, which has no such connection and
/// would send a reset. These chains drop segments that conntrack marks as invalid and that match no socket on the host;
/// the sender retransmits them. FIN and RST segments are exempt, because they may be for another program that does its
/// own forwarding.
pub fn untranslated_segment_rules(table: &str) -> String {
    format!(
        "table ip {table} {{\n\
         \tchain cl_untranslated {{\n\
         \t\tsocket transparent 0 accept\n\
         \t\tsocket transparent 1 accept\n\
         \t\tdrop\n\
         \t}}\n\
         \tchain cl_input {{\n\
         \t\ttype filter hook input priority 0; policy accept;\n\
         \t\tct state invalid tcp flags & (fin | rst) == 0x0 goto cl_untranslated\n\
         \t}}\n\
         }}\n"
    )
}
