//! Task termination: withdrawal from the load balancers, draining, the stop signal, SIGKILL, the final report and
//! cleanup.

use std::time::Duration;

use cluster_daemon::unix_time_ms;
use cluster_runtime::Signal;
use tokio::time::Instant;

use super::TaskSupervisor;
use crate::node::disk;
use crate::report::ReportUrgency;
use crate::secrets;
use crate::task::exit::{TaskExit, is_consistent_with_power_off};
use crate::task::record::TaskRecord;
use crate::task::state_machine::{ContainerPhase, StopPhase, TaskGoal};
use crate::task::status::StatusMessage;

/// Maximum time to wait, before the stop signal, for other workers' load balancers to stop routing to the task.
const WITHDRAWAL_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum time to wait for open connections if the task sets no drain timeout.
const DEFAULT_DRAIN_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum time to wait for in-flight ingress requests if the task sets no drain timeout. It is longer than
/// `DEFAULT_DRAIN_TIMEOUT`, because a connection with a request in flight is known not to be idle.
const REQUEST_DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
/// SIGKILL is sent again if the container is still running after this time.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);

impl TaskSupervisor {
    /// Waits until other workers' load balancers have stopped routing to the task.
    pub(super) async fn await_withdrawal(&mut self) {
        let (node, context) = (self.node.clone(), self.context.clone());
        self.probe_runner = None;
        node.drivers.balancers.close_host_ports(self.container_id.as_str()).await;
        // Use the last known assignment, even if the task has been unassigned since.
        let version = self.assignment.as_ref().map_or(0, |assignment| assignment.withdrawn_version);
        // Clients reach the task through a published port or by DNS name.
        let receives_traffic = self.assignment.as_ref().is_some_and(|assignment| {
            !assignment.target_ports.is_empty() || !assignment.addresses.is_empty()
        });
        if version > 0 && receives_traffic {
            let mut session = context.session.subscribe();
            let withdrawn = async {
                let confirmed = session
                    .wait_for(|state| !state.connected || state.withdrawn_version >= version);
                // An error means that the worker is shutting down.
                let _ = confirmed.await;
            };
            let id = self.container_id.clone();
            tokio::select! {
                () = withdrawn => {}
                () = tokio::time::sleep(WITHDRAWAL_TIMEOUT) => {
                    tracing::warn!(version, "timed out waiting for other workers to stop routing to the task");
                }
                () = self.fencing_due() => {}
                result = node.drivers.runtime.wait(&id) => return self.handle_exit(result).await,
            }
        }
        self.facts.removed_from_balancers = true;
    }

    /// Gives open connections time to finish after new ones have stopped arriving. Every connection to the task passes
    /// through this node's mesh proxy, so this node can track all of them.
    pub(super) async fn drain(&mut self) {
        let Some(assignment) = self.assignment.clone() else {
            self.facts.drained = true;
            return;
        };
        let node = self.node.clone();
        let was_routed = assignment.withdrawn_version > 0 && !assignment.target_ports.is_empty();
        if was_routed || !assignment.spec.host_ports.is_empty() {
            let (timeout, extra_request_time) = match assignment.spec.drain_timeout_ms {
                0 => (DEFAULT_DRAIN_TIMEOUT, REQUEST_DRAIN_TIMEOUT - DEFAULT_DRAIN_TIMEOUT),
                timeout_ms => (Duration::from_millis(timeout_ms), Duration::ZERO),
            };
            let id = self.container_id.clone();
            let timed_out = async {
                tokio::time::sleep(timeout).await;
                let requests_done = node.drivers.balancers.wait_requests_drained(id.as_str());
                let _ = tokio::time::timeout(extra_request_time, requests_done).await;
            };
            tokio::select! {
                () = node.drivers.balancers.wait_drained(id.as_str()) => {}
                // Clients may keep idle connections open forever.
                () = timed_out => {
                    tracing::debug!(?timeout, "connections are still open");
                }
                () = self.fencing_due() => {}
                result = node.drivers.runtime.wait(&id) => return self.handle_exit(result).await,
            }
        }
        self.facts.drained = true;
    }

