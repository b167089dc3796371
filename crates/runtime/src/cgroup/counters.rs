//! Reads a container's [`ContainerCounters`] from its cgroup files. Each controller may use cgroup v1 or v2.

use std::fs::File;
use std::io::Read as _;
use std::path::Path;

use super::Cgroup;
use crate::counters::{
    ContainerCounters, CpuCounters, DiskCounters, MemoryCounters, NetDeviceCounters,
};

/// Maximum number of bytes read from one file. A container can create any number of network devices.
const MAX_FILE_BYTES: u64 = 64 << 10;
/// `cpuacct.stat` counts hundredths of a second.
const TICK_NANOS: u64 = 10_000_000;
/// Maximum number of processes per container whose disk I/O is read.
const MAX_IO_PROCESSES: usize = 1024;

/// Reads counters from many small files, reusing one buffer.
#[derive(Default)]
pub struct CounterReader(Vec<u8>);

impl CounterReader {
    /// Returns `initial` with the kernel's counters filled in, or `None` if the cgroup no longer exists.
    pub fn read(
        &mut self,
        cgroup: &Cgroup,
        pid: Option<u32>,
        initial: ContainerCounters,
    ) -> Option<ContainerCounters> {
        let pids_dir = cgroup.v1_dir("pids").or_else(|| cgroup.v2_dir());
        let memory = self.read_memory(cgroup).unwrap_or_default();
        let disks = self.read_disks(cgroup).unwrap_or_default();
        let process_io_bytes = cgroup.v1_dir("blkio").and_then(|dir| self.process_io_bytes(&dir));
        let threads = pids_dir.and_then(|dir| self.read_number(&dir, "pids.current")).unwrap_or(0);
        let network = pid.and_then(|pid| self.read_network(pid));
        // CPU is read last: if the cgroup still exists now, any zeros above were not caused by its removal.
        Some(ContainerCounters {
            cpu: self.read_cpu(cgroup)?,
            memory,
            disks,
            process_io_bytes,
            threads,
            network,
            ..initial
        })
    }

    fn read_cpu(&mut self, cgroup: &Cgroup) -> Option<CpuCounters> {
        let Some(cpuacct) = cgroup.v1_dir("cpuacct") else {
            let time_keys = ["usage_usec", "user_usec", "system_usec", "throttled_usec"];
            let text = self.read_text(&cgroup.v2_dir()?, "cpu.stat")?;
            let [total, user, system, throttled] =
                parse_values(text, time_keys).map(|micros| micros.saturating_mul(1000));
            let [periods, throttled_periods] = parse_values(text, ["nr_periods", "nr_throttled"]);
            return Some(CpuCounters {
                total_nanos: total,
                user_nanos: user,
                system_nanos: system,
                periods,
                throttled_periods,
                throttled_nanos: throttled,
            });
        };
        let cpu_stat = cgroup.v1_dir("cpu").and_then(|dir| self.read_text(&dir, "cpu.stat"));
        let [periods, throttled_periods, throttled] = parse_values(
            cpu_stat.unwrap_or_default(),
            ["nr_periods", "nr_throttled", "throttled_time"],
        );
        let ticks = parse_values(self.read_text(&cpuacct, "cpuacct.stat")?, ["user", "system"]);
        let [user, system] = ticks.map(|ticks| ticks.saturating_mul(TICK_NANOS));
        let total = self.read_number(&cpuacct, "cpuacct.usage")?;
        Some(CpuCounters {
            total_nanos: total,
            user_nanos: user,
            system_nanos: system,
            periods,
            throttled_periods,
            throttled_nanos: throttled,
        })
    }

    fn read_memory(&mut self, cgroup: &Cgroup) -> Option<MemoryCounters> {
        let (usage, [rss, cache, inactive, swap], events) = match cgroup.v1_dir("memory") {
            Some(dir) => {
                let keys = ["total_rss", "total_cache", "total_inactive_file", "total_swap"];
                let stat = parse_values(self.read_text(&dir, "memory.stat")?, keys);
                let usage = self.read_number(&dir, "memory.usage_in_bytes")?;
                (usage, stat, self.read_text(&dir, "memory.oom_control"))
            }
            None => {
                let dir = cgroup.v2_dir()?;
                let [rss, cache, inactive] = parse_values(
                    self.read_text(&dir, "memory.stat")?,
                    ["anon", "file", "inactive_file"],
                );
                let swap = self.read_number(&dir, "memory.swap.current").unwrap_or(0);
                let usage = self.read_number(&dir, "memory.current")?;
                (usage, [rss, cache, inactive, swap], self.read_text(&dir, "memory.events"))
            }
        };
        let [oom_kills] = parse_values(events.unwrap_or_default(), ["oom_kill"]);
        let working_set = usage.saturating_sub(inactive);
        Some(MemoryCounters { usage, working_set, rss, cache, swap, oom_kills })
    }

