//! Converts objects of the cluster state to the protobuf messages that users and workers receive. A slot is the stable
//! position of one replica, which successive tasks occupy. A launch is one run of a scheduled job.

use std::net::Ipv4Addr;

use cluster_model::endpoint::ServiceBackend;
use cluster_model::id::NetworkId;
use cluster_model::node::{GenericCapacity, NodeAvailability, NodeDescription};
use cluster_model::service::ServiceEvent;
use cluster_model::spec::{PortSpec, ServiceMode};
use cluster_model::{
    DesiredState, JobRun, Node, ObservedState, Revision, Rollout, Service, State, Task, TaskReason,
};
use cluster_pb::dispatcher::v1 as dispatcher;
use cluster_pb::types::v1 as pb;

use crate::DecodeError;
use crate::ingress::routing_to_pb;
use crate::spec::{
    field_error, ports, resources_from_pb, resources_to_pb, service_spec_to_pb, task_spec_to_pb,
};
use crate::states::{NodeRole, StateName};

/// Maximum number of generic resource kinds on one node.
const MAX_GENERIC_KINDS: usize = 64;
const MINUTE_MS: u64 = 60_000;

/// Task counts of a service, derived from the service, its tasks and their nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TaskCounts {
    /// Number of tasks that are ready and whose node is not down; see [`counts_as_running`].
    pub running: u32,
    pub outdated: u32,
    /// Number of tasks of the current revision that completed successfully.
    pub completed: u32,
    /// Number of slots that a task occupies.
    pub slots: u32,
}

/// Counts the tasks of a service. The cost is linear in the number of its tasks.
pub fn count_tasks(state: &State, service: &Service) -> TaskCounts {
    let mut counts = TaskCounts::default();
    let mut last_slot = None;
    for task in state.tasks_of_service(service.id) {
        // Unless the service is a job, a task counts as completed only if the restart policy does not restart it.
        let completed_without_restart =
            task.reason == TaskReason::Exhausted && task.status.state == ObservedState::Complete;
        let done = task.reason == TaskReason::Completed || completed_without_restart;
        counts.completed += u32::from(done && task.revision == service.revision);
        if task.fills_slot() {
            // Two tasks of a slot may run side by side during an update.
            counts.slots += u32::from(last_slot.replace(task.slot) != Some(task.slot));
            counts.running += u32::from(counts_as_running(state, service, task));
            counts.outdated += u32::from(state.is_outdated(service, task));
        }
    }
    counts
}

/// Converts a service to protobuf, and counts its tasks to do so.
pub fn service(state: &State, service: &Service) -> pb::Service {
    service_with_counts(state, service, count_tasks(state, service))
}

/// Converts a service whose tasks have already been counted.
pub fn service_with_counts(state: &State, service: &Service, counts: TaskCounts) -> pb::Service {
    let mode = service.spec.mode;
    let TaskCounts { running, outdated, completed, .. } = counts;
    let desired = desired_task_count(state, service, counts);
    let addresses = state.addresses_of_service(service);
    let addresses: Vec<_> =
        addresses.map(|(id, address, _)| network_address((id, address))).collect();
    let mut spec = service_spec_to_pb(&service.spec);
    if let Some(status) = &service.follow {
        status.write_to(&mut spec.labels);
    }
    pb::Service {
        id: service.id.to_string(),
        version: service.version,
        created_at_ms: service.created_at_ms,
        updated_at_ms: service.updated_at_ms,
        spec: Some(spec),
        revision: service.revision,
        ports: ports(service),
        running,
        desired,
        outdated,
        rollout: service
            .rollout
            .as_ref()
            .map(|current| rollout(current, service.rollout_message())),
        previous: service.previous.unwrap_or(0),
        follow_checked_at_ms: service.follow.as_ref().map_or(0, |status| status.checked_at_ms),
        completed,
        run: mode.is_job().then(|| job_run_to_pb(service.run)),
        parent_id: service.parent.map(|id| id.to_string()).unwrap_or_default(),
        // Only the planner evaluates cron schedules.
        next_launch_ms: 0,
        // `last_launch_ms` holds either the time of the last launch or the time from which the schedule applies.
        // Launches are scheduled at whole minutes, so any other value is reported as "no launch yet".
        last_launch_ms: match service.spec.job.schedule {
            Some(_) if service.last_launch_ms.is_multiple_of(MINUTE_MS) => service.last_launch_ms,
            _ => 0,
        },
        events: service.events.iter().map(event).collect(),
        address: addresses.first().map(|first| first.address.clone()).unwrap_or_default(),
        addresses,
        routing: service.routed.as_ref().map(|routed| routing_to_pb(&routed.routing)),
        has_hook: service.routed.as_ref().is_some_and(|routed| routed.hook_digest.is_some()),
    }
}

