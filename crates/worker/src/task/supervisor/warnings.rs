//! Warnings in the status of a running task, which help users diagnose problems: published ports on which nothing
//! listens, OOM kills that the main process survived, and zombie processes.

use std::time::Duration;

use cluster_model::ObservedState;
use cluster_model::spec::TransportProtocol;
use cluster_runtime::ContainerStats;
use tokio::time::Instant;

use super::TaskSupervisor;
use crate::task::container::UNKNOWN_SIGNAL_LABEL;
use crate::task::ports::describe_closed_ports;
use crate::task::status::StatusMessage;

/// Delay before the first check. Most programs are listening by then.
const INITIAL_DELAY: Duration = Duration::from_secs(5);
/// Check interval for a task that has a warning or a memory limit.
const SHORT_INTERVAL: Duration = Duration::from_secs(15);
/// Minimum check interval for a task with a closed port. Such a task may still be starting, so it is checked more often
/// at first.
const CLOSED_PORT_INTERVAL_MIN: Duration = Duration::from_millis(500);
/// Check interval for all other tasks.
const LONG_INTERVAL: Duration = Duration::from_secs(60);
/// Minimum number of zombie processes that causes a warning. Fewer zombies may just not have been reaped yet.
const ZOMBIES_MIN: u64 = 20;

/// The schedule and the latest result of a task's warning checks.
pub(super) struct WarningState {
    pub next_check: Instant,
    started: Instant,
    message: Option<StatusMessage>,
    /// The result of `traffic_ports` at the last check, or at the container's start before the first check.
    ports: Vec<u16>,
}

impl TaskSupervisor {
    /// Schedules the first check for a container that is now running.
    pub(super) fn start_warning_checks(&mut self) {
        let (next_check, ports) = (Instant::now() + INITIAL_DELAY, self.traffic_ports());
        self.warnings =
            Some(WarningState { next_check, started: Instant::now(), message: None, ports });
    }

    /// Schedules an immediate check if the task's ports have changed. A user who has just changed a route expects
    /// prompt feedback about its port.
    pub(super) fn recheck_changed_ports(&mut self) {
        let ports = self.traffic_ports();
        if let Some(warnings) = &mut self.warnings
            && warnings.ports != ports
        {
            warnings.next_check = Instant::now();
        }
    }

    /// Returns the warning from the last check, if any.
    pub(super) fn current_warning(&self) -> Option<StatusMessage> {
        self.warnings.as_ref()?.message.clone()
    }

    /// Returns the container ports to which clients are routed.
    pub(super) fn traffic_ports(&self) -> Vec<u16> {
        let Some(assignment) = &self.assignment else { return Vec::new() };
        // UDP ports are skipped, because it is not observable whether a program receives datagrams.
        let tcp_ports = assignment
            .spec
            .host_ports
            .iter()
            .filter(|port| port.protocol == TransportProtocol::Tcp);
        let host_targets = tcp_ports.map(|port| port.target);
        let resolve = |port: &u16| self.resolve_port(*port);
        assignment.target_ports.iter().map(resolve).chain(host_targets).collect()
    }

    fn has_memory_limit(&self) -> bool {
        self.assignment.as_ref().is_some_and(|assignment| assignment.spec.limits.memory_bytes > 0)
    }

    pub(super) async fn check_warnings(&mut self) {
        // A stopping task closes its ports, which is not a fault.
        if !self.is_running_and_not_stopping() {
            self.warnings
                .iter_mut()
                .for_each(|state| state.next_check = Instant::now() + LONG_INTERVAL);
            return;
        }
        let previous_warning = self.current_warning();
        self.update_warning().await;
        if self.reported_state == ObservedState::Running
            && self.current_warning() != previous_warning
        {
            self.report_running(self.record.ready.unwrap_or(true));
        }
    }

    pub(super) async fn update_warning(&mut self) {
        let Some(mut warnings) = self.warnings.take() else { return };
        warnings.ports = self.traffic_ports();
        let target_ports =
            self.assignment.as_ref().map_or(&[][..], |assignment| &assignment.target_ports);
        let closed = match self.closed_ports(&warnings.ports).await {
            Ok(closed) => describe_closed_ports(&closed, target_ports, self.default_port()),
            Err(error) => Some(StatusMessage::plain(format!(
                "failed to list the container's sockets: {error}"
            ))),
        };
        let has_closed_port = closed.is_some();
        let stats = self.container_stats().await;
        let signal = self.labels.get(UNKNOWN_SIGNAL_LABEL).map(|signal| {
            format!(
                "the image's stop signal {signal} is unknown, so SIGTERM is sent: --stop-signal names another"
            )
        });
        let messages = [
            signal.map(StatusMessage::plain),
            closed,
            stats
                .as_ref()
                .filter(|stats| stats.oom_kills > 0)
                .map(|stats| StatusMessage::oom_kills(stats.oom_kills)),
            stats
                .as_ref()
                .and_then(|stats| zombie_warning(stats.zombies))
                .map(StatusMessage::plain),
        ];
        warnings.message = messages.into_iter().flatten().reduce(StatusMessage::merge);
        let check_often = warnings.message.is_some() || self.has_memory_limit();
        let interval = match (has_closed_port, check_often) {
            (true, _) => {
                (warnings.started.elapsed() / 10).clamp(CLOSED_PORT_INTERVAL_MIN, SHORT_INTERVAL)
            }
            (false, true) => SHORT_INTERVAL,
            (false, false) => LONG_INTERVAL,
        };
        warnings.next_check = Instant::now() + interval;
        self.warnings = Some(warnings);
    }

    pub(super) async fn container_stats(&self) -> Option<ContainerStats> {
        let stats = self.node.drivers.runtime.stats(Some(&self.container_id));
        let stats =
            self.node.health.track_call(format!("stats of {}", self.container_id), stats).await;
        // Ignore errors: if the container has exited in the meantime, its exit status is more informative.
        stats.ok()?.into_iter().next()
    }
}

fn zombie_warning(count: u64) -> Option<String> {
    let message = || {
        format!("has {count} zombie processes, which its command does not collect: --init helps")
    };
    (count >= ZOMBIES_MIN).then(message)
}
