//! Container metrics. They use cAdvisor's names, types and labels, so that cAdvisor dashboards work.

use cluster_daemon::metrics::{Exposition, LabelSet, Metric};
use cluster_daemon::unix_time_ms;
use cluster_model::TaskId;
use cluster_runtime::{CPU_PERIOD_US, ContainerCounters, ContainerLimits, cpu_quota_us};

use super::host::HostTotals;
use super::to_f64;
use crate::assignments::Assignment;
use crate::node::Node;
use crate::task::container::limits;
use crate::task::task_info::TaskInfo;

cluster_daemon::metrics! {
    /// CPU time of the container.
    CPU: Counter "container_cpu_usage_seconds_total" ["cpu"];
    /// CPU time of the container in user mode.
    CPU_USER: Counter "container_cpu_user_seconds_total" [];
    /// CPU time of the container in kernel mode.
    CPU_SYSTEM: Counter "container_cpu_system_seconds_total" [];
    /// CFS periods in which the container was runnable.
    PERIODS: Counter "container_cpu_cfs_periods_total" [];
    /// CFS periods in which the container was throttled.
    THROTTLED_PERIODS: Counter "container_cpu_cfs_throttled_periods_total" [];
    /// Total time for which the container was throttled.
    THROTTLED: Counter "container_cpu_cfs_throttled_seconds_total" [];
    /// Microseconds of CPU time that the container may use per CFS period.
    QUOTA: Gauge "container_spec_cpu_quota" [];
    /// Length of a CFS period in microseconds.
    PERIOD: Gauge "container_spec_cpu_period" [];
    /// The memory limit; 0 if unlimited.
    MEMORY_LIMIT: Gauge "container_spec_memory_limit_bytes" [];
    /// Total memory of the container, including its page cache.
    MEMORY: Gauge "container_memory_usage_bytes" [];
    /// Memory in use, excluding the page cache that the kernel reclaims first.
    WORKING_SET: Gauge "container_memory_working_set_bytes" [];
    /// Bytes of anonymous memory.
    RSS: Gauge "container_memory_rss" [];
    /// Bytes of page cache and tmpfs.
    CACHE: Gauge "container_memory_cache" [];
    /// Bytes that are swapped out.
    SWAP: Gauge "container_memory_swap" [];
    /// Processes killed by the OOM killer.
    OOM: Counter "container_oom_events_total" [];
    /// Reads from a block device.
    READS: Counter "container_fs_reads_total" ["device"];
    /// Writes to a block device.
    WRITES: Counter "container_fs_writes_total" ["device"];
    /// Bytes read from a block device.
    READ_BYTES: Counter "container_fs_reads_bytes_total" ["device"];
    /// Bytes written to a block device.
    WRITTEN_BYTES: Counter "container_fs_writes_bytes_total" ["device"];
    /// Disk space of the files that the container has written outside of volumes.
    FS_USAGE: Gauge "container_fs_usage_bytes" [];
    /// Threads in the container.
    THREADS: Gauge "container_threads" [];
    /// Always NaN. Docker Swarm dashboards count these series.
    TASKS_STATE: Gauge "container_tasks_state" ["state"];
    /// Bytes received.
    RECEIVE_BYTES: Counter "container_network_receive_bytes_total" ["interface"];
    /// Packets received.
    RECEIVE_PACKETS: Counter "container_network_receive_packets_total" ["interface"];
    /// Receive errors.
    RECEIVE_ERRORS: Counter "container_network_receive_errors_total" ["interface"];
    /// Incoming packets that were dropped.
    RECEIVE_DROPPED: Counter "container_network_receive_packets_dropped_total" ["interface"];
    /// Bytes sent.
    TRANSMIT_BYTES: Counter "container_network_transmit_bytes_total" ["interface"];
    /// Packets sent.
    TRANSMIT_PACKETS: Counter "container_network_transmit_packets_total" ["interface"];
    /// Transmit errors.
    TRANSMIT_ERRORS: Counter "container_network_transmit_errors_total" ["interface"];
    /// Outgoing packets that were dropped.
    TRANSMIT_DROPPED: Counter "container_network_transmit_packets_dropped_total" ["interface"];
    /// Unix time of this scrape.
    LAST_SEEN: Gauge "container_last_seen" [];
    /// Unix time at which the container started.
    START_TIME: Gauge "container_start_time_seconds" [];
    /// 1 if the container passes its health checks, 0 if not or not yet, -1 if it has none.
    HEALTH: Gauge "container_health_state" [];
    /// 1 if the container counters could not be read.
    SCRAPE_ERROR: Gauge "container_scrape_error" [];
    /// Logical CPUs of the host.
    MACHINE_CPUS: Gauge "machine_cpu_cores" [];
    /// Total memory of the host.
    MACHINE_MEMORY: Gauge "machine_memory_bytes" [];
    /// Always 1. Docker Swarm dashboards join on this metric.
    NODE_META: Gauge "node_meta" ["node_id", "node_name", "container_label_com_docker_swarm_node_id"];
}

const RECEIVE: [&Metric; 4] = [RECEIVE_BYTES, RECEIVE_PACKETS, RECEIVE_ERRORS, RECEIVE_DROPPED];
const TRANSMIT: [&Metric; 4] =
    [TRANSMIT_BYTES, TRANSMIT_PACKETS, TRANSMIT_ERRORS, TRANSMIT_DROPPED];

