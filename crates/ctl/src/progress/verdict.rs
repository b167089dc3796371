//! Decides whether the wait for a service goes on, has succeeded or has failed.

use std::time::{Duration, Instant};

use cluster_pb::types::v1::service_spec::Mode;
use cluster_wire::states::JobOutcome;

use super::slot::{SlotProgress, stall_reason};
use super::{ProgressTracker, render};

/// Number of failures after which a slot is no longer expected to run.
const FAILURES_MAX: usize = 3;
/// The settle time is how long all tasks must keep running before the service counts as converged. After a task has
/// failed, it is multiplied by ten, but not raised above this limit.
const SETTLE_AFTER_FAILURE_MAX: Duration = Duration::from_secs(10);
/// How long a global service must have no tasks before it counts as having no eligible node.
const NO_NODES_SETTLE_TIME: Duration = Duration::from_secs(2);
/// Minimum stall timeout for a task that does not listen on its image's port yet. Workers mark such a task ready after
/// ten seconds anyway.
const LISTEN_TIMEOUT: Duration = Duration::from_secs(15);
pub(super) const RESTARTS_EXHAUSTED: &str = "restart policy allows no further attempt";

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ProgressVerdict {
    /// Check again on the next update, or at `until` at the latest.
    Waiting {
        until: Option<Instant>,
    },
    Converged,
    /// The rollout needs user action: its canaries are waiting for promotion.
    AwaitingPromotion,
    /// An update that was paused before the change is still paused.
    StillPaused {
        reason: String,
    },
    /// Tasks exit successfully on their own, so the workload is a job rather than a service.
    TasksCompleted {
        reason: String,
    },
    /// The new version of an update has failed; see [`ProgressTracker::release_failure`].
    ReleaseFailed,
    /// Tasks are failing, and waiting longer will not help.
    Failing {
        reason: String,
        /// A hint for the user, if a rollout was paused.
        next_steps: Option<String>,
    },
    /// The wait timed out.
    Stuck {
        reason: String,
    },
}

impl ProgressTracker {
    pub fn verdict(&self, now: Instant) -> ProgressVerdict {
        if !self.has_observed {
            let until = self.started_at + self.limits.stall_timeout;
            if now < until {
                return ProgressVerdict::Waiting { until: Some(until) };
            }
            return ProgressVerdict::Stuck {
                reason: "no manager has applied the change yet".to_owned(),
            };
        }
        if self.is_job() {
            return self.job_verdict(now);
        }
        if let Some(verdict) = self.rollout.verdict() {
            return verdict;
        }
        if self.has_crashed_after_update() {
            return ProgressVerdict::ReleaseFailed;
        }
        if let Some(since) = self.all_running_since.filter(|_| self.tasks_to_stop == 0) {
            return self.settle_verdict(since, now);
        }
        // While a rollout is active, its failure policy decides how failed tasks are handled.
        if !self.rollout.is_active()
            && let Some(verdict) = self.failure_verdict()
        {
            return verdict;
        }
        self.stall_verdict(now)
    }

    fn job_verdict(&self, now: Instant) -> ProgressVerdict {
        let mut failures = self.slots.values().rev().map(|slot| slot.last_failure.as_str());
        let last = failures.find(|failure| !failure.is_empty()).map(|last| format!(": {last}"));
        match self.outcome {
            Some(JobOutcome::Succeeded) => ProgressVerdict::Converged,
            _ if self.limits.needs_only_start && self.slots.values().any(|slot| slot.started) => {
                ProgressVerdict::Converged
            }
            Some(JobOutcome::Failed) => {
                let reason = format!("the job failed{}", last.unwrap_or_default());
                ProgressVerdict::Failing { reason, next_steps: None }
            }
            Some(JobOutcome::TimedOut) => ProgressVerdict::Failing {
                reason: "the job ran longer than --max-run-duration allows".to_owned(),
                next_steps: None,
            },
            // No node is eligible for the global job, so the wait would otherwise last until a node joins.
            _ if self.mode == Mode::GlobalJob && self.desired == 0 => {
                self.settle_verdict(self.all_running_since.unwrap_or(now), now)
            }
            _ => self.unfinished_job_verdict(now),
        }
    }

    fn unfinished_job_verdict(&self, now: Instant) -> ProgressVerdict {
        let verdict = self.stall_verdict(now);
        let deadline = self.limits.job_timeout.and_then(|limit| self.started_at.checked_add(limit));
        let (ProgressVerdict::Waiting { until }, Some(deadline)) = (&verdict, deadline) else {
            return verdict;
        };
        if now < deadline {
            return ProgressVerdict::Waiting {
                until: Some(until.map_or(deadline, |at| at.min(deadline))),
            };
        }
        ProgressVerdict::Stuck {
            reason:
                "the job has not finished within --job-timeout, which defaults to --wait-timeout"
                    .to_owned(),
        }
    }

