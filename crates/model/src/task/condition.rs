//! The conditions that a worker reports about a task, in typed form.
//!
//! The stored status of a task has no field for them and cannot grow, so they are encoded in its message. The constants
//! in this file are therefore part of the protocol between releases, and must not be reworded.

use super::{Task, UNHEALTHY};

/// Begins the message of a task whose health check has not passed yet.
pub const NOT_HEALTHY_YET: &str = "not healthy yet";
/// Begins the message of a task that gets no connections because a probe or its rollout gate holds it back.
pub const NOT_READY: &str = "not ready";
/// Begins the message of a task without probes until it listens. The ports follow.
pub const NOTHING_LISTENS: &str = "nothing listens on port ";
/// The message of a task of a rollout that ended before it had been ready for the monitor time.
pub const FAILED_GATE: &str = "ended before it had been ready for the update's monitor time";
/// Precedes the number of processes that were killed while the task kept running. The number 1 is written as a word.
pub const OOM_KILLED: &str = "out of memory: the kernel killed ";

const AFTER_CLOSED_PORT: &str = " is published, but ";
const BEFORE_OPEN_PORTS: &str = "(its programs listen on ";

/// The published and routed ports on which a task listens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OpenPorts {
    All,
    /// At least one port is closed. The list of open ports may be incomplete.
    Only(Vec<u16>),
}

impl OpenPorts {
    pub fn contains(&self, port: u16) -> bool {
        match self {
            Self::All => true,
            Self::Only(ports) => ports.contains(&port),
        }
    }
}

impl Task {
    fn message(&self) -> &str {
        self.status.details.message.as_deref().unwrap_or_default()
    }

    /// Whether the task ran and passed its probes at the time of its last report. A task without probes passes.
    pub fn was_healthy(&self) -> bool {
        let failing = [UNHEALTHY, NOT_HEALTHY_YET, NOT_READY, NOTHING_LISTENS];
        self.status.started_at_ms > 0 && !failing.iter().any(|it| self.message().starts_with(it))
    }

    /// The ports on which the task listened at the time of its last report.
    pub fn open_ports(&self) -> OpenPorts {
        let Some((_, rest)) = self.message().split_once(AFTER_CLOSED_PORT) else {
            // The ports of a task that is still starting may not have been checked yet.
            let is_checked = self.was_healthy() || self.is_unhealthy();
            return if is_checked { OpenPorts::All } else { OpenPorts::Only(Vec::new()) };
        };
        let list = rest.split_once(BEFORE_OPEN_PORTS).and_then(|(_, rest)| rest.split_once(')'));
        let ports = list.map_or("", |(list, _)| list).split(", ");
        OpenPorts::Only(ports.filter_map(|port| port.parse().ok()).collect())
    }

    /// How many processes of a running task the kernel has killed for lack of memory, if any.
    pub fn oom_kills(&self) -> Option<u32> {
        let (_, rest) = self.message().split_once(OOM_KILLED).filter(|_| self.is_up())?;
        Some(rest.split(' ').next()?.parse().unwrap_or(1))
    }

    /// Whether the task ended before it had passed its [gate](crate::rollout_gate) and stayed up for the monitor time.
    pub fn failed_gate(&self) -> bool {
        self.message() == FAILED_GATE
    }
}
