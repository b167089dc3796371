//! Specs: the configuration that users request. A spec is stored as it was sent, and the system never rewrites it.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::version::ClusterVersion;

pub mod health;
pub mod job;
pub mod options;
pub mod placement;
pub mod ports;
pub mod rollout;

pub use health::{HealthSpec, Probe, ProbeAction};
pub use job::{JobPolicy, JobSchedule, OverlapPolicy};
pub use options::{
    AttachmentSpec, ContainerOptions, DockerSocket, EndpointMode, ExtraHost, HealthCheckOverrides,
    LogOptions, TmpfsSpec, Ulimit, VolumeMount,
};
pub use placement::{Affinity, AffinityTarget, Placement, PlacementStrategy};
pub use ports::{NodePort, PortSpec, SourceMode, TransportProtocol};
pub use rollout::{CountOrPercent, FailureAction, StopFirstCause, UpdateOrder, UpdatePolicy};

/// A container with this label waits until a user attaches. It then runs its command with that user's stdin, stdout and
/// stderr, and exits when the command exits. This is a label instead of a field, so that managers of every release
/// preserve it.
pub const ATTACHED_LABEL: &str = "cluster.attended";

/// A container with this label keeps its stdin open without receiving input, like Docker's `stdin_open`. Older workers
/// ignore the label.
pub const OPEN_STDIN_LABEL: &str = "cluster.open-stdin";

/// This label widens the access that a service has through its Docker socket, from discovery to `view` or `manage`.
/// Service labels are outside the task spec and its revisions, so changing the access replaces no task, and a rollback
/// cannot restore revoked access.
pub const DOCKER_API_LABEL: &str = "cluster.docker-api";
/// The values of [`DOCKER_API_LABEL`], from the least to the most privileged.
pub const DOCKER_API_SCOPES: [&str; 3] = ["discover", "view", "manage"];

/// The label that names the stack of an object.
pub const STACK_NAME_LABEL: &str = "com.docker.stack.namespace";
/// Docker's API records in this service label where the spec that a client sent differs from the stored spec.
pub const DOCKER_AS_SENT_LABEL: &str = "cluster.docker-as-sent";
/// Docker's API records in this service label which fields outside the task spec its last update changed.
pub const DOCKER_PREVIOUS_LABEL: &str = "cluster.docker-previous";

/// Returns the stack to which an object with these labels belongs.
pub fn stack_label(labels: &BTreeMap<String, String>) -> Option<&str> {
    labels.get(STACK_NAME_LABEL).map(String::as_str)
}

/// The priority of a service that does not specify one.
pub const PRIORITY_DEFAULT: u8 = 50;

/// The user's specification of a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ServiceSpec {
    pub name: String,
    pub labels: BTreeMap<String, String>,
    pub mode: ServiceMode,
    pub task: TaskSpec,
    /// Ports that are published on every worker and load-balanced across the service's tasks.
    #[serde(with = "crate::legacy::ports")]
    pub ports: Vec<PortSpec>,
    /// The policy for rolling out a new revision.
    pub update: UpdatePolicy,
    /// The policy for rollbacks. Its failure action is never `Rollback`.
    pub rollback: UpdatePolicy,
    /// The policy for tasks whose node is unreachable.
    pub disconnect: DisconnectPolicy,
    /// A value from 0 to 100. A pending task may preempt tasks whose priority is at least 10 lower.
    pub priority: u8,
    /// Maximum number of slots that may lack a healthy task because of a drain, eviction or preemption.
    pub max_unavailable: CountOrPercent,
    /// Settings that apply only to jobs.
    pub job: JobPolicy,
}

impl Default for ServiceSpec {
    /// Returns a spec with one replica, no image, and the default of every policy.
    fn default() -> Self {
        Self {
            name: String::new(),
            labels: BTreeMap::new(),
            mode: ServiceMode::Replicated { replicas: 1 },
            task: TaskSpec::default(),
            ports: Vec::new(),
            update: UpdatePolicy::default(),
            rollback: UpdatePolicy::default(),
            disconnect: DisconnectPolicy::default(),
            priority: PRIORITY_DEFAULT,
            max_unavailable: CountOrPercent::Count(1),
            job: JobPolicy::default(),
        }
    }
}

/// The mode of a service, which determines its slots.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ServiceMode {
    /// One slot for each replica, numbered from 1. A scale-down may leave gaps.
    Replicated { replicas: u32 },
    /// One slot for each node that is active and meets the constraints.
    Global,
    /// Runs to completion in `completions` slots, at most `max_concurrent` (0: all) at once.
    ReplicatedJob { completions: u32, max_concurrent: u32 },
    /// Runs to completion once on each node that is active and meets the constraints.
    GlobalJob,
}

impl ServiceMode {
    /// Whether tasks run to completion.
    pub fn is_job(self) -> bool {
        matches!(self, ServiceMode::ReplicatedJob { .. } | ServiceMode::GlobalJob)
    }

    /// Whether there is one slot for each node.
    pub fn is_global(self) -> bool {
        matches!(self, ServiceMode::Global | ServiceMode::GlobalJob)
    }
}

impl ServiceSpec {
    /// Returns the stack that the service belongs to.
    pub fn stack_name(&self) -> Option<&str> {
        stack_label(&self.labels)
    }

    /// Returns the desired number of slots, or the number of completions of a job. Returns 0 for global modes, where
    /// the number depends on the nodes.
    pub fn replicas(&self) -> u32 {
        match self.mode {
            ServiceMode::Replicated { replicas } => replicas,
            ServiceMode::ReplicatedJob { completions, .. } => completions,
            ServiceMode::Global | ServiceMode::GlobalJob => 0,
        }
    }
}

