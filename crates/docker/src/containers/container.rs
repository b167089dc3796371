//! Derives the properties of a Docker container from a task, its service and its spec.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use cluster_model::task::StatusReason;
use cluster_pb::types::v1::service_spec::Mode;
use cluster_pb::types::v1::{
    ContainerOptions, ContainerSpec, Node, PortSpec, Service, Task, TaskSpec, port_spec,
};
use cluster_wire::states::{HasState, ObservedState};

use crate::ids;
use crate::mirror::ClusterSnapshot;

const STACK_LABEL: &str = "com.docker.stack.namespace";

/// Fallback for missing specs: a snapshot that was loaded after a service's removal has its tasks, but not their specs.
static EMPTY_SPECS: LazyLock<(TaskSpec, ContainerSpec, ContainerOptions)> =
    LazyLock::new(Default::default);

/// A task, viewed as a Docker container.
#[derive(Clone, Copy)]
pub struct TaskContainer<'a> {
    pub objects: &'a ClusterSnapshot,
    pub task: &'a Task,
    /// The task's service, or `None` if the service was removed.
    pub service: Option<&'a Service>,
    pub task_spec: &'a TaskSpec,
    pub spec: &'a ContainerSpec,
    pub options: &'a ContainerOptions,
}

/// The states in lifecycle order, so `state > Running` means that the container has terminated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ContainerState {
    Created,
    Running,
    Exited,
    /// The task was lost together with its node.
    Dead,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HealthStatus {
    Starting,
    Healthy,
    Unhealthy,
}

impl<'a> TaskContainer<'a> {
    pub fn new(objects: &'a ClusterSnapshot, task: &'a Task) -> Self {
        let service = objects.services.get(&task.service_id).map(|service| &**service);
        let task_spec =
            objects.task_spec_at(&task.service_id, task.revision).unwrap_or(&EMPTY_SPECS.0);
        let spec = task_spec.container.as_ref().unwrap_or(&EMPTY_SPECS.1);
        let options = spec.options.as_deref().unwrap_or(&EMPTY_SPECS.2);
        Self { objects, task, service, task_spec, spec, options }
    }

    pub fn id(&self) -> String {
        ids::container_id(&self.task.id)
    }

