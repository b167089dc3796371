//! While it runs: probes, and what they make of the task.

use cluster_daemon::date_ms;
use cluster_model::task::{FailureReason, StatusReason};
use cluster_model::{Observed, StatusReport};

use super::Supervisor;
use crate::probe::{Machine, Patient, Plan, Probing, Standing};
use crate::report::Urgency;
use crate::task::machine::{Container, Stopping};
use crate::task::status::StatusMessage;

const READINESS_UNKNOWN: &str = "its readiness is not known yet";

impl Supervisor {
    pub(super) async fn watch_start(&mut self) {
        self.expect_remarks();
        let plan = self.plan();
        let is_gated = self.begin_gate(!plan.is_empty());
        if plan.is_empty() {
            return if is_gated { self.check_gate().await } else { self.await_listener().await };
        }
        if self.keeps_unhealthy() {
            // Others find it from now on, and may be what it needs to become healthy.
            self.report_ready(false, Some(StatusMessage::not_healthy_yet(None)));
        }
        self.begin_probing(Machine::new(plan, 0), 0);
    }

    /// The container was here before this process: it is reported as what it was.
    pub(super) async fn watch_adopted(&mut self, started_unix_ms: Option<u64>) {
        self.expect_remarks();
        if !self.published().is_empty() {
            // Otherwise the first report would claim that all ports are open, and could end an alert.
            self.update_remark().await;
        }
        let plan = self.plan();
        let is_gated = self.begin_gate(!plan.is_empty());
        if plan.is_empty() {
            if !is_gated {
                // The previous process may have reported the task as not ready.
                self.pass_gate();
                self.report_ready(true, None);
            }
            return;
        }
        let age_ms = started_unix_ms.map_or(0, |started| date_ms().saturating_sub(started));
        let machine = match self.record.ready.filter(|_| !is_gated) {
            Some(ready) => {
                self.report_ready(ready, None);
                Machine::adopted(plan, age_ms, ready)
            }
            None => {
                match self.keeps_unhealthy() {
                    true => self.report_ready(false, Some(StatusMessage::not_healthy_yet(None))),
                    false => self.report(Observed::Starting, Urgency::Passing),
                }
                Machine::new(plan, age_ms)
            }
        };
        self.begin_probing(machine, age_ms);
    }

    fn plan(&self) -> Plan {
        match &self.assignment {
            Some(assignment) => {
                let plan = Plan::of(&assignment.spec.health, &self.labels);
                if self.keeps_unhealthy() { plan.that_ends_nothing() } else { plan }
            }
            None => Plan::default(),
        }
    }

    fn keeps_unhealthy(&self) -> bool {
        let assignment = self.assignment.as_ref();
        assignment.is_some_and(|assignment| assignment.spec.container.options.keep_unhealthy)
    }

    fn begin_probing(&mut self, machine: Machine, age_ms: u64) {
        let ip = self.attached.as_ref().and_then(|attached| attached.ip);
        let patient = Patient { id: self.id.clone(), ip, age_ms };
        self.is_healthy = Some(machine.standing() == Standing::Ready);
        self.probing = Some(Probing::begin(self.shared.checker.clone(), patient, machine));
    }

    pub(super) async fn stands(&mut self, standing: Standing, why: Option<String>) {
        self.is_healthy = Some(standing == Standing::Ready);
        let keeps_unhealthy = self.keeps_unhealthy();
        if let Some(gate) = &mut self.gate {
            gate.probe_result = match &standing {
                Standing::Ready => Some(Ok(())),
                Standing::GivenUp(why) => Some(Err(why.clone())),
                Standing::NotReady(why) if keeps_unhealthy => Some(Err(why.clone())),
                Standing::ReadinessUnknown if keeps_unhealthy => {
                    Some(Err(READINESS_UNKNOWN.to_owned()))
                }
                Standing::Starting
                | Standing::ReadinessUnknown
                | Standing::NotReady(_)
                | Standing::Unhealthy(_) => None,
            };
            if gate.probe_result.is_some() {
                return self.check_gate().await;
            }
        }
        match standing {
            Standing::Starting if keeps_unhealthy => {
                if let Some(why) = why {
                    self.report_ready(false, Some(StatusMessage::not_healthy_yet(Some(&why))));
                }
            }
            Standing::Starting => {
                if let Some(why) = why {
                    self.report_with(
                        Observed::Starting,
                        Urgency::Now,
                        Some(StatusMessage::plain(format!("starting: {why}"))),
                    );
                }
            }
            Standing::Ready => self.become_ready(None).await,
            Standing::ReadinessUnknown => {
                self.become_unready(StatusReason::ReadinessUnknown, READINESS_UNKNOWN).await
            }
            Standing::NotReady(why) => self.become_unready(StatusReason::NotReady, &why).await,
            Standing::GivenUp(why) => self.become_ready(Some(StatusMessage::unhealthy(&why))).await,
            Standing::Unhealthy(why) => {
                let message = StatusMessage::unhealthy(&why);
                // Out of the balancers before it stops answering.
                if self.reported == Observed::Running {
                    self.report_ready(false, Some(message.clone()));
                }
                self.doom(message.text, Some(FailureReason::Unhealthy)).await;
            }
        }
    }

    async fn become_unready(&mut self, reason: StatusReason, cause: &str) {
        tracing::info!(reason = cause, "not ready: no new connections");
        self.report_ready(
            false,
            Some(StatusMessage::new(reason, StatusMessage::not_ready(cause).text)),
        );
        self.write_record().await;
    }

    /// It is to end here whatever the managers want; written down first, so that a restarted worker
    /// gives the same reason.
    pub(super) async fn doom(&mut self, why: String, failure: Option<FailureReason>) {
        tracing::warn!(reason = why, "the task is ended");
        self.facts.doomed = true;
        self.record.doom = Some(why);
        self.record.failure = failure;
        self.probing = None;
        self.write_record().await;
        self.node.parts.balancers.close_host(self.id.as_str()).await;
    }

    /// Lets connections come. The message is for a task that is unhealthy nevertheless.
    pub(super) async fn become_ready(&mut self, message: Option<StatusMessage>) {
        // A port that was closed during the start is probably open now, and a probe may pass while a published port is closed.
        if self.remark().is_some() || (self.probing.is_some() && !self.published().is_empty()) {
            self.update_remark().await;
        }
        self.pass_gate();
        self.report_ready(true, message);
        if self.probing.is_some() || self.record.passed_gate {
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
        self.readiness_message.clone().into_iter().chain(self.remark()).reduce(StatusMessage::and)
    }

    pub(super) fn report_running(&mut self, ready: bool) {
        let readiness = self.next_change();
        self.reported = Observed::Running;
        let report = StatusReport {
            ready,
            readiness,
            ..StatusReport::new(self.task, Observed::Running, date_ms())
        };
        self.shared.outbox.put(StatusMessage::attach(self.running_message(), report), Urgency::Now);
    }

    /// Grows with every report of this node about the task, over restarts too.
    pub(super) fn next_change(&mut self) -> u64 {
        self.changes += 1;
        self.node.boot << 32 | u64::from(self.changes)
    }

    /// Only what runs is ended for a reason of this node, unless it is ending anyway; what is prepared is kept,
    /// see [`Self::may_begin`].
    pub(super) fn runs_on(&self) -> bool {
        let runs = self.facts.container == Container::Running && !self.facts.settled;
        runs && !self.facts.doomed && self.facts.stopping == Stopping::NotAsked
    }
}
