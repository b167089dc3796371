//! A task without probes takes connections once somebody in it listens: programs need a moment, or a minute,
//! and a client that connects before is refused.

use std::io;
use std::time::Duration;

use cluster_network::Unheard;
use tokio::time::Instant;

use super::Supervisor;
use crate::task::ports;
use crate::task::status::StatusMessage;

/// Most programs listen within the first of these checks, and that short wait is not reported.
const FIRST_LOOKS: [Duration; 4] = [
    Duration::ZERO,
    Duration::from_millis(10),
    Duration::from_millis(20),
    Duration::from_millis(40),
];
const LOOK_PERIOD: Duration = Duration::from_millis(200);
/// Images may name ports that their programs do not use, as when they run something else.
const PATIENCE: Duration = Duration::from_secs(10);

/// When to look again, and when to stop waiting.
#[derive(Clone, Copy, Debug)]
pub(super) struct Awaited {
    pub at: Instant,
    until: Instant,
}

impl Supervisor {
    /// The container has just started, and nothing else says when it is ready.
    pub(super) async fn await_listener(&mut self) {
        for pause in FIRST_LOOKS {
            tokio::time::sleep(pause).await;
            if self.is_heard().await {
                return self.become_ready(None).await;
            }
        }
        self.report_ready(false, Some(StatusMessage::not_listening(&self.awaited_ports())));
        let now = Instant::now();
        self.awaited = Some(Awaited { at: now + LOOK_PERIOD, until: now + PATIENCE });
    }

    pub(super) async fn look_for_listener(&mut self) {
        let Some(awaited) = self.awaited.take() else { return };
        if self.is_heard().await {
            self.become_ready(None).await;
        } else if Instant::now() >= awaited.until {
            // Connections come from now on and fail, so the report names the closed port.
            self.update_remark().await;
            self.become_ready(None).await;
        } else {
            self.awaited = Some(Awaited { at: Instant::now() + LOOK_PERIOD, ..awaited });
        }
    }

    /// On one of the ports, or there is none that anybody would connect to.
    async fn is_heard(&self) -> bool {
        let ports = self.awaited_ports();
        ports.is_empty() || self.closed_ports(&ports).await.is_ok_and(|it| it.len() < ports.len())
    }

    /// Returns the requested ports on which the task does not listen.
    pub(super) async fn closed_ports(&self, ports: &[u16]) -> io::Result<Vec<Unheard>> {
        // To list sockets the kernel walks a table for the whole machine, which takes milliseconds.
        if ports.is_empty() {
            return Ok(Vec::new());
        }
        self.node.parts.network.closed_ports(self.id.as_str(), ports).await
    }

    /// Replaces 0 by the default port.
    pub(super) fn resolve_port(&self, port: u16) -> u16 {
        if port == 0 { self.default_port() } else { port }
    }

    /// What the service publishes, else what the image names.
    fn awaited_ports(&self) -> Vec<u16> {
        let Some(assignment) = &self.assignment else { return Vec::new() };
        if assignment.spec.container.options.shares_no_network() {
            return Vec::new();
        }
        let published = self.published();
        if published.is_empty() { ports::exposed_ports(&self.labels) } else { published }
    }

    /// Where a route without a port leads.
    pub(super) fn default_port(&self) -> u16 {
        ports::default_port(&self.labels)
    }
}
