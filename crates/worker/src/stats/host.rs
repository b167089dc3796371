//! Host metrics from `/proc` and `/sys`, with node-exporter's names, types and labels.
//!
//! The root cgroup is never read, because its `memory.stat` can take seconds. The `root` parameter is `/` except in
//! tests.

mod clock;
pub(super) mod metrics;
mod network;
mod totals;

use std::path::{Path, PathBuf};

use cluster_daemon::metrics::{Exposition, Metric};

use metrics as m;
pub use totals::HostTotals;

/// The CPU columns of `/proc/stat`. They are followed by the guest times, which `user` and `nice` already include.
const CPU_MODES: [&str; 8] =
    ["user", "nice", "system", "idle", "iowait", "irq", "softirq", "steal"];
const TICKS_PER_SECOND: f64 = 100.0;
const SECTOR_BYTES: f64 = 512.0;

/// The columns of `/proc/diskstats`, each with the divisor that converts it to the metric's unit. Older kernels have
/// fewer columns.
const DISK_COLUMNS: [(&Metric, f64); 17] = [
    (m::DISK_READS, 1.0),
    (m::DISK_READS_MERGED, 1.0),
    (m::DISK_READ_BYTES, 1.0 / SECTOR_BYTES),
    (m::DISK_READ_TIME, 1e3),
    (m::DISK_WRITES, 1.0),
    (m::DISK_WRITES_MERGED, 1.0),
    (m::DISK_WRITTEN_BYTES, 1.0 / SECTOR_BYTES),
    (m::DISK_WRITE_TIME, 1e3),
    (m::DISK_IO_NOW, 1.0),
    (m::DISK_IO_TIME, 1e3),
    (m::DISK_IO_TIME_WEIGHTED, 1e3),
    (m::DISK_DISCARDS, 1.0),
    (m::DISK_DISCARDS_MERGED, 1.0),
    (m::DISK_DISCARDED_SECTORS, 1.0),
    (m::DISK_DISCARD_TIME, 1e3),
    (m::DISK_FLUSHES, 1.0),
    (m::DISK_FLUSH_TIME, 1e3),
];

/// Files that contain only numbers, with the metric for each column.
const NUMERIC_FILES: [(&str, &[Option<&Metric>]); 5] = [
    ("proc/loadavg", &[Some(m::LOAD1), Some(m::LOAD5), Some(m::LOAD15)]),
    ("proc/sys/fs/file-nr", &[Some(m::FILES), None, Some(m::FILES_MAX)]),
    ("proc/sys/kernel/random/entropy_avail", &[Some(m::ENTROPY)]),
    ("proc/sys/kernel/random/poolsize", &[Some(m::ENTROPY_POOL)]),
    ("proc/sys/net/netfilter/nf_conntrack_max", &[Some(m::CONNTRACK_MAX)]),
];

/// Pressure stall information: the file in `/proc/pressure`, the row in that file, and the row's metric.
const PRESSURE: [(&str, &str, &Metric); 5] = [
    ("cpu", "some", m::CPU_WAITING),
    ("io", "some", m::IO_WAITING),
    ("io", "full", m::IO_STALLED),
    ("memory", "some", m::MEMORY_WAITING),
    ("memory", "full", m::MEMORY_STALLED),
];

/// A row of `/proc/diskstats`.
struct BlockDevice<'a> {
    /// The major and minor device number.
    number: (u32, u32),
    name: &'a str,
    columns: Vec<f64>,
}