/// The policy for the tasks of a node whose heartbeat lease has expired.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum DisconnectPolicy {
    /// The tasks are marked lost, and replacements start on other nodes immediately.
    #[default]
    Replace,
    /// The tasks are not replaced until the node returns or an operator removes it, so two instances never run at once.
    Wait,
    /// The worker stops the tasks itself after `after_ms` without contact to a manager. Replacements start on other
    /// nodes once that timeout has certainly expired.
    StopAfter { after_ms: u64 },
}

/// The template for all tasks of a service. Changing it creates a new revision.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TaskSpec {
    #[serde(with = "crate::legacy::container")]
    pub container: ContainerSpec,
    pub limits: Resources,
    pub reservations: Resources,
    pub restart: RestartPolicy,
    pub placement: Placement,
    /// A counter that users increment to replace every task without any other change.
    pub force_update: u64,
    /// Reserved amounts of generic resources by kind.
    pub generic: BTreeMap<String, u64>,
    /// Ports that are bound only on the task's own node. `published` is never 0.
    #[serde(with = "crate::legacy::ports")]
    pub host_ports: Vec<PortSpec>,
    pub health: HealthSpec,
    /// The time that open connections get to finish, between the task's removal from load balancing and its stop
    /// signal.
    pub drain_timeout_ms: u64,
    /// The cluster version that introduced the newest field that this spec uses, if that is later than 0.3.0. Admission
    /// derives it from the fields' `since` option in the protobuf definitions. Older managers and workers never receive
    /// such a spec.
    #[serde(
        default,
        skip_serializing_if = "Option::is_none",
        serialize_with = "crate::format::since::serialize_min_version",
        deserialize_with = "crate::format::since::deserialize_field"
    )]
    pub min_version: Option<ClusterVersion>,
}

impl TaskSpec {
    /// Returns the oldest worker version that runs a task exactly as this spec demands. Older workers ignore unknown
    /// fields.
    pub fn min_worker_version(&self) -> ClusterVersion {
        let version = crate::legacy::requirements::worker_version(self);
        // An earlier worker would not limit the task of a branch.
        let is_branch = self.container.labels.contains_key(crate::branch::CONTAINER_LABEL.0);
        version
            .max(if is_branch { ClusterVersion::V0_5 } else { version })
            .max(self.min_version.unwrap_or_default())
    }

    /// Whether both specs are equal apart from their placement.
    pub fn eq_ignoring_placement(&self, other: &TaskSpec) -> bool {
        let Self {
            container,
            limits,
            reservations,
            restart,
            placement: _,
            force_update,
            generic,
            host_ports,
            health,
            drain_timeout_ms,
            min_version: _,
        } = self;
        container == &other.container
            && limits == &other.limits
            && reservations == &other.reservations
            && restart == &other.restart
            && force_update == &other.force_update
            && generic == &other.generic
            && host_ports == &other.host_ports
            && health == &other.health
            && drain_timeout_ms == &other.drain_timeout_ms
    }
}

/// The container's process and its environment. New fields belong in [`ContainerOptions`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ContainerSpec {
    /// Image reference as the user wrote it.
    pub image: String,
    /// Replaces the image's entrypoint when not empty.
    pub entrypoint: Vec<String>,
    /// Replaces the image's command when not empty.
    pub args: Vec<String>,
    /// `KEY=VALUE` pairs, in the user's order.
    pub env: Vec<(String, String)>,
    pub workdir: Option<String>,
    /// `user`, `uid`, `user:group` or `uid:gid`.
    pub user: Option<String>,
    pub hostname: Option<String>,
    pub mounts: Vec<Mount>,
    pub read_only: bool,
    /// The signal that stops the container. If it is not set, the image's stop signal is used, or else SIGTERM.
    pub stop_signal: Option<String>,
    /// The time between the stop signal and SIGKILL.
    pub stop_grace_period_ms: u64,
    /// The labels of the container.
    pub labels: BTreeMap<String, String>,
    #[serde(default, skip_serializing_if = "ContainerOptions::is_empty")]
    pub options: ContainerOptions,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Mount {
    pub kind: MountKind,
    /// Absolute path inside the container.
    pub target: String,
    pub read_only: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MountKind {
    /// A path on the node, which must already exist.
    Bind { source: String },
    /// A named directory in the node's data directory, which is created on first use.
    Volume { name: String },
    /// An in-memory file system that is lost when the task ends. A size of 0 means the kernel's default.
    Tmpfs { size_bytes: u64 },
}

/// Amounts of CPU and memory. 0 means no reservation or no limit, depending on the context.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Resources {
    /// Billionths of one core.
    pub cpu_nanos: u64,
    pub memory_bytes: u64,
}

/// The restart policy for tasks that exit by themselves. It does not apply to tasks that are lost with their node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RestartPolicy {
    pub condition: RestartCondition,
    /// A fixed delay before each restart. `None` means exponential back-off.
    pub delay_ms: Option<u64>,
    /// Maximum number of restarts of one slot under one revision. `None` means no limit.
    pub max_attempts: Option<u32>,
    /// Only restarts within this window count against `max_attempts`. With `None`, all restarts count.
    pub window_ms: Option<u64>,
    /// Maximum delay of the exponential back-off. `None` means 60 s.
    pub max_delay_ms: Option<u64>,
}

impl Default for RestartPolicy {
    fn default() -> Self {
        Self {
            condition: RestartCondition::Any,
            delay_ms: None,
            max_attempts: None,
            window_ms: None,
            max_delay_ms: None,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RestartCondition {
    None,
    OnFailure,
    Any,
}
