//! Limits the concurrent TLS handshakes that clients cause with one other worker.
//!
//! Without a limit, a burst of clients shares the CPU time of a slow worker until all handshakes time out, and the
//! retries prolong the overload. A fixed limit would either be too high for a slow worker, or restrict the rate of
//! connections to a distant one. The limit therefore follows the duration of the handshakes.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use cluster_daemon::lock;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

const MIN_LIMIT: usize = 16;
const MAX_LIMIT: usize = 1024;
/// The threshold for a quick handshake. For a distant worker, 9/8 of its fastest handshake applies if that is longer.
const QUICK_HANDSHAKE: Duration = Duration::from_secs(1);

pub(super) struct HandshakeLimit {
    permits: Arc<Semaphore>,
    state: Mutex<LimitState>,
}

struct LimitState {
    /// The sum of the available and the acquired permits.
    limit: usize,
    fastest_success: Option<Duration>,
}

impl Default for HandshakeLimit {
    fn default() -> Self {
        let state = LimitState { limit: MIN_LIMIT, fastest_success: None };
        Self { permits: Arc::new(Semaphore::new(MIN_LIMIT)), state: Mutex::new(state) }
    }
}

impl HandshakeLimit {
    pub async fn acquire(&self) -> OwnedSemaphorePermit {
        self.permits.clone().acquire_owned().await.expect("the semaphore is never closed")
    }

    /// Runs `handshake`. A slow handshake lowers the limit, and a quick success raises an exhausted limit.
    pub async fn run<T, E>(
        &self,
        permit: OwnedSemaphorePermit,
        handshake: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        let started_at = Instant::now();
        let result = handshake.await;
        let duration = started_at.elapsed();
        let mut state = lock(&self.state);
        if result.is_ok() {
            state.fastest_success = Some(state.fastest_success.unwrap_or(duration).min(duration));
        }
        if duration >= QUICK_HANDSHAKE.max(state.fastest_success.unwrap_or_default() * 9 / 8) {
            if state.limit > MIN_LIMIT {
                state.limit -= 1;
                permit.forget();
            }
        } else if result.is_ok() && state.limit < MAX_LIMIT && self.permits.available_permits() == 0
        {
            state.limit += 1;
            self.permits.add_permits(1);
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;
    use tokio::time::sleep;

    use super::*;

    /// Runs `count` handshakes of `millis` each. Returns the number of rounds that they took, and the new limit.
    async fn burst(
        limit: &HandshakeLimit,
        count: usize,
        millis: u64,
        result: Result<(), ()>,
    ) -> (u64, usize) {
        let started_at = Instant::now();
        let handshake = || async move {
            sleep(Duration::from_millis(millis)).await;
            result
        };
        join_all((0..count).map(|_| async { limit.run(limit.acquire().await, handshake()).await }))
            .await;
        assert_eq!(limit.permits.available_permits(), lock(&limit.state).limit);
        (started_at.elapsed().as_millis() as u64 / millis, limit.permits.available_permits())
    }

    #[tokio::test(start_paused = true)]
    async fn limit_doubles_with_each_round_at_any_distance() {
        for millis in [10, 450, 1800] {
            let limit = HandshakeLimit::default();
            assert_eq!(burst(&limit, 16 + 32 + 64, millis, Ok(())).await.0, 3);
            assert_eq!(burst(&limit, 5000, millis, Ok(())).await.1, MAX_LIMIT);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn slow_handshakes_lower_the_limit() {
        let limit = HandshakeLimit::default();
        for result in [Ok(()), Err(())] {
            assert_eq!(burst(&limit, 5000, 10, Ok(())).await.1, MAX_LIMIT);
            assert_eq!(burst(&limit, MAX_LIMIT, 1500, result).await, (1, MIN_LIMIT));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn neither_refusals_nor_light_use_raise_the_limit() {
        let limit = HandshakeLimit::default();
        assert_eq!(burst(&limit, 100, 10, Err(())).await.1, MIN_LIMIT);
        assert_eq!(burst(&limit, MIN_LIMIT - 1, 10, Ok(())).await, (1, MIN_LIMIT));
    }
}
