//! Opens a stream again whose manager has gone, so that a client's stream outlasts it.

use std::time::Duration;

use cluster_wire::Failure;
use tokio::time::{Instant, sleep};

const PAUSE: Duration = Duration::from_millis(200);
/// For so long the client may get nothing without hearing of it.
const BLIND_MAX: Duration = Duration::from_secs(30);
/// A stream that breaks sooner has not ended the trouble.
const STEADY: Duration = Duration::from_secs(5);

/// When the present trouble began, and when the last stream was opened.
#[derive(Default)]
pub struct Retries(Option<(Instant, Instant)>);

impl Retries {
    pub async fn reopen<T, F: Future<Output = Result<T, Failure>>>(
        &mut self,
        mut failure: Failure,
        open: impl Fn() -> F,
    ) -> Result<T, Failure> {
        let going_on = self.0.filter(|(_, opened)| opened.elapsed() < STEADY);
        let began = going_on.map_or_else(Instant::now, |(began, _)| began);
        while failure.code.is_retryable() && began.elapsed() < BLIND_MAX {
            sleep(PAUSE).await;
            match open().await {
                Ok(stream) => {
                    self.0 = Some((began, Instant::now()));
                    return Ok(stream);
                }
                Err(next) => failure = next,
            }
        }
        Err(failure)
    }
}
