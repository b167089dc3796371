//! The packet filter rules of the bridge, in a table of our own.
//!
//! Loaded as one transaction, so there is no moment with half the rules. Other people's tables are looked
//! at, never touched.

use std::collections::BTreeSet;

use super::subnet::Subnet;

/// Keeps this machine from routing between its other networks. One for all workers of the machine, so it
/// knows all their bridges.
///
/// Its sets and its chain have no `cl_` prefix. Unlike the other tables it is never replaced: it is a record that
/// workers of earlier releases read by these names, after a downgrade too.
pub const GUARD: &str = "cluster_guard";

/// The set of [`GUARD`] with the devices by which packets of others may come, as somebody had them forward before us.
pub const FORWARDERS: &str = "forwarders";

/// The rules of [`GUARD`] with one more bridge.
pub fn guard(bridge: &str, forwarders: &BTreeSet<String>) -> String {
    let add = |name: &String| format!("add element ip {GUARD} {FORWARDERS} {{ \"{name}\" }}\n");
    let forwarders: String = forwarders.iter().map(add).collect();
    format!(
        "add table ip {GUARD}\n\
         add set ip {GUARD} {FORWARDERS} {{ type ifname; }}\n\
         {forwarders}\
         add set ip {GUARD} bridges {{ type ifname; }}\n\
         add element ip {GUARD} bridges {{ \"{bridge}\" }}\n\
         add chain ip {GUARD} forward {{ type filter hook forward priority 0; policy accept; }}\n\
         flush chain ip {GUARD} forward\n\
         add rule ip {GUARD} forward iifname != @{FORWARDERS} iifname != @bridges oifname != @bridges drop\n"
    )
}

/// The whole table: traffic leaving the subnet takes the machine's address,
/// and nobody outside opens a connection into the subnet. The machine itself
/// may, its packets are not forwarded ones.
pub fn rules(table: &str, bridge: &str, subnet: Subnet) -> String {
    format!(
        "table ip {table}\n\
         delete table ip {table}\n\
         table ip {table} {{\n\
         \tchain cl_forward {{\n\
         \t\ttype filter hook forward priority 0; policy accept;\n\
         \t\tiifname \"{bridge}\" oifname != \"{bridge}\" ct state invalid drop\n\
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

/// More chains of the table, loaded apart: some kernels lack what they need (`nft_socket`).
///
/// The kernel translates no TCP segment that is far ahead of its connection, as after loss and reordering. An answer to
/// a container then seems to be for the machine, which knows no such connection and would reset it. So segments of
/// connections that are tracked here, but that no socket of the machine has, are dropped; they are sent again. Not those
/// that end a connection: they may be for another program that forwards by itself.
pub fn untranslated(table: &str) -> String {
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
