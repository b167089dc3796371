//! The host-wide counters that are read for every usage sample.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use cluster_runtime::counters::NetDeviceCounters;

use super::network::{PROC_NET, is_container_veth};
use super::{CPU_MODES, SECTOR_BYTES, TICKS_PER_SECOND};
use super::{
    block_devices, is_disk, keyed_rows, parse_meminfo, parse_numbers, read_or_empty,
    sysfs_block_dir,
};
use crate::stats::IoBytes;

#[derive(Clone, Debug, Default, PartialEq)]
pub struct HostTotals {
    pub cpus: u32,
    pub cpu_busy_seconds: f64,
    pub memory_total_bytes: u64,
    pub memory_available_bytes: u64,
    pub load1: f64,
    /// Block device names by (major, minor) number. Loop devices are excluded, because their I/O is also counted on the
    /// disk that holds their backing file.
    pub block_device_names: BTreeMap<(u32, u32), String>,
    physical_disks: BTreeSet<(u32, u32)>,
    /// Cumulative bytes by device name, here and in `nic_io`. Only physical devices are included, because I/O through
    /// LVM, RAID, a bond or a tunnel would otherwise be counted twice.
    disk_io: BTreeMap<String, IoBytes>,
    nic_io: BTreeMap<String, IoBytes>,
}

impl HostTotals {
    pub fn read(root: &Path) -> Self {
        let read_file = |name: &str| read_or_empty(&root.join(name));
        let load1 = parse_numbers(&read_file("proc/loadavg")).next().unwrap_or_default();
        let mut totals = Self { load1, nic_io: read_nics(root), ..Self::default() };
        for (name, ticks) in keyed_rows(&read_file("proc/stat")) {
            if name == "cpu" {
                let modes = CPU_MODES.into_iter().zip(parse_numbers(ticks));
                let busy = modes.filter(|(mode, _)| !["idle", "iowait"].contains(mode));
                totals.cpu_busy_seconds = busy.map(|(_, ticks)| ticks / TICKS_PER_SECOND).sum();
            } else if name.starts_with("cpu") {
                totals.cpus += 1;
            }
        }
        for (name, bytes, _) in parse_meminfo(&read_file("proc/meminfo")) {
            match name {
                "MemTotal" => totals.memory_total_bytes = bytes as u64,
                "MemAvailable" => totals.memory_available_bytes = bytes as u64,
                _ => {}
            }
        }
        let diskstats = read_file("proc/diskstats");
        let multipath_disks: BTreeSet<String> = block_devices(&diskstats)
            .filter_map(|device| nvme_disk_for_path(device.name))
            .collect();
        for device in block_devices(&diskstats) {
            if !device.name.starts_with("loop") {
                totals.block_device_names.insert(device.number, device.name.to_owned());
            }
            if is_disk(root, device.name)
                && sysfs_block_dir(root, device.name).join("device").exists()
                && let [_, _, read, _, _, _, write, ..] = device.columns[..]
            {
                let [read, write] = [read, write].map(|sectors| (sectors * SECTOR_BYTES) as u64);
                totals.physical_disks.insert(device.number);
                // With NVMe multipath, a disk and each path to it are separate devices. Count only the paths: all
                // kernels report I/O there, and newer kernels repeat it on the disk.
                if !multipath_disks.contains(device.name) {
                    totals.disk_io.insert(
                        device.name.to_owned(),
                        IoBytes { read, write, ..IoBytes::default() },
                    );
                }
            }
        }
        totals
    }

    pub fn is_physical_disk(&self, device: (u32, u32)) -> bool {
        self.physical_disks.contains(&device)
    }

    /// Returns the I/O since `before`, computed per device because devices can be added and removed.
    pub fn io_since(&self, before: &Self) -> IoBytes {
        fn delta<K: Ord>(now: &BTreeMap<K, IoBytes>, before: &BTreeMap<K, IoBytes>) -> IoBytes {
            let deltas = now.iter().filter_map(|(key, io)| Some(io.minus(*before.get(key)?)));
            deltas.fold(IoBytes::default(), IoBytes::plus)
        }
        delta(&self.disk_io, &before.disk_io).plus(delta(&self.nic_io, &before.nic_io))
    }
}

/// Returns the disk that an NVMe multipath path belongs to: `nvme0c1n2` is a path to `nvme0n2`. The name is used
/// because all paths may have the device number 0:0.
fn nvme_disk_for_path(name: &str) -> Option<String> {
    let (subsystem, rest) = name.strip_prefix("nvme")?.split_once('c')?;
    Some(format!("nvme{subsystem}n{}", rest.split_once('n')?.1))
}

