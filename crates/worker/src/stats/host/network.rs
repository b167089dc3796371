//! Host metrics for network devices, protocols and sockets.

use std::collections::BTreeMap;
use std::path::Path;

use cluster_daemon::metrics::{Exposition, Metric};
use cluster_runtime::counters::NetDeviceCounters;
use nix::unistd::{SysconfVar, sysconf};

use super::{keyed_rows, metrics as m, parse_numbers, read_or_empty};
use crate::stats::to_f64;

pub const PROC_NET: &str = "proc/thread-self/net";

/// The columns of `/proc/net/dev`.
const DEVICE_COLUMNS: [&Metric; 16] = [
    m::RECEIVE_BYTES,
    m::RECEIVE_PACKETS,
    m::RECEIVE_ERRORS,
    m::RECEIVE_DROPS,
    m::RECEIVE_FIFO,
    m::RECEIVE_FRAME,
    m::RECEIVE_COMPRESSED,
    m::RECEIVE_MULTICAST,
    m::TRANSMIT_BYTES,
    m::TRANSMIT_PACKETS,
    m::TRANSMIT_ERRORS,
    m::TRANSMIT_DROPS,
    m::TRANSMIT_FIFO,
    m::TRANSMIT_COLLISIONS,
    m::TRANSMIT_CARRIER,
    m::TRANSMIT_COMPRESSED,
];

/// A device's files in `/sys/class/net`, each with the factor that converts it to the metric's unit. `speed` is in
/// Mbit/s.
const DEVICE_FILES: [(&str, &Metric, f64); 4] = [
    ("carrier", m::CARRIER, 1.0),
    ("mtu", m::MTU, 1.0),
    ("speed", m::SPEED, 125_000.0),
    ("tx_queue_len", m::QUEUE, 1.0),
];

/// The protocol counters to export: the subset of the kernel's hundreds of counters that dashboards show.
const PROTOCOL_COUNTERS: [(&str, &str); 6] = [
    ("Ip", "Forwarding"),
    ("IpExt", "InOctets OutOctets"),
    ("Icmp", "InErrors InMsgs OutMsgs"),
    ("Tcp", "ActiveOpens CurrEstab InErrs InSegs OutRsts OutSegs PassiveOpens RetransSegs"),
    (
        "TcpExt",
        "ListenDrops ListenOverflows SyncookiesFailed SyncookiesRecv SyncookiesSent TCPSynRetrans TCPTimeouts",
    ),
    ("Udp", "InDatagrams InErrors NoPorts OutDatagrams RcvbufErrors SndbufErrors"),
];

pub fn write(text: &mut Exposition, root: &Path) {
    let read_file = |name: &str| read_or_empty(&root.join(PROC_NET).join(name));
    for (name, row) in NetDeviceCounters::parse_table(&read_file("dev"))
        .filter(|(name, _)| !is_container_veth(name))
    {
        for (metric, value) in
            DEVICE_COLUMNS.into_iter().zip(row.receive.into_iter().chain(row.transmit))
        {
            text.add(metric, &[name], to_f64(value));
        }
        let dir = root.join("sys/class/net").join(name);
        for (file, metric, factor) in DEVICE_FILES {
            if let Some(value) = parse_numbers(&read_or_empty(&dir.join(file))).next() {
                text.add(metric, &[name], value * factor);
            }
        }
        match read_or_empty(&dir.join("operstate")).trim_end() {
            "" => {}
            state => text.add(m::UP, &[name], (state == "up").into()),
        }
    }
    write_arp_entries(text, &read_file("arp"));
    write_protocols(text, &(read_file("snmp") + &read_file("netstat")));
    write_sockets(text, &read_file("sockstat"));
    for (cpu, row) in read_file("softnet_stat").lines().enumerate() {
        let values = row.split(' ').map_while(|word| u32::from_str_radix(word, 16).ok());
        for (metric, value) in
            [m::SOFTNET, m::SOFTNET_DROPS, m::SOFTNET_SQUEEZED].into_iter().zip(values)
        {
            text.add(metric, &[&cpu.to_string()], value.into());
        }
    }
}

/// Returns whether this is the host end of a bridge container's veth pair. Such devices are not exported: each has a
/// new name, so Prometheus would accumulate a time series for every container that ever ran.
pub fn is_container_veth(name: &str) -> bool {
    let suffix = name.strip_prefix("cv");
    suffix.is_some_and(|suffix| {
        suffix.len() >= 8 && suffix.bytes().all(|byte| byte.is_ascii_hexdigit())
    })
}

/// Counts ARP entries per device. The table has a header line, and each row ends with the device name.
fn write_arp_entries(text: &mut Exposition, arp: &str) {
    let mut counts = BTreeMap::new();
    for device in arp.lines().skip(1).filter_map(|row| row.split_ascii_whitespace().next_back()) {
        *counts.entry(device).or_insert(0.0) += 1.0;
    }
    counts.into_iter().for_each(|(device, count)| text.add(m::ARP, &[device], count));
}

/// Writes the protocol counters. In `tables`, each protocol has a line of names followed by a line of values.
fn write_protocols(text: &mut Exposition, tables: &str) {
    for (protocol, exported) in PROTOCOL_COUNTERS {
        let mut lines =
            tables.lines().filter_map(|line| line.strip_prefix(protocol)?.strip_prefix(": "));
        let (Some(names), Some(values)) = (lines.next(), lines.next()) else { continue };
        for (name, value) in names.split(' ').zip(parse_numbers(values)) {
            if exported.split(' ').any(|exported| exported == name) {
                text.add_with_dynamic_name(m::NETSTAT, &format!("{protocol}_{name}"), value);
            }
        }
    }
}

/// Writes socket statistics from lines such as `TCP: inuse 3 mem 1`, where `mem` is in pages.
fn write_sockets(text: &mut Exposition, sockstat: &str) {
    let page_bytes = sysconf(SysconfVar::PAGE_SIZE).ok().flatten().unwrap_or(4096) as f64;
    for (protocol, pairs) in keyed_rows(sockstat) {
        let (protocol, mut words) = (protocol.trim_end_matches(':'), pairs.split(' '));
        while let (Some(name), Some(Ok(value))) = (words.next(), words.next().map(str::parse)) {
            text.add_with_dynamic_name(m::SOCKSTAT, &format!("{protocol}_{name}"), value);
            if name == "mem" {
                text.add_with_dynamic_name(
                    m::SOCKSTAT,
                    &format!("{protocol}_mem_bytes"),
                    value * page_bytes,
                );
            }
        }
    }
}
