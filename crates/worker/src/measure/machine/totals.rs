//! The few numbers of the machine that each round reads.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use cluster_runtime::counters::NetDevice;

use super::network::{NET, is_cable};
use super::{MODES, SECTOR_BYTES, TICKS_PER_SECOND};
use super::{block_devices, block_folder, is_disk, meminfo, numbers, read, rows};
use crate::measure::Io;

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Totals {
    pub cpus: u32,
    pub cpu_busy_seconds: f64,
    pub memory_total_bytes: u64,
    pub memory_available_bytes: u64,
    pub load1: f64,
    /// The names of block devices, by their numbers. Loop devices are left out, because their I/O is also counted on
    /// the disk that holds their file.
    pub devices: BTreeMap<(u32, u32), String>,
    hardware: BTreeSet<(u32, u32)>,
    /// Bytes so far, of hardware alone: what passes LVM, RAID, a bond or a tunnel would count twice.
    disks: BTreeMap<String, Io>,
    cards: BTreeMap<String, Io>,
}

impl Totals {
    pub fn read(root: &Path) -> Self {
        let file = |name: &str| read(&root.join(name));
        let load1 = numbers(&file("proc/loadavg")).next().unwrap_or_default();
        let mut totals = Self { load1, cards: cards(root), ..Self::default() };
        for (name, ticks) in rows(&file("proc/stat")) {
            if name == "cpu" {
                let modes = MODES.into_iter().zip(numbers(ticks));
                let busy = modes.filter(|(mode, _)| !["idle", "iowait"].contains(mode));
                totals.cpu_busy_seconds = busy.map(|(_, ticks)| ticks / TICKS_PER_SECOND).sum();
            } else if name.starts_with("cpu") {
                totals.cpus += 1;
            }
        }
        for (name, bytes, _) in meminfo(&file("proc/meminfo")) {
            match name {
                "MemTotal" => totals.memory_total_bytes = bytes as u64,
                "MemAvailable" => totals.memory_available_bytes = bytes as u64,
                _ => {}
            }
        }
        let diskstats = file("proc/diskstats");
        let with_paths: BTreeSet<String> =
            block_devices(&diskstats).filter_map(|path| nvme_disk_of(path.name)).collect();
        for device in block_devices(&diskstats) {
            if !device.name.starts_with("loop") {
                totals.devices.insert(device.number, device.name.to_owned());
            }
            if is_disk(root, device.name)
                && block_folder(root, device.name).join("device").exists()
                && let [_, _, read, _, _, _, write, ..] = device.columns[..]
            {
                let [read, write] = [read, write].map(|sectors| (sectors * SECTOR_BYTES) as u64);
                totals.hardware.insert(device.number);
                // All kernels count on the paths, and newer ones on their disk too.
                if !with_paths.contains(device.name) {
                    totals
                        .disks
                        .insert(device.name.to_owned(), Io { read, write, ..Io::default() });
                }
            }
        }
        totals
    }

    pub fn is_hardware(&self, device: (u32, u32)) -> bool {
        self.hardware.contains(&device)
    }

    /// Device by device, since they come and go.
    pub fn io_since(&self, before: &Self) -> Io {
        fn grown<K: Ord>(now: &BTreeMap<K, Io>, before: &BTreeMap<K, Io>) -> Io {
            let each = now.iter().filter_map(|(key, io)| Some(io.minus(*before.get(key)?)));
            each.fold(Io::default(), Io::plus)
        }
        grown(&self.disks, &before.disks).plus(grown(&self.cards, &before.cards))
    }
}

/// `nvme0c1n2` is a path to `nvme0n2`. All paths may have the device number 0:0.
fn nvme_disk_of(name: &str) -> Option<String> {
    let (subsystem, rest) = name.strip_prefix("nvme")?.split_once('c')?;
    Some(format!("nvme{subsystem}n{}", rest.split_once('n')?.1))
}

