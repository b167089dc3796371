//! The streams of one exec that copies files or reads a backup.

use cluster_client::Error;
use cluster_pb::control::v1::copy_files::Action;
use cluster_pb::control::v1::exec_request::Item as ToTask;
use cluster_pb::control::v1::exec_response::Item as FromTask;
use cluster_pb::control::v1::{CopyFiles, EndOfInput, ExecRequest, ExecResponse, ExecStart};
use tokio::sync::mpsc;
use tonic::Streaming;

use crate::context::PageContext;

const MAX_INPUT_CHUNK: usize = 64 << 10;
const MAX_MESSAGE_BYTES: usize = 16 << 10;

/// Dropping a transfer ends it.
pub struct Transfer {
    requests: mpsc::Sender<ExecRequest>,
    responses: Streaming<ExecResponse>,
    /// The number of bytes of input that the task accepts now.
    credit: usize,
    /// The beginning of the error output.
    messages: Vec<u8>,
    has_ended: bool,
}

impl Transfer {
    pub async fn start(context: &PageContext, start: ExecStart) -> Result<Self, Error> {
        let (requests, responses) = Box::pin(context.client()?.exec(start)).await?;
        Ok(Self { requests, responses, credit: 0, messages: Vec::new(), has_ended: false })
    }

    pub async fn copy(context: &PageContext, target: &str, action: Action) -> Result<Self, Error> {
        let (input, list) =
            (matches!(action, Action::Unpack(_)), matches!(action, Action::Look(_)));
        let copy = Some(CopyFiles { action: Some(action), list });
        Self::start(
            context,
            ExecStart { target: target.to_owned(), input, copy, ..Default::default() },
        )
        .await
    }

    /// Handles one response, and returns its output. It fails if the exec has ended without success.
    async fn receive(&mut self) -> Result<Option<Vec<u8>>, Error> {
        let response =
            self.responses.message().await.map_err(|status| Error::from_status(&status))?;
        match response
            .ok_or_else(|| Error::unreachable("the connection to the task was lost"))?
            .item
        {
            Some(FromTask::Stdout(bytes)) => return Ok(Some(bytes)),
            Some(FromTask::Stderr(bytes)) if self.messages.len() < MAX_MESSAGE_BYTES => {
                self.messages.extend(bytes)
            }
            Some(FromTask::Credit(bytes)) => {
                self.credit = self.credit.saturating_add(bytes as usize)
            }
            Some(FromTask::Ended(ended)) if ended.exit_code == Some(0) => self.has_ended = true,
            Some(FromTask::Ended(ended)) => {
                let messages = String::from_utf8_lossy(&self.messages);
                let reasons = [ended.reason.as_str(), messages.trim()];
                let reason = reasons.into_iter().find(|reason| !reason.is_empty());
                return Err(Error::refused(reason.unwrap_or("the copy was interrupted")));
            }
            _ => {}
        }
        Ok(None)
    }

    /// Returns the next piece of output, or `None` once the exec has succeeded.
    pub async fn next_output(&mut self) -> Result<Option<Vec<u8>>, Error> {
        while !self.has_ended {
            if let output @ Some(_) = self.receive().await? {
                return Ok(output);
            }
        }
        Ok(None)
    }

    pub async fn write(&mut self, mut bytes: &[u8]) -> Result<(), Error> {
        while !bytes.is_empty() && !self.has_ended {
            let (chunk, rest) = bytes.split_at(bytes.len().min(MAX_INPUT_CHUNK));
            // The worker returns the credit of each chunk, so chunks that were cut to the credit would keep shrinking.
            if self.credit < chunk.len() {
                self.receive().await?;
                continue;
            }
            (self.credit, bytes) = (self.credit - chunk.len(), rest);
            self.send(ToTask::Input(chunk.to_vec())).await;
        }
        Ok(())
    }

    /// Ends the input, and waits until the exec has succeeded.
    pub async fn finish(mut self) -> Result<(), Error> {
        self.send(ToTask::EndOfInput(EndOfInput {})).await;
        while self.next_output().await?.is_some() {}
        Ok(())
    }

    async fn send(&mut self, item: ToTask) {
        // If the stream has ended, the next response has the reason.
        let _ = self.requests.send(ExecRequest { item: Some(item) }).await;
    }

    pub fn into_messages(self) -> String {
        String::from_utf8_lossy(&self.messages).into_owned()
    }
}
