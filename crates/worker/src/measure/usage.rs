//! Rates and levels between two rounds of measuring. Pure.

use cluster_model::{ServiceId, TaskId};
use cluster_runtime::Counters;
use tokio::time::Instant;

use super::containers::Container;
use super::machine::Totals;
use super::mounts::Space;
use super::oom_kills::OomKills;
use super::{PERIOD, float};

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Usage {
    /// When it was measured; 0: not yet.
    pub at_ms: u64,
    pub node: NodeUsage,
    /// The running ones, by id.
    pub tasks: Vec<TaskUsage>,
}

#[derive(Clone, Debug, PartialEq)]
pub struct TaskUsage {
    pub task: TaskId,
    pub service: ServiceId,
    pub cpu_cores: f64,
    pub cpu_limit_cores: Option<f64>,
    /// The working set.
    pub memory_bytes: u64,
    pub memory_limit_bytes: Option<u64>,
    pub oom_kills_last_hour: u64,
    pub io: Io,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct NodeUsage {
    pub cpu_cores: f64,
    pub cpus: u32,
    /// What is not available for new programs.
    pub memory_bytes: u64,
    pub memory_total_bytes: u64,
    /// Of the data folder's file system; both are 0 while it does not answer.
    pub disk_free_bytes: u64,
    pub disk_total_bytes: u64,
    pub load1: f64,
    pub io: Io,
}

/// Bytes through network and disks: in a [`Usage`], each second.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Io {
    pub receive: u64,
    pub transmit: u64,
    pub read: u64,
    pub write: u64,
}

/// All counters at one moment.
pub struct Round {
    pub at: Instant,
    pub at_ms: u64,
    /// By task.
    pub containers: Vec<Container>,
    pub machine: Totals,
    pub space: Option<Space>,
}

impl Round {
    pub fn since(&self, last: &Round, kills: &OomKills) -> Usage {
        let seconds = (self.at - last.at).as_secs_f64();
        let (now, before) = (&self.machine, &last.machine);
        let space = self.space.unwrap_or_default();
        let busy = (now.cpu_busy_seconds - before.cpu_busy_seconds) / seconds;
        let node = NodeUsage {
            cpu_cores: busy.clamp(0.0, now.cpus.into()),
            cpus: now.cpus,
            memory_bytes: now.memory_total_bytes.saturating_sub(now.memory_available_bytes),
            memory_total_bytes: now.memory_total_bytes,
            disk_free_bytes: space.available_bytes,
            disk_total_bytes: space.size_bytes,
            load1: now.load1,
            io: now.io_since(before).per_second(seconds),
        };
        let tasks =
            self.containers.iter().filter_map(|now| self.of_task(now, last, seconds, kills));
        Usage { at_ms: self.at_ms, node, tasks: tasks.collect() }
    }

    fn of_task(
        &self,
        now: &Container,
        last: &Round,
        seconds: f64,
        kills: &OomKills,
    ) -> Option<TaskUsage> {
        let found = last.containers.binary_search_by_key(&now.task(), Container::task);
        let (cpu_before, io_before, seconds) = match found.map(|at| &last.containers[at].counters) {
            Ok(before) => (before.cpu.total, self.io_of(before), seconds),
            Err(_) => {
                // Its counters began at 0. The average of a long life would not be its usage now.
                let age = float(self.at_ms.saturating_sub(now.counters.started_unix_ms)) / 1000.0;
                (age < 2.0 * PERIOD.as_secs_f64()).then_some((0, Io::default(), age.max(1.0)))?
            }
        };
        let limits = now.limits();
        Some(TaskUsage {
            task: now.task(),
            service: now.known.assignment.service,
            cpu_cores: float(now.counters.cpu.total.saturating_sub(cpu_before)) / 1e9 / seconds,
            cpu_limit_cores: limits.cpu_nanos.map(|nanos| float(nanos) / 1e9),
            memory_bytes: now.counters.memory.working_set,
            memory_limit_bytes: limits.memory_bytes,
            oom_kills_last_hour: kills.last_hour(now.task()),
            io: self.io_of(&now.counters).minus(io_before).per_second(seconds),
        })
    }

    fn io_of(&self, counters: &Counters) -> Io {
        let network = counters.network.unwrap_or_default();
        let disks = || counters.disks.iter().filter(|disk| self.machine.is_hardware(disk.device));
        let [read, write] = counters.by_processes.unwrap_or_else(|| {
            [
                disks().map(|disk| disk.read_bytes).sum(),
                disks().map(|disk| disk.written_bytes).sum(),
            ]
        });
        Io { receive: network.receive[0], transmit: network.transmit[0], read, write }
    }
}

impl Io {
    /// A counter that began anew gives 0.
    pub(super) fn minus(self, before: Io) -> Io {
        self.combine(before, u64::saturating_sub)
    }

    pub(super) fn plus(self, other: Io) -> Io {
        self.combine(other, u64::saturating_add)
    }

    fn per_second(self, seconds: f64) -> Io {
        self.combine(self, |bytes, _| (float(bytes) / seconds).round() as u64)
    }

    fn combine(self, other: Io, with: impl Fn(u64, u64) -> u64) -> Io {
        Io {
            receive: with(self.receive, other.receive),
            transmit: with(self.transmit, other.transmit),
            read: with(self.read, other.read),
            write: with(self.write, other.write),
        }
    }
}
