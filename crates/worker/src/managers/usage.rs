//! Reports each resource usage sample to the manager: the host's usage, sums per service, and individual tasks while a
//! client is watching.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use cluster_daemon::unix_time_ms;
use cluster_identity::{TlsIdentity, now_unix};
use cluster_pb::control::v1::{DiskSpace, InUse};
use cluster_pb::dispatcher::v1 as pb;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::stats::{IoBytes, ResourceUsage, StatsCollector, TaskUsage};

/// When a client starts watching, the latest sample is sent if it is at most this old; otherwise the collector samples
/// immediately.
const MAX_SAMPLE_AGE_MS: u64 = 2000;
const MAX_WATCH_DURATION: Duration = Duration::from_secs(60);

pub struct UsageReporter {
    collector: StatsCollector,
    tls: TlsIdentity,
    samples: watch::Receiver<Arc<ResourceUsage>>,
    report_tasks_until: Instant,
}

impl UsageReporter {
    /// Creates a reporter that sends the latest sample first, because a new manager has not seen it.
    pub fn new(collector: &StatsCollector, tls: &TlsIdentity) -> Self {
        let mut samples = collector.subscribe();
        samples.mark_changed();
        Self {
            collector: collector.clone(),
            tls: tls.clone(),
            samples,
            report_tasks_until: Instant::now(),
        }
    }

    pub fn start_watch(&mut self, request: pb::WatchUsage) {
        let duration = Duration::from_millis(request.for_ms.into()).min(MAX_WATCH_DURATION);
        if request.by_task {
            self.report_tasks_until = Instant::now() + duration;
        }
        self.collector.sample_faster_for(duration);
        if age_ms(&self.samples.borrow()) <= MAX_SAMPLE_AGE_MS {
            self.samples.mark_changed();
        }
    }

    /// Waits for the next sample and returns its report. Cancel-safe.
    pub async fn next(&mut self) -> pb::Usage {
        while self.samples.changed().await.is_ok() {
            let usage = self.samples.borrow_and_update().clone();
            if usage.at_ms > 0 {
                return pb::Usage {
                    overdue_certificate_not_after: self
                        .tls
                        .leaf()
                        .expiry_if_renewal_overdue(now_unix()),
                    ..usage_to_pb(&usage, Instant::now() < self.report_tasks_until)
                };
            }
        }
        std::future::pending().await
    }
}

fn age_ms(usage: &ResourceUsage) -> u64 {
    unix_time_ms().saturating_sub(usage.at_ms)
}

fn usage_to_pb(usage: &ResourceUsage, by_task: bool) -> pb::Usage {
    let mut services = BTreeMap::new();
    for task in &usage.tasks {
        let id = task.service.0;
        let sum = services.entry(id).or_insert(pb::UsageSum { id, ..Default::default() });
        sum.count += 1;
        cluster_wire::usage::add(sum.in_use.get_or_insert_default(), &task_in_use(task));
    }
    let single_task = |task: &TaskUsage| pb::UsageSum {
        id: task.task.0,
        count: 1,
        in_use: Some(task_in_use(task)),
    };
    let node = &usage.node;
    let cpu = (node.cpu_cores, Some(node.cpus.into()));
    let disk = DiskSpace { free_bytes: node.disk_free_bytes, size_bytes: node.disk_total_bytes };
    // A total of 0 means that the value could not be read.
    let machine = in_use_to_pb(cpu, (node.memory_bytes, Some(node.memory_total_bytes)), &node.io);
    pb::Usage {
        age_ms: age_ms(usage),
        machine: (node.memory_total_bytes > 0).then_some(machine),
        disk: (disk.size_bytes > 0).then_some(disk),
        services: services.into_values().collect(),
        by_task,
        tasks: usage.tasks.iter().filter(|_| by_task).map(single_task).collect(),
        ..Default::default()
    }
}

fn task_in_use(task: &TaskUsage) -> InUse {
    let memory = (task.memory_bytes, task.memory_limit_bytes);
    InUse {
        oom_kills_last_hour: task.oom_kills_last_hour,
        disk_bytes: task.disk_bytes,
        ..in_use_to_pb((task.cpu_cores, task.cpu_limit_cores), memory, &task.io)
    }
}

/// Builds an [`InUse`] message. `cpu` and `memory` are pairs of usage and limit.
fn in_use_to_pb(cpu: (f64, Option<f64>), memory: (u64, Option<u64>), io: &IoBytes) -> InUse {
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
        disk_bytes: 0,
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
            disk_bytes: 0,
            io: IoBytes { receive: 50_000, transmit: 900_000, read: 0, write: 20_000 },
        }
    }

    #[test]
    fn usage_is_summed_by_service_and_itemized_on_request() {
        let tasks = vec![task(1, 7, 0.25), task(2, 8, 0.1), task(3, 7, 0.5)];
        let usage = ResourceUsage { tasks, ..Default::default() };
        let pb::Usage { services, tasks, machine, .. } = usage_to_pb(&usage, false);
        assert_eq!((services.len(), services[0].id, services[0].count), (2, 7, 2));
        let sum = services[0].in_use.unwrap();
        assert_eq!((sum.cpu_microcores, sum.memory_bytes), (750_000, 200 << 20));
        assert_eq!((sum.cpu_permille, sum.memory_permille), (Some(500), None));
        assert_eq!((tasks, machine), (Vec::new(), None));
        assert_eq!(usage_to_pb(&usage, true).tasks.len(), 3);
    }

    #[test]
    fn report_for_200_tasks_fits_in_600_bytes() {
        let tasks = (0..200).map(|id| task(id, u64::MAX - id % 14, 0.05)).collect();
        let usage = ResourceUsage { at_ms: unix_time_ms(), tasks, ..Default::default() };
        let bytes = usage_to_pb(&usage, false).encoded_len();
        assert!(bytes <= 600, "{bytes}");
    }
}
