//! Turns panics in work on one volume into failures that are reported and retried like any other.

use std::io;
use std::panic::AssertUnwindSafe;
use std::time::Duration;

use futures::FutureExt as _;

/// Delay before a loop that panicked is started again.
const RESTART_DELAY: Duration = Duration::from_secs(2);
pub(crate) const PANIC_ERROR: &str = "internal error (panic); see the worker's log";

#[derive(Debug, thiserror::Error)]
#[error("{PANIC_ERROR}")]
pub struct PanicError;

/// Runs blocking `work` on another thread, and returns an error if it panics.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    cluster_daemon::run_blocking(work).await.map_err(io::Error::other)?
}

/// Runs `work`, and returns an error if it panics. The panic's own message may quote a secret, so it goes
/// only to the log.
pub(crate) async fn catch_panic<T>(work: impl Future<Output = T>) -> Result<T, PanicError> {
    // The future is dropped after a panic, which releases its locks and mount references as a cancellation does.
    AssertUnwindSafe(work).catch_unwind().await.map_err(|_| PanicError)
}

/// Runs the future that `start` returns, and restarts it until it completes without a panic. `report` receives each
/// error message.
pub(crate) async fn restart_on_panic<F: Future>(start: impl Fn() -> F, report: impl Fn(String)) {
    while let Err(error) = catch_panic(start()).await {
        report(error.to_string());
        tokio::time::sleep(RESTART_DELAY).await;
    }
}
