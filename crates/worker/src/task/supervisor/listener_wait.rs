//! Readiness of tasks without probes: such a task receives connections once it listens on a port. Programs can take up
//! to a minute to start, and would refuse clients that connect earlier.

use std::io;
use std::time::Duration;

use cluster_network::UnreachablePort;
use tokio::time::Instant;

use super::TaskSupervisor;
use crate::task::ports;
use crate::task::status::StatusMessage;

/// Delays before the first checks. Most programs start listening during these checks, so the task is not reported as
/// waiting until they have all failed.
const INITIAL_POLL_DELAYS: [Duration; 4] = [
    Duration::ZERO,
    Duration::from_millis(10),
    Duration::from_millis(20),
    Duration::from_millis(40),
];
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum time to wait for a listener. An image may expose ports that are never used, for example when the task runs a
/// different command.
const LISTEN_TIMEOUT: Duration = Duration::from_secs(10);

/// The schedule for polling until the container listens on a port.
#[derive(Clone, Copy, Debug)]
pub(super) struct ListenerWait {
    pub next_check: Instant,
    deadline: Instant,
}

impl TaskSupervisor {
    /// Starts waiting for a listener in a newly started container that has no other readiness check.
    pub(super) async fn wait_for_listener(&mut self) {
        for delay in INITIAL_POLL_DELAYS {
            tokio::time::sleep(delay).await;
            if self.is_listening().await {
                return self.become_ready(None).await;
            }
        }
        self.report_ready(false, Some(StatusMessage::not_listening(&self.expected_ports())));
        let now = Instant::now();
        self.listener_wait =
            Some(ListenerWait { next_check: now + POLL_INTERVAL, deadline: now + LISTEN_TIMEOUT });
    }

    pub(super) async fn poll_listener(&mut self) {
        let Some(wait) = self.listener_wait.take() else { return };
        if self.is_listening().await {
            self.become_ready(None).await;
        } else if Instant::now() >= wait.deadline {
            // The task now receives connections that will fail, so the report must mention the closed port.
            self.update_warning().await;
            self.become_ready(None).await;
        } else {
            self.listener_wait =
                Some(ListenerWait { next_check: Instant::now() + POLL_INTERVAL, ..wait });
        }
    }

    /// Returns whether the task listens on at least one expected port, or has no expected ports.
    async fn is_listening(&self) -> bool {
        let ports = self.expected_ports();
        ports.is_empty()
            || self.closed_ports(&ports).await.is_ok_and(|closed| closed.len() < ports.len())
    }

    /// Returns the subset of `ports` on which the task does not listen.
    pub(super) async fn closed_ports(&self, ports: &[u16]) -> io::Result<Vec<UnreachablePort>> {
        // Listing sockets makes the kernel walk a host-wide table, which takes milliseconds.
        if ports.is_empty() {
            return Ok(Vec::new());
        }
        self.node.drivers.network.closed_ports(self.container_id.as_str(), ports).await
    }

    /// Replaces port 0 with the default port.
    pub(super) fn resolve_port(&self, port: u16) -> u16 {
        if port == 0 { self.default_port() } else { port }
    }

    /// Returns the ports that the service publishes or, if there are none, the ports that the image exposes.
    fn expected_ports(&self) -> Vec<u16> {
        let Some(assignment) = &self.assignment else { return Vec::new() };
        if assignment.spec.container.options.lacks_cluster_network() {
            return Vec::new();
        }
        let published = self.traffic_ports();
        if published.is_empty() { ports::exposed_ports(&self.labels) } else { published }
    }

    /// Returns the target port for routes that do not specify one.
    pub(super) fn default_port(&self) -> u16 {
        ports::default_port(&self.labels)
    }
}
