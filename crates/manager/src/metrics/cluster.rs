//! Service and node metrics, exported by the leader. They come from the state and from the workers' usage reports.

use std::collections::BTreeMap;

use cluster_daemon::metrics::Exposition;
use cluster_model::task::PendingReason;
use cluster_model::{DesiredState, Node, NodeState, RolloutState, Service, State, Task};
use cluster_wire::object;
use cluster_wire::usage::cpu_cores;

use crate::metrics;
use crate::usage::ClusterUsage;
use crate::usage::aggregate::{tasks_with_launches, top_level_services};

/// Values of the `state` label for tasks that have not terminated.
const TASK_STAGES: [&str; 4] = ["waiting", "starting", "ready", "stopping"];

pub fn render(state: &State, cluster_usage: &ClusterUsage) -> String {
    let mut page = Exposition::default();
    for service in top_level_services(state) {
        add_task_counts(&mut page, state, service);
        add_service_usage(&mut page, state, service, cluster_usage);
    }
    let mut waiting = BTreeMap::from(PendingReason::ALL.map(|reason| (reason, 0.0)));
    for task in state.unassigned_tasks().filter(|task| task.fills_slot()) {
        *waiting.entry(task.pending_reason()).or_default() += 1.0;
    }
    waiting
        .iter()
        .for_each(|(reason, count)| page.add(metrics::WAITING, &[reason.as_str()], *count));
    state.nodes().for_each(|node| add_node(&mut page, state, node, cluster_usage));
    page.to_string()
}

fn add_task_counts(page: &mut Exposition, state: &State, service: &Service) {
    let name = service.spec.name.as_str();
    let mut stages = BTreeMap::from(TASK_STAGES.map(|stage| (stage, 0.0)));
    for stage in
        tasks_with_launches(state, service).filter_map(|task| task_stage(state, service, task))
    {
        *stages.entry(stage).or_default() += 1.0;
    }
    stages
        .iter()
        .for_each(|(stage, count)| page.add(metrics::SERVICE_TASKS, &[name, stage], *count));
    if !service.spec.mode.is_job() {
        let desired =
            object::desired_task_count(state, service, object::count_tasks(state, service));
        page.add(metrics::SERVICE_DESIRED, &[name], desired.into());
    }
    let rollout_state = service.rollout.as_ref().map(|rollout_state| rollout_state.state);
    let is_paused =
        matches!(rollout_state, Some(RolloutState::Paused | RolloutState::PausedByUser));
    page.add(metrics::ROLLOUT_PAUSED, &[name], is_paused.into());
}

/// Returns the task's `state` label. "ready" matches the count in `service ls`. A task on a node that is down gets no
/// label, because its state is unknown.
fn task_stage(state: &State, service: &Service, task: &Task) -> Option<&'static str> {
    match task.node {
        _ if task.status.state.is_terminal() => None,
        None => task.should_run().then_some("waiting"),
        Some(node) if state.is_node_down(node) => None,
        Some(_) if task.desired > DesiredState::Running => Some("stopping"),
        Some(_) if object::counts_as_running(state, service, task) => Some("ready"),
        Some(_) => Some("starting"),
    }
}

/// Adds the resource usage of a service. It is omitted if a worker's report is missing, because a partial sum would
/// look like lower load.
fn add_service_usage(
    page: &mut Exposition,
    state: &State,
    service: &Service,
    cluster_usage: &ClusterUsage,
) {
    let total = cluster_usage.for_service(state, service);
    let Some(in_use) = total.in_use.filter(|_| !total.has_missing_reports) else { return };
    for (metric, value) in [
        (metrics::SERVICE_CPU, cpu_cores(&in_use)),
        (metrics::SERVICE_MEMORY, in_use.memory_bytes as f64),
        (metrics::SERVICE_RECEIVE, in_use.receive_rate as f64),
        (metrics::SERVICE_TRANSMIT, in_use.transmit_rate as f64),
        (metrics::SERVICE_READ, in_use.read_rate as f64),
        (metrics::SERVICE_WRITE, in_use.write_rate as f64),
    ] {
        page.add(metric, &[&service.spec.name], value);
    }
}

fn add_node(page: &mut Exposition, state: &State, node: &Node, cluster_usage: &ClusterUsage) {
    let (capacity, usage) = (node.description.capacity, cluster_usage.for_node(node.id));
    let capacity = (node.state != NodeState::Unknown).then_some(capacity);
    let (host_usage, disk) =
        (usage.and_then(|report| report.machine), usage.and_then(|report| report.disk));
    let ratio = |permille: u32| f64::from(permille) / 1000.0;
    for (metric, value) in [
        (metrics::NODE_UP, Some((node.state == NodeState::Ready).into())),
        (metrics::NODE_TASKS, Some(state.node_usage(node.id).tasks.into())),
        (metrics::NODE_CPU_CAPACITY, capacity.map(|total| total.cpu_nanos as f64 / 1e9)),
        (metrics::NODE_MEMORY_CAPACITY, capacity.map(|total| total.memory_bytes as f64)),
        (metrics::NODE_CPU, host_usage.as_ref().map(cpu_cores)),
        (metrics::NODE_MEMORY, host_usage.map(|used| used.memory_bytes as f64)),
        (metrics::NODE_CPU_RATIO, host_usage.and_then(|used| used.cpu_permille).map(ratio)),
        (metrics::NODE_MEMORY_RATIO, host_usage.and_then(|used| used.memory_permille).map(ratio)),
        (metrics::NODE_DISK_FREE, disk.map(|space| space.free_bytes as f64)),
        (metrics::NODE_DISK_SIZE, disk.map(|space| space.size_bytes as f64)),
    ] {
        value.into_iter().for_each(|value| page.add(metric, &[&node.name], value));
    }
}
