//! What a session tells its manager of each round of measuring: the machine, sums by service, and single tasks while
//! somebody watches them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use cluster_daemon::date_ms;
use cluster_identity::{TlsIdentity, now_unix};
use cluster_pb::control::v1::{DiskSpace, InUse};
use cluster_pb::dispatcher::v1 as pb;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::measure::{Io, Meter, TaskUsage, Usage};

/// A watch begins with the last round if it is this young; otherwise the meter measures at once.
const RECENT_MS: u64 = 2000;
const WATCH_MAX: Duration = Duration::from_secs(60);

pub struct UsageReports {
    meter: Meter,
    tls: TlsIdentity,
    rounds: watch::Receiver<Arc<Usage>>,
    by_task_until: Instant,
}

impl UsageReports {
    /// The last round comes first: a new manager knows nothing of it.
    pub fn begin(meter: &Meter, tls: &TlsIdentity) -> Self {
        let mut rounds = meter.usage();
        rounds.mark_changed();
        Self { meter: meter.clone(), tls: tls.clone(), rounds, by_task_until: Instant::now() }
    }

    pub fn watch(&mut self, watch: pb::WatchUsage) {
        let time = Duration::from_millis(watch.for_ms.into()).min(WATCH_MAX);
        if watch.by_task {
            self.by_task_until = Instant::now() + time;
        }
        self.meter.watch_for(time);
        if age_ms(&self.rounds.borrow()) <= RECENT_MS {
            self.rounds.mark_changed();
        }
    }

    /// Safe to stop waiting for.
    pub async fn next(&mut self) -> pb::Usage {
        while self.rounds.changed().await.is_ok() {
            let usage = self.rounds.borrow_and_update().clone();
            if usage.at_ms > 0 {
                return pb::Usage {
                    overdue_certificate_not_after: self.tls.leaf().expiry_if_overdue(now_unix()),
                    ..report(&usage, Instant::now() < self.by_task_until)
                };
            }
        }
        std::future::pending().await
    }
}

fn age_ms(usage: &Usage) -> u64 {
    date_ms().saturating_sub(usage.at_ms)
}

fn report(usage: &Usage, by_task: bool) -> pb::Usage {
    let mut services = BTreeMap::new();
    for task in &usage.tasks {
        let id = task.service.0;
        let sum = services.entry(id).or_insert(pb::UsageSum { id, ..Default::default() });
        sum.count += 1;
        cluster_wire::usage::add(sum.in_use.get_or_insert_default(), &of_task(task));
    }
    let alone =
        |task: &TaskUsage| pb::UsageSum { id: task.task.0, count: 1, in_use: Some(of_task(task)) };
    let node = &usage.node;
    let cpu = (node.cpu_cores, Some(node.cpus.into()));
    let disk = DiskSpace { free_bytes: node.disk_free_bytes, size_bytes: node.disk_total_bytes };
    // Totals of 0 mean that they could not be read.
    let machine = in_use(cpu, (node.memory_bytes, Some(node.memory_total_bytes)), &node.io);
    pb::Usage {
        age_ms: age_ms(usage),
        machine: (node.memory_total_bytes > 0).then_some(machine),
        disk: (disk.size_bytes > 0).then_some(disk),
        services: services.into_values().collect(),
        by_task,
        tasks: usage.tasks.iter().filter(|_| by_task).map(alone).collect(),
        overdue_certificate_not_after: None,
    }
}

fn of_task(task: &TaskUsage) -> InUse {
    let memory = (task.memory_bytes, task.memory_limit_bytes);
    InUse {
        oom_kills_last_hour: task.oom_kills_last_hour,
        ..in_use((task.cpu_cores, task.cpu_limit_cores), memory, &task.io)
    }
}

/// CPU and memory come with their limits.
fn in_use(cpu: (f64, Option<f64>), memory: (u64, Option<u64>), io: &Io) -> InUse {
    let permille = |used: f64, limit: Option<f64>| {
        limit.filter(|limit| *limit > 0.0).map(|limit| (used / limit * 1000.0).round() as u32)
    };
    InUse {
        cpu_microcores: (cpu.0 * 1e6).round() as u64,
        memory_bytes: memory.0,
        receive_rate: io.receive,
        transmit_rate: io.transmit,
        read_rate: io.read,
        write_rate: io.write,
        cpu_permille: permille(cpu.0, cpu.1),
        memory_permille: permille(memory.0 as f64, memory.1.map(|limit| limit as f64)),
        oom_kills_last_hour: 0,
    }
}

#[cfg(test)]
mod tests {
    use cluster_model::{ServiceId, TaskId};
    use prost::Message as _;

    use super::*;

    fn task(id: u64, service: u64, cpu_cores: f64) -> TaskUsage {
        TaskUsage {
            task: TaskId(id),
            service: ServiceId(service),
            cpu_cores,
            cpu_limit_cores: Some(1.0),
            memory_bytes: 100 << 20,
            memory_limit_bytes: None,
            oom_kills_last_hour: 0,
            io: Io { receive: 50_000, transmit: 900_000, read: 0, write: 20_000 },
        }
    }

    #[test]
    fn tasks_are_added_up_by_service_and_named_only_for_a_watcher() {
        let tasks = vec![task(1, 7, 0.25), task(2, 8, 0.1), task(3, 7, 0.5)];
        let usage = Usage { tasks, ..Default::default() };
        let pb::Usage { services, tasks, machine, .. } = report(&usage, false);
        assert_eq!((services.len(), services[0].id, services[0].count), (2, 7, 2));
        let sum = services[0].in_use.unwrap();
        assert_eq!((sum.cpu_microcores, sum.memory_bytes), (750_000, 200 << 20));
        assert_eq!((sum.cpu_permille, sum.memory_permille), (Some(500), None));
        assert_eq!((tasks, machine), (Vec::new(), None));
        assert_eq!(report(&usage, true).tasks.len(), 3);
    }

    #[test]
    fn two_hundred_tasks_of_fourteen_services_take_600_bytes() {
        let tasks = (0..200).map(|id| task(id, u64::MAX - id % 14, 0.05)).collect();
        let usage = Usage { at_ms: date_ms(), tasks, ..Default::default() };
        let bytes = report(&usage, false).encoded_len();
        assert!(bytes <= 600, "{bytes}");
    }
}