/// A machine that is itself a container has no hardware; there all devices count but loopback and ours.
fn cards(root: &Path) -> BTreeMap<String, Io> {
    let table = read(&root.join(NET).join("dev"));
    let is_inner = |name: &str| name == "lo" || name.starts_with("cluster") || is_cable(name);
    let has = |name: &str, link: &str| root.join("sys/class/net").join(name).join(link).exists();
    // A card may count for another that serves it, as with Hyper-V's accelerated networking.
    let (hardware, others): (Vec<_>, Vec<_>) = NetDevice::table(&table)
        .filter(|(name, _)| !is_inner(name) && !has(name, "master/device"))
        .partition(|(name, _)| has(name, "device"));
    let io =
        |row: NetDevice| Io { receive: row.receive[0], transmit: row.transmit[0], ..Io::default() };
    let cards = if hardware.is_empty() { others } else { hardware };
    cards.into_iter().map(|(name, row)| (name.to_owned(), io(row))).collect()
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn machine(count: u64, cards: &[&str]) -> Totals {
        let root = tempfile::tempdir().unwrap();
        let at = |path: &str| root.path().join(path);
        for folder in [NET, "sys/block/sda/device", "sys/block/dm-0", "sys/class/net/eno1/device"] {
            fs::create_dir_all(at(folder)).unwrap();
        }
        let disk =
            |(minor, name)| format!("8 {minor} {name} 1 1 {count} 1 1 1 {} 1 0 1 1\n", 2 * count);
        let disks = ["sda", "sda1", "dm-0"].into_iter().enumerate().map(disk);
        fs::write(at("proc/diskstats"), disks.collect::<String>()).unwrap();
        let card = |name| format!("{name}: {count} 0 0 0 0 0 0 0 {} 0 0 0 0 0 0 0\n", 3 * count);
        fs::write(at(NET).join("dev"), cards.iter().map(card).collect::<String>()).unwrap();
        fs::write(at("proc/stat"), "cpu  100 0 50 900 70 0 25 25 40 0\ncpu0 1\ncpu1 1\n").unwrap();
        Totals::read(root.path())
    }

    #[test]
    fn loop_devices_get_no_container_metrics() {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir(root.path().join("proc")).unwrap();
        let diskstats = "7 0 loop0 1 1 8 1 1 1 8 1 0 1 1\n254 0 vda 1 1 8 1 1 1 8 1 0 1 1\n";
        fs::write(root.path().join("proc/diskstats"), diskstats).unwrap();
        assert_eq!(Totals::read(root.path()).devices, [((254, 0), "vda".to_owned())].into());
    }

    #[test]
    fn bytes_that_pass_several_devices_count_once() {
        let expected = Io { receive: 10, transmit: 30, read: 5120, write: 10240 };
        for cards in
            [["lo", "eno1", "bond0", "cluster0"], ["lo", "eth0", "cluster-out", "cv0123456789a"]]
        {
            assert_eq!(machine(11, &cards).io_since(&machine(1, &cards)), expected);
        }
        let plugged_in = machine(11, &["eth0", "eth1"]).io_since(&machine(1, &["eth0"]));
        assert_eq!(plugged_in, expected);
    }

    #[test]
    fn paths_of_nvme_disks_and_cards_that_serve_another_count_once() {
        let machine = |count: u64, on_disks: u64| {
            let root = tempfile::tempdir().unwrap();
            let make = |folder: &str| fs::create_dir_all(root.path().join(folder)).unwrap();
            let mut diskstats = String::new();
            for (number, name, sectors) in [
                ("0 0", "nvme0c0n1", count),
                ("259 1", "nvme0n1", on_disks),
                ("0 0", "nvme1c1n1", count),
                ("259 3", "nvme1n1", on_disks),
            ] {
                make(&format!("sys/block/{name}/device"));
                diskstats += &format!("{number} {name} 1 1 {sectors} 1 1 1 0 1 0 1 1\n");
            }
            for folder in ["eth0/device", "enP1s1/device", "enP1s1/master/device"] {
                make(&format!("sys/class/net/{folder}"));
            }
            make(NET);
            let card = |name| format!("{name}: {count} 0 0 0 0 0 0 0 0 0 0 0 0 0 0 0\n");
            fs::write(root.path().join(NET).join("dev"), card("eth0") + &card("enP1s1")).unwrap();
            fs::write(root.path().join("proc/diskstats"), diskstats).unwrap();
            Totals::read(root.path())
        };
        for now in [machine(10, 0), machine(10, 10)] {
            let expected = Io { receive: 10, read: 2 * 5120, ..Io::default() };
            assert_eq!(now.io_since(&machine(0, 0)), expected);
            assert!(now.is_hardware((259, 1)), "cgroups name the disk, not its paths");
        }
    }

    #[test]
    fn waiting_is_not_busy_and_guests_count_once() {
        let totals = machine(1, &[]);
        assert_eq!((totals.cpus, totals.cpu_busy_seconds), (2, 2.0));
    }
}
