//! Connects this process's standard streams and signals to a program in a task.
//!
//! The thread that serves the connection never blocks on a write to a pipe or terminal. A consumer of the output that
//! pauses for minutes, such as a pager, therefore causes no timeout, which would end the connection and the program.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use cluster_client::Error;
use cluster_pb::control::v1::exec_request::Item as ToTask;
use cluster_pb::control::v1::exec_response::Item as FromTask;
use cluster_pb::control::v1::{EndOfInput, ExecEnded, ExecRequest, ExecResponse};
use cluster_wire::error::code_of;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::{Semaphore, mpsc};
use tonic::{Status, Streaming};

use super::terminal::{RawModeGuard, size};

/// Maximum number of bytes of input in one message.
const MAX_CHUNK_BYTES: usize = 32 * 1024;
/// After this many SIGINT or SIGTERM signals, clusterctl closes the connection, which kills the program.
const MAX_STOP_SIGNALS: u32 = 3;
/// Signals that are forwarded to the program. SIGHUP is not: it terminates clusterctl, and the program with it.
const FORWARDED_SIGNALS: [SignalKind; 5] = [
    SignalKind::interrupt(),
    SignalKind::quit(),
    SignalKind::terminate(),
    SignalKind::user_defined1(),
    SignalKind::user_defined2(),
];

pub type BoxedReader = Box<dyn AsyncRead + Send + Unpin>;
pub type BoxedWriter = Box<dyn AsyncWrite + Send + Unpin>;

/// The local streams that are connected to the program's stdin, stdout and stderr.
pub struct ExecStreams {
    pub input: Option<BoxedReader>,
    pub output: BoxedWriter,
    pub error_output: BoxedWriter,
    /// Whether the program has a terminal, whose size follows the local terminal's.
    pub has_terminal: bool,
    /// Whether the local terminal switches to raw mode when the program starts, so that every key is sent to it.
    pub raw_mode: bool,
    /// Whether signals interrupt the local side instead of being forwarded to the program.
    pub aborts_on_signal: bool,
    /// Number of stdin and stdout bytes transferred so far.
    pub transferred_bytes: Arc<AtomicU64>,
}

impl ExecStreams {
    pub fn from_stdio(interactive: bool, has_terminal: bool) -> Self {
        Self {
            input: interactive.then(|| Box::new(tokio::io::stdin()) as BoxedReader),
            output: Box::new(tokio::io::stdout()),
            error_output: Box::new(tokio::io::stderr()),
            has_terminal,
            raw_mode: interactive && has_terminal,
            aborts_on_signal: false,
            transferred_bytes: Arc::default(),
        }
    }

    /// Forwards the streams until the program exits or the reader of the output closes it.
    pub async fn attach(
        self,
        requests: mpsc::Sender<ExecRequest>,
        responses: Streaming<ExecResponse>,
    ) -> Result<ExecEnded, Error> {
        let credit = Arc::new(Semaphore::new(0));
        let Self {
            input,
            output,
            error_output,
            has_terminal,
            raw_mode,
            aborts_on_signal,
            transferred_bytes,
        } = self;
        let signals = forward_signals(&requests, aborts_on_signal)?;
        let resizes = forward_resizes(has_terminal, &requests)?;
        tokio::select! {
            ended = receive_output(responses, &credit, output, error_output, raw_mode, &transferred_bytes) => ended,
            signal = signals => Err(if aborts_on_signal {
                Error::interrupted(signal)
            } else {
                Error::refused(format!(
                    "the program did not stop after {MAX_STOP_SIGNALS} signals (last: {signal}); it is killed"
                ))
            }),
            never = send_input(input, &credit, &requests, &transferred_bytes) => match never {},
            never = resizes => match never {},
        }
    }
}

/// Relays a local TCP connection over an exec that forwards a port, until the task closes its side.
pub async fn relay_connection(
    socket: tokio::net::TcpStream,
    requests: mpsc::Sender<ExecRequest>,
    responses: Streaming<ExecResponse>,
) -> Result<ExecEnded, Error> {
    let (credit, transferred_bytes) = (Semaphore::new(0), AtomicU64::new(0));
    let (reader, writer) = socket.into_split();
    let error_output = Box::new(tokio::io::sink());
    tokio::select! {
        ended = receive_output(responses, &credit, Box::new(writer), error_output, false, &transferred_bytes) => ended,
        never = send_input(Some(Box::new(reader)), &credit, &requests, &transferred_bytes) => match never {},
    }
}

