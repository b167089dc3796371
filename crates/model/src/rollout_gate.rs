//! Rollout gates. A *gate* is a set of extra readiness requirements for a new task: its health check must pass if the
//! check of the replaced tasks passed, and it must listen on the ports on which they listened.
//!
//! Outside rollouts, workers are lenient. A task counts as ready after a timeout even if it listens on no port, and
//! with `keep_unhealthy` even if its health check fails, because many images have unused ports and broken checks. Once
//! the previous revision has shown that a port or a check works, that lenience would let a bad release replace every
//! replica.
//!
//! Managers derive the gate from the state and send it with the assignment. The worker reports the task as not ready
//! until the task passes the gate, and stops it as failed after a timeout. The rollout's failure action then applies as
//! it does after a crash. Workers before 0.4.0 ignore gates.

use serde::{Deserialize, Serialize};

use crate::ClusterVersion;
use crate::spec::{FailureAction, TransportProtocol, UpdatePolicy};
use crate::task::OpenPorts;
use crate::{ObservedState, RolloutKind, Service, State, Task};

/// The default of [`RolloutGate::idle_timeout_ms`].
const IDLE_TIMEOUT_MS: u64 = 90_000;
/// Below this CPU limit, a busy task cannot be distinguished from an idle one.
const MEASURABLE_CPU_NANOS: u64 = 100_000_000;
/// The number of tasks that are examined in addition to the tasks of the new task's slot. Replicas are alike, and a
/// service may have thousands.
const SAMPLE_SIZE: usize = 16;

/// The requirements that a new task must meet before it is ready.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RolloutGate {
    /// The health check must pass, even if the spec keeps unhealthy tasks.
    pub requires_health: bool,
    /// The task must listen on each of these ports. 0 stands for the image's default port.
    pub routed_ports: Vec<u16>,
    /// The task must listen on at least one of these ports, if there are any.
    pub published_ports: Vec<u16>,
    /// The task fails if it has not passed the gate this long after its start.
    pub timeout_ms: Option<u64>,
    /// The task fails earlier if it uses almost no CPU for this long, because an idle task is assumed to have finished
    /// starting. This timeout does not apply to a task that must listen on a port and has no open port at all, because
    /// such a task may be waiting for a migration.
    pub idle_timeout_ms: Option<u64>,
    /// A crash within this time after the task became ready counts against the rollout.
    pub monitor_ms: u64,
}

impl RolloutGate {
    /// Returns the gate of a task. Only new tasks of an unfinished rollout have a gate, and only if the rollout's
    /// failure action is not `Continue`.
    pub fn for_task(state: &State, service: &Service, task: &Task) -> Option<Self> {
        let rollout = service.rollout.as_ref().filter(|rollout| !rollout.state.is_over())?;
        let policy = service.update_policy();
        let is_new = task.revision == rollout.to && task.fills_slot() && !task.is_serving();
        if !is_new || policy.failure_action == FailureAction::Continue {
            return None;
        }
        let is_old = |old: &&Task| {
            let is_replaced =
                old.revision == rollout.from || task.extras.overlaps_with == Some(old.id);
            is_replaced && old.revision != rollout.to && can_be_baseline(state, old)
        };
        let sample = state.tasks_of_service(service.id).take(SAMPLE_SIZE);
        let old_tasks: Vec<&Task> =
            state.tasks_of_slot(service.id, task.slot).chain(sample).filter(is_old).collect();
        // The baseline is the old task whose open ports the gate requires. Among the stopped tasks, only the latest can
        // be the baseline. Earlier tasks have no information on ports that were added later. They may also have no
        // status conditions at all, if they stopped before their worker was upgraded.
        let with_health_result =
            old_tasks.iter().filter(|old| old.was_healthy() || old.is_unhealthy());
        // A running task that listens is preferred, because other old tasks may still be starting after a failed
        // update.
        let listens = |old: &Task| old.is_up() && old.open_ports() == OpenPorts::All;
        let is_not_lost = |old: &Task| old.status.state != ObservedState::Lost;
        let (crashed, not_crashed): (Vec<&&Task>, _) =
            with_health_result.partition(|old| old.failed_while_ready());
        let baseline = not_crashed
            .into_iter()
            .max_by_key(|old| (listens(old), old.is_up(), is_not_lost(old), old.version));
        // A task that listens nowhere may be restarting, so its crashed predecessor is the better evidence.
        let last_crashed = crashed.into_iter().max_by_key(|old| old.version);
        let baseline =
            baseline.filter(|old| !old.open_ports().is_empty()).or(last_crashed).or(baseline);
        let mut evidence_tasks = old_tasks.iter().filter(|old| old.is_up()).chain(baseline);
        let open_ports = baseline.map_or(OpenPorts::Only(Vec::new()), |old| old.open_ports());
        let was_open = |port: &u16| open_ports.contains(*port);
        let old_host_ports =
            service.task_spec(rollout.from).map_or(&[][..], |spec| &spec.host_ports);
        let host_ports = service.spec.task.host_ports.iter().filter(|new| {
            old_host_ports
                .iter()
                .any(|old| (old.target, old.protocol) == (new.target, new.protocol))
        });
        let published = service.ports.iter().map(|port| (port.protocol, port.target));
        let published = published.chain(host_ports.map(|port| (port.protocol, port.target)));
        let published = published.filter(|(protocol, _)| *protocol == TransportProtocol::Tcp);
        let mut routed = service.route_ports();
        if let OpenPorts::Only(open) = &open_ports
            && routed.contains(&0)
        {
            // Any of the open ports that are not published may be the image's default port (0). The worker knows which
            // port that is, and ignores the others.
            routed.extend(
                open.iter().filter(|port| published.clone().all(|(_, target)| target != **port)),
            );
        }
        let has_default_deadline =
            policy.progress_deadline_ms == UpdatePolicy::default().progress_deadline_ms;
        let is_throttled = (1..MEASURABLE_CPU_NANOS).contains(&service.spec.task.limits.cpu_nanos);
        Some(Self {
            // A rollback must be able to return to a revision whose check never worked.
            requires_health: rollout.kind == RolloutKind::Update
                && evidence_tasks.any(|old| old.was_healthy()),
            routed_ports: routed.into_iter().filter(was_open).collect(),
            published_ports: published.map(|(_, port)| port).filter(was_open).collect(),
            timeout_ms: policy.progress_deadline_ms,
            idle_timeout_ms: (has_default_deadline && !is_throttled).then_some(IDLE_TIMEOUT_MS),
            monitor_ms: policy.monitor_ms,
        })
    }
}

/// Whether a gate can be derived from an old task.
///
/// With `stop-first`, the old task may already be stopped. It then qualifies only if its worker runs 0.4.0 or later,
/// because older workers omit the status conditions (health and open ports) from a task's last report. A lost task has
/// no conditions, and is assumed to have worked, so that the loss of a node does not lift the gate.
pub fn can_be_baseline(state: &State, task: &Task) -> bool {
    let node = task.node.and_then(|node| state.node(node));
    let keeps_conditions = node.is_some_and(|node| node.supports(ClusterVersion::V0_4));
    let observed = task.status.state;
    matches!(observed, ObservedState::Running | ObservedState::Lost)
        || (observed == ObservedState::Shutdown && keeps_conditions)
        || task.failed_while_ready()
}
