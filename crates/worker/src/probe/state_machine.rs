//! A pure state machine that combines the results of a task's probes into one status.
//!
//! The liveness and readiness probes begin only after the startup probe has passed. Without a startup probe, they begin
//! with the container, and the task is starting until its readiness probe has succeeded once (or its liveness probe, if
//! it has no readiness probe).
//!
//! A liveness failure stops the task, whereas a readiness failure only withholds traffic.

use std::fmt;

use cluster_model::spec::Probe;

use super::plan::ProbePlan;
use super::tracker::{ProbeTracker, ProbeVerdict};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ProbeKind {
    Startup,
    Liveness,
    Readiness,
}

impl fmt::Display for ProbeKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            ProbeKind::Startup => "startup",
            ProbeKind::Liveness => "liveness",
            ProbeKind::Readiness => "readiness",
        })
    }
}

/// The health of a task according to its probes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ProbeStatus {
    /// The task must not be reported as running yet.
    Starting,
    Ready,
    /// The task is running but should receive no connections, for the given reason.
    NotReady(String),
    /// The startup probe passed, and the readiness probe has no result yet.
    ReadinessUnknown,
    /// The task did not become healthy in time, but keeps running and may receive connections.
    NeverHealthy(String),
    /// The task must be stopped, for the given reason. This status is final.
    Unhealthy(String),
}

#[derive(Clone, Debug)]
pub struct ProbeStateMachine {
    plan: ProbePlan,
    startup: Option<ProbeTracker>,
    liveness: Option<ProbeTracker>,
    readiness: Option<ProbeTracker>,
    status: ProbeStatus,
    /// A human-readable reason why the task is still starting.
    starting_reason: Option<String>,
}

impl ProbeStateMachine {
    /// Creates the state machine for a container that started `now_ms` ago.
    pub fn new(plan: ProbePlan, now_ms: u64) -> Self {
        let mut machine = Self {
            startup: plan.startup.as_ref().map(|probe| ProbeTracker::new(probe, now_ms)),
            liveness: None,
            readiness: None,
            status: ProbeStatus::Starting,
            starting_reason: None,
            plan,
        };
        if machine.startup.is_none() {
            machine.start_main_probes(now_ms, ProbeTracker::new);
        }
        machine
    }

    /// Creates the state machine for a container that was running before this worker process started. It skips the
    /// startup phase. All `now_ms` values count from the container's start.
    pub fn for_adopted_container(plan: ProbePlan, now_ms: u64, ready: bool) -> Self {
        let status = if ready {
            ProbeStatus::Ready
        } else {
            ProbeStatus::NotReady("not ready since before the worker's restart".to_owned())
        };
        let (startup, liveness, readiness) = (None, None, None);
        let mut machine =
            Self { startup, liveness, readiness, status, starting_reason: None, plan };
        // With `keep_unhealthy`, a task may be ready although its check has never passed. It must stay ready.
        let may_never_have_passed = ready && machine.plan.keep_unhealthy;
        machine.start_main_probes(
            now_ms,
            if may_never_have_passed { ProbeTracker::new } else { ProbeTracker::already_passed },
        );
        machine
    }

    /// Starts the liveness and readiness probes.
    fn start_main_probes(
        &mut self,
        now_ms: u64,
        new_tracker: impl Fn(&Probe, u64) -> ProbeTracker,
    ) {
        self.liveness = self.plan.liveness.as_ref().map(|probe| new_tracker(probe, now_ms));
        self.readiness = self.plan.readiness.as_ref().map(|probe| new_tracker(probe, now_ms));
    }

    pub fn status(&self) -> ProbeStatus {
        self.status.clone()
    }

    /// Returns the reason why the task is still starting. The first few failed checks produce no reason.
    pub fn starting_reason(&self) -> Option<String> {
        self.starting_reason.clone().filter(|_| self.status == ProbeStatus::Starting)
    }

    fn tracker_mut(&mut self, kind: ProbeKind) -> Option<&mut ProbeTracker> {
        match kind {
            ProbeKind::Startup => self.startup.as_mut(),
            ProbeKind::Liveness => self.liveness.as_mut(),
            ProbeKind::Readiness => self.readiness.as_mut(),
        }
    }

