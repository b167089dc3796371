//! The metrics of containers, with the names, types and labels of cAdvisor, so that its dashboards work.

use cluster_daemon::date_ms;
use cluster_daemon::metrics::{Exposition, Labels, Metric};
use cluster_model::TaskId;
use cluster_runtime::{CPU_PERIOD_US, Counters, Limits, cpu_quota_us};

use super::float;
use super::machine::Totals;
use crate::assignments::Assignment;
use crate::node::Node;
use crate::task::container::limits;
use crate::task::roster::Known;

cluster_daemon::metrics! {
    /// CPU time of the container.
    CPU: Counter "container_cpu_usage_seconds_total" ["cpu"];
    /// CPU time in the container's programs.
    CPU_USER: Counter "container_cpu_user_seconds_total" [];
    /// CPU time in the kernel for the container.
    CPU_SYSTEM: Counter "container_cpu_system_seconds_total" [];
    /// Periods of the CPU limit in which the container wanted to run.
    PERIODS: Counter "container_cpu_cfs_periods_total" [];
    /// Periods in which the container reached its CPU limit.
    THROTTLED_PERIODS: Counter "container_cpu_cfs_throttled_periods_total" [];
    /// Time for which the CPU limit held the container back.
    THROTTLED: Counter "container_cpu_cfs_throttled_seconds_total" [];
    /// Microseconds of CPU time that the container may use in a period.
    QUOTA: Gauge "container_spec_cpu_quota" [];
    /// Microseconds in a period of the CPU limit.
    PERIOD: Gauge "container_spec_cpu_period" [];
    /// The memory limit; 0 without one.
    MEMORY_LIMIT: Gauge "container_spec_memory_limit_bytes" [];
    /// All memory of the container, with its page cache.
    MEMORY: Gauge "container_memory_usage_bytes" [];
    /// Memory without the cache that the kernel drops first.
    WORKING_SET: Gauge "container_memory_working_set_bytes" [];
    /// Bytes of memory that no file backs.
    RSS: Gauge "container_memory_rss" [];
    /// Bytes of page cache and tmpfs.
    CACHE: Gauge "container_memory_cache" [];
    /// Bytes that are swapped out.
    SWAP: Gauge "container_memory_swap" [];
    /// Processes that the kernel killed for lack of memory.
    OOM: Counter "container_oom_events_total" [];
    /// Reads from a block device.
    READS: Counter "container_fs_reads_total" ["device"];
    /// Writes to a block device.
    WRITES: Counter "container_fs_writes_total" ["device"];
    /// Bytes read from a block device.
    READ_BYTES: Counter "container_fs_reads_bytes_total" ["device"];
    /// Bytes written to a block device.
    WRITTEN_BYTES: Counter "container_fs_writes_bytes_total" ["device"];
    /// Threads in the container.
    THREADS: Gauge "container_threads" [];
    /// Not measured, so NaN; dashboards for Docker Swarm count these series.
    TASKS_STATE: Gauge "container_tasks_state" ["state"];
    /// Bytes received.
    RECEIVE_BYTES: Counter "container_network_receive_bytes_total" ["interface"];
    /// Packets received.
    RECEIVE_PACKETS: Counter "container_network_receive_packets_total" ["interface"];
    /// Errors in receiving.
    RECEIVE_ERRORS: Counter "container_network_receive_errors_total" ["interface"];
    /// Incoming packets that were dropped.
    RECEIVE_DROPPED: Counter "container_network_receive_packets_dropped_total" ["interface"];
    /// Bytes sent.
    TRANSMIT_BYTES: Counter "container_network_transmit_bytes_total" ["interface"];
    /// Packets sent.
    TRANSMIT_PACKETS: Counter "container_network_transmit_packets_total" ["interface"];
    /// Errors in sending.
    TRANSMIT_ERRORS: Counter "container_network_transmit_errors_total" ["interface"];
    /// Outgoing packets that were dropped.
    TRANSMIT_DROPPED: Counter "container_network_transmit_packets_dropped_total" ["interface"];
    /// Unix time of this scrape.
    LAST_SEEN: Gauge "container_last_seen" [];
    /// Unix time at which the container started.
    START_TIME: Gauge "container_start_time_seconds" [];
    /// 1 if the container passes its checks, 0 if not or not yet, -1 if it has none.
    HEALTH: Gauge "container_health_state" [];
    /// 1 if containers could not be measured.
    SCRAPE_ERROR: Gauge "container_scrape_error" [];
    /// Logical CPUs of the machine.
    MACHINE_CPUS: Gauge "machine_cpu_cores" [];
    /// Memory of the machine.
    MACHINE_MEMORY: Gauge "machine_memory_bytes" [];
    /// Always 1; dashboards for Docker Swarm join on it.
    NODE_META: Gauge "node_meta" ["node_id", "node_name", "container_label_com_docker_swarm_node_id"];
}