    pub fn node(&self) -> Option<&'a Node> {
        self.objects.workers.get(&self.task.node_id).map(|node| &**node)
    }

    fn mode(&self) -> Option<Mode> {
        Some(self.service?.spec.as_ref()?.mode())
    }

    pub fn is_job(&self) -> bool {
        matches!(self.mode(), Some(Mode::ReplicatedJob | Mode::GlobalJob))
    }

    /// Returns the slot as Swarm numbers it. Swarm counts the slots of jobs from 0, and omits both slot 0 and the slots
    /// of global tasks.
    pub fn swarm_slot(&self) -> Option<u32> {
        let slot = match self.mode() {
            Some(Mode::Global | Mode::GlobalJob) => 0,
            Some(Mode::ReplicatedJob) => self.task.slot.saturating_sub(1),
            None if !self.task.target_node_name.is_empty() => 0,
            _ => self.task.slot,
        };
        Some(slot).filter(|slot| *slot > 0)
    }

    /// Returns false if the task has not created its container yet, or has terminated without one.
    pub fn exists(&self) -> bool {
        match self.state() {
            ContainerState::Created => self.task.is(ObservedState::Ready),
            ContainerState::Running => true,
            ContainerState::Exited | ContainerState::Dead => self.has_run(),
        }
    }

    /// Whether the container ever started. The exit code is checked too, because a task that fails its initial health
    /// checks never reaches `running`.
    fn has_run(&self) -> bool {
        self.task.started_at_ms > 0 || self.task.exit_code.is_some()
    }

    pub fn state(&self) -> ContainerState {
        match self.task.typed() {
            // A task stays in `starting` until its health checks pass.
            Some(ObservedState::Starting | ObservedState::Running) => ContainerState::Running,
            Some(
                ObservedState::Complete
                | ObservedState::Shutdown
                | ObservedState::Failed
                | ObservedState::Rejected,
            ) => ContainerState::Exited,
            Some(ObservedState::Lost) => ContainerState::Dead,
            _ => ContainerState::Created,
        }
    }

    pub fn is_running(&self) -> bool {
        self.state() == ContainerState::Running
    }

    /// Returns the start time, or 0 if the container never started. With health checks, this is when they first passed.
    pub fn started_at_ms(&self) -> u64 {
        match (self.task.started_at_ms, self.state()) {
            (0, ContainerState::Running) => self.task.observed_at_ms,
            (0, ContainerState::Exited) if self.has_run() => self.task.created_at_ms,
            (at_ms, _) => at_ms,
        }
    }

    /// Returns the exit time, or 0 if the container has not exited.
    pub fn finished_at_ms(&self) -> u64 {
        if self.state() > ContainerState::Running { self.task.observed_at_ms } else { 0 }
    }

    pub fn health(&self) -> Option<HealthStatus> {
        let Task { ready, .. } = self.task;
        let spec_has_check = self.task_spec.health.as_ref().is_some_and(|checks| {
            checks.startup.is_some() || checks.liveness.is_some() || checks.readiness.is_some()
        });
        let ignores_image =
            self.task_spec.health.as_ref().is_some_and(|health| health.ignore_image);
        let has_check = spec_has_check || !ignores_image && self.image_config().has_health_check;
        let reason = cluster_wire::conditions::from_task(self.task).reason;
        let is_failing = matches!(reason, Some(StatusReason::Unhealthy | StatusReason::NotReady));
        match self.task.typed() {
            Some(ObservedState::Starting) => Some(HealthStatus::Starting),
            Some(ObservedState::Running) if is_failing => Some(HealthStatus::Unhealthy),
            Some(ObservedState::Running) if has_check && *ready => Some(HealthStatus::Healthy),
            Some(ObservedState::Running) if has_check => Some(HealthStatus::Starting),
            _ => None,
        }
    }

    pub fn labels(&self) -> BTreeMap<String, String> {
        let service_spec = self.service.and_then(|service| service.spec.as_ref());
        let stack = service_spec.and_then(|spec| spec.labels.get_key_value(STACK_LABEL));
        let labels = self.image_config().labels.iter().chain(stack).chain(&self.spec.labels);
        let swarm_labels = [
            ("node.id", self.task.node_id.clone()),
            ("service.id", self.task.service_id.clone()),
            ("service.name", self.task.service_name.clone()),
            ("task", String::new()),
            ("task.id", ids::reverse_task_id(&self.task.id)),
            ("task.name", self.name()),
        ];
        let swarm_labels =
            swarm_labels.map(|(key, value)| (format!("com.docker.swarm.{key}"), value));
        labels.map(|(key, value)| (key.clone(), value.clone())).chain(swarm_labels).collect()
    }

    /// Returns the ports that are published on the task's own node, and the ports of the routing mesh, which every
    /// worker serves. Mesh ports reach the container too, but their field `host` is false because they are not bound
    /// for this container alone.
    pub fn ports(&self) -> impl Iterator<Item = &'a PortSpec> + use<'a> {
        let mesh_ports = self.service.into_iter().flat_map(|service| &service.ports);
        self.task_spec.host_ports.iter().chain(mesh_ports.filter(|port| !port.host))
    }
}

impl ContainerState {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Created => "created",
            Self::Running => "running",
            Self::Exited => "exited",
            Self::Dead => "dead",
        }
    }
}

impl HealthStatus {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Starting => "starting",
            Self::Healthy => "healthy",
            Self::Unhealthy => "unhealthy",
        }
    }
}

pub fn protocol_name(port: &PortSpec) -> &'static str {
    if port.protocol() == port_spec::Protocol::Udp { "udp" } else { "tcp" }
}