/// Reads the byte counters of the physical NICs. A host that is itself a container has no physical NIC, so all its
/// devices count, except loopback and the devices that the worker created.
fn read_nics(root: &Path) -> BTreeMap<String, IoBytes> {
    let table = read_or_empty(&root.join(PROC_NET).join("dev"));
    let is_internal =
        |name: &str| name == "lo" || name.starts_with("cluster") || is_container_veth(name);
    let has_sysfs_link =
        |name: &str, link: &str| root.join("sys/class/net").join(name).join(link).exists();
    // Skip a NIC whose master is a physical device that also counts its traffic, as with Hyper-V accelerated
    // networking.
    let (physical, virtual_nics): (Vec<_>, Vec<_>) = NetDeviceCounters::parse_table(&table)
        .filter(|(name, _)| !is_internal(name) && !has_sysfs_link(name, "master/device"))
        .partition(|(name, _)| has_sysfs_link(name, "device"));
    let io = |row: NetDeviceCounters| IoBytes {
        receive: row.receive[0],
        transmit: row.transmit[0],
        ..IoBytes::default()
    };
    let nics = if physical.is_empty() { virtual_nics } else { physical };
    nics.into_iter().map(|(name, row)| (name.to_owned(), io(row))).collect()
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn host(count: u64, nics: &[&str]) -> HostTotals {
        let root = tempfile::tempdir().unwrap();
        let in_root = |path: &str| root.path().join(path);
        for dir in [PROC_NET, "sys/block/sda/device", "sys/block/dm-0", "sys/class/net/eno1/device"]
        {
            fs::create_dir_all(in_root(dir)).unwrap();
        }
        let disk =
            |(minor, name)| format!("8 {minor} {name} 1 1 {count} 1 1 1 {} 1 0 1 1\n", 2 * count);
        let disks = ["sda", "sda1", "dm-0"].into_iter().enumerate().map(disk);
        fs::write(in_root("proc/diskstats"), disks.collect::<String>()).unwrap();
        let nic = |name| format!("{name}: {count} 0 0 0 0 0 0 0 {} 0 0 0 0 0 0 0\n", 3 * count);
        fs::write(in_root(PROC_NET).join("dev"), nics.iter().map(nic).collect::<String>()).unwrap();
        fs::write(in_root("proc/stat"), "cpu  100 0 50 900 70 0 25 25 40 0\ncpu0 1\ncpu1 1\n")
            .unwrap();
        HostTotals::read(root.path())
    }

    #[test]
    fn loop_devices_get_no_container_metrics() {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir(root.path().join("proc")).unwrap();
        let diskstats = "7 0 loop0 1 1 8 1 1 1 8 1 0 1 1\n254 0 vda 1 1 8 1 1 1 8 1 0 1 1\n";
        fs::write(root.path().join("proc/diskstats"), diskstats).unwrap();
        assert_eq!(
            HostTotals::read(root.path()).block_device_names,
            [((254, 0), "vda".to_owned())].into()
        );
    }

    #[test]
    fn stacked_devices_are_counted_once() {
        let expected = IoBytes { receive: 10, transmit: 30, read: 5120, write: 10240 };
        for nics in
            [["lo", "eno1", "bond0", "cluster0"], ["lo", "eth0", "cluster-out", "cv0123456789a"]]
        {
            assert_eq!(host(11, &nics).io_since(&host(1, &nics)), expected);
        }
        let plugged_in = host(11, &["eth0", "eth1"]).io_since(&host(1, &["eth0"]));
        assert_eq!(plugged_in, expected);
    }

    #[test]
    fn nvme_paths_and_subordinate_nics_are_counted_once() {
        let host = |count: u64, disk_sectors: u64| {
            let root = tempfile::tempdir().unwrap();
            let create_dir = |dir: &str| fs::create_dir_all(root.path().join(dir)).unwrap();
            let mut diskstats = String::new();
            for (number, name, sectors) in [
                ("0 0", "nvme0c0n1", count),
                ("259 1", "nvme0n1", disk_sectors),
                ("0 0", "nvme1c1n1", count),
                ("259 3", "nvme1n1", disk_sectors),
            ] {
                create_dir(&format!("sys/block/{name}/device"));
                diskstats += &format!("{number} {name} 1 1 {sectors} 1 1 1 0 1 0 1 1\n");
            }
            for dir in ["eth0/device", "enP1s1/device", "enP1s1/master/device"] {
                create_dir(&format!("sys/class/net/{dir}"));
            }
            create_dir(PROC_NET);
            let nic = |name| format!("{name}: {count} 0 0 0 0 0 0 0 0 0 0 0 0 0 0 0\n");
            fs::write(root.path().join(PROC_NET).join("dev"), nic("eth0") + &nic("enP1s1"))
                .unwrap();
            fs::write(root.path().join("proc/diskstats"), diskstats).unwrap();
            HostTotals::read(root.path())
        };
        for current in [host(10, 0), host(10, 10)] {
            let expected = IoBytes { receive: 10, read: 2 * 5120, ..IoBytes::default() };
            assert_eq!(current.io_since(&host(0, 0)), expected);
            assert!(current.is_physical_disk((259, 1)), "cgroups name the disk, not its paths");
        }
    }

    #[test]
    fn busy_time_excludes_iowait_and_counts_guests_once() {
        let totals = host(1, &[]);
        assert_eq!((totals.cpus, totals.cpu_busy_seconds), (2, 2.0));
    }
}
