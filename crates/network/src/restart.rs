//! Restarts long-lived loops after a panic.
//!
//! The process's panic hook reports the panic itself. A task that serves one connection needs no restart: unwinding
//! closes its sockets and releases its permits.

use std::panic::AssertUnwindSafe;
use std::time::Duration;

use futures::FutureExt;

/// Bounds the rate of restarts if the panic repeats.
const RESTART_DELAY: Duration = Duration::from_secs(1);

/// Runs the future that `make_future` returns, and a new one after each panic, until one completes.
pub(crate) async fn restart_on_panic<F: Future<Output = ()>>(
    task: &'static str,
    mut make_future: impl FnMut() -> F,
) {
    while AssertUnwindSafe(make_future()).catch_unwind().await.is_err() {
        tracing::warn!(task, "restarting a task after a panic");
        tokio::time::sleep(RESTART_DELAY).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn task_is_restarted_with_a_delay_until_it_completes() {
        let (started, mut attempts) = (tokio::time::Instant::now(), 0);
        restart_on_panic("test", || {
            attempts += 1;
            let fails = attempts < 3;
            async move { assert!(!fails, "this panic is expected") }
        })
        .await;
        assert_eq!((attempts, started.elapsed()), (3, RESTART_DELAY * 2));
    }
}
