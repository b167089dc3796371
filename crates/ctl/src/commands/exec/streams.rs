//! Joins this process's streams and signals with those of a program in a task.
//!
//! Nothing here waits for a reader or a terminal on the thread that serves the connection. A reader that pauses for
//! minutes, such as a pager, ends neither the connection nor the program.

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

use super::terminal::{Raw, size};

/// Bytes of one piece of input.
const CHUNK: usize = 32 * 1024;
/// A program that does not care for so many requests to end is left to end with the connection.
const INSISTING: u32 = 3;
/// Signals that are the program's business. A hang-up is ours: it ends us, and the program with us.
const PASSED: [SignalKind; 5] = [
    SignalKind::interrupt(),
    SignalKind::quit(),
    SignalKind::terminate(),
    SignalKind::user_defined1(),
    SignalKind::user_defined2(),
];

pub type Reader = Box<dyn AsyncRead + Send + Unpin>;
pub type Writer = Box<dyn AsyncWrite + Send + Unpin>;

/// Where the program's input comes from and its output goes.
pub struct Streams {
    pub input: Option<Reader>,
    pub output: Writer,
    pub errors: Writer,
    /// The program has a terminal, which follows ours in its size.
    pub terminal: bool,
    /// From its start on every key goes to the program.
    pub keys: bool,
    /// Signals end this process's side, and are not the program's business.
    pub own_signals: bool,
    /// Bytes of input and output that went by.
    pub passed: Arc<AtomicU64>,
}

impl Streams {
    pub fn of_process(interactive: bool, terminal: bool) -> Self {
        Self {
            input: interactive.then(|| Box::new(tokio::io::stdin()) as Reader),
            output: Box::new(tokio::io::stdout()),
            errors: Box::new(tokio::io::stderr()),
            terminal,
            keys: interactive && terminal,
            own_signals: false,
            passed: Arc::default(),
        }
    }

    /// Runs until the program has ended, or the reader of the output has closed it.
    pub async fn join(
        self,
        requests: mpsc::Sender<ExecRequest>,
        responses: Streaming<ExecResponse>,
    ) -> Result<ExecEnded, Error> {
        let credit = Arc::new(Semaphore::new(0));
        let Self { input, output, errors, terminal, keys, own_signals, passed } = self;
        let signals = pass_signals(&requests, own_signals)?;
        let resizes = pass_sizes(terminal, &requests)?;
        tokio::select! {
            ended = receive(responses, &credit, output, errors, keys, &passed) => ended,
            signal = signals => Err(if own_signals {
                Error::interrupted(signal)
            } else {
                Error::refused(format!(
                    "the program did not stop after {INSISTING} signals (last: {signal}); it is killed"
                ))
            }),
            never = send(input, &credit, &requests, &passed) => match never {},
            never = resizes => match never {},
        }
    }
}

async fn receive(
    mut responses: Streaming<ExecResponse>,
    credit: &Semaphore,
    mut output: Writer,
    mut errors: Writer,
    keys: bool,
    passed: &AtomicU64,
) -> Result<ExecEnded, Error> {
    let mut _raw = None;
    loop {
        let message = responses.message().await.map_err(|status| broken(Some(&status)))?;
        let message = message.ok_or_else(|| broken(None))?;
        match message.item {
            Some(FromTask::Stdout(bytes)) => {
                passed.fetch_add(bytes.len() as u64, Ordering::Relaxed);
                if write(&mut output, &bytes).await.is_err() {
                    return Err(Error::reader_left());
                }
            }
            // A user who closed stderr may still want stdout.
            Some(FromTask::Stderr(bytes)) => drop(write(&mut errors, &bytes).await),
            Some(FromTask::Credit(bytes)) => {
                let bytes = usize::try_from(bytes).unwrap_or(CHUNK);
                credit.add_permits(bytes.min(Semaphore::MAX_PERMITS - credit.available_permits()));
            }
            Some(FromTask::Ended(ended)) => return Ok(ended),
            Some(FromTask::Started(_)) if keys => _raw = Raw::begin()?,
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

/// What breaks under a program is the way to it, whatever the layers in between call that. Managers give
/// their own refusals a code.
fn broken(status: Option<&Status>) -> Error {
    let error = Error::unreachable("the connection to the program broke; it is killed");
    match status {
        Some(status) if code_of(status).is_some() => Error::from_status(status),
        Some(status) if !status.message().is_empty() => error.cause(status.message().to_owned()),
        _ => error,
    }
}

async fn write(to: &mut Writer, bytes: &[u8]) -> std::io::Result<()> {
    to.write_all(bytes).await?;
    to.flush().await
}

/// Sends input as far as the program reads it.
async fn send(
    input: Option<Reader>,
    credit: &Semaphore,
    requests: &mpsc::Sender<ExecRequest>,
    passed: &AtomicU64,
) -> std::convert::Infallible {
    let mut chunk = vec![0; CHUNK];
    if let Some(mut input) = input {
        // Never closed.
        while let Ok(first) = credit.acquire().await {
            first.forget();
            let length = 1 + credit.available_permits().min(CHUNK - 1);
            // Input that cannot be read has ended.
            let read = input.read(&mut chunk[..length]).await.unwrap_or_default();
            if read == 0 {
                break;
            }
            credit.forget_permits(read - 1);
            passed.fetch_add(read as u64, Ordering::Relaxed);
            let item = Some(ToTask::Input(chunk[..read].to_vec()));
            if requests.send(ExecRequest { item }).await.is_err() {
                break;
            }
        }
        // If the stream is closed, the program has ended anyway.
        let _ = requests.send(ExecRequest { item: Some(ToTask::EndOfInput(EndOfInput {})) }).await;
    }
    std::future::pending().await
}

/// Sends the size of our terminal whenever it changes.
fn pass_sizes(
    terminal: bool,
    requests: &mpsc::Sender<ExecRequest>,
) -> Result<impl Future<Output = std::convert::Infallible> + use<>, Error> {
    let mut changed = signal(SignalKind::window_change()).map_err(unwatched)?;
    let requests = requests.clone();
    Ok(async move {
        while terminal && changed.recv().await.is_some() {
            // If the stream is closed, there is no terminal to resize.
            let _ = requests.send(ExecRequest { item: Some(ToTask::Resize(size())) }).await;
        }
        std::future::pending().await
    })
}

fn unwatched(error: std::io::Error) -> Error {
    Error::refused("watching for signals").cause(error.to_string())
}

/// Passes signals on, unless they are `own`; resolves with one that ends us.
fn pass_signals(
    requests: &mpsc::Sender<ExecRequest>,
    own: bool,
) -> Result<impl Future<Output = i32> + use<>, Error> {
    let watched = PASSED.iter().map(|kind| Ok((kind.as_raw_value(), signal(*kind)?)));
    let watched: std::io::Result<Vec<(i32, Signal)>> = watched.collect();
    let mut watched = watched.map_err(unwatched)?;
    let requests = requests.clone();
    Ok(async move {
        let mut stops = 0;
        loop {
            let any = watched.iter_mut().map(|(number, signal)| {
                Box::pin(async move {
                    signal.recv().await;
                    *number
                })
            });
            let (number, ..) = futures::future::select_all(any).await;
            let ends = [SignalKind::interrupt(), SignalKind::terminate()];
            stops += u32::from(ends.iter().any(|kind| kind.as_raw_value() == number));
            if own || stops >= INSISTING {
                return number;
            }
            let item = Some(ToTask::Signal(number.unsigned_abs()));
            // If the stream is closed, the program has ended.
            let _ = requests.send(ExecRequest { item }).await;
        }
    })
}
