//! Runs the probes of a running task, and derives its readiness and health from their results.

use cluster_daemon::unix_time_ms;
use cluster_model::task::{FailureReason, StatusReason};
use cluster_model::{ObservedState, StatusReport};

use super::TaskSupervisor;
use crate::probe::{ProbePlan, ProbeRunner, ProbeStateMachine, ProbeStatus, ProbeTarget};
use crate::report::ReportUrgency;
use crate::task::state_machine::{ContainerPhase, StopPhase};
use crate::task::status::StatusMessage;

const READINESS_UNKNOWN: &str = "its readiness is not known yet";

impl TaskSupervisor {
    /// Starts the probes and port checks of a newly started container. A rollout may add a *gate*: further conditions
    /// that the task must meet to become ready.
    pub(super) async fn start_monitoring(&mut self) {
        self.start_warning_checks();
        let plan = self.probe_plan();
        let is_gated = self.start_gate(!plan.is_empty());
        if plan.is_empty() {
            return if is_gated { self.check_gate().await } else { self.wait_for_listener().await };
        }
        if self.keeps_unhealthy() {
            // Reporting the task as running lets other tasks discover it, which it may need to become healthy.
            self.report_ready(false, Some(StatusMessage::not_healthy_yet(None)));
        }
        self.start_probes(ProbeStateMachine::new(plan, 0), 0);
    }

    /// Resumes monitoring a container that a previous worker process started, and reports its last known readiness.
    pub(super) async fn resume_monitoring(&mut self, started_unix_ms: Option<u64>) {
        self.start_warning_checks();
        if !self.traffic_ports().is_empty() {
            // Check the ports before the first report. Otherwise that report would claim that all ports are open, and
            // could resolve an alert.
            self.update_warning().await;
        }
        let plan = self.probe_plan();
        let is_gated = self.start_gate(!plan.is_empty());
        if plan.is_empty() {
            if !is_gated {
                // The previous process may have reported the task as not ready.
                self.pass_gate();
                self.report_ready(true, None);
            }
            return;
        }
        let age_ms = started_unix_ms.map_or(0, |started| unix_time_ms().saturating_sub(started));
        let state_machine = match self.record.ready.filter(|_| !is_gated) {
            Some(ready) => {
                self.report_ready(ready, None);
                ProbeStateMachine::for_adopted_container(plan, age_ms, ready)
            }
            None => {
                if self.keeps_unhealthy() {
                    self.report_ready(false, Some(StatusMessage::not_healthy_yet(None)))
                } else {
                    self.report(ObservedState::Starting, ReportUrgency::Transient)
                }
                ProbeStateMachine::new(plan, age_ms)
            }
        };
        self.start_probes(state_machine, age_ms);
    }

    fn probe_plan(&self) -> ProbePlan {
        match &self.assignment {
            Some(assignment) => {
                let mut plan = ProbePlan::new(&assignment.spec.health, &self.labels);
                if assignment.can_sleep {
                    plan.shorten_start_intervals();
                }
                if self.keeps_unhealthy() { plan.into_readiness_only() } else { plan }
            }
            None => ProbePlan::default(),
        }
    }

    fn keeps_unhealthy(&self) -> bool {
        let assignment = self.assignment.as_ref();
        assignment.is_some_and(|assignment| assignment.spec.container.options.keep_unhealthy)
    }

    fn start_probes(&mut self, state_machine: ProbeStateMachine, age_ms: u64) {
        let ip = self.network_attachment.as_ref().and_then(|attachment| attachment.ip);
        let target = ProbeTarget { id: self.container_id.clone(), ip, age_ms };
        self.is_healthy = Some(state_machine.status() == ProbeStatus::Ready);
        self.probe_runner =
            Some(ProbeRunner::start(self.context.check_executor.clone(), target, state_machine));
    }

