//! Limits the concurrent connection attempts to one port of a task.
//!
//! A connection to a remote task costs both workers a TLS handshake. Without a limit, a burst of requests shares their
//! CPU time until all handshakes time out, and the retries prolong the overload. A fixed limit would either be too high
//! for a slow server, or restrict the rate of connections to a distant one. The limit therefore adapts.

use std::sync::Mutex;
use std::time::Duration;

use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::Instant;

use crate::lock;

const MIN_LIMIT: usize = 2;
const INITIAL_LIMIT: usize = 64;
const MAX_LIMIT: usize = 1024;
/// An attempt that takes this long is slow. It exceeds the five round trips to a node that is 150 ms away, and is
/// shorter than the workers' timeout for a handshake.
const SLOW_ATTEMPT: Duration = Duration::from_secs(1);
/// Time without a slow failure after which a lowered limit returns to its initial value.
const RECOVERY_TIME: Duration = Duration::from_secs(60);

pub struct ConnectLimit {
    permits: Semaphore,
    state: Mutex<LimitState>,
}

struct LimitState {
    /// The number of permits, including those in use.
    limit: usize,
    lowered_at: Option<Instant>,
}

impl Default for ConnectLimit {
    fn default() -> Self {
        let state = LimitState { limit: INITIAL_LIMIT, lowered_at: None };
        Self { permits: Semaphore::new(INITIAL_LIMIT), state: Mutex::new(state) }
    }
}

impl ConnectLimit {
    pub async fn acquire(&self) -> SemaphorePermit<'_> {
        self.recover();
        self.permits.acquire().await.expect("the semaphore is never closed")
    }

    fn recover(&self) {
        let mut state = lock(&self.state);
        if state.lowered_at.take_if(|at| at.elapsed() >= RECOVERY_TIME).is_some() {
            let missing = INITIAL_LIMIT.saturating_sub(state.limit);
            state.limit += missing;
            self.permits.add_permits(missing);
        }
    }

    /// Raises an exhausted limit after a quick success. After a slow failure, lowers it to the number of attempts that
    /// are still running.
    pub fn release(&self, permit: SemaphorePermit<'_>, duration: Duration, is_connected: bool) {
        let mut state = lock(&self.state);
        let is_slow = duration >= SLOW_ATTEMPT;
        let can_rise = state.limit < MAX_LIMIT && self.permits.available_permits() == 0;
        if is_slow && !is_connected {
            state.lowered_at = Some(Instant::now());
            state.limit -= self.permits.forget_permits(state.limit - MIN_LIMIT);
            if state.limit > MIN_LIMIT {
                state.limit -= 1;
                permit.forget();
            }
        } else if !is_slow && is_connected && can_rise {
            state.limit += 1;
            self.permits.add_permits(1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs `count` concurrent attempts that all have the same result, and returns the new limit.
    async fn attempt(limit: &ConnectLimit, count: usize, millis: u64, is_connected: bool) -> usize {
        let mut permits = Vec::new();
        for _ in 0..count {
            permits.push(limit.acquire().await);
        }
        for permit in permits {
            limit.release(permit, Duration::from_millis(millis), is_connected);
        }
        assert_eq!(limit.permits.available_permits(), lock(&limit.state).limit);
        limit.permits.available_permits()
    }

    #[tokio::test]
    async fn only_timeouts_lower_the_limit() {
        let limit = ConnectLimit::default();
        assert_eq!(attempt(&limit, 64, 1, false).await, 64, "a refusal is no overload");
        assert_eq!(attempt(&limit, 64, 1500, true).await, 64);
        assert_eq!(attempt(&limit, 20, 1250, false).await, 2);
        assert_eq!(attempt(&limit, 2, 1250, false).await, 2);
    }

    #[tokio::test(start_paused = true)]
    async fn lowered_limit_recovers_on_a_quiet_site() {
        let limit = ConnectLimit::default();
        attempt(&limit, 1, 1250, false).await;
        assert_eq!(attempt(&limit, 1, 1, true).await, 2);
        tokio::time::advance(RECOVERY_TIME).await;
        assert_eq!(attempt(&limit, 1, 1, true).await, 64);
    }

    #[tokio::test]
    async fn only_an_exhausted_limit_rises() {
        let limit = ConnectLimit::default();
        assert_eq!(attempt(&limit, 63, 1, true).await, 64);
        for count in 64..MAX_LIMIT {
            assert_eq!(attempt(&limit, count, 800, true).await, count + 1);
        }
        assert_eq!(attempt(&limit, MAX_LIMIT, 1, true).await, MAX_LIMIT);
    }
}
