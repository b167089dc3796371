//! The typed conditions of a task. Decisions in code use these conditions, because the message and error of a status
//! are only for humans.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::Task;
use crate::spec::TransportProtocol;
use crate::{Service, is_default};

/// The maximum number of open ports in [`ClosedPorts::open`].
const MAX_OPEN_PORTS: usize = 8;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct StatusConditions {
    /// The cause that the status message describes.
    #[serde(skip_serializing_if = "is_default")]
    pub reason: Option<StatusReason>,
    /// The cause that the error of a failed task describes.
    #[serde(skip_serializing_if = "is_default")]
    pub failure: Option<FailureReason>,
    /// The number of processes that the kernel killed for lack of memory while the task kept running.
    #[serde(skip_serializing_if = "is_default")]
    pub oom_kills: u32,
    #[serde(skip_serializing_if = "is_default")]
    pub closed_ports: Option<Arc<ClosedPorts>>,
}

impl StatusConditions {
    pub const NONE: Self = Self { reason: None, failure: None, oom_kills: 0, closed_ports: None };
}

impl From<StatusReason> for StatusConditions {
    fn from(reason: StatusReason) -> Self {
        Self { reason: Some(reason), ..Self::NONE }
    }
}

/// The reason why a task is not serving, or the circumstances in which it ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StatusReason {
    /// The scheduler has not assigned a node.
    Pending(PendingReason),
    /// The worker resolves or downloads the image.
    Pulling,
    /// A pull failed, and the worker retries it.
    PullFailed,
    /// The task has no probes, and does not listen on any of its ports yet.
    NotListening,
    /// The health check has not passed yet.
    NotHealthyYet,
    /// The startup probe passed, and the readiness probe has no result yet.
    ReadinessUnknown,
    /// The task receives no connections, because a probe fails or it has not passed its [gate](crate::rollout_gate).
    NotReady,
    /// The health check failed. The task keeps running only if its spec has `keep_unhealthy`.
    Unhealthy,
    /// The task ended before it had passed its [gate](crate::rollout_gate) and stayed up for the monitor time.
    FailedGate,
    /// The task was ready and healthy until it crashed.
    FailedWhileReady,
}

/// The reason why a task has no node. If nodes are unsuitable for different reasons, the variant that is declared first
/// is reported. For example, if some nodes violate a constraint and the rest are full, more capacity is the remedy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum PendingReason {
    /// The previous task of the slot could not start.
    Backoff,
    Volume,
    Resources,
    /// Constraints, ports, or the maximum number of tasks on a node.
    Placement,
    /// No node is up and accepts tasks.
    Nodes,
    #[default]
    Other,
}

impl PendingReason {
    pub const ALL: [Self; 6] =
        [Self::Backoff, Self::Volume, Self::Resources, Self::Placement, Self::Nodes, Self::Other];

    /// Returns the value of the label in metrics.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Backoff => "backoff",
            Self::Volume => "volume",
            Self::Resources => "resources",
            Self::Placement => "placement",
            Self::Nodes => "nodes",
            Self::Other => "other",
        }
    }
}

/// The reason why a worker stopped or rejected a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FailureReason {
    Unhealthy,
    /// The task did not listen on a port that its rollout gate requires.
    NotListening,
    PullFailed,
    /// The pull failed, and the node has a different image of the same name from an archive.
    ImageMismatch,
}

/// The published and routed container ports on which a running task does not listen.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClosedPorts {
    /// The closed port that the status message describes.
    pub first: u16,
    /// The task listens on `first`, but only at a loopback address.
    pub is_loopback_only: bool,
    /// Up to eight ports on which the task listens.
    pub open: Vec<u16>,
    /// The closed targets of published ports and routes. Workers list them only if several ports are closed.
    pub targets: Vec<u16>,
    /// The container port to which routes without an explicit port forward, if it is one of several closed ports.
    pub default_target: Option<u16>,
}

/// The published and routed ports on which a task listens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OpenPorts {
    All,
    /// At least one port is closed. The list of open ports may be incomplete.
    Only(Vec<u16>),
}

