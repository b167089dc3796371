//! Computes resource usage (rates and gauges) from two consecutive samples. Does no I/O.

use cluster_model::{ServiceId, TaskId};
use cluster_runtime::ContainerCounters;
use tokio::time::Instant;

use super::containers::ContainerSample;
use super::host::HostTotals;
use super::mounts::FsUsage;
use super::oom_kills::OomKills;
use super::{SAMPLE_INTERVAL, to_f64};

#[derive(Clone, Debug, Default, PartialEq)]
pub struct ResourceUsage {
    /// Unix time of the sample in milliseconds; 0 if no usage has been computed yet.
    pub at_ms: u64,
    pub node: NodeUsage,
    /// The running tasks, sorted by id.
    pub tasks: Vec<TaskUsage>,
}

#[derive(Clone, Debug, PartialEq)]
pub struct TaskUsage {
    pub task: TaskId,
    pub service: ServiceId,
    pub cpu_cores: f64,
    pub cpu_limit_cores: Option<f64>,
    /// The container's working set.
    pub memory_bytes: u64,
    pub memory_limit_bytes: Option<u64>,
    pub oom_kills_last_hour: u64,
    /// The size of the container's writable layer.
    pub disk_bytes: u64,
    pub io: IoBytes,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct NodeUsage {
    pub cpu_cores: f64,
    pub cpus: u32,
    /// Memory in use: the total minus the memory available to new processes.
    pub memory_bytes: u64,
    pub memory_total_bytes: u64,
    /// Free space on the data directory's file system. This field and the total are 0 while the file system is
    /// unresponsive.
    pub disk_free_bytes: u64,
    /// The size without the blocks that are reserved for root.
    pub disk_total_bytes: u64,
    pub load1: f64,
    pub io: IoBytes,
}

/// Network and disk I/O in bytes. In a [`ResourceUsage`], the values are bytes per second.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct IoBytes {
    pub receive: u64,
    pub transmit: u64,
    pub read: u64,
    pub write: u64,
}

/// A snapshot of all counters at one point in time.
pub struct StatsSample {
    pub at: Instant,
    pub at_ms: u64,
    /// The containers, sorted by task id.
    pub containers: Vec<ContainerSample>,
    pub host: HostTotals,
    pub data_dir_usage: Option<FsUsage>,
}

impl StatsSample {
    pub fn usage_since(&self, previous: &StatsSample, kills: &OomKills) -> ResourceUsage {
        let seconds = (self.at - previous.at).as_secs_f64();
        let (now, before) = (&self.host, &previous.host);
        let data_fs = self.data_dir_usage.unwrap_or_default();
        let busy_cores = (now.cpu_busy_seconds - before.cpu_busy_seconds) / seconds;
        let node = NodeUsage {
            cpu_cores: busy_cores.clamp(0.0, now.cpus.into()),
            cpus: now.cpus,
            memory_bytes: now.memory_total_bytes.saturating_sub(now.memory_available_bytes),
            memory_total_bytes: now.memory_total_bytes,
            disk_free_bytes: data_fs.available_bytes,
            disk_total_bytes: data_fs.usable_bytes(),
            load1: now.load1,
            io: now.io_since(before).per_second(seconds),
        };
        let tasks = self
            .containers
            .iter()
            .filter_map(|container| self.task_usage(container, previous, seconds, kills));
        ResourceUsage { at_ms: self.at_ms, node, tasks: tasks.collect() }
    }

    fn task_usage(
        &self,
        container: &ContainerSample,
        previous: &StatsSample,
        seconds: f64,
        kills: &OomKills,
    ) -> Option<TaskUsage> {
        let found =
            previous.containers.binary_search_by_key(&container.task(), ContainerSample::task);
        let (cpu_before, io_before, seconds) =
            match found.map(|index| &previous.containers[index].counters) {
                Ok(before) => (before.cpu.total_nanos, self.container_io(before), seconds),
                Err(_) => {
                    // The container is not in the previous sample, so its rates are averaged since its start, when the
                    // counters were 0. A container older than two sample intervals is skipped, because a long-term
                    // average is not its current usage.
                    let age = to_f64(self.at_ms.saturating_sub(container.counters.started_unix_ms))
                        / 1000.0;
                    (age < 2.0 * SAMPLE_INTERVAL.as_secs_f64()).then_some((
                        0,
                        IoBytes::default(),
                        age.max(1.0),
                    ))?
                }
            };
        let limits = container.limits();
        Some(TaskUsage {
            task: container.task(),
            service: container.task_info.assignment.service,
            cpu_cores: to_f64(container.counters.cpu.total_nanos.saturating_sub(cpu_before))
                / 1e9
                / seconds,
            cpu_limit_cores: limits.cpu_nanos.map(|nanos| to_f64(nanos) / 1e9),
            memory_bytes: container.counters.memory.working_set,
            memory_limit_bytes: limits.memory_bytes,
            disk_bytes: container.disk_bytes,
            oom_kills_last_hour: kills.count_in_last_hour(container.task()),
            io: self.container_io(&container.counters).minus(io_before).per_second(seconds),
        })
    }

    fn container_io(&self, counters: &ContainerCounters) -> IoBytes {
        let network = counters.network.unwrap_or_default();
        let disks = || counters.disks.iter().filter(|disk| self.host.is_physical_disk(disk.device));
        let [read, write] = counters.process_io_bytes.unwrap_or_else(|| {
            [
                disks().map(|disk| disk.read_bytes).sum(),
                disks().map(|disk| disk.written_bytes).sum(),
            ]
        });
        IoBytes { receive: network.receive[0], transmit: network.transmit[0], read, write }
    }
}

impl IoBytes {
    /// Returns the increase since `before`, or 0 for a counter that was reset.
    pub(super) fn minus(self, before: IoBytes) -> IoBytes {
        self.combine(before, u64::saturating_sub)
    }

    pub(super) fn plus(self, other: IoBytes) -> IoBytes {
        self.combine(other, u64::saturating_add)
    }

    fn per_second(self, seconds: f64) -> IoBytes {
        self.combine(self, |bytes, _| (to_f64(bytes) / seconds).round() as u64)
    }

    fn combine(self, other: IoBytes, op: impl Fn(u64, u64) -> u64) -> IoBytes {
        IoBytes {
            receive: op(self.receive, other.receive),
            transmit: op(self.transmit, other.transmit),
            read: op(self.read, other.read),
            write: op(self.write, other.write),
        }
    }
}