    /// Records that a check could not be run, which counts as neither a success nor a failure.
    pub fn record_missed(&mut self, kind: ProbeKind, reason: &str) {
        let Some(tracker) = self.tracker_mut(kind) else { return };
        tracker.record_missed();
        if tracker.should_report() {
            self.starting_reason = Some(format!("{kind}: not known: {reason}"));
        }
    }

    /// Returns the active probes, each with the delay before its next check.
    pub fn next_checks(&self, now_ms: u64) -> Vec<(ProbeKind, u64)> {
        let trackers = [
            (ProbeKind::Startup, &self.startup),
            (ProbeKind::Liveness, &self.liveness),
            (ProbeKind::Readiness, &self.readiness),
        ];
        let next_check = |(kind, tracker): (ProbeKind, &Option<ProbeTracker>)| {
            tracker.as_ref().map(|tracker| (kind, tracker.next_delay_ms(now_ms)))
        };
        trackers.into_iter().filter_map(next_check).collect()
    }

    pub fn probe(&self, kind: ProbeKind) -> Option<&Probe> {
        match kind {
            ProbeKind::Startup => self.plan.startup.as_ref(),
            ProbeKind::Liveness => self.plan.liveness.as_ref(),
            ProbeKind::Readiness => self.plan.readiness.as_ref(),
        }
    }

    /// Records the result of a check that ended at `now_ms`. An error describes the failure.
    pub fn record_result(&mut self, kind: ProbeKind, now_ms: u64, result: Result<(), String>) {
        if matches!(self.status, ProbeStatus::Unhealthy(_)) {
            return;
        }
        // Ignore results of a probe that is no longer active.
        let Some(tracker) = self.tracker_mut(kind) else { return };
        tracker.record_result(now_ms, result.is_ok());
        let (verdict, should_report) = (tracker.verdict(), tracker.should_report());
        let never_passed = !tracker.has_passed();
        let Err(reason) = result else { return self.record_success(kind, now_ms) };
        if should_report {
            self.starting_reason = Some(format!("{kind}: {reason}"));
        }
        match (kind, verdict) {
            (_, ProbeVerdict::Undecided | ProbeVerdict::Passing) => {}
            (ProbeKind::Startup | ProbeKind::Liveness, ProbeVerdict::Failing) if never_passed => {
                self.status = ProbeStatus::Unhealthy(format!(
                    "{reason}; no check succeeded in the {} s since the start: if it needs longer, give it \
                     a longer start period",
                    now_ms.div_ceil(1000)
                ));
            }
            (ProbeKind::Startup | ProbeKind::Liveness, ProbeVerdict::Failing) => {
                self.status = ProbeStatus::Unhealthy(reason);
            }
            (ProbeKind::Readiness, ProbeVerdict::Failing)
                if never_passed && self.plan.keep_unhealthy =>
            {
                self.status = ProbeStatus::NeverHealthy(reason);
            }
            // A task that has never been ready is still starting.
            (ProbeKind::Readiness, ProbeVerdict::Failing)
                if self.status == ProbeStatus::Starting => {}
            (ProbeKind::Readiness, ProbeVerdict::Failing) => {
                self.status = ProbeStatus::NotReady(reason)
            }
        }
    }

    fn record_success(&mut self, kind: ProbeKind, now_ms: u64) {
        match kind {
            ProbeKind::Startup => {
                self.startup = None;
                self.start_main_probes(now_ms, ProbeTracker::new);
                self.status = match &self.readiness {
                    Some(_) => ProbeStatus::ReadinessUnknown,
                    None => ProbeStatus::Ready,
                };
            }
            // Without a readiness probe, liveness also determines readiness.
            ProbeKind::Liveness if self.readiness.is_none() => self.status = ProbeStatus::Ready,
            ProbeKind::Liveness => {}
            ProbeKind::Readiness => self.status = ProbeStatus::Ready,
        }
    }
}

#[cfg(test)]
mod tests;
