//! Restart back-off: no delay for the first restart, then 1 s, 2 s, 4 s … 60 s.
//!
//! The jitter is derived from the ended task's id, so that every leader computes the same delay and tasks that failed
//! together do not restart together.

use cluster_model::Task;
use cluster_model::spec::RestartPolicy;

use crate::ids::mix64;

const INITIAL_DELAY_MS: u64 = 1_000;
/// Maximum delay if the policy specifies none.
const DEFAULT_MAX_DELAY_MS: u64 = 60_000;
/// Delays vary by up to this percentage in either direction.
const JITTER_PERCENT: u64 = 10;

/// Returns the successor's restart count and its delay.
///
/// A run that lasted longer than the maximum delay resets the back-off. If attempts are limited, the count still
/// increases, because the limit applies to the slot under its revision, but the delay is skipped. A fixed delay is used
/// unchanged, except that attempts that fail before they start are backed off anyway.
pub(super) fn next_restart(policy: &RestartPolicy, ended: &Task) -> (u32, u64) {
    let cap_ms = cap_ms(policy);
    let is_long_run = ran_long(ended, cap_ms);
    let counted = if is_long_run && policy.max_attempts.is_none() { 0 } else { ended.restarts };
    let restarts = counted.saturating_add(1);
    let backoff_ms =
        if is_long_run { 0 } else { jittered(exponential_delay_ms(restarts, cap_ms), ended.id.0) };
    let delay_ms = match policy.delay_ms {
        // A task that never started would otherwise fail again in a tight loop.
        Some(fixed) if ended.status.started_at_ms == 0 => fixed.max(backoff_ms),
        Some(fixed) => fixed,
        None => backoff_ms,
    };
    (restarts, delay_ms)
}

/// Returns an upper bound for all delays under this policy.
pub(super) fn max_delay_ms(policy: &RestartPolicy) -> u64 {
    let cap_ms = cap_ms(policy);
    let jitter_ms = cap_ms / 100 * JITTER_PERCENT + JITTER_PERCENT;
    policy.delay_ms.unwrap_or_default().max(cap_ms.saturating_add(jitter_ms))
}

fn cap_ms(policy: &RestartPolicy) -> u64 {
    policy.max_delay_ms.unwrap_or(DEFAULT_MAX_DELAY_MS)
}

/// Returns whether the task ran for longer than `cap_ms`. Both timestamps come from the worker's clock.
fn ran_long(task: &Task, cap_ms: u64) -> bool {
    let status = &task.status;
    status.started_at_ms > 0 && status.at_ms.saturating_sub(status.started_at_ms) > cap_ms
}

fn exponential_delay_ms(restarts: u32, cap_ms: u64) -> u64 {
    match restarts {
        0 | 1 => 0,
        n => 1u64
            .checked_shl(n - 2)
            .map_or(cap_ms, |factor| INITIAL_DELAY_MS.saturating_mul(factor))
            .min(cap_ms),
    }
}

fn jittered(delay_ms: u64, id: u64) -> u64 {
    let max_jitter_ms = delay_ms.saturating_mul(JITTER_PERCENT) / 100;
    let offset_ms = mix64(id) % (2 * max_jitter_ms + 1);
    delay_ms - max_jitter_ms + offset_ms
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_starts_at_zero_and_doubles_to_cap() {
        let series: Vec<u64> =
            (1..=10).map(|restarts| exponential_delay_ms(restarts, DEFAULT_MAX_DELAY_MS)).collect();
        let golden = [0, 1_000, 2_000, 4_000, 8_000, 16_000, 32_000, 60_000, 60_000, 60_000];
        assert_eq!(series, golden);
        assert_eq!(exponential_delay_ms(u32::MAX, DEFAULT_MAX_DELAY_MS), DEFAULT_MAX_DELAY_MS);
        let capped: Vec<u64> =
            (1..=5).map(|restarts| exponential_delay_ms(restarts, 3_000)).collect();
        assert_eq!(capped, [0, 1_000, 2_000, 3_000, 3_000]);
    }

    #[test]
    fn jitter_is_deterministic_and_bounded() {
        assert_eq!(jittered(0, 7), 0);
        let delays: Vec<u64> = (0..1000).map(|id| jittered(60_000, id)).collect();
        assert!(delays.iter().all(|delay| (54_000..=66_000).contains(delay)));
        assert!(
            delays.iter().any(|delay| *delay < 56_000)
                && delays.iter().any(|delay| *delay > 64_000)
        );
        // These values are pinned, because users would notice a change of the jitter.
        assert_eq!([1, 2, 3].map(|id| jittered(1_000, id)), [1_093, 1_024, 944]);
    }
}