    fn settle_verdict(&self, running_since: Instant, now: Instant) -> ProgressVerdict {
        if self.rollout.is_active() {
            // The managers monitor the rollout for the time that its policy sets, and then complete it.
            return ProgressVerdict::Waiting { until: None };
        }
        let settle_time = self.required_settle_time();
        if now >= running_since + settle_time {
            ProgressVerdict::Converged
        } else {
            ProgressVerdict::Waiting { until: Some(running_since + settle_time) }
        }
    }

    /// Returns how long all tasks must have been running.
    fn required_settle_time(&self) -> Duration {
        let base = self.limits.settle_time;
        let needs_no_settling = |(number, slot): (&u32, &SlotProgress)| {
            self.stable_slots.contains(number) || self.is_finished(slot)
        };
        match (self.mode, self.desired) {
            (Mode::Global | Mode::GlobalJob, 0) => NO_NODES_SETTLE_TIME,
            // A service without replicas needs no settle time.
            (_, 0) => Duration::ZERO,
            _ if self.slots.iter().all(needs_no_settling) => Duration::ZERO,
            _ if self.any_failed => (base * 10).min(base.max(SETTLE_AFTER_FAILURE_MAX)),
            _ => base,
        }
    }

    pub(super) fn settle_note(&self) -> String {
        let settle_time = self.required_settle_time().max(self.rollout.monitor_time());
        let all_running = self.desired > 0 && self.all_running_since.is_some();
        if all_running && settle_time >= Duration::from_secs(1) {
            format!(
                "all tasks are running; checking that they stay up for {} s",
                settle_time.as_secs_f64().round()
            )
        } else {
            String::new()
        }
    }

    fn failure_verdict(&self) -> Option<ProgressVerdict> {
        let is_exhausted = |slot: &SlotProgress| slot.restarts_exhausted && !self.is_finished(slot);
        let exhausted_slot = self.slots.iter().find(|(_, slot)| is_exhausted(slot));
        let (number, slot) = exhausted_slot.or_else(|| {
            self.slots.iter().find(|(_, slot)| slot.failed_task_ids.len() >= FAILURES_MAX)
        })?;
        let (failure_count, last_failure) = (slot.failed_task_ids.len(), &slot.last_failure);
        let reason = match (exhausted_slot, slot.exited_cleanly) {
            (Some(_), _) => format!("slot {number}: {last_failure}; its {RESTARTS_EXHAUSTED}"),
            (None, true) => {
                format!("slot {number} ended {failure_count} times, last: {last_failure}")
            }
            (None, false) => {
                format!("slot {number} failed {failure_count} times, last: {last_failure}")
            }
        };
        Some(if slot.exited_cleanly {
            ProgressVerdict::TasksCompleted { reason }
        } else {
            ProgressVerdict::Failing { reason, next_steps: None }
        })
    }

    /// Applies the stall timeout to the slot that has been stalled the longest.
    fn stall_verdict(&self, now: Instant) -> ProgressVerdict {
        // Some waits are expected and do not count as a stall: a slot's turn in an update or job, a job's restart
        // back-off, and a job's run time.
        let is_expected_wait = |slot: &SlotProgress| match (self.is_job(), self.rollout.is_active())
        {
            (true, _) => slot.awaits_turn || slot.awaits_start || slot.is_completed,
            (false, true) => slot.awaits_turn,
            (false, false) => false,
        };
        let stalled_since = |slot: &SlotProgress| match (slot.awaits_turn, slot.awaits_stop) {
            (true, _) => self.last_progress_at,
            (false, true) => slot.last_progress_at + self.stop_timeout,
            (false, false) => slot.last_progress_at,
        };
        let stalled =
            self.slots.iter().filter(|(_, slot)| !slot.running && !is_expected_wait(slot));
        let mut timeout = self.limits.stall_timeout;
        let (since, reason) = match stalled.min_by_key(|(_, slot)| stalled_since(slot)) {
            Some((number, slot)) => {
                if slot.awaits_health_check {
                    timeout = timeout.max(self.limits.health_check_timeout);
                }
                if slot.awaits_health_check && self.rollout.is_active() {
                    timeout = timeout.max(self.limits.rollout_start_timeout);
                }
                if slot.awaits_listener {
                    timeout = timeout.max(LISTEN_TIMEOUT);
                }
                (stalled_since(slot), stall_reason(*number, slot))
            }
            None if self.is_job() || self.rollout.is_active() => {
                return ProgressVerdict::Waiting { until: None };
            }
            None => (self.last_progress_at, render::summary_line(&self.view())),
        };
        if now >= since + timeout {
            return ProgressVerdict::Stuck { reason };
        }
        ProgressVerdict::Waiting { until: Some(since + timeout) }
    }
}