    pub(super) async fn stop(&mut self) {
        self.probe_runner = None;
        let (signal, grace) = self.stop_config;
        let grace = self.cap_grace_period(grace);
        if grace.is_zero() && self.is_stop_after_expired() {
            return self.kill().await;
        }
        tracing::debug!(%signal, ?grace, "stopping");
        self.send_signal(signal).await;
        self.facts.stop_phase = StopPhase::Signaled;
        self.stop_deadline = Some(Instant::now() + grace);
    }

    /// Shortens the grace period once the node has been without manager contact for the task's `stop-after` timeout, so
    /// that the task has stopped by the time the managers assume it has. If the host was suspended or the worker was
    /// not running, the grace period may already be used up.
    fn cap_grace_period(&self, grace: Duration) -> Duration {
        if !self.is_stop_after_expired() {
            return grace;
        }
        let drain_ms =
            self.assignment.as_ref().map_or(0, |assignment| assignment.spec.drain_timeout_ms);
        let before_stop = Duration::from_millis(self.stop_after_ms().saturating_add(drain_ms));
        let elapsed = Duration::from_millis(self.context.manager_contact.elapsed_ms());
        grace.min(before_stop.saturating_add(grace).saturating_sub(elapsed))
    }

    pub(super) async fn kill(&mut self) {
        tracing::info!("the stop grace period has expired; killing the container");
        self.send_signal(Signal::KILL).await;
        self.facts.stop_phase = StopPhase::Killed;
        self.stop_deadline = Some(Instant::now() + KILL_TIMEOUT);
    }

    async fn send_signal(&mut self, signal: Signal) {
        let node = self.node.clone();
        let send = node.drivers.runtime.signal(&self.container_id, signal);
        if let Err(error) =
            node.health.track_call(format!("signal to {}", self.container_id), send).await
        {
            tracing::warn!(%signal, error = &error as &dyn std::error::Error, "failed to send the signal");
            self.inspect_container().await;
        }
    }

    /// Determines the task's final state, then persists and reports it.
    pub(super) async fn finalize(&mut self, goal: TaskGoal) {
        let stop_requested = goal >= TaskGoal::Stopped;
        let termination_reason = self.record.termination_reason.clone();
        let (task_exit, at_ms) = match (&self.exit, termination_reason) {
            (exit, Some(reason)) => {
                let at_ms = exit.map_or_else(unix_time_ms, |exit| exit.at_unix_ms);
                (TaskExit::terminated_locally(reason, self.record.is_fenced, exit.as_ref()), at_ms)
            }
            (Some(exit), None) => {
                // A running worker reports an exit immediately, so an unreported exit from a previous boot happened
                // during or shortly before the host's shutdown.
                let powered_off =
                    is_consistent_with_power_off(exit) && self.record.host_has_rebooted();
                let halted = powered_off
                    || self.node.data.halted_marker(self.container_id.as_str()).exists();
                let task_exit = TaskExit::from_exit(exit, stop_requested, halted, self.started);
                let (signal, grace) = self.stop_config;
                let was_killed =
                    self.facts.stop_phase == StopPhase::Killed && exit.signal == Some(9);
                let task_exit = if stop_requested && was_killed && !grace.is_zero() {
                    task_exit.after_kill(signal, grace)
                } else {
                    task_exit
                };
                let unanswered = self
                    .node
                    .drivers
                    .balancers
                    .unanswered_connections(self.container_id.as_str())
                    .await;
                let task_exit = if stop_requested {
                    task_exit.with_unanswered_connections(unanswered)
                } else {
                    task_exit
                };
                (task_exit, exit.at_unix_ms)
            }
            (None, None) => (TaskExit::stopped_on_request(), unix_time_ms()),
        };
        self.release_and_report(task_exit, at_ms).await;
    }

