//! A task with its service and spec, and what Docker would say of its container.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use cluster_model::task::StatusReason;
use cluster_pb::types::v1::service_spec::Mode;
use cluster_pb::types::v1::{
    ContainerOptions, ContainerSpec, Node, PortSpec, Service, Task, TaskSpec, port_spec,
};
use cluster_wire::states::{HasState, Observed};

use crate::ids;
use crate::mirror::Objects;

const STACK_LABEL: &str = "com.docker.stack.namespace";

/// A copy that was read after a service's removal has its tasks, but not their specs.
static UNKNOWN: LazyLock<(TaskSpec, ContainerSpec, ContainerOptions)> =
    LazyLock::new(Default::default);

#[derive(Clone, Copy)]
pub struct Container<'a> {
    pub objects: &'a Objects,
    pub task: &'a Task,
    /// None: it was removed.
    pub service: Option<&'a Service>,
    pub task_spec: &'a TaskSpec,
    pub spec: &'a ContainerSpec,
    pub options: &'a ContainerOptions,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum State {
    Created,
    Running,
    Exited,
    /// Lost with its node.
    Dead,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Health {
    Starting,
    Healthy,
    Unhealthy,
}

impl<'a> Container<'a> {
    pub fn of(objects: &'a Objects, task: &'a Task) -> Self {
        let service = objects.services.get(&task.service_id).map(|service| &**service);
        let task_spec = objects.revision(&task.service_id, task.revision).unwrap_or(&UNKNOWN.0);
        let spec = task_spec.container.as_ref().unwrap_or(&UNKNOWN.1);
        let options = spec.options.as_deref().unwrap_or(&UNKNOWN.2);
        Self { objects, task, service, task_spec, spec, options }
    }

    pub fn id(&self) -> String {
        ids::container(&self.task.id)
    }

    pub fn node(&self) -> Option<&'a Node> {
        self.objects.workers.get(&self.task.node_id).map(|node| &**node)
    }

    fn mode(&self) -> Option<Mode> {
        Some(self.service?.spec.as_ref()?.mode())
    }

    pub fn is_of_job(&self) -> bool {
        matches!(self.mode(), Some(Mode::ReplicatedJob | Mode::GlobalJob))
    }

    /// As a swarm counts: jobs from 0, which it leaves out, as it does for a slot of a node.
    pub fn slot(&self) -> Option<u32> {
        let slot = match self.mode() {
            Some(Mode::Global | Mode::GlobalJob) => 0,
            Some(Mode::ReplicatedJob) => self.task.slot.saturating_sub(1),
            None if !self.task.target_node_name.is_empty() => 0,
            _ => self.task.slot,
        };
        Some(slot).filter(|slot| *slot > 0)
    }

    /// False for a task that has not come as far as a container, or has ended without one.
    pub fn exists(&self) -> bool {
        match self.state() {
            State::Created => self.task.is(Observed::Ready),
            State::Running => true,
            State::Exited | State::Dead => self.has_run(),
        }
    }

    /// A task that fails its first health checks has an exit code, but never was `running`.
    fn has_run(&self) -> bool {
        self.task.started_at_ms > 0 || self.task.exit_code.is_some()
    }

    pub fn state(&self) -> State {
        match self.task.typed() {
            // A task stays `starting` until its checks pass.
            Some(Observed::Starting | Observed::Running) => State::Running,
            Some(
                Observed::Complete | Observed::Shutdown | Observed::Failed | Observed::Rejected,
            ) => State::Exited,
            Some(Observed::Lost) => State::Dead,
            _ => State::Created,
        }
    }

    pub fn is_running(&self) -> bool {
        self.state() == State::Running
    }

    /// 0: never. Of a task with checks, when they first passed.
    pub fn started_at_ms(&self) -> u64 {
        match (self.task.started_at_ms, self.state()) {
            (0, State::Running) => self.task.observed_at_ms,
            (0, State::Exited) if self.has_run() => self.task.created_at_ms,
            (at_ms, _) => at_ms,
        }
    }

    /// 0: not yet.
    pub fn finished_at_ms(&self) -> u64 {
        if self.state() > State::Running { self.task.observed_at_ms } else { 0 }
    }

    pub fn health(&self) -> Option<Health> {
        let Task { ready, .. } = self.task;
        let has_check = self.task_spec.health.as_ref().is_some_and(|checks| {
            checks.startup.is_some() || checks.liveness.is_some() || checks.readiness.is_some()
        });
        let ignores_image = self.task_spec.health.as_ref().is_some_and(|it| it.ignore_image);
        let has_check = has_check || !ignores_image && self.image().has_health_check;
        let reason = cluster_wire::conditions::of_task(self.task).reason;
        let fails = matches!(reason, Some(StatusReason::Unhealthy | StatusReason::NotReady));
        match self.task.typed() {
            Some(Observed::Starting) => Some(Health::Starting),
            Some(Observed::Running) if fails => Some(Health::Unhealthy),
            Some(Observed::Running) if has_check && *ready => Some(Health::Healthy),
            Some(Observed::Running) if has_check => Some(Health::Starting),
            _ => None,
        }
    }

    pub fn labels(&self) -> BTreeMap<String, String> {
        let of_service = self.service.and_then(|service| service.spec.as_ref());
        let stack = of_service.and_then(|spec| spec.labels.get_key_value(STACK_LABEL));
        let labels = self.image().labels.iter().chain(stack).chain(&self.spec.labels);
        let of_swarm = [
            ("node.id", self.task.node_id.clone()),
            ("service.id", self.task.service_id.clone()),
            ("service.name", self.task.service_name.clone()),
            ("task", String::new()),
            ("task.id", ids::task(&self.task.id)),
            ("task.name", self.name()),
        ];
        let of_swarm = of_swarm.map(|(key, value)| (format!("com.docker.swarm.{key}"), value));
        labels.map(|(key, value)| (key.clone(), value.clone())).chain(of_swarm).collect()
    }

    /// Those of the mesh lead to the container too, but are not `host`: they are not bound for it alone.
    pub fn ports(&self) -> impl Iterator<Item = &'a PortSpec> + use<'a> {
        let of_mesh = self.service.into_iter().flat_map(|service| &service.ports);
        self.task_spec.host_ports.iter().chain(of_mesh.filter(|port| !port.host))
    }
}

impl State {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Created => "created",
            Self::Running => "running",
            Self::Exited => "exited",
            Self::Dead => "dead",
        }
    }
}

impl Health {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Starting => "starting",
            Self::Healthy => "healthy",
            Self::Unhealthy => "unhealthy",
        }
    }
}

pub fn protocol(port: &PortSpec) -> &'static str {
    if port.protocol() == port_spec::Protocol::Udp { "udp" } else { "tcp" }
}
