//! Turns panics in work on one volume into failures that are reported and retried like any other.

use std::panic::AssertUnwindSafe;
use std::time::Duration;

use futures::FutureExt as _;

/// Delay before a loop that panicked is started again.
const RESTART_DELAY: Duration = Duration::from_secs(2);
pub(super) const PANIC_ERROR: &str = "internal error (panic); see the worker's log";

/// Runs `work`, and returns an error message if it panics. The panic's own message may quote a secret, so it goes
/// only to the log.
pub(super) async fn catch_panic<T>(work: impl Future<Output = T>) -> Result<T, String> {
    // The future is dropped after a panic, which releases its locks and claims as a cancellation does.
    AssertUnwindSafe(work).catch_unwind().await.map_err(|_| PANIC_ERROR.to_owned())
}

/// Runs the future that `make` returns until one ends without a panic. `report` receives each error message.
pub(super) async fn restart_on_panic<F: Future>(make: impl Fn() -> F, report: impl Fn(String)) {
    while let Err(error) = catch_panic(make()).await {
        report(error);
        tokio::time::sleep(RESTART_DELAY).await;
    }
}
