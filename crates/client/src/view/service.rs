//! JSON views of a service and its spec.

use std::collections::BTreeMap;

use cluster_model::spec::ContainerOptions;
use cluster_pb::types::v1 as pb;
use cluster_pb::types::v1::port_spec::{Protocol, Source};
use cluster_wire::spec::container_options_from_pb;
use serde::Serialize;

use super::{
    AffinityView, DisconnectView, EventView, HealthView, RolloutView, RouteView, RunView,
    ScalingView, ScheduleView, UpdateView,
};

#[derive(Debug, Serialize)]
pub struct ServiceView {
    pub id: String,
    pub name: String,
    /// `replicated`, `global`, `replicated-job` or `global-job`
    pub mode: &'static str,
    /// The requested number of replicas, or of completions for a replicated job. It is 0 for global modes.
    pub replicas: u32,
    /// The desired number of tasks. In global modes, this is one for each eligible node.
    pub desired: u32,
    pub running: u32,
    /// For a job, the number of slots (replica positions) that completed in the current run. For any other service, the
    /// number of slots whose task completed and is not restarted.
    pub completed: u32,
    /// Number of tasks that still run an older revision.
    pub outdated: u32,
    pub image: String,
    pub ports: Vec<PortView>,
    pub routes: Vec<RouteView>,
    /// The autoscaling settings, or null if `replicas` determines the number of tasks.
    pub scaling: Option<ScalingView>,
    /// Whether the service has a deploy hook, a URL that triggers a deployment.
    pub has_hook: bool,
    /// The address to which the service's name resolves in the cluster's network; empty until one is assigned.
    pub address: String,
    pub revision: u32,
    /// The default target of a rollback, or null if there is none.
    pub previous_revision: Option<u32>,
    pub version: u64,
    pub created_at_ms: u64,
    pub updated_at_ms: u64,
    /// The latest update or rollback; null before the first one.
    pub rollout: Option<RolloutView>,
    /// The current run; set only for jobs.
    pub run: Option<RunView>,
    /// Id of the scheduled service that launched this job; empty for all other services.
    pub parent_id: String,
    /// For a scheduled job, the time of its next launch. `last_launch_ms` is the time of the previous launch.
    pub next_launch_ms: Option<u64>,
    pub last_launch_ms: Option<u64>,
    /// The service's events, oldest first.
    pub events: Vec<EventView>,
    pub spec: SpecView,
}

#[derive(Debug, Serialize)]
pub struct SpecView {
    pub labels: BTreeMap<String, String>,
    pub max_concurrent: u32,
    pub update: UpdateView,
    pub rollback: UpdateView,
    pub disconnect: DisconnectView,
    pub priority: u32,
    /// Number or percentage of slots that a drain or preemption may leave without a healthy task.
    pub max_unavailable: String,
    pub schedule: Option<ScheduleView>,
    pub ttl_after_finished_ms: Option<u64>,
    pub max_run_duration_ms: Option<u64>,
    #[serde(flatten)]
    pub task: TaskSpecView,
}

/// The task template: the fields of a spec that make up a revision.
#[derive(Debug, Serialize)]
pub struct TaskSpecView {
    pub container: ContainerView,
    pub limits: ResourcesView,
    pub reservations: ResourcesView,
    pub restart: RestartView,
    pub constraints: Vec<String>,
    /// Keys such as `node.labels.rack` over whose values the tasks are spread, the most important first.
    pub spread_over: Vec<String>,
    /// Maximum number of tasks on one node; 0 means no limit.
    pub max_per_node: u32,
    /// `spread` or `bin-pack`; empty for the cluster's default.
    pub strategy: String,
    pub affinities: Vec<AffinityView>,
    /// Reserved amounts of generic resources, such as GPUs, by kind.
    pub generic: BTreeMap<String, u64>,
    pub host_ports: Vec<PortView>,
    pub health: HealthView,
    pub drain_timeout_ms: u64,
    /// A counter that is incremented to force the replacement of all tasks, even if nothing else changed.
    pub force_update: u64,
}

