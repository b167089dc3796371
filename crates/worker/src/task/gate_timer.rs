//! The timeouts of a rollout gate, as a pure function of a task's age and CPU time. A *gate* is the set of conditions,
//! such as open ports and a passed health check, that a rollout's new task must meet to become ready.

use std::time::Duration;

use cluster_model::rollout_gate::RolloutGate;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(10);
/// A task is busy if it uses at least 1/20 of a core (5 %). Health checks and idle runtimes use less.
const BUSY_CORE_DIVISOR: u32 = 20;

/// Tracks how long a task has been idle. Points in time are measured from the start of the gate.
#[derive(Debug, Default)]
pub struct GateTimer {
    sampled_at: Duration,
    cpu_time: Duration,
    idle_since: Duration,
}

impl GateTimer {
    pub fn needs_sample(&self, age: Duration) -> bool {
        age >= self.sampled_at + SAMPLE_INTERVAL
    }

    /// Records the task's total CPU time. If the CPU time is unknown, the task counts as busy.
    pub fn record_sample(&mut self, age: Duration, cpu_time: Option<Duration>) {
        let busy_threshold = age.saturating_sub(self.sampled_at) / BUSY_CORE_DIVISOR;
        if cpu_time.is_none_or(|total| total.saturating_sub(self.cpu_time) >= busy_threshold) {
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

    /// Returns the age in seconds at which the gate expires for a task that is busy for its first `busy_s` seconds.
    fn expiry(gate: &RolloutGate, busy_s: Option<u64>) -> Option<u64> {
        let mut timer = GateTimer::default();
        (0..3600).find(|&second| {
            let age = Duration::from_secs(second);
            if timer.needs_sample(age) {
                timer.record_sample(age, busy_s.map(|busy| Duration::from_secs(second.min(busy))));
            }
            timer.has_expired(gate, age)
        })
    }

    #[test]
    fn idle_task_expires_earlier_than_busy_task() {
        let (timeout_ms, idle_timeout_ms) = (Some(600_000), Some(90_000));
        let gate = RolloutGate { timeout_ms, idle_timeout_ms, ..RolloutGate::default() };
        assert_eq!(expiry(&gate, Some(0)), Some(90));
        assert_eq!(expiry(&gate, Some(200)), Some(290));
        assert_eq!(expiry(&gate, Some(3600)), Some(600));
        assert_eq!(expiry(&gate, None), Some(600));
        assert_eq!(expiry(&RolloutGate::default(), Some(0)), None);
    }
}