    pub(super) async fn handle_probe_status(&mut self, status: ProbeStatus, cause: Option<String>) {
        self.is_healthy = Some(status == ProbeStatus::Ready);
        let keeps_unhealthy = self.keeps_unhealthy();
        if let Some(gate) = &mut self.gate {
            gate.probe_result = match &status {
                ProbeStatus::Ready => Some(Ok(())),
                ProbeStatus::NeverHealthy(cause) => Some(Err(cause.clone())),
                ProbeStatus::NotReady(cause) if keeps_unhealthy => Some(Err(cause.clone())),
                ProbeStatus::ReadinessUnknown if keeps_unhealthy => {
                    Some(Err(READINESS_UNKNOWN.to_owned()))
                }
                ProbeStatus::Starting
                | ProbeStatus::ReadinessUnknown
                | ProbeStatus::NotReady(_)
                | ProbeStatus::Unhealthy(_) => None,
            };
            if gate.probe_result.is_some() {
                return self.check_gate().await;
            }
        }
        match status {
            ProbeStatus::Starting if keeps_unhealthy => {
                if let Some(cause) = cause {
                    self.report_ready(false, Some(StatusMessage::not_healthy_yet(Some(&cause))));
                }
            }
            ProbeStatus::Starting => {
                if let Some(cause) = cause {
                    self.report_with_message(
                        ObservedState::Starting,
                        ReportUrgency::Immediate,
                        Some(StatusMessage::plain(format!("starting: {cause}"))),
                    );
                }
            }
            ProbeStatus::Ready => self.become_ready(None).await,
            ProbeStatus::ReadinessUnknown => {
                self.become_unready(StatusReason::ReadinessUnknown, READINESS_UNKNOWN).await
            }
            ProbeStatus::NotReady(cause) => {
                self.become_unready(StatusReason::NotReady, &cause).await
            }
            ProbeStatus::NeverHealthy(cause) => {
                self.become_ready(Some(StatusMessage::unhealthy(&cause))).await
            }
            ProbeStatus::Unhealthy(cause) => {
                let message = StatusMessage::unhealthy(&cause);
                // Withdraw the task from the load balancers before it stops responding.
                if self.reported_state == ObservedState::Running {
                    self.report_ready(false, Some(message.clone()));
                }
                self.terminate_locally(message.text, Some(FailureReason::Unhealthy)).await;
            }
        }
    }

    async fn become_unready(&mut self, reason: StatusReason, cause: &str) {
        tracing::info!(reason = cause, "task is not ready; routing no new connections to it");
        self.report_ready(
            false,
            Some(StatusMessage::new(reason, StatusMessage::not_ready(cause).text)),
        );
        self.write_record().await;
    }

    /// Marks the task for termination regardless of its desired state. The reason is persisted first, so that a
    /// restarted worker reports the same reason.
    pub(super) async fn terminate_locally(
        &mut self,
        cause: String,
        failure: Option<FailureReason>,
    ) {
        tracing::warn!(reason = cause, "terminating the task");
        self.facts.terminating_locally = true;
        self.record.termination_reason = Some(cause);
        self.record.failure = failure;
        self.probe_runner = None;
        self.write_record().await;
        self.node.drivers.balancers.close_host_ports(self.container_id.as_str()).await;
    }

    /// Reports the task as ready for connections. `message` is set for a task that receives traffic although it is
    /// unhealthy.
    pub(super) async fn become_ready(&mut self, message: Option<StatusMessage>) {
        // Refresh the port warning before reporting: a port that was closed during the start is probably open now, and
        // a probe may pass although a published port is closed.
        if self.current_warning().is_some()
            || (self.probe_runner.is_some() && !self.traffic_ports().is_empty())
        {
            self.update_warning().await;
        }
        self.pass_gate();
        self.report_ready(true, message);
        if self.probe_runner.is_some() || self.record.passed_gate {
            self.write_record().await;
        }
    }

    pub(super) fn report_ready(&mut self, ready: bool, message: Option<StatusMessage>) {
        self.record.ready = Some(ready);
        self.readiness_message = message;
        self.report_running(ready);
    }

    /// Returns the readiness message followed by the warnings.
    pub(super) fn running_message(&self) -> Option<StatusMessage> {
        self.readiness_message
            .clone()
            .into_iter()
            .chain(self.current_warning())
            .reduce(StatusMessage::merge)
    }

    pub(super) fn report_running(&mut self, ready: bool) {
        let readiness = self.next_status_sequence();
        self.reported_state = ObservedState::Running;
        let report = StatusReport {
            ready,
            readiness_seq: readiness,
            ..StatusReport::new(self.task, ObservedState::Running, unix_time_ms())
        };
        self.context.outbox.put(
            StatusMessage::add_to_report(self.running_message(), report),
            ReportUrgency::Immediate,
        );
    }

    /// Returns the next sequence number for the task's reports. The numbers also increase across worker restarts.
    pub(super) fn next_status_sequence(&mut self) -> u64 {
        self.status_changes += 1;
        self.node.boot_count << 32 | u64::from(self.status_changes)
    }

    /// Returns whether the container is running and not already being stopped. Only such a container is terminated
    /// locally. A prepared container is kept; see [`Self::may_start`].
    pub(super) fn is_running_and_not_stopping(&self) -> bool {
        let is_running = self.facts.container == ContainerPhase::Running && !self.facts.finalized;
        is_running
            && !self.facts.terminating_locally
            && self.facts.stop_phase == StopPhase::NotSignaled
    }
}