/// Returns the number of tasks that should be running or, for a job, should complete.
pub fn desired_task_count(state: &State, service: &Service, counts: TaskCounts) -> u32 {
    match service.mode() {
        ServiceMode::Replicated { replicas } => replicas,
        ServiceMode::ReplicatedJob { completions, .. } => completions,
        ServiceMode::Global => counts.slots.max(count_eligible_nodes(state, service)),
        ServiceMode::GlobalJob => {
            (counts.slots + counts.completed).max(count_eligible_nodes(state, service))
        }
    }
}

/// Returns the number of nodes that are eligible for a task of a global service or job.
fn count_eligible_nodes(state: &State, service: &Service) -> u32 {
    let Some(spec) = service.task_spec(service.revision) else { return 0 };
    let is_eligible = |node: &&Node| node.accepts_tasks() && spec.placement.allows_node(node);
    u32::try_from(state.nodes().filter(is_eligible).count()).unwrap_or(u32::MAX)
}

/// Returns whether the task is ready and its node is not down. A job's task only has to be running, because it receives
/// no connections.
pub fn counts_as_running(state: &State, service: &Service, task: &Task) -> bool {
    let is_active = if service.spec.mode.is_job() {
        task.is_up()
    } else {
        task.is_serving() && !state.awaits_restore(task)
    };
    is_active && task.node.is_some_and(|node| !state.is_node_down(node))
}

pub fn event(event: &ServiceEvent) -> pb::Event {
    pb::Event { at_ms: event.at_ms, text: event.text.to_string() }
}

fn rollout(rollout: &Rollout, message: &str) -> pb::Rollout {
    pb::Rollout {
        kind: rollout.kind.name().to_owned(),
        state: rollout.state.name().to_owned(),
        from: rollout.from,
        to: rollout.to,
        started_at_ms: rollout.started_at_ms,
        since_ms: rollout.since_ms,
        total: rollout.total,
        failures: rollout.failures,
        done: rollout.done,
        promoted: rollout.promoted,
        message: message.to_owned(),
    }
}

fn job_run_to_pb(run: JobRun) -> pb::JobRun {
    pb::JobRun {
        started_at_ms: run.started_at_ms,
        finished_at_ms: run.finished_at_ms,
        outcome: run.outcome.name().to_owned(),
    }
}

/// Returns the retained revisions of a service, newest first.
pub fn revisions_to_pb(state: &State, service: &Service) -> Vec<pb::Revision> {
    let task_count = |number: u32| {
        let tasks = state.tasks_of_service(service.id);
        let count = tasks.filter(|task| task.fills_slot() && task.revision == number).count();
        u32::try_from(count).unwrap_or(u32::MAX)
    };
    let revision = |(number, revision): (&u32, &Revision)| pb::Revision {
        number: *number,
        created_at_ms: revision.created_at_ms,
        task: Some(task_spec_to_pb(&revision.task)),
        current: *number == service.revision,
        previous: Some(*number) == service.previous,
        tasks: task_count(*number),
        value_revisions: Default::default(),
    };
    service.revisions.iter().rev().map(revision).collect()
}

pub fn ports(service: &Service) -> Vec<pb::PortSpec> {
    service.ports.iter().map(|port| ports::to_pb(*port, false)).collect()
}

