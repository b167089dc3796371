//! The lines of one request, each once: when a stream breaks, another goes on after the last line of each task.

use std::collections::BTreeSet;
use std::sync::Arc;

use cluster_pb::control::v1::logs_response::Item;
use cluster_pb::control::v1::{LogLine, LogsRequest, LogsResponse};
use cluster_wire::{Code, Failure};
use futures::TryStreamExt;

use super::Printed;
use crate::control::{Control, Streamed};
use crate::retry::Retries;
use crate::time::now_ms;

const NOTICES_MAX: usize = 10;

pub struct Lines {
    control: Arc<dyn Control>,
    request: LogsRequest,
    responses: Streamed<LogsResponse>,
    printed: Printed,
    /// Of the present stream.
    notices: BTreeSet<String>,
    retries: Retries,
}

impl Lines {
    pub async fn open(
        control: Arc<dyn Control>,
        mut request: LogsRequest,
    ) -> Result<Self, Failure> {
        let begun_ms = now_ms();
        let responses = control.logs(request.clone()).await?;
        // For later streams: all that a task has written since is wanted, also if it was silent until the break.
        if request.follow && request.tail.take().is_some() {
            request.since_ms = request.since_ms.max(begun_ms);
        }
        let (printed, notices, retries) = Default::default();
        Ok(Self { control, request, responses, printed, notices, retries })
    }

    pub async fn next(&mut self) -> Result<Option<LogLine>, Failure> {
        loop {
            match self.responses.try_next().await.map(|response| response.map(|it| it.item)) {
                Ok(None) => return Ok(None),
                Ok(Some(Some(Item::Line(line)))) if self.printed.is_new(&line) => {
                    return Ok(Some(line));
                }
                Ok(Some(Some(Item::Notice(text)))) if self.notices.len() < NOTICES_MAX => {
                    self.notices.insert(text);
                }
                Ok(Some(_)) => {}
                Err(failure) => match self.reopen(failure).await {
                    // Removed meanwhile: nothing more will come.
                    Err(gone) if self.request.follow && gone.code == Code::NotFound => {
                        return Ok(None);
                    }
                    opened => opened?,
                },
            }
        }
    }

    /// Why lines are missing, if some may be.
    pub fn missing(&self) -> Option<String> {
        let notices: Vec<&str> = self.notices.iter().map(String::as_str).collect();
        (!notices.is_empty()).then(|| notices.join("; "))
    }

    async fn reopen(&mut self, broke: Failure) -> Result<(), Failure> {
        self.request.after = self.printed.positions();
        self.notices.clear();
        let open = || self.control.logs(self.request.clone());
        self.responses = self.retries.reopen(broke, open).await?;
        Ok(())
    }
}