impl OpenPorts {
    pub fn is_empty(&self) -> bool {
        matches!(self, Self::Only(ports) if ports.is_empty())
    }

    pub fn contains(&self, port: u16) -> bool {
        match self {
            Self::All => true,
            Self::Only(ports) => ports.contains(&port),
        }
    }
}

impl Task {
    pub fn conditions(&self) -> &StatusConditions {
        &self.status.details.conditions
    }

    /// Returns why a task without a node has not been assigned.
    pub fn pending_reason(&self) -> PendingReason {
        match self.conditions().reason {
            Some(StatusReason::Pending(reason)) => reason,
            _ => PendingReason::Other,
        }
    }

    /// Whether the task's health check had failed at the time of its last report.
    pub fn is_unhealthy(&self) -> bool {
        self.conditions().reason == Some(StatusReason::Unhealthy)
    }

    /// Whether the task ran and passed its probes at the time of its last report. A task without probes passes.
    pub fn was_healthy(&self) -> bool {
        use StatusReason::{NotHealthyYet, NotListening, NotReady, ReadinessUnknown, Unhealthy};
        let reason = self.conditions().reason;
        self.status.started_at_ms > 0
            && !matches!(
                reason,
                Some(Unhealthy | NotHealthyYet | ReadinessUnknown | NotReady | NotListening)
            )
    }

    /// Whether the task was ready and healthy until it crashed. Its last report then records any closed ports.
    pub fn failed_while_ready(&self) -> bool {
        self.conditions().reason == Some(StatusReason::FailedWhileReady)
    }

    /// Whether the task ended before it had passed its [gate](crate::rollout_gate) and stayed up for the monitor time.
    pub fn failed_gate(&self) -> bool {
        self.conditions().reason == Some(StatusReason::FailedGate)
    }

    /// Whether the worker stopped the task because it did not listen on a port that its rollout gate requires.
    pub fn failed_to_listen(&self) -> bool {
        self.failed_gate() && self.conditions().failure == Some(FailureReason::NotListening)
    }

    /// Returns the number of processes of a running task that the kernel has killed for lack of memory, if any.
    pub fn oom_kills(&self) -> Option<u32> {
        Some(self.conditions().oom_kills).filter(|kills| *kills > 0 && self.is_up())
    }

    /// Returns the ports on which the task listened at the time of its last report.
    pub fn open_ports(&self) -> OpenPorts {
        match &self.conditions().closed_ports {
            Some(closed) => OpenPorts::Only(closed.open.clone()),
            None if self.was_healthy() || self.is_unhealthy() => OpenPorts::All,
            // The ports of a task that is still starting may not have been checked yet.
            None => OpenPorts::Only(Vec::new()),
        }
    }

    /// Returns the container port of a route if the task reported it as closed. `route_port` is 0 for the default port.
    pub fn closed_route_port(&self, service: &Service, route_port: u16) -> Option<u16> {
        let closed = self.conditions().closed_ports.as_deref()?;
        if !closed.targets.is_empty() || closed.default_target.is_some() {
            return match route_port {
                0 => closed.default_target,
                port => closed.targets.contains(&port).then_some(port),
            };
        }
        // Only workers know the default port, which depends on the image. A closed port is assumed to be the default
        // port if no published port and no route names it.
        let mut published = service.ports.iter().chain(&service.spec.task.host_ports);
        let is_explicit_port = published
            .any(|port| (port.protocol, port.target) == (TransportProtocol::Tcp, closed.first))
            || service.routes().iter().any(|route| route.port == closed.first);
        if route_port == closed.first || (route_port == 0 && !is_explicit_port) {
            return Some(closed.first);
        }
        // Workers before 0.4.0 report only the first closed port, but a complete list of open ports reveals the others.
        let lists_all_open_ports = closed.open.len() < MAX_OPEN_PORTS && !closed.is_loopback_only;
        (lists_all_open_ports && route_port != 0 && !closed.open.contains(&route_port))
            .then_some(route_port)
    }
}