pub fn task(state: &State, task: &Task) -> pb::Task {
    let service = state.service(task.service);
    let spec = service.and_then(|service| service.task_spec(task.revision));
    let node = task.node.and_then(|id| state.node(id));
    let text = |text: &Option<std::sync::Arc<str>>| text.as_deref().unwrap_or("").to_owned();
    let addresses: Vec<_> = state.addresses_of_task(task).map(network_address).collect();
    let details = &task.status.details;
    // Once a task has exited, its message only serves to decide whether a rollout may continue, so the message is
    // hidden from users.
    let message = if details.exit_code.is_some() { String::new() } else { text(&details.message) };
    let error = text(&details.error);
    pb::Task {
        conditions: crate::conditions::to_pb(&details.conditions, &message, &error),
        id: task.id.to_string(),
        service_id: task.service.to_string(),
        service_name: service.map(|service| service.spec.name.clone()).unwrap_or_default(),
        slot: task.slot,
        revision: task.revision,
        version: task.version,
        created_at_ms: task.created_at_ms,
        node_id: task.node.map(|id| id.to_string()).unwrap_or_default(),
        node_name: node.map(|node| node.name.clone()).unwrap_or_default(),
        desired_state: task.desired.to_string(),
        observed_state: task.status.state.to_string(),
        observed_at_ms: task.status.at_ms,
        message,
        error,
        reason: task.reason.to_string(),
        restarts_exhausted: Some(task.reason == TaskReason::Exhausted),
        exit_code: task.status.details.exit_code,
        oom: task.status.oom,
        started_at_ms: task.status.started_at_ms,
        restarts: task.restarts,
        not_before_ms: task.extras.not_before_ms,
        image: spec.map(|spec| spec.container.image.clone()).unwrap_or_default(),
        ready: task.status.ready && !state.awaits_restore(task),
        // The id of the older task in the same slot, which still runs while this task starts.
        beside: task.extras.overlaps_with.map(|id| id.to_string()).unwrap_or_default(),
        crash_loop: task.reason == TaskReason::Restart
            && task.restarts > 1
            && task.desired == DesiredState::Ready,
        target_node_name: task
            .extras
            .pinned_node
            .and_then(|id| state.node(id))
            .map(|node| node.name.clone())
            .unwrap_or_default(),
        address: addresses.first().map(|first| first.address.clone()).unwrap_or_default(),
        addresses,
    }
}

fn network_address((network, address): (NetworkId, Ipv4Addr)) -> pb::NetworkAddress {
    pb::NetworkAddress { network_id: network.to_string(), address: address.to_string() }
}

pub fn node(state: &State, node: &Node) -> pb::Node {
    let usage = state.node_usage(node.id);
    pb::Node {
        id: node.id.to_string(),
        version: node.version,
        name: node.name.clone(),
        created_at_ms: node.created_at_ms,
        availability: node.spec.availability.name().to_owned(),
        labels: node.spec.labels.clone(),
        state: node.state.name().to_owned(),
        message: node.message.to_string(),
        state_since_ms: node.state_since_ms,
        description: Some(description_to_pb(&node.description)),
        reserved: Some(resources_to_pb(usage.reserved)),
        tasks: usage.tasks,
        role: NodeRole::Worker.name().to_owned(),
        manager_status: String::new(),
        drain_deadline_ms: match node.spec.availability {
            NodeAvailability::Drain => node.spec.drain.deadline_at_ms.unwrap_or(0),
            _ => 0,
        },
        // Only the planner knows which tasks block a drain.
        drain_waits: Vec::new(),
        // It depends on the time, and only `GetNode` reports it.
        pause_allowance_ms: 0,
        public_addresses: node.public_addresses().iter().map(ToString::to_string).collect(),
        needs_reboot: node.host.needs_reboot,
        serves_routes: state.serves_routes(node) && !state.ingress_errors().contains_key(&node.id),
    }
}

pub fn availability_from_str(text: &str) -> Result<NodeAvailability, DecodeError> {
    NodeAvailability::from_name(text)
        .ok_or_else(|| field_error("availability", "is unknown; use active, pause or drain"))
}