pub fn write(text: &mut Exposition, root: &Path, router_connections: f64) {
    let read_file = |name: &str| read_or_empty(&root.join(name));
    write_stat(text, &read_file("proc/stat"));
    for (name, value, is_bytes) in parse_meminfo(&read_file("proc/meminfo")) {
        let pattern = if is_bytes { m::MEMORY_BYTES } else { m::MEMORY };
        text.add_with_dynamic_name(pattern, &name.replace('(', "_").replace(')', ""), value);
    }
    for (name, values) in keyed_rows(&read_file("proc/vmstat")) {
        let is_exported =
            ["oom_kill", "pgpg", "pswp"].iter().any(|prefix| name.starts_with(prefix))
                || (name.starts_with("pg") && name.contains("fault"));
        if is_exported && let Some(value) = parse_numbers(values).next() {
            text.add_with_dynamic_name(m::VMSTAT, name, value);
        }
    }
    for device in
        block_devices(&read_file("proc/diskstats")).filter(|device| is_disk(root, device.name))
    {
        for ((metric, divisor), value) in DISK_COLUMNS.into_iter().zip(&device.columns) {
            text.add(metric, &[device.name], value / divisor);
        }
    }
    for (name, metrics) in NUMERIC_FILES {
        for (metric, value) in metrics.iter().zip(parse_numbers(&read_file(name))) {
            metric.iter().for_each(|metric| text.add(metric, &[], value));
        }
    }
    if let Some(count) =
        parse_numbers(&read_file("proc/sys/net/netfilter/nf_conntrack_count")).next()
    {
        text.add(m::CONNTRACK, &[], count.max(router_connections));
    }
    for (resource, row_name, metric) in PRESSURE {
        let contents = read_file(&format!("proc/pressure/{resource}"));
        let row = keyed_rows(&contents).find(|(name, _)| *name == row_name);
        if let Some(micros) =
            row.and_then(|(_, row)| parse_numbers(row.split_once("total=")?.1).next())
        {
            text.add(metric, &[], micros / 1e6);
        }
    }
    network::write(text, root);
    clock::write(text);
    if let Ok(uname) = nix::sys::utsname::uname() {
        let (domain, machine, node) = (uname.domainname(), uname.machine(), uname.nodename());
        let names = [domain, machine, node, uname.release(), uname.sysname(), uname.version()];
        let names = names.map(|name| name.to_string_lossy());
        text.add(m::UNAME, &names.each_ref().map(|name| &**name), 1.0);
    }
}

fn write_stat(text: &mut Exposition, stat: &str) {
    for (name, values) in keyed_rows(stat) {
        let mut values = parse_numbers(values);
        let metric = match name {
            "intr" => m::INTERRUPTS,
            "ctxt" => m::CONTEXT_SWITCHES,
            "btime" => m::BOOT_TIME,
            "processes" => m::FORKS,
            "procs_running" => m::RUNNING,
            "procs_blocked" => m::BLOCKED,
            _ => {
                let Some(cpu) = name.strip_prefix("cpu").filter(|cpu| !cpu.is_empty()) else {
                    continue;
                };
                let columns = CPU_MODES.map(|mode| (m::CPU, mode)).into_iter();
                let columns = columns.chain([(m::CPU_GUEST, "user"), (m::CPU_GUEST, "nice")]);
                for ((metric, mode), ticks) in columns.zip(values) {
                    text.add(metric, &[cpu, mode], ticks / TICKS_PER_SECOND);
                }
                continue;
            }
        };
        values.next().into_iter().for_each(|value| text.add(metric, &[], value));
    }
}

/// Parses `/proc/meminfo` into each entry's name, its value, and whether the value is in bytes rather than a count.
fn parse_meminfo(text: &str) -> impl Iterator<Item = (&str, f64, bool)> {
    text.lines().filter_map(|line| {
        let (name, rest) = line.split_once(':')?;
        let (value, is_bytes) = (parse_numbers(rest).next()?, rest.ends_with("kB"));
        Some((name, if is_bytes { value * 1024.0 } else { value }, is_bytes))
    })
}

fn block_devices(diskstats: &str) -> impl Iterator<Item = BlockDevice<'_>> {
    diskstats.lines().filter_map(|line| {
        let mut words = line.split_ascii_whitespace();
        let number = (words.next()?.parse().ok()?, words.next()?.parse().ok()?);
        let name = words.next()?;
        Some(BlockDevice {
            number,
            name,
            columns: words.map_while(|word| word.parse().ok()).collect(),
        })
    })
}

/// Returns whether the device is a whole disk: not a partition, and not a loop, RAM or floppy device.
fn is_disk(root: &Path, name: &str) -> bool {
    let kind = name.trim_end_matches(|c: char| c.is_ascii_digit());
    !["loop", "ram", "fd"].contains(&kind) && sysfs_block_dir(root, name).exists()
}

fn sysfs_block_dir(root: &Path, name: &str) -> PathBuf {
    root.join("sys/block").join(name.replace('/', "!"))
}

/// Splits each line into its first word and the remainder.
fn keyed_rows(text: &str) -> impl Iterator<Item = (&str, &str)> {
    text.lines().filter_map(|line| line.split_once([' ', '\t']))
}

/// Parses whitespace-separated numbers, up to the first word that is not a number.
fn parse_numbers(text: &str) -> impl Iterator<Item = f64> {
    text.split_ascii_whitespace().map_while(|word| word.parse().ok())
}

/// Reads a kernel file. Returns an empty string if this kernel does not provide it.
pub fn read_or_empty(path: &Path) -> String {
    String::from_utf8_lossy(&std::fs::read(path).unwrap_or_default()).into_owned()
}
