//! The timeouts of a rollout gate, as a pure function of a task's age and CPU time.

use std::time::Duration;

use cluster_model::rollout_gate::RolloutGate;

const SAMPLE_PERIOD: Duration = Duration::from_secs(10);
/// A task is busy if it uses at least this fraction of a core (5 %). Health checks and idle runtimes use less.
const BUSY_DIVISOR: u32 = 20;

/// All points in time are ages of the gate.
#[derive(Debug, Default)]
pub struct GateTimer {
    sampled_at: Duration,
    cpu_time: Duration,
    idle_since: Duration,
}

impl GateTimer {
    pub fn needs_sample(&self, age: Duration) -> bool {
        age >= self.sampled_at + SAMPLE_PERIOD
    }

    /// Records the task's total CPU time. Without one, the task counts as busy.
    pub fn sample(&mut self, age: Duration, cpu_time: Option<Duration>) {
        let busy = age.saturating_sub(self.sampled_at) / BUSY_DIVISOR;
        if cpu_time.is_none_or(|total| total.saturating_sub(self.cpu_time) >= busy) {
            self.idle_since = age;
        }
        self.sampled_at = age;
        self.cpu_time = cpu_time.unwrap_or(self.cpu_time);
    }

    pub fn has_expired(&self, gate: &RolloutGate, age: Duration) -> bool {
        let exceeds =
            |time, limit: Option<u64>| limit.is_some_and(|ms| time >= Duration::from_millis(ms));
        exceeds(age, gate.timeout_ms)
            || exceeds(self.sampled_at - self.idle_since, gate.idle_timeout_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The age in seconds at which a task that is busy for `busy_s` fails.
    fn expiry(gate: &RolloutGate, busy_s: Option<u64>) -> Option<u64> {
        let mut timer = GateTimer::default();
        (0..3600).find(|&second| {
            let age = Duration::from_secs(second);
            if timer.needs_sample(age) {
                timer.sample(age, busy_s.map(|busy| Duration::from_secs(second.min(busy))));
            }
            timer.has_expired(gate, age)
        })
    }

    #[test]
    fn a_busy_task_gets_the_whole_deadline_and_an_idle_one_fails_early() {
        let (timeout_ms, idle_timeout_ms) = (Some(600_000), Some(90_000));
        let gate = RolloutGate { timeout_ms, idle_timeout_ms, ..RolloutGate::default() };
        assert_eq!(expiry(&gate, Some(0)), Some(90));
        assert_eq!(expiry(&gate, Some(200)), Some(290));
        assert_eq!(expiry(&gate, Some(3600)), Some(600));
        assert_eq!(expiry(&gate, None), Some(600));
        assert_eq!(expiry(&RolloutGate::default(), Some(0)), None);
    }
}
