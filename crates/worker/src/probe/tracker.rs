//! Tracks one probe over time: when to check next, and whether the probe is passing. Does no I/O.
//!
//! All times are passed in as arguments, in milliseconds since the container started.

use cluster_model::spec::{Probe, ProbeAction};

/// Delay before the first HTTP or TCP check. It is short and then doubles, because most containers are up almost
/// immediately.
///
/// Command checks wait longer, as in Docker. If RabbitMQ's check runs too early, for example, it creates files before
/// the main process does, and the main process cannot read them.
const INITIAL_DELAY_MS: u64 = 100;

/// Number of consecutive unsuccessful checks before the reason is reported. Nearly every start has one or two early
/// failures.
const REPORT_THRESHOLD: u32 = 3;

/// The state of a probe, given its results so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProbeVerdict {
    /// The probe has not succeeded yet, and has not reached its failure threshold.
    Undecided,
    /// The probe has succeeded, and has not failed `retries` times in a row since.
    Passing,
    /// The probe has failed `retries` times in a row.
    Failing,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProbeTracker {
    interval_ms: u64,
    initial_delay_ms: u64,
    start_interval_ms: u64,
    retries: u32,
    /// End of the grace period. Failures before it do not count, unless the probe has already succeeded.
    grace_until_ms: u64,
    passed: bool,
    /// Consecutive failures outside the grace period.
    failures: u32,
    /// Number of checks that failed during the grace period or could not be run. Each doubles the initial delay.
    backoff_exponent: u32,
    /// Consecutive checks that did not succeed, whether or not they counted as failures.
    unsuccessful_checks: u32,
}

impl ProbeTracker {
    /// Creates a tracker for a probe whose checks begin at `now_ms`. The grace period lasts at least one interval:
    /// checks within the first interval only detect a fast start, so their failures must not count.
    pub fn new(probe: &Probe, now_ms: u64) -> Self {
        let interval_ms = probe.interval_ms.max(1);
        let start_interval_ms = probe.start_interval_ms.clamp(1, interval_ms);
        let is_command = matches!(probe.check, ProbeAction::Exec(_));
        Self {
            interval_ms,
            initial_delay_ms: if is_command { start_interval_ms } else { INITIAL_DELAY_MS },
            start_interval_ms,
            retries: probe.retries.max(1),
            grace_until_ms: probe.start_period_ms.max(now_ms.saturating_add(interval_ms)),
            passed: false,
            failures: 0,
            backoff_exponent: 0,
            unsuccessful_checks: 0,
        }
    }

    /// Creates a tracker for a probe that had already succeeded before this worker process started.
    pub fn already_passed(probe: &Probe, now_ms: u64) -> Self {
        Self { passed: true, ..Self::new(probe, now_ms) }
    }

    /// Returns the delay between the end of the last check and the next check.
    pub fn next_delay_ms(&self, now_ms: u64) -> u64 {
        if self.in_grace_period(now_ms) {
            let backoff = self.initial_delay_ms.saturating_mul(1 << self.backoff_exponent.min(20));
            backoff.min(self.start_interval_ms)
        } else {
            self.interval_ms
        }
    }

    /// Records the result of a check that ended at `now_ms`.
    pub fn record_result(&mut self, now_ms: u64, success: bool) {
        if success {
            self.passed = true;
            self.failures = 0;
            self.unsuccessful_checks = 0;
            return;
        }
        self.unsuccessful_checks = self.unsuccessful_checks.saturating_add(1);
        if self.in_grace_period(now_ms) {
            self.backoff_exponent = self.backoff_exponent.saturating_add(1);
        } else {
            self.failures = self.failures.saturating_add(1);
        }
    }

    /// Records that a check could not be run. This does not affect the verdict, but the delay still backs off.
    pub fn record_missed(&mut self) {
        self.backoff_exponent = self.backoff_exponent.saturating_add(1);
        self.unsuccessful_checks = self.unsuccessful_checks.saturating_add(1);
    }

    /// Returns whether enough consecutive checks were unsuccessful to report the reason to users.
    pub fn should_report(&self) -> bool {
        self.unsuccessful_checks >= REPORT_THRESHOLD
    }

    /// Returns whether the probe has succeeded at least once.
    pub fn has_passed(&self) -> bool {
        self.passed
    }

    pub fn verdict(&self) -> ProbeVerdict {
        if self.failures >= self.retries {
            ProbeVerdict::Failing
        } else if self.passed {
            ProbeVerdict::Passing
        } else {
            ProbeVerdict::Undecided
        }
    }

    fn in_grace_period(&self, now_ms: u64) -> bool {
        !self.passed && now_ms < self.grace_until_ms
    }
}
