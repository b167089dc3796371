//! Relays input and output between an exec process and its client.
//!
//! *Guarantees*: a process starts at most once, and its exit code is recorded before the client sees the end of the
//! output. Input is read from the client only when the worker has granted flow-control credit: the number of bytes that
//! it can accept. Closing the input does not close the output.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use cluster_pb::control::v1::exec_request::Item as RequestItem;
use cluster_pb::control::v1::exec_response::Item as ResponseItem;
use cluster_pb::control::v1::{
    EndOfInput, ExecEnded, ExecRequest, ExecResponse, ExecStart, TerminalSize,
};
use futures::TryStreamExt;
use http::StatusCode;
use tokio::io::{self, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::time::{Instant, timeout};

use super::instances::{ExecInstance, ExecState};
use crate::control::{Control, RpcStream};
use crate::error::DockerError;
use crate::frames::{StreamChannel, StreamFraming};

const INPUT_BUFFER_BYTES: usize = 32 << 10;
/// Interval for checking that the client is still connected while the process produces no output.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// Exit code of a process that failed to start, as in Docker.
const EXIT_CODE_NOT_STARTED: u32 = 126;
/// Reported when the real exit code is unknown. Clients would interpret a missing code as 0.
const EXIT_CODE_UNKNOWN: u32 = 255;

/// Runs one exec instance. Dropping the relay marks the instance as ended, regardless of the process's outcome.
pub struct ExecRelay {
    exec: Arc<ExecInstance>,
    control: Arc<dyn Control>,
    framing: StreamFraming,
    outcome: ExecEnded,
}

impl ExecRelay {
    /// Marks the instance as starting and returns its relay. Fails if the instance was started before.
    pub fn claim(
        exec: Arc<ExecInstance>,
        control: Arc<dyn Control>,
        framing: StreamFraming,
    ) -> Result<Self, DockerError> {
        let is_claimed = exec.state.send_if_modified(|state| {
            let is_new = *state == ExecState::Created;
            if is_new {
                *state = ExecState::Starting;
            }
            is_new
        });
        if !is_claimed {
            let message = "this exec command has already run; create another";
            return Err(DockerError::new(StatusCode::CONFLICT, message));
        }
        Ok(Self { exec, control, framing, outcome: ExecEnded::default() })
    }

    pub async fn run(mut self, input: impl AsyncRead + Unpin, mut output: impl AsyncWrite + Unpin) {
        let result = self.forward_streams(input, &mut output).await;
        self.outcome =
            result.unwrap_or_else(|error| ExecEnded { exit_code: None, reason: error.message });
        let channel =
            if self.exec.attach_stderr { StreamChannel::Stderr } else { StreamChannel::Stdout };
        let newline: &[u8] = if self.framing.is_terminal { b"\r\n" } else { b"\n" };
        let reason = self.outcome.reason.as_bytes();
        let error_frame =
            (!reason.is_empty()).then(|| self.framing.frame(channel, &[reason, newline]));
        drop(self);
        // Errors are ignored because the client may have disconnected.
        let _ = write_and_flush(&mut output, &error_frame.unwrap_or_default()).await;
    }

    async fn forward_streams(
        &self,
        input: impl AsyncRead + Unpin,
        output: impl AsyncWrite + Unpin,
    ) -> Result<ExecEnded, DockerError> {
        let mut sizes = self.exec.terminal_size.subscribe();
        let terminal = self.exec.start_request.terminal.map(|_| *sizes.borrow_and_update());
        let start = ExecStart { terminal, ..self.exec.start_request.clone() };
        let (requests, responses) = self.control.exec(start).await?;
        let credit = Semaphore::new(0);
        tokio::select! {
            ended = self.forward_output(responses, &credit, output) => ended,
            never = send_input(input, &credit, &requests), if self.exec.start_request.input => match never {},
            never = send_resizes(sizes, &requests) => match never {},
        }
    }

    async fn forward_output(
        &self,
        mut responses: RpcStream<ExecResponse>,
        credit: &Semaphore,
        mut output: impl AsyncWrite + Unpin,
    ) -> Result<ExecEnded, DockerError> {
        let relay_error = |reason: &str| {
            DockerError::new(StatusCode::BAD_GATEWAY, format!("{reason}; the program is killed"))
        };
        let client_gone = |_| relay_error("the client disconnected");
        loop {
            let Ok(response) = timeout(PROBE_INTERVAL, responses.try_next()).await else {
                // A read cannot distinguish a disconnected client from one that only closed its input, but an empty
                // write can.
                output.write(&[]).await.map_err(client_gone)?;
                continue;
            };
            let response = response.map_err(|failure| relay_error(&failure.message))?;
            let (channel, bytes) =
                match response.ok_or_else(|| relay_error("the worker disconnected"))?.item {
                    Some(ResponseItem::Stdout(bytes)) if self.exec.attach_stdout => {
                        (StreamChannel::Stdout, bytes)
                    }
                    Some(ResponseItem::Stderr(bytes)) if self.exec.attach_stderr => {
                        (StreamChannel::Stderr, bytes)
                    }
                    Some(ResponseItem::Ended(ended)) => return Ok(ended),
                    Some(ResponseItem::Started(_)) => {
                        self.exec.state.send_replace(ExecState::Running);
                        continue;
                    }
                    Some(ResponseItem::Credit(credit_bytes)) => {
                        let capacity = Semaphore::MAX_PERMITS - credit.available_permits();
                        credit.add_permits(
                            usize::try_from(credit_bytes).unwrap_or(capacity).min(capacity),
                        );
                        continue;
                    }
                    _ => continue,
                };
            write_and_flush(&mut output, &self.framing.frame(channel, &[&bytes]))
                .await
                .map_err(client_gone)?;
        }
    }
}

impl Drop for ExecRelay {
    fn drop(&mut self) {
        let ExecEnded { exit_code, reason } = std::mem::take(&mut self.outcome);
        self.exec.state.send_modify(|state| {
            let has_run = *state == ExecState::Running;
            let exit_code = exit_code.unwrap_or(if has_run {
                EXIT_CODE_UNKNOWN
            } else {
                EXIT_CODE_NOT_STARTED
            });
            *state = ExecState::Ended {
                at: Instant::now(),
                exit_code,
                start_error: (!has_run).then_some(reason),
            };
        });
    }
}

async fn write_and_flush(output: &mut (impl AsyncWrite + Unpin), bytes: &[u8]) -> io::Result<()> {
    output.write_all(bytes).await?;
    output.flush().await
}

/// Returns false if the request could not be sent. The response stream then reports the reason.
async fn send(requests: &mpsc::Sender<ExecRequest>, item: RequestItem) -> bool {
    requests.send(ExecRequest { item: Some(item) }).await.is_ok()
}

async fn send_input(
    mut input: impl AsyncRead + Unpin,
    credit: &Semaphore,
    requests: &mpsc::Sender<ExecRequest>,
) -> ! {
    let mut buffer = vec![0; INPUT_BUFFER_BYTES];
    // The permit is acquired only to wait for credit. The bytes that are actually read are deducted below.
    while let Ok(permit) = credit.acquire().await {
        drop(permit);
        let capacity = credit.available_permits().min(INPUT_BUFFER_BYTES);
        // A read error is treated as the end of input.
        let length = input.read(&mut buffer[..capacity]).await.unwrap_or(0);
        credit.forget_permits(length);
        if length == 0 || !send(requests, RequestItem::Input(buffer[..length].to_vec())).await {
            break;
        }
    }
    send(requests, RequestItem::EndOfInput(EndOfInput {})).await;
    pending().await
}

async fn send_resizes(
    mut sizes: watch::Receiver<TerminalSize>,
    requests: &mpsc::Sender<ExecRequest>,
) -> ! {
    while sizes.changed().await.is_ok() {
        let size = *sizes.borrow_and_update();
        send(requests, RequestItem::Resize(size)).await;
    }
    pending().await
}
