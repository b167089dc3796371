//! Joins one program with its client's streams.
//!
//! *Guarantees*: a program starts at most once, and its exit code is recorded before the client sees the end of its
//! output. Input waits with the client until the worker has room for it. The end of input does not end the output.

use std::convert::Infallible;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use cluster_pb::control::v1::exec_request::Item as ToProgram;
use cluster_pb::control::v1::exec_response::Item as FromProgram;
use cluster_pb::control::v1::{
    EndOfInput, ExecEnded, ExecRequest, ExecResponse, ExecStart, TerminalSize,
};
use futures::TryStreamExt;
use http::StatusCode;
use tokio::io::{self, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::time::{Instant, timeout};

use super::records::{Exec, Progress};
use crate::control::{Control, Streamed};
use crate::error::Error;
use crate::frames::{Channel, Framing};

const INPUT_BYTES: usize = 32 << 10;
/// How often a silent program's client is looked for.
const PROBE_PERIOD: Duration = Duration::from_secs(1);
/// As in Docker.
const NOT_STARTED: u32 = 126;
/// Clients would take an absent code for 0.
const UNKNOWN: u32 = 255;

/// Dropping it ends the record, whatever became of the program.
pub struct Relay {
    exec: Arc<Exec>,
    control: Arc<dyn Control>,
    framing: Framing,
    ended: ExecEnded,
}

impl Relay {
    pub fn claim(
        exec: Arc<Exec>,
        control: Arc<dyn Control>,
        framing: Framing,
    ) -> Result<Self, Error> {
        let is_first = exec.progress.send_if_modified(|progress| {
            let is_new = *progress == Progress::Created;
            if is_new {
                *progress = Progress::Starting;
            }
            is_new
        });
        if !is_first {
            let message = "this exec command has already run; create another";
            return Err(Error::new(StatusCode::CONFLICT, message));
        }
        Ok(Self { exec, control, framing, ended: ExecEnded::default() })
    }

    pub async fn run(mut self, input: impl AsyncRead + Unpin, mut output: impl AsyncWrite + Unpin) {
        let joined = self.join(input, &mut output).await;
        self.ended =
            joined.unwrap_or_else(|error| ExecEnded { exit_code: None, reason: error.message });
        let channel = if self.exec.wants_stderr { Channel::Stderr } else { Channel::Stdout };
        let end: &[u8] = if self.framing.is_terminal { b"\r\n" } else { b"\n" };
        let reason = self.ended.reason.as_bytes();
        let said = (!reason.is_empty()).then(|| self.framing.frame(channel, &[reason, end]));
        drop(self);
        // The client may have left.
        let _ = write(&mut output, &said.unwrap_or_default()).await;
    }

    async fn join(
        &self,
        input: impl AsyncRead + Unpin,
        output: impl AsyncWrite + Unpin,
    ) -> Result<ExecEnded, Error> {
        let mut sizes = self.exec.size.subscribe();
        let terminal = self.exec.start.terminal.map(|_| *sizes.borrow_and_update());
        let start = ExecStart { terminal, ..self.exec.start.clone() };
        let (requests, responses) = self.control.exec(start).await?;
        let credit = Semaphore::new(0);
        tokio::select! {
            ended = self.receive(responses, &credit, output) => ended,
            never = send_input(input, &credit, &requests), if self.exec.start.input => match never {},
            never = send_sizes(sizes, &requests) => match never {},
        }
    }

    async fn receive(
        &self,
        mut responses: Streamed<ExecResponse>,
        credit: &Semaphore,
        mut output: impl AsyncWrite + Unpin,
    ) -> Result<ExecEnded, Error> {
        let broken = |why: &str| {
            Error::new(StatusCode::BAD_GATEWAY, format!("{why}; the program is killed"))
        };
        let left = |_| broken("the client has left");
        loop {
            let Ok(response) = timeout(PROBE_PERIOD, responses.try_next()).await else {
                // Reading cannot tell a client that has left from one whose input has ended. Writing nothing can.
                output.write(&[]).await.map_err(left)?;
                continue;
            };
            let response = response.map_err(|failure| broken(&failure.message))?;
            let (channel, bytes) = match response.ok_or_else(|| broken("the worker has left"))?.item
            {
                Some(FromProgram::Stdout(bytes)) if self.exec.wants_stdout => {
                    (Channel::Stdout, bytes)
                }
                Some(FromProgram::Stderr(bytes)) if self.exec.wants_stderr => {
                    (Channel::Stderr, bytes)
                }
                Some(FromProgram::Ended(ended)) => return Ok(ended),
                Some(FromProgram::Started(_)) => {
                    self.exec.progress.send_replace(Progress::Running);
                    continue;
                }
                Some(FromProgram::Credit(bytes)) => {
                    let room = Semaphore::MAX_PERMITS - credit.available_permits();
                    credit.add_permits(usize::try_from(bytes).unwrap_or(room).min(room));
                    continue;
                }
                _ => continue,
            };
            write(&mut output, &self.framing.frame(channel, &[&bytes])).await.map_err(left)?;
        }
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        let ExecEnded { exit_code, reason } = std::mem::take(&mut self.ended);
        self.exec.progress.send_modify(|progress| {
            let has_run = *progress == Progress::Running;
            let exit_code = exit_code.unwrap_or(if has_run { UNKNOWN } else { NOT_STARTED });
            *progress = Progress::Ended {
                at: Instant::now(),
                exit_code,
                refusal: (!has_run).then_some(reason),
            };
        });
    }
}

async fn write(output: &mut (impl AsyncWrite + Unpin), bytes: &[u8]) -> io::Result<()> {
    output.write_all(bytes).await?;
    output.flush().await
}

/// If a request cannot be sent, the responses say why.
async fn send(requests: &mpsc::Sender<ExecRequest>, item: ToProgram) -> bool {
    requests.send(ExecRequest { item: Some(item) }).await.is_ok()
}

async fn send_input(
    mut input: impl AsyncRead + Unpin,
    credit: &Semaphore,
    requests: &mpsc::Sender<ExecRequest>,
) -> Infallible {
    let mut part = vec![0; INPUT_BYTES];
    while let Ok(first) = credit.acquire().await {
        drop(first);
        let room = credit.available_permits().min(INPUT_BYTES);
        // Input that cannot be read has ended.
        let length = input.read(&mut part[..room]).await.unwrap_or(0);
        credit.forget_permits(length);
        if length == 0 || !send(requests, ToProgram::Input(part[..length].to_vec())).await {
            break;
        }
    }
    send(requests, ToProgram::EndOfInput(EndOfInput {})).await;
    pending().await
}

async fn send_sizes(
    mut sizes: watch::Receiver<TerminalSize>,
    requests: &mpsc::Sender<ExecRequest>,
) -> Infallible {
    while sizes.changed().await.is_ok() {
        let size = *sizes.borrow_and_update();
        send(requests, ToProgram::Resize(size)).await;
    }
    pending().await
}