#[derive(Debug, Serialize)]
pub struct ContainerView {
    pub image: String,
    pub entrypoint: Vec<String>,
    pub args: Vec<String>,
    pub env: Vec<String>,
    pub workdir: Option<String>,
    pub user: Option<String>,
    pub hostname: Option<String>,
    pub mounts: Vec<MountView>,
    pub read_only: bool,
    pub stop_signal: Option<String>,
    pub stop_grace_period_ms: u64,
    pub labels: BTreeMap<String, String>,
    /// The container options. Only options that were set are included.
    pub options: ContainerOptions,
}

#[derive(Debug, Serialize)]
pub struct MountView {
    #[serde(rename = "type")]
    pub kind: &'static str,
    pub source: String,
    pub target: String,
    pub read_only: bool,
    pub size_bytes: u64,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub subpath: String,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub no_copy: bool,
}

#[derive(Debug, Serialize)]
pub struct RestartView {
    pub condition: &'static str,
    /// Fixed delay before a restart, or null for exponential back-off.
    pub delay_ms: Option<u64>,
    /// Null if the number of attempts is unlimited.
    pub max_attempts: Option<u32>,
    /// The window in which attempts are counted, or null if all attempts count.
    pub window_ms: Option<u64>,
    /// Maximum delay of the back-off.
    pub max_delay_ms: u64,
}

#[derive(Debug, Default, PartialEq, Eq, Serialize)]
pub struct ResourcesView {
    pub cpu_nanos: u64,
    pub memory_bytes: u64,
}

#[derive(Debug, PartialEq, Eq, Serialize)]
pub struct PortView {
    pub published: u32,
    pub target: u32,
    pub protocol: &'static str,
    /// `ingress` (every worker) or `host` (the task's own node)
    pub mode: &'static str,
    /// The source address that tasks see: `visitor` (the client's own), `node`, `proxy-v1` or `proxy-v2`.
    pub source: &'static str,
}

impl From<&pb::PortSpec> for PortView {
    fn from(port: &pb::PortSpec) -> Self {
        Self {
            published: port.published,
            target: port.target,
            protocol: match port.protocol() {
                Protocol::Unspecified | Protocol::Tcp => "tcp",
                Protocol::Udp => "udp",
            },
            mode: if port.host { "host" } else { "ingress" },
            source: match port.source() {
                Source::Unspecified | Source::Visitor => "visitor",
                Source::Node => "node",
                Source::ProxyV1 => "proxy-v1",
                Source::ProxyV2 => "proxy-v2",
            },
        }
    }
}

impl From<pb::Service> for ServiceView {
    fn from(service: pb::Service) -> Self {
        let spec = service.spec.unwrap_or_default();
        let container = spec.task.as_ref().and_then(|task| task.container.as_ref());
        let host_ports = spec.task.as_ref().map(|task| task.host_ports.as_slice());
        let routing = service.routing.unwrap_or_default();
        let optional_timestamp = |ms: u64| (ms != 0).then_some(ms);
        Self {
            id: service.id,
            name: spec.name.clone(),
            mode: mode_name(&spec),
            replicas: spec.replicas,
            desired: service.desired,
            running: service.running,
            completed: service.completed,
            outdated: service.outdated,
            image: container.map(|container| container.image.clone()).unwrap_or_default(),
            ports: service
                .ports
                .iter()
                .chain(host_ports.unwrap_or_default())
                .map(PortView::from)
                .collect(),
            routes: routing.routes.into_iter().map(RouteView::from).collect(),
            scaling: routing.scaling.map(ScalingView::from),
            has_hook: service.has_hook,
            address: service.address,
            revision: service.revision,
            previous_revision: (service.previous != 0).then_some(service.previous),
            version: service.version,
            created_at_ms: service.created_at_ms,
            updated_at_ms: service.updated_at_ms,
            rollout: service.rollout.map(RolloutView::from),
            run: service.run.map(RunView::from),
            parent_id: service.parent_id,
            next_launch_ms: optional_timestamp(service.next_launch_ms),
            last_launch_ms: optional_timestamp(service.last_launch_ms),
            events: service.events.into_iter().map(EventView::from).collect(),
            spec: spec.into(),
        }
    }
}

/// Returns the name of the mode, as `--mode` accepts it.
fn mode_name(spec: &pb::ServiceSpec) -> &'static str {
    use pb::service_spec::Mode;
    match spec.mode() {
        Mode::Replicated | Mode::Unspecified => "replicated",
        Mode::Global => "global",
        Mode::ReplicatedJob => "replicated-job",
        Mode::GlobalJob => "global-job",
    }
}

