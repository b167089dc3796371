//! The leader's metrics of services and nodes: from the state, and from what workers measured.

use std::collections::BTreeMap;

use cluster_daemon::metrics::Exposition;
use cluster_model::task::PendingReason;
use cluster_model::{Desired, Node, NodeState, RolloutState, Service, State, Task};
use cluster_wire::object;
use cluster_wire::usage::cores;

use crate::metrics;
use crate::usage::Measured;
use crate::usage::sums::{listed, tasks_of};

/// Where a task stands that has not ended.
const STAGES: [&str; 4] = ["waiting", "starting", "ready", "stopping"];

pub fn render(state: &State, measured: &Measured) -> String {
    let mut text = Exposition::default();
    for service in listed(state) {
        add_tasks(&mut text, state, service);
        add_sum(&mut text, state, service, measured);
    }
    let mut waiting = BTreeMap::from(PendingReason::ALL.map(|wait| (wait, 0.0)));
    for task in state.unassigned_tasks().filter(|task| task.fills_slot()) {
        *waiting.entry(task.pending_reason()).or_default() += 1.0;
    }
    waiting.iter().for_each(|(wait, count)| text.add(metrics::WAITING, &[wait.as_str()], *count));
    state.nodes().for_each(|node| add_node(&mut text, state, node, measured));
    text.to_string()
}

fn add_tasks(text: &mut Exposition, state: &State, service: &Service) {
    let name = service.spec.name.as_str();
    let mut stages = BTreeMap::from(STAGES.map(|stage| (stage, 0.0)));
    for stage in tasks_of(state, service).filter_map(|task| stage(state, service, task)) {
        *stages.entry(stage).or_default() += 1.0;
    }
    stages
        .iter()
        .for_each(|(stage, count)| text.add(metrics::SERVICE_TASKS, &[name, stage], *count));
    if !service.spec.mode.is_job() {
        let desired = object::desired(state, service, object::counts(state, service));
        text.add(metrics::SERVICE_DESIRED, &[name], desired.into());
    }
    let rollout = service.rollout.as_ref().map(|rollout| rollout.state);
    let is_paused = matches!(rollout, Some(RolloutState::Paused | RolloutState::PausedByUser));
    text.add(metrics::ROLLOUT_PAUSED, &[name], is_paused.into());
}

/// "ready" is what `service ls` counts. Nobody knows how a task on a node that is down stands.
fn stage(state: &State, service: &Service, task: &Task) -> Option<&'static str> {
    match task.node {
        _ if task.status.state.is_terminal() => None,
        None => task.is_wanted().then_some("waiting"),
        Some(node) if state.is_down(node) => None,
        Some(_) if task.desired > Desired::Running => Some("stopping"),
        Some(_) if object::runs(state, service, task) => Some("ready"),
        Some(_) => Some("starting"),
    }
}

/// A sum that lacks a worker would look like less load, so there is none then.
fn add_sum(text: &mut Exposition, state: &State, service: &Service, measured: &Measured) {
    let sum = measured.of_service(state, service);
    let Some(in_use) = sum.in_use.filter(|_| !sum.lacks_workers) else { return };
    for (metric, value) in [
        (metrics::SERVICE_CPU, cores(&in_use)),
        (metrics::SERVICE_MEMORY, in_use.memory_bytes as f64),
        (metrics::SERVICE_RECEIVE, in_use.receive_rate as f64),
        (metrics::SERVICE_TRANSMIT, in_use.transmit_rate as f64),
        (metrics::SERVICE_READ, in_use.read_rate as f64),
        (metrics::SERVICE_WRITE, in_use.write_rate as f64),
    ] {
        text.add(metric, &[&service.spec.name], value);
    }
}

fn add_node(text: &mut Exposition, state: &State, node: &Node, measured: &Measured) {
    let (capacity, usage) = (node.description.capacity, measured.of(node.id));
    let capacity = (node.state != NodeState::Unknown).then_some(capacity);
    let (machine, disk) = (usage.and_then(|it| it.machine), usage.and_then(|it| it.disk));
    let ratio = |permille: u32| f64::from(permille) / 1000.0;
    for (metric, value) in [
        (metrics::NODE_UP, Some((node.state == NodeState::Ready).into())),
        (metrics::NODE_TASKS, Some(state.usage(node.id).tasks.into())),
        (metrics::NODE_CPU_CAPACITY, capacity.map(|it| it.cpu_nanos as f64 / 1e9)),
        (metrics::NODE_MEMORY_CAPACITY, capacity.map(|it| it.memory_bytes as f64)),
        (metrics::NODE_CPU, machine.as_ref().map(cores)),
        (metrics::NODE_MEMORY, machine.map(|it| it.memory_bytes as f64)),
        (metrics::NODE_CPU_RATIO, machine.and_then(|it| it.cpu_permille).map(ratio)),
        (metrics::NODE_MEMORY_RATIO, machine.and_then(|it| it.memory_permille).map(ratio)),
        (metrics::NODE_DISK_FREE, disk.map(|it| it.free_bytes as f64)),
        (metrics::NODE_DISK_SIZE, disk.map(|it| it.size_bytes as f64)),
    ] {
        value.into_iter().for_each(|value| text.add(metric, &[&node.name], value));
    }
}
