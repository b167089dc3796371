//! Delivers the log lines of one request exactly once. If the stream fails, a new stream resumes after each task's last
//! line.

use std::collections::BTreeSet;
use std::sync::Arc;

use cluster_pb::control::v1::logs_response::Item;
use cluster_pb::control::v1::{LogLine, LogsRequest, LogsResponse};
use cluster_wire::log_resume::LogDeduplicator;
use cluster_wire::{ApiError, Code};
use futures::TryStreamExt;

use crate::control::{Control, RpcStream};
use crate::retry::RetryState;
use crate::time::now_ms;

const MAX_NOTICES: usize = 10;

pub struct LogReader {
    control: Arc<dyn Control>,
    request: LogsRequest,
    responses: RpcStream<LogsResponse>,
    dedup: LogDeduplicator,
    /// Notices about missing lines that the current stream has reported.
    notices: BTreeSet<String>,
    retries: RetryState,
}

impl LogReader {
    pub async fn open(
        control: Arc<dyn Control>,
        mut request: LogsRequest,
    ) -> Result<Self, ApiError> {
        let started_ms = now_ms();
        let responses = control.logs(request.clone()).await?;
        // Prepare the stored request for resuming: `tail` would skip lines, so it is replaced by the time at which this
        // request started. A resumed stream then also returns the lines of tasks that had written nothing before the
        // failure.
        if request.follow && request.tail.take().is_some() {
            request.since_ms = request.since_ms.max(started_ms);
        }
        let (dedup, notices, retries) = Default::default();
        Ok(Self { control, request, responses, dedup, notices, retries })
    }

    pub async fn next(&mut self) -> Result<Option<LogLine>, ApiError> {
        loop {
            match self
                .responses
                .try_next()
                .await
                .map(|response| response.map(|message| message.item))
            {
                Ok(None) => return Ok(None),
                Ok(Some(Some(Item::Line(line)))) if self.dedup.is_new(&line) => {
                    return Ok(Some(line));
                }
                Ok(Some(Some(Item::Notice(text)))) if self.notices.len() < MAX_NOTICES => {
                    self.notices.insert(text);
                }
                Ok(Some(_)) => {}
                Err(failure) => match self.reopen(failure).await {
                    // The service or task was removed in the meantime, so no more lines will arrive.
                    Err(error) if self.request.follow && error.code == Code::NotFound => {
                        return Ok(None);
                    }
                    opened => opened?,
                },
            }
        }
    }

    /// Returns the reason if lines may be missing.
    pub fn incomplete_reason(&self) -> Option<String> {
        let notices: Vec<&str> = self.notices.iter().map(String::as_str).collect();
        (!notices.is_empty()).then(|| notices.join("; "))
    }

    async fn reopen(&mut self, cause: ApiError) -> Result<(), ApiError> {
        self.request.after = self.dedup.resume_positions();
        self.notices.clear();
        let open = || self.control.logs(self.request.clone());
        self.responses = self.retries.reopen(cause, open).await?;
        Ok(())
    }
}