pub fn description_to_pb(description: &NodeDescription) -> pb::NodeDescription {
    pb::NodeDescription {
        address: description.address.clone(),
        mesh_port: description.mesh_port.into(),
        os: description.os.clone(),
        arch: description.arch.clone(),
        boot: description.boot,
        capacity: Some(resources_to_pb(description.capacity)),
        labels: description
            .labels
            .iter()
            .map(|(name, value)| (name.clone(), value.clone()))
            .collect(),
        agent_version: description.agent_version.clone(),
        runtime: description.runtime.clone(),
        notices: description.notices.clone(),
        healthy: description.healthy,
        generic: description.generic.iter().map(generic_to_pb).collect(),
        runtimes: Some(&description.worker.runtimes)
            .filter(|runtimes| **runtimes != Default::default())
            .map(crate::runtimes::to_pb),
    }
}

fn generic_to_pb((kind, generic): (&String, &GenericCapacity)) -> pb::GenericResource {
    let (count, names) = match generic {
        GenericCapacity::Count(count) => (*count, Vec::new()),
        GenericCapacity::Named(names) => (0, names.clone()),
    };
    pb::GenericResource { kind: kind.clone(), count, names }
}

fn generic_from_pb(pb: pb::GenericResource) -> (String, GenericCapacity) {
    let generic = if pb.names.is_empty() {
        GenericCapacity::Count(pb.count)
    } else {
        GenericCapacity::Named(pb.names)
    };
    (pb.kind, generic)
}

pub fn description_from_pb(pb: pb::NodeDescription) -> Result<NodeDescription, DecodeError> {
    let mesh_port = u16::try_from(pb.mesh_port).map_err(|_| {
        field_error("description.mesh_port", format!("{} is not a port", pb.mesh_port))
    })?;
    if pb.address.parse::<std::net::IpAddr>().is_err() {
        return Err(field_error("description.address", "is not an IP address"));
    }
    cluster_model::validate::labels("description.labels", pb.labels.iter())
        .map_err(|invalid| field_error(invalid.field, invalid.problem))?;
    Ok(NodeDescription {
        worker: Default::default(),
        address: pb.address,
        mesh_port,
        os: pb.os,
        arch: pb.arch,
        boot: pb.boot,
        capacity: resources_from_pb(pb.capacity),
        labels: pb.labels,
        agent_version: pb.agent_version,
        runtime: pb.runtime,
        notices: pb.notices.into_iter().take(16).collect(),
        healthy: pb.healthy,
        generic: pb.generic.into_iter().take(MAX_GENERIC_KINDS).map(generic_from_pb).collect(),
    })
}

/// Encodes a service's ports, without its backends.
pub fn service_ports_to_pb(service: &Service) -> dispatcher::ServiceEndpoints {
    dispatcher::ServiceEndpoints {
        service_id: service.id.to_string(),
        service_name: service.spec.name.clone(),
        route_ports: service.route_ports().into_iter().map(u32::from).collect(),
        ..endpoints_with_ports(&service.ports)
    }
}

/// Returns endpoints that have only the ports set. Ports with default options go into `ports`, which every worker
/// supports, and all others into `newer_ports`.
fn endpoints_with_ports(specs: &[PortSpec]) -> dispatcher::ServiceEndpoints {
    let (basic, newer): (Vec<PortSpec>, Vec<PortSpec>) =
        specs.iter().partition(|port| port.has_default_options());
    let to_pb =
        |specs: Vec<PortSpec>| specs.into_iter().map(|port| ports::to_pb(port, false)).collect();
    dispatcher::ServiceEndpoints {
        ports: to_pb(basic),
        newer_ports: to_pb(newer),
        ..dispatcher::ServiceEndpoints::default()
    }
}

pub fn backend_to_pb(backend: &ServiceBackend) -> dispatcher::Backend {
    dispatcher::Backend {
        task_id: backend.task.to_string(),
        node_id: backend.node.to_string(),
        address: backend.address.clone(),
        mesh_port: backend.mesh_port.into(),
    }
}