async fn receive_output(
    mut responses: Streaming<ExecResponse>,
    credit: &Semaphore,
    mut output: BoxedWriter,
    mut error_output: BoxedWriter,
    raw_mode: bool,
    transferred_bytes: &AtomicU64,
) -> Result<ExecEnded, Error> {
    let mut _raw_guard = None;
    loop {
        let message = responses.message().await.map_err(|status| stream_error(Some(&status)))?;
        let message = message.ok_or_else(|| stream_error(None))?;
        match message.item {
            Some(FromTask::Stdout(bytes)) => {
                transferred_bytes.fetch_add(bytes.len() as u64, Ordering::Relaxed);
                if write_and_flush(&mut output, &bytes).await.is_err() {
                    return Err(Error::reader_left());
                }
            }
            // A user who closed stderr may still want stdout.
            Some(FromTask::Stderr(bytes)) => drop(write_and_flush(&mut error_output, &bytes).await),
            Some(FromTask::Credit(bytes)) => {
                let bytes = usize::try_from(bytes).unwrap_or(MAX_CHUNK_BYTES);
                credit.add_permits(bytes.min(Semaphore::MAX_PERMITS - credit.available_permits()));
            }
            Some(FromTask::Ended(ended)) => return Ok(ended),
            Some(FromTask::Started(_)) if raw_mode => _raw_guard = RawModeGuard::enable()?,
            Some(
                FromTask::Started(_)
                | FromTask::NameTried(_)
                | FromTask::Processes(_)
                | FromTask::ClosedPorts(_),
            )
            | None => {}
        }
    }
}

/// Converts the failure of the response stream to an error. Only a manager's own errors carry a code; any other status
/// is reported as a broken connection, whichever layer produced it.
fn stream_error(status: Option<&Status>) -> Error {
    let error = Error::unreachable("the connection to the program broke; it is killed");
    match status {
        Some(status) if code_of(status).is_some() => Error::from_status(status),
        Some(status) if !status.message().is_empty() => error.cause(status.message().to_owned()),
        _ => error,
    }
}

async fn write_and_flush(writer: &mut BoxedWriter, bytes: &[u8]) -> std::io::Result<()> {
    writer.write_all(bytes).await?;
    writer.flush().await
}

/// Sends input to the program. `credit` has one permit for each byte that may be sent; more permits are granted as the
/// program reads.
async fn send_input(
    input: Option<BoxedReader>,
    credit: &Semaphore,
    requests: &mpsc::Sender<ExecRequest>,
    transferred_bytes: &AtomicU64,
) -> ! {
    let mut chunk = vec![0; MAX_CHUNK_BYTES];
    if let Some(mut input) = input {
        // The semaphore is never closed.
        while let Ok(permit) = credit.acquire().await {
            permit.forget();
            let length = 1 + credit.available_permits().min(MAX_CHUNK_BYTES - 1);
            // A read error is treated as the end of input.
            let read_len = input.read(&mut chunk[..length]).await.unwrap_or_default();
            if read_len == 0 {
                break;
            }
            credit.forget_permits(read_len - 1);
            transferred_bytes.fetch_add(read_len as u64, Ordering::Relaxed);
            let item = Some(ToTask::Input(chunk[..read_len].to_vec()));
            if requests.send(ExecRequest { item }).await.is_err() {
                break;
            }
        }
        // If the stream is closed, the program has ended anyway.
        let _ = requests.send(ExecRequest { item: Some(ToTask::EndOfInput(EndOfInput {})) }).await;
    }
    std::future::pending().await
}

/// Sends the size of the local terminal whenever it changes.
fn forward_resizes(
    has_terminal: bool,
    requests: &mpsc::Sender<ExecRequest>,
) -> Result<impl Future<Output = !> + use<>, Error> {
    let mut resize_signal = signal(SignalKind::window_change()).map_err(signal_setup_error)?;
    let requests = requests.clone();
    Ok(async move {
        while has_terminal && resize_signal.recv().await.is_some() {
            // If the stream is closed, there is no terminal to resize.
            let _ = requests.send(ExecRequest { item: Some(ToTask::Resize(size())) }).await;
        }
        std::future::pending().await
    })
}

fn signal_setup_error(error: std::io::Error) -> Error {
    Error::refused("watching for signals").cause(error.to_string())
}

/// Forwards signals to the program, unless `aborts_on_signal` is set. Resolves to the signal that ends the session.
fn forward_signals(
    requests: &mpsc::Sender<ExecRequest>,
    aborts_on_signal: bool,
) -> Result<impl Future<Output = i32> + use<>, Error> {
    let listeners = FORWARDED_SIGNALS.iter().map(|kind| Ok((kind.as_raw_value(), signal(*kind)?)));
    let listeners: std::io::Result<Vec<(i32, Signal)>> = listeners.collect();
    let mut listeners = listeners.map_err(signal_setup_error)?;
    let requests = requests.clone();
    Ok(async move {
        let mut stop_count = 0;
        loop {
            let next_signals = listeners.iter_mut().map(|(number, signal)| {
                Box::pin(async move {
                    signal.recv().await;
                    *number
                })
            });
            let (number, ..) = futures::future::select_all(next_signals).await;
            let stop_signals = [SignalKind::interrupt(), SignalKind::terminate()];
            stop_count += u32::from(stop_signals.iter().any(|kind| kind.as_raw_value() == number));
            if aborts_on_signal || stop_count >= MAX_STOP_SIGNALS {
                return number;
            }
            let item = Some(ToTask::Signal(number.unsigned_abs()));
            // If the stream is closed, the program has ended.
            let _ = requests.send(ExecRequest { item }).await;
        }
    })
}
