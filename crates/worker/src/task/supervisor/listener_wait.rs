//! Readiness of tasks without probes: such a task receives connections once it listens on a port. Programs can take up
//! to a minute to start, and would refuse clients that connect earlier.

use std::io;
use std::time::Duration;

use cluster_network::UnreachablePort;
use tokio::time::Instant;

use super::TaskSupervisor;
use crate::task::status::StatusMessage;
use crate::task::{ports, sandbox};

/// Most programs start listening within this time, so a shorter wait is not reported.
pub(super) const REPORT_DELAY: Duration = Duration::from_millis(70);
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(2);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum time to wait for a listener. An image may expose ports that are never used, for example when the task runs a
/// different command.
const LISTEN_TIMEOUT: Duration = Duration::from_secs(10);

/// The schedule for polling until the container listens on a port.
#[derive(Clone, Copy, Debug)]
pub(super) struct ListenerWait {
    pub next_check: Instant,
    started_at: Instant,
}

/// Returns the delay before the ports of a container are checked again. It grows with the container's `age`, so polling
/// adds little to the start time of a fast program and little load beside a slow one.
pub(super) fn poll_interval(age: Duration) -> Duration {
    (age / 16).clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL)
}

impl TaskSupervisor {
    /// Starts waiting for a listener in a newly started container that has no other readiness check.
    pub(super) async fn wait_for_listener(&mut self) {
        let started_at = Instant::now();
        while !self.is_listening().await {
            let age = started_at.elapsed();
            if age >= REPORT_DELAY {
                self.report_ready(
                    false,
                    Some(StatusMessage::not_listening(&self.expected_ports())),
                );
                return self.schedule_listener_check(started_at);
            }
            tokio::time::sleep(poll_interval(age)).await;
        }
        self.become_ready(None).await;
    }

    pub(super) async fn poll_listener(&mut self) {
        let Some(ListenerWait { started_at, .. }) = self.listener_wait.take() else { return };
        if self.is_listening().await {
            self.become_ready(None).await;
        } else if started_at.elapsed() >= LISTEN_TIMEOUT {
            // The task now receives connections that will fail, so the report must mention the closed port.
            self.update_warning().await;
            self.become_ready(None).await;
        } else {
            self.schedule_listener_check(started_at);
        }
    }

    fn schedule_listener_check(&mut self, started_at: Instant) {
        let next_check = Instant::now() + poll_interval(started_at.elapsed());
        self.listener_wait = Some(ListenerWait { next_check, started_at });
    }

    /// Returns whether the task listens on at least one expected port, or has no expected ports.
    async fn is_listening(&self) -> bool {
        let ports = self.expected_ports();
        ports.is_empty()
            || self.closed_ports(&ports).await.is_ok_and(|closed| closed.len() < ports.len())
    }

    /// Returns the subset of `ports` on which the task does not listen.
    pub(super) async fn closed_ports(&self, ports: &[u16]) -> io::Result<Vec<UnreachablePort>> {
        if ports.is_empty() {
            return Ok(Vec::new());
        }
        sandbox::closed_ports(&self.node, self.container_id.as_str(), &self.labels, ports).await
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