/// The counters of one task's container at one point in time.
pub struct ContainerSample {
    pub task_info: TaskInfo,
    pub counters: ContainerCounters,
    /// The size of the writable layer at its last measurement.
    pub disk_bytes: u64,
}

impl ContainerSample {
    pub fn new(task_info: TaskInfo, mut counters: ContainerCounters) -> Self {
        let options = &task_info.assignment.spec.container.options;
        // A container that shares the network namespace of the host or of another task sees the counters of that
        // namespace. They are dropped, because sums would count the traffic twice.
        if options.uses_host_network() || options.network_owner().is_some() {
            counters.network = None;
        }
        Self { task_info, counters, disk_bytes: 0 }
    }

    pub fn task(&self) -> TaskId {
        self.task_info.assignment.task
    }

    pub fn limits(&self) -> ContainerLimits {
        let spec = &self.task_info.assignment.spec;
        limits(spec.limits, &spec.container.options)
    }

    fn write(&self, text: &mut Exposition, node: &Node, host: &HostTotals, now_ms: u64) {
        let labels = labels(&self.task_info.assignment, &node.id);
        let mut add =
            |metric, values: &[&str], value| text.add_with_labels(metric, &labels, values, value);
        let ContainerCounters { cpu, memory, disks, threads, network, started_unix_ms, .. } =
            &self.counters;
        let (seconds, limits) = (|nanos| to_f64(nanos) / 1e9, self.limits());
        // CPU time is not broken down by core, which would make up most of the output.
        add(CPU, &["total"], seconds(cpu.total_nanos));
        add(CPU_USER, &[], seconds(cpu.user_nanos));
        add(CPU_SYSTEM, &[], seconds(cpu.system_nanos));
        if let Some(nanos) = limits.cpu_nanos {
            add(QUOTA, &[], to_f64(cpu_quota_us(nanos)));
            add(PERIODS, &[], to_f64(cpu.periods));
            add(THROTTLED_PERIODS, &[], to_f64(cpu.throttled_periods));
            add(THROTTLED, &[], seconds(cpu.throttled_nanos));
        }
        for (metric, value) in [
            (PERIOD, CPU_PERIOD_US),
            (MEMORY_LIMIT, limits.memory_bytes.unwrap_or(0)),
            (MEMORY, memory.usage),
            (WORKING_SET, memory.working_set),
            (RSS, memory.rss),
            (CACHE, memory.cache),
            (SWAP, memory.swap),
            (OOM, memory.oom_kills),
            (THREADS, *threads),
            (FS_USAGE, self.disk_bytes),
            (LAST_SEEN, now_ms / 1000),
            (START_TIME, started_unix_ms / 1000),
        ] {
            add(metric, &[], to_f64(value));
        }
        // Task states would require reading a file per thread. cAdvisor skips them by default too.
        add(TASKS_STATE, &["running"], f64::NAN);
        add(HEALTH, &[], self.task_info.is_healthy.map_or(-1.0, f64::from));
        for disk in disks {
            let Some(name) = host.block_device_names.get(&disk.device) else { continue };
            let device = format!("/dev/{name}");
            add(READS, &[&device], to_f64(disk.reads));
            add(WRITES, &[&device], to_f64(disk.writes));
            add(READ_BYTES, &[&device], to_f64(disk.read_bytes));
            add(WRITTEN_BYTES, &[&device], to_f64(disk.written_bytes));
        }
        if let Some(eth0) = network {
            let received = RECEIVE.into_iter().zip(eth0.receive);
            for (metric, value) in received.chain(TRANSMIT.into_iter().zip(eth0.transmit)) {
                add(metric, &["eth0"], to_f64(value));
            }
        }
    }
}

/// Writes the metrics of all containers. `containers` is `None` if their counters could not be read.
pub fn write(
    text: &mut Exposition,
    node: &Node,
    containers: Option<&[ContainerSample]>,
    host: &HostTotals,
) {
    let now_ms = unix_time_ms();
    for container in containers.unwrap_or_default() {
        container.write(text, node, host, now_ms);
    }
    text.add(SCRAPE_ERROR, &[], containers.is_none().into());
    text.add(MACHINE_CPUS, &[], host.cpus.into());
    text.add(MACHINE_MEMORY, &[], to_f64(host.memory_total_bytes));
    text.add(NODE_META, &[&node.id, &node.name, &node.id], 1.0);
}

/// Returns the labels that Docker, Docker Swarm and Kubernetes dashboards select by.
fn labels(assignment: &Assignment, node_id: &str) -> LabelSet {
    let Assignment { task, stack, slot, spec, .. } = assignment;
    let service_name = assignment.stable_service_name();
    let name = format!("{service_name}.{slot}");
    let (id, task_name) = (format!("/docker/{task}"), format!("{name}.{task}"));
    let all = [
        ("id", id.as_str()),
        ("name", &name),
        ("image", &spec.container.image),
        ("container", service_name),
        ("pod", &name),
        ("namespace", stack),
        ("container_label_com_docker_stack_namespace", stack),
        ("container_label_com_docker_swarm_service_name", service_name),
        ("container_label_com_docker_swarm_task_name", &task_name),
        ("container_label_com_docker_swarm_node_id", node_id),
    ];
    // Prometheus treats an empty label as absent.
    LabelSet::new(all.into_iter().filter(|(_, value)| !value.is_empty()))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    #[test]
    fn worker_metric_names_are_unique() {
        let all = crate::stats::all_metrics();
        assert_eq!(BTreeSet::from_iter(all.iter().map(|metric| metric.name)).len(), all.len());
    }
}