impl From<pb::ServiceSpec> for SpecView {
    fn from(spec: pb::ServiceSpec) -> Self {
        let job = spec.job.unwrap_or_default();
        Self {
            labels: spec.labels,
            max_concurrent: spec.max_concurrent,
            update: spec.update.unwrap_or_default().into(),
            rollback: spec.rollback.unwrap_or_default().into(),
            disconnect: spec.disconnect.unwrap_or_default().into(),
            priority: spec.priority.unwrap_or(cluster_model::spec::PRIORITY_DEFAULT.into()),
            max_unavailable: match spec.max_unavailable.as_str() {
                "" => "1".to_owned(),
                amount => amount.to_owned(),
            },
            schedule: job.schedule.map(ScheduleView::from),
            ttl_after_finished_ms: job.ttl_after_finished_ms,
            max_run_duration_ms: job.max_run_duration_ms,
            task: spec.task.unwrap_or_default().into(),
        }
    }
}

impl From<pb::TaskSpec> for TaskSpecView {
    fn from(task: pb::TaskSpec) -> Self {
        Self {
            container: task.container.unwrap_or_default().into(),
            limits: task.limits.unwrap_or_default().into(),
            reservations: task.reservations.unwrap_or_default().into(),
            restart: task.restart.unwrap_or_default().into(),
            constraints: task.constraints,
            spread_over: task.spread_over,
            max_per_node: task.max_per_node,
            strategy: task.strategy,
            affinities: task.affinities.into_iter().map(AffinityView::from).collect(),
            generic: task.generic,
            host_ports: task.host_ports.iter().map(PortView::from).collect(),
            health: task.health.unwrap_or_default().into(),
            drain_timeout_ms: task.drain_timeout_ms,
            force_update: task.force_update,
        }
    }
}

impl From<pb::ContainerSpec> for ContainerView {
    fn from(container: pb::ContainerSpec) -> Self {
        Self {
            image: container.image,
            entrypoint: container.entrypoint,
            args: container.args,
            env: container.env,
            workdir: container.workdir,
            user: container.user,
            hostname: container.hostname,
            mounts: container.mounts.into_iter().map(MountView::from).collect(),
            read_only: container.read_only,
            stop_signal: container.stop_signal,
            stop_grace_period_ms: container
                .stop_grace_period_ms
                .unwrap_or(cluster_wire::spec::DEFAULT_STOP_GRACE_PERIOD_MS),
            labels: container.labels,
            // If a newer manager sent a value that this release cannot decode, the default options are shown.
            options: container_options_from_pb(*container.options.unwrap_or_default())
                .unwrap_or_default(),
        }
    }
}

impl From<pb::Mount> for MountView {
    fn from(mount: pb::Mount) -> Self {
        let kind = match mount.kind() {
            pb::mount::Kind::Bind => "bind",
            pb::mount::Kind::Volume => "volume",
            pb::mount::Kind::Tmpfs => "tmpfs",
            pb::mount::Kind::Unspecified => "unknown",
        };
        Self {
            kind,
            source: mount.source,
            target: mount.target,
            read_only: mount.read_only,
            size_bytes: mount.size_bytes,
            subpath: mount.subpath,
            no_copy: mount.no_copy,
        }
    }
}

impl From<pb::RestartPolicy> for RestartView {
    fn from(policy: pb::RestartPolicy) -> Self {
        use pb::restart_policy::Condition;
        let condition = match policy.condition() {
            Condition::None => "none",
            Condition::OnFailure => "on-failure",
            Condition::Any | Condition::Unspecified => "any",
        };
        Self {
            condition,
            delay_ms: policy.delay_ms,
            max_attempts: policy.max_attempts,
            window_ms: policy.window_ms,
            max_delay_ms: policy.max_delay_ms.unwrap_or(60_000),
        }
    }
}

impl From<pb::Resources> for ResourcesView {
    fn from(resources: pb::Resources) -> Self {
        Self { cpu_nanos: resources.cpu_nanos, memory_bytes: resources.memory_bytes }
    }
}
