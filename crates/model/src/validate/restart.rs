//! Validation of restart policies.

use super::{DURATION_MAX_MS, ValidationError, check_duration, check_max_duration, invalid};
use crate::spec::RestartPolicy;

/// Maximum value of `max_attempts` if the policy has a window. The limit is low because the attempts within a window
/// are counted from the slot's ended tasks, and only a limited number of these is retained.
const WINDOW_ATTEMPTS_MAX: u32 = 50;
const SECOND_MS: u64 = 1_000;

pub(super) fn restart(policy: &RestartPolicy) -> Result<(), ValidationError> {
    let RestartPolicy { condition: _, delay_ms, max_attempts, window_ms, max_delay_ms } = policy;
    check_max_duration("restart.delay", delay_ms.unwrap_or(0), DURATION_MAX_MS)?;
    if let Some(window) = *window_ms {
        check_duration("restart.window", window, SECOND_MS, DURATION_MAX_MS, "10m")?;
        if let Some(attempts) = max_attempts.filter(|attempts| *attempts > WINDOW_ATTEMPTS_MAX) {
            let problem = format!(
                "{attempts} is more than {WINDOW_ATTEMPTS_MAX}, the most that a window can count; \
                 write for example 5, or take the window out"
            );
            return invalid("restart.max_attempts", problem);
        }
    }
    if let Some(max_delay) = *max_delay_ms {
        check_duration("restart.max_delay", max_delay, SECOND_MS, DURATION_MAX_MS, "60s")?;
    }
    Ok(())
}
