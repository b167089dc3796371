//! Reopens a stream after its manager has failed, so that the client's stream survives the failure.

use std::time::Duration;

use cluster_wire::ApiError;
use tokio::time::{Instant, sleep};

const RETRY_DELAY: Duration = Duration::from_millis(200);
/// Maximum duration of an outage before the client gets an error.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
/// A stream must stay open for this long to end an outage. An earlier failure counts as part of the same outage.
const MIN_STABLE_DURATION: Duration = Duration::from_secs(5);

/// The start time of the current outage, and the time at which the last stream was opened.
#[derive(Default)]
pub struct RetryState(Option<(Instant, Instant)>);

impl RetryState {
    pub async fn reopen<T, F: Future<Output = Result<T, ApiError>>>(
        &mut self,
        mut failure: ApiError,
        open: impl Fn() -> F,
    ) -> Result<T, ApiError> {
        let ongoing_outage =
            self.0.filter(|(_, opened_at)| opened_at.elapsed() < MIN_STABLE_DURATION);
        let outage_start =
            ongoing_outage.map_or_else(Instant::now, |(outage_start, _)| outage_start);
        while failure.code.is_retryable() && outage_start.elapsed() < RETRY_TIMEOUT {
            sleep(RETRY_DELAY).await;
            match open().await {
                Ok(stream) => {
                    self.0 = Some((outage_start, Instant::now()));
                    return Ok(stream);
                }
                Err(error) => failure = error,
            }
        }
        Err(failure)
    }
}