    fn read_disks(&mut self, cgroup: &Cgroup) -> Option<Vec<DiskCounters>> {
        let mut disks = Vec::new();
        let Some(dir) = cgroup.v1_dir("blkio") else {
            // Parse by words, because some kernels omit the newline after a device without statistics.
            for word in self.read_text(&cgroup.v2_dir()?, "io.stat")?.split_ascii_whitespace() {
                disks.extend(
                    parse_device(word)
                        .map(|device| DiskCounters { device, ..DiskCounters::default() }),
                );
                let (Some(disk), Some((key, value))) = (disks.last_mut(), word.split_once('='))
                else {
                    continue;
                };
                match (key, value.parse()) {
                    ("rios", Ok(count)) => disk.reads = count,
                    ("wios", Ok(count)) => disk.writes = count,
                    ("rbytes", Ok(bytes)) => disk.read_bytes = bytes,
                    ("wbytes", Ok(bytes)) => disk.written_bytes = bytes,
                    _ => {}
                }
            }
            disks.retain(|disk| disk.reads > 0 || disk.writes > 0);
            return Some(disks);
        };
        let text = self.read_text(&dir, "blkio.throttle.io_service_bytes_recursive")?;
        for (device, is_read, bytes) in parse_blkio(text) {
            let disk = disk_entry(&mut disks, device);
            *if is_read { &mut disk.read_bytes } else { &mut disk.written_bytes } = bytes;
        }
        if !disks.is_empty() {
            let text = self.read_text(&dir, "blkio.throttle.io_serviced_recursive")?;
            for (device, is_read, count) in parse_blkio(text) {
                let disk = disk_entry(&mut disks, device);
                *if is_read { &mut disk.reads } else { &mut disk.writes } = count;
            }
        }
        Some(disks)
    }

    /// Sums the bytes that the cgroup's processes read from and wrote to disk. A process inherits the counters of the
    /// children that it has reaped, so exited processes still count.
    fn process_io_bytes(&mut self, dir: &Path) -> Option<[u64; 2]> {
        let pids = self.read_text(dir, "cgroup.procs")?.lines().take(MAX_IO_PROCESSES);
        let files: Vec<String> = pids.map(|pid| format!("{pid}/io")).collect();
        let per_process = files.iter().filter_map(|file| {
            Some(parse_values(
                self.read_text(Path::new("/proc"), file)?,
                ["read_bytes:", "write_bytes:"],
            ))
        });
        per_process.reduce(|sum, next| [0, 1].map(|index| sum[index].saturating_add(next[index])))
    }

    /// Reads the counters of `eth0` in the container's network namespace. Reading the container's end of the veth pair
    /// works regardless of which namespace holds the other end.
    fn read_network(&mut self, pid: u32) -> Option<NetDeviceCounters> {
        let text = self.read_text(Path::new("/proc"), &format!("{pid}/net/dev"))?;
        let row = text.lines().find(|row| row.trim_start().starts_with("eth0:"))?;
        NetDeviceCounters::parse_table(row).next().map(|(_, device)| device)
    }

    fn read_number(&mut self, dir: &Path, name: &str) -> Option<u64> {
        self.read_text(dir, name)?.trim_end().parse().ok()
    }

    fn read_text(&mut self, dir: &Path, name: &str) -> Option<&str> {
        self.0.clear();
        // Reserve enough to read a whole file in one call. `take` also avoids the system calls that query the size.
        self.0.reserve(4096);
        File::open(dir.join(name)).ok()?.take(MAX_FILE_BYTES).read_to_end(&mut self.0).ok()?;
        // Device names need not be valid UTF-8.
        self.0.utf8_chunks().next().map_or(Some(""), |chunk| Some(chunk.valid()))
    }
}

/// Parses `KEY NUMBER` lines and returns the numbers in the order of `keys`.
fn parse_values<const N: usize>(text: &str, keys: [&str; N]) -> [u64; N] {
    let mut numbers = [0; N];
    for (key, value) in text.lines().filter_map(|line| line.split_once(' ')) {
        if let Some(index) = keys.iter().position(|candidate| *candidate == key) {
            numbers[index] = value.parse().unwrap_or(0);
        }
    }
    numbers
}

fn parse_device(word: &str) -> Option<(u32, u32)> {
    let (major, minor) = word.split_once(':')?;
    Some((major.parse().ok()?, minor.parse().ok()?))
}

/// Parses lines such as `8:0 Read 4096` into `(device, is_read, number)`. Lines whose number is 0 are skipped.
fn parse_blkio(text: &str) -> impl Iterator<Item = ((u32, u32), bool, u64)> {
    text.lines().filter_map(|line| {
        let mut words = line.split(' ');
        let (device, operation) = (parse_device(words.next()?)?, words.next()?);
        let number = words.next()?.parse().ok().filter(|number| *number > 0)?;
        matches!(operation, "Read" | "Write").then_some((device, operation == "Read", number))
    })
}

fn disk_entry(disks: &mut Vec<DiskCounters>, device: (u32, u32)) -> &mut DiskCounters {
    let index = disks.iter().position(|disk| disk.device == device).unwrap_or_else(|| {
        disks.push(DiskCounters { device, ..DiskCounters::default() });
        disks.len() - 1
    });
    &mut disks[index]
}

#[cfg(test)]
mod tests;
