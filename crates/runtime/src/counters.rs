//! Kernel resource counters of a running container, and a parser for `/proc/net/dev`.

use crate::spec::ContainerId;

/// One sample of a container's counters. Counters that the kernel does not provide are 0.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ContainerCounters {
    /// ID of the container.
    pub id: ContainerId,
    /// Start time of the container, in milliseconds since the epoch.
    pub started_unix_ms: u64,
    /// Cumulative CPU usage.
    pub cpu: CpuCounters,
    /// Current memory usage.
    pub memory: MemoryCounters,
    /// I/O counters of each block device that the container has used.
    pub disks: Vec<DiskCounters>,
    /// Bytes that the container's processes read from and wrote to disks. Set only with cgroup v1, where `disks` misses
    /// buffered writes and, on recent kernels, all I/O.
    pub process_io_bytes: Option<[u64; 2]>,
    /// Current number of threads, including zombies.
    pub threads: u64,
    /// Counters of `eth0` in the container's network namespace. They include the traffic of other containers that share
    /// the namespace.
    pub network: Option<NetDeviceCounters>,
}

/// CPU counters of a container. Times are in nanoseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CpuCounters {
    /// Total CPU time.
    pub total_nanos: u64,
    /// CPU time in user mode.
    pub user_nanos: u64,
    /// CPU time in kernel mode.
    pub system_nanos: u64,
    /// Number of CFS quota periods in which the container was runnable.
    pub periods: u64,
    /// Number of periods in which the container was throttled.
    pub throttled_periods: u64,
    /// Total time for which the container was throttled.
    pub throttled_nanos: u64,
}

/// Memory counters of a container. Sizes are in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MemoryCounters {
    /// All memory charged to the container, including the page cache.
    pub usage: u64,
    /// `usage` minus the inactive page cache, which the kernel reclaims first. Files in a tmpfs are included.
    pub working_set: u64,
    /// Anonymous memory.
    pub rss: u64,
    /// Page cache and tmpfs.
    pub cache: u64,
    /// Memory that is swapped out.
    pub swap: u64,
    /// Number of processes that the OOM killer has killed.
    pub oom_kills: u64,
}

/// Cumulative I/O counters of one block device.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskCounters {
    /// Major and minor number.
    pub device: (u32, u32),
    /// Number of read requests.
    pub reads: u64,
    /// Number of write requests.
    pub writes: u64,
    /// Number of bytes read.
    pub read_bytes: u64,
    /// Number of bytes written.
    pub written_bytes: u64,
}

/// Counters of one network device, as in a row of `/proc/net/dev`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NetDeviceCounters {
    /// Bytes, packets, errors, drops, FIFO errors, frame errors, compressed packets and multicast packets.
    pub receive: [u64; 8],
    /// Bytes, packets, errors, drops, FIFO errors, collisions, carrier errors and compressed packets.
    pub transmit: [u64; 8],
}

impl ContainerCounters {
    pub(crate) fn zero(id: ContainerId, started_unix_ms: Option<u64>) -> Self {
        Self {
            id,
            started_unix_ms: started_unix_ms.unwrap_or_default(),
            cpu: CpuCounters::default(),
            memory: MemoryCounters::default(),
            disks: Vec::new(),
            process_io_bytes: None,
            threads: 0,
            network: None,
        }
    }
}

impl NetDeviceCounters {
    /// Parses the content of `/proc/net/dev` into device names and their counters.
    pub fn parse_table(text: &str) -> impl Iterator<Item = (&str, Self)> {
        text.lines().filter_map(|line| {
            let (name, numbers) = line.rsplit_once(':')?;
            let (mut numbers, mut row) = (numbers.split_ascii_whitespace(), Self::default());
            for column in row.receive.iter_mut().chain(&mut row.transmit) {
                *column = numbers.next()?.parse().ok()?;
            }
            Some((name.trim_start(), row))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headers_and_truncated_rows_are_skipped() {
        let text = "Inter-|   Receive  |  Transmit\n face |bytes packets|bytes packets\n  \
                    eth0:12345678901 2 3 4 5 6 7 8 9 10 11 12 13 14 15 16\n  eth1: 1 2 3";
        let receive = [12_345_678_901, 2, 3, 4, 5, 6, 7, 8];
        let eth0 = NetDeviceCounters { receive, transmit: [9, 10, 11, 12, 13, 14, 15, 16] };
        assert_eq!(NetDeviceCounters::parse_table(text).collect::<Vec<_>>(), [("eth0", eth0)]);
    }
}