const RECEIVE: [&Metric; 4] = [RECEIVE_BYTES, RECEIVE_PACKETS, RECEIVE_ERRORS, RECEIVE_DROPPED];
const TRANSMIT: [&Metric; 4] =
    [TRANSMIT_BYTES, TRANSMIT_PACKETS, TRANSMIT_ERRORS, TRANSMIT_DROPPED];

/// One reading of a task's container.
pub struct Container {
    pub known: Known,
    pub counters: Counters,
}

impl Container {
    pub fn new(known: Known, mut counters: Counters) -> Self {
        let options = &known.assignment.spec.container.options;
        // That traffic is the machine's or another task's, and sums would count it twice.
        if options.uses_host_network() || options.network_owner().is_some() {
            counters.network = None;
        }
        Self { known, counters }
    }

    pub fn task(&self) -> TaskId {
        self.known.assignment.task
    }

    pub fn limits(&self) -> Limits {
        let spec = &self.known.assignment.spec;
        limits(spec.limits, &spec.container.options)
    }

    fn write(&self, text: &mut Exposition, node: &Node, machine: &Totals, now_ms: u64) {
        let labels = labels(&self.known.assignment, &node.id);
        let mut add =
            |metric, values: &[&str], value| text.add_with(metric, &labels, values, value);
        let Counters { cpu, memory, disks, threads, network, started_unix_ms, .. } = &self.counters;
        let (seconds, limits) = (|nanos| float(nanos) / 1e9, self.limits());
        // Never by core, which would be most of the text.
        add(CPU, &["total"], seconds(cpu.total));
        add(CPU_USER, &[], seconds(cpu.user));
        add(CPU_SYSTEM, &[], seconds(cpu.system));
        if let Some(nanos) = limits.cpu_nanos {
            add(QUOTA, &[], float(cpu_quota_us(nanos)));
            add(PERIODS, &[], float(cpu.periods));
            add(THROTTLED_PERIODS, &[], float(cpu.throttled_periods));
            add(THROTTLED, &[], seconds(cpu.throttled));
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
            (LAST_SEEN, now_ms / 1000),
            (START_TIME, started_unix_ms / 1000),
        ] {
            add(metric, &[], float(value));
        }
        // It would take a file for each thread. cAdvisor, by default, does not read them either.
        add(TASKS_STATE, &["running"], f64::NAN);
        add(HEALTH, &[], self.known.is_healthy.map_or(-1.0, f64::from));
        for disk in disks {
            let Some(name) = machine.devices.get(&disk.device) else { continue };
            let device = format!("/dev/{name}");
            add(READS, &[&device], float(disk.reads));
            add(WRITES, &[&device], float(disk.writes));
            add(READ_BYTES, &[&device], float(disk.read_bytes));
            add(WRITTEN_BYTES, &[&device], float(disk.written_bytes));
        }
        if let Some(eth0) = network {
            let received = RECEIVE.into_iter().zip(eth0.receive);
            for (metric, value) in received.chain(TRANSMIT.into_iter().zip(eth0.transmit)) {
                add(metric, &["eth0"], float(value));
            }
        }
    }
}

/// `containers` is `None` if they could not be read.
pub fn write(
    text: &mut Exposition,
    node: &Node,
    containers: Option<&[Container]>,
    machine: &Totals,
) {
    let now_ms = date_ms();
    for container in containers.unwrap_or_default() {
        container.write(text, node, machine, now_ms);
    }
    text.add(SCRAPE_ERROR, &[], containers.is_none().into());
    text.add(MACHINE_CPUS, &[], machine.cpus.into());
    text.add(MACHINE_MEMORY, &[], float(machine.memory_total_bytes));
    text.add(NODE_META, &[&node.id, &node.name, &node.id], 1.0);
}

/// Those that dashboards for Docker, Docker Swarm and Kubernetes select by.
fn labels(assignment: &Assignment, node_id: &str) -> Labels {
    let Assignment { task, service_name, stack, slot, spec, .. } = assignment;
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
    // For Prometheus an empty label is none.
    Labels::new(all.into_iter().filter(|(_, value)| !value.is_empty()))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use crate::measure::{machine, mounts};

    #[test]
    fn no_two_metrics_of_a_worker_have_one_name() {
        let companions = [cluster_network::metrics::ALL, crate::ingress::metrics::ALL].concat();
        let all =
            [super::ALL, crate::measure::ALL, machine::metrics::ALL, mounts::ALL, &companions]
                .concat();
        assert_eq!(BTreeSet::from_iter(all.iter().map(|metric| metric.name)).len(), all.len());
    }
}
