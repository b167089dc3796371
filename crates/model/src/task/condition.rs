//! The conditions that a worker reports about a task, in typed form.
//!
//! The stored status of a task has no field for them and cannot grow, so they are encoded in its message. The constants
//! in this file are therefore part of the protocol between releases, and must not be reworded.

use super::{Task, UNHEALTHY};
use crate::Service;
use crate::spec::Protocol;

/// Begins the message of a task whose health check has not passed yet.
pub const NOT_HEALTHY_YET: &str = "not healthy yet";
/// Begins the message of a task that gets no connections because a probe or its rollout gate holds it back.
pub const NOT_READY: &str = "not ready";
/// Begins the message of a task without probes until it listens. The ports follow.
pub const NOTHING_LISTENS: &str = "nothing listens on port ";
/// The message of a task of a rollout that ended before it had been ready for the monitor time.
pub const FAILED_GATE: &str = "ended before it had been ready for the update's monitor time";
/// Begins the last message of a task that was ready and healthy until it crashed. Its remarks follow.
pub const WAS_READY: &str = "was ready before it failed";
/// Precedes the number of processes that were killed while the task kept running. The number 1 is written as a word.
pub const OOM_KILLED: &str = "out of memory: the kernel killed ";
/// Precedes the list of all closed ports, if there are several.
pub const CLOSED_PORTS: &str = "; closed ports: ";
/// Follows the port of routes that name none, in that list.
pub const DEFAULT_PORT: &str = " (default)";
/// Part of the description of a port that is open at a loopback address only.
pub const LOOPBACK_ONLY: &str = "127.0.0.1 only";

/// Workers list at most this many open ports.
const OPEN_PORTS_MAX: usize = 8;
const AFTER_CLOSED_PORT: &str = " is published, but ";
/// The second form follows a port that listens on a loopback address only.
const BEFORE_OPEN_PORTS: [&str; 2] = ["(its programs listen on ", "(open ports: "];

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
    fn message(&self) -> &str {
        self.status.details.message.as_deref().unwrap_or_default()
    }

    /// Whether the task ran and passed its probes at the time of its last report. A task without probes passes.
    pub fn was_healthy(&self) -> bool {
        let failing = [UNHEALTHY, NOT_HEALTHY_YET, NOT_READY, NOTHING_LISTENS];
        self.status.started_at_ms > 0 && !failing.iter().any(|it| self.message().starts_with(it))
    }

    /// Whether the task was ready and healthy until it crashed. Its last report then records any closed ports.
    pub fn failed_while_ready(&self) -> bool {
        self.message().starts_with(WAS_READY)
    }

    /// The ports on which the task listened at the time of its last report.
    pub fn open_ports(&self) -> OpenPorts {
        let Some((_, rest)) = self.message().split_once(AFTER_CLOSED_PORT) else {
            // The ports of a task that is still starting may not have been checked yet.
            let is_checked = self.was_healthy() || self.is_unhealthy();
            return if is_checked { OpenPorts::All } else { OpenPorts::Only(Vec::new()) };
        };
        let list = BEFORE_OPEN_PORTS.iter().find_map(|it| rest.split_once(it)?.1.split_once(')'));
        let ports = list.map_or("", |(list, _)| list).split(", ");
        OpenPorts::Only(ports.filter_map(|port| port.parse().ok()).collect())
    }

    /// Returns the container port of a route if the task reported it as closed. `route_port` is 0 for the default port.
    pub fn closed_route_port(&self, service: &Service, route_port: u16) -> Option<u16> {
        if let Some((_, list)) = self.message().split_once(CLOSED_PORTS) {
            let mut entries = list.split(';').next()?.split(", ");
            return match route_port {
                0 => entries.find_map(|entry| entry.strip_suffix(DEFAULT_PORT)?.parse().ok()),
                port => entries.any(|entry| entry.parse() == Ok(port)).then_some(port),
            };
        }
        let (before, _) = self.message().split_once(AFTER_CLOSED_PORT)?;
        let closed: u16 = before.rsplit(' ').next()?.parse().ok()?;
        // Only workers know the default port, which depends on the image. It is the one that nothing else names.
        let published = service.ports.iter().map(|it| (it.protocol, it.target));
        let of_host = service.spec.task.host_ports.iter().map(|it| (it.protocol, it.target));
        let is_named = published.chain(of_host).any(|it| it == (Protocol::Tcp, closed))
            || service.routes().iter().any(|it| it.port == closed);
        if route_port == closed || (route_port == 0 && !is_named) {
            return Some(closed);
        }
        // Workers before 0.4.0 name only the first closed port, but a complete list of open ports reveals the others.
        let OpenPorts::Only(open) = self.open_ports() else { return None };
        let is_complete = open.len() < OPEN_PORTS_MAX && !self.message().contains(LOOPBACK_ONLY);
        (is_complete && route_port != 0 && !open.contains(&route_port)).then_some(route_port)
    }

    /// Whether the worker stopped the task because it did not listen on a port that its gate requires.
    pub fn failed_to_listen(&self) -> bool {
        let error = self.status.details.error.as_deref().unwrap_or_default();
        self.failed_gate() && error.contains(AFTER_CLOSED_PORT)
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