    /// Releases the task's ports and mounts and reports its final state. The report is persisted, so that a restarted
    /// worker reports the same state.
    pub(super) async fn release_and_report(&mut self, task_exit: TaskExit, at_ms: u64) {
        self.probe_runner = None;
        self.listener_wait = None;
        self.node.drivers.balancers.close_host_ports(self.container_id.as_str()).await;
        self.node.drivers.balancers.unregister_local_task(self.container_id.as_str()).await;
        self.release_mounts().await;
        self.context.volumes.attachments.detach(self.task);
        self.context.shared_networks.unregister(self.task);
        let disk_full = task_exit.is_failure() && disk::is_full(self.node.data.root());
        let task_exit = if disk_full { task_exit.with_full_disk() } else { task_exit };
        let message = self.final_message(task_exit.state);
        let mut report =
            StatusMessage::add_to_report(message, task_exit.into_report(self.task, at_ms));
        report.conditions.failure = self.record.failure.filter(|_| report.error.is_some());
        tracing::info!(
            state = %report.state, error = report.error.as_deref(), exit_code = report.exit_code,
            "task ended"
        );
        self.facts.finalized = true;
        self.reported_state = report.state;
        self.record.final_report = Some(report.clone());
        if report.exit_code.is_some() {
            // The runtime retains the exit status, so it is safe to report before persisting.
            self.context.outbox.put(report, ReportUrgency::Immediate);
            self.write_record().await;
        } else {
            self.write_record().await;
            self.context.outbox.put(report, ReportUrgency::Immediate);
        }
    }

    /// Releases the container's Docker socket, secrets and volume mounts.
    pub(super) async fn release_mounts(&mut self) {
        let (data, task, mount_refs) =
            (self.node.data.clone(), self.task, std::mem::take(&mut self.mount_refs));
        self.docker_socket = None;
        let _ = cluster_daemon::run_blocking(move || {
            crate::docker_socket::remove_sockets(&data, task);
            secrets::mounts::remove_files(&data, task);
            cluster_volume::mount::unmount(&data.volumes(), task, mount_refs);
        })
        .await;
    }

    pub(super) async fn write_record(&self) {
        let (record, dir): (TaskRecord, _) =
            (self.record.clone(), self.node.data.task_dir(self.task));
        let written = cluster_daemon::run_blocking(move || record.store(&dir)).await;
        let error: &dyn std::error::Error = match &written {
            Ok(Ok(())) => return,
            Ok(Err(error)) => error,
            Err(error) => error,
        };
        tracing::warn!(error, "failed to write the task record");
    }

    pub(super) async fn remove_container(&mut self) {
        let node = self.node.clone();
        self.context.log_forwarder.retain_log(self.task, self.assignment.as_deref()).await;
        let remove = node.drivers.runtime.remove(&self.container_id, true);
        match node.health.track_call(format!("remove of {}", self.container_id), remove).await {
            Ok(()) => self.facts.container = ContainerPhase::Absent,
            Err(error) => {
                tracing::warn!(
                    error = &error as &dyn std::error::Error,
                    "failed to remove the container"
                );
                tokio::time::sleep(self.backoff.next_delay()).await;
            }
        }
    }

    pub(super) async fn detach_network(&mut self) {
        match self.node.drivers.network.detach(self.container_id.as_str()).await {
            Ok(()) => {
                self.network_attachment = None;
                self.facts.attached = false;
            }
            Err(error) => {
                tracing::warn!(
                    error = &error as &dyn std::error::Error,
                    "failed to detach the network"
                );
                tokio::time::sleep(self.backoff.next_delay()).await;
            }
        }
    }

    pub(super) async fn remove_task_dir(&mut self) {
        let dir = self.node.data.task_dir(self.task);
        let removed = cluster_daemon::run_blocking(move || std::fs::remove_dir_all(dir)).await;
        match removed {
            Ok(Err(error)) if error.kind() != std::io::ErrorKind::NotFound => {
                tracing::warn!(%error, "failed to remove the task's directory");
            }
            _ => tracing::debug!("task removed"),
        }
    }
}
