//! While it runs: probes, and what they make of the task.

use cluster_daemon::date_ms;
use cluster_model::task::UNHEALTHY;
use cluster_model::task::condition::{NOT_HEALTHY_YET, NOT_READY};
use cluster_model::{Observed, StatusReport};

use super::Supervisor;
use crate::probe::{Machine, Patient, Plan, Probing, Standing};
use crate::report::Urgency;
use crate::task::machine::{Container, Stopping};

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
            self.report_ready(false, Some(NOT_HEALTHY_YET.to_owned()));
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
                    true => self.report_ready(false, Some(NOT_HEALTHY_YET.to_owned())),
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
                Standing::Starting | Standing::NotReady(_) | Standing::Unhealthy(_) => None,
            };
            if gate.probe_result.is_some() {
                return self.check_gate().await;
            }
        }
        match standing {
            Standing::Starting if keeps_unhealthy => {
                if let Some(why) = why {
                    self.report_ready(false, Some(format!("{NOT_HEALTHY_YET}: {why}")));
                }
            }
            Standing::Starting => {
                if let Some(why) = why {
                    self.report_with(
                        Observed::Starting,
                        Urgency::Now,
                        Some(format!("starting: {why}")),
                    );
                }
            }
            Standing::Ready => self.become_ready(None).await,
            Standing::NotReady(why) => {
                tracing::info!(reason = why, "not ready: no new connections");
                self.report_ready(false, Some(format!("{NOT_READY}: {why}")));
                self.write_record().await;
            }
            Standing::GivenUp(why) => self.become_ready(Some(format!("{UNHEALTHY}: {why}"))).await,
            Standing::Unhealthy(why) => {
                let why = format!("{UNHEALTHY}: {why}");
                // Out of the balancers before it stops answering.
                if self.reported == Observed::Running {
                    self.report_ready(false, Some(why.clone()));
                }
                self.doom(why).await;
            }
        }
    }

    /// It is to end here whatever the managers want; written down first, so that a restarted worker
    /// gives the same reason.
    pub(super) async fn doom(&mut self, why: String) {
        tracing::warn!(reason = why, "the task is ended");
        self.facts.doomed = true;
        self.record.doom = Some(why);
        self.probing = None;
        self.write_record().await;
        self.node.parts.balancers.close_host(self.id.as_str()).await;
    }

    /// Lets connections come. The message is for a task that is unhealthy nevertheless.
    pub(super) async fn become_ready(&mut self, message: Option<String>) {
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

    pub(super) fn report_ready(&mut self, ready: bool, message: Option<String>) {
        self.record.ready = Some(ready);
        self.readiness_message = message;
        self.report_running(ready);
    }

    /// The readiness message and the remark. The former comes first, because conditions are recognized by their prefix.
    pub(super) fn running_message(&self) -> Option<String> {
        match (self.readiness_message.clone(), self.remark()) {
            (Some(message), Some(remark)) if !message.ends_with(&remark) => {
                Some(format!("{message}; {remark}"))
            }
            (message, remark) => message.or(remark),
        }
    }

    pub(super) fn report_running(&mut self, ready: bool) {
        let readiness = self.next_change();
        self.reported = Observed::Running;
        let report = StatusReport {
            message: self.running_message().map(Into::into),
            ready,
            readiness,
            ..StatusReport::new(self.task, Observed::Running, date_ms())
        };
        self.shared.outbox.put(report, Urgency::Now);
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
