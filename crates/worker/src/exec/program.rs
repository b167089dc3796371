//! One program of a user: from the command to how it ended.

use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use cluster_daemon::chain;
use cluster_model::TaskId;
use cluster_pb::control::v1::copy_files::Action;
use cluster_pb::control::v1::exec_request::Item as FromUser;
use cluster_pb::control::v1::exec_response::Item as ToUser;
use cluster_pb::control::v1::{
    self as control, ExecEnded, ExecRequest, ExecStart, ExecStarted, PackFiles, UnpackFiles,
};
use cluster_runtime::{
    ContainerId, CopyFiles, Error, ExecExit, ExecSession, ExecSpec, Signal, Terminal, TerminalSize,
};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::sync::mpsc;
use tonic::Streaming;

use super::toolbox::{self, Toolbox};
use super::{ExecError, User, next};
use crate::node::{Node, container_id};

/// Bytes of input that may wait for the program.
const INPUT_MAX: usize = 256 * 1024;
/// Bytes of one piece of output.
const CHUNK: usize = 32 * 1024;
/// The runtime may take so long to start a program.
const START_MAX: Duration = Duration::from_secs(60);
/// A copy that lost its user may take so long to remove what it has not finished.
const TIDY_MAX: Duration = Duration::from_secs(5);
/// What a shell reports for a program that was killed, as all are when their container ends.
const KILLED: u32 = 128 + 9;

/// Runs it to its end. Fails when the user has left; the program is gone then.
pub(super) async fn run(
    node: &Node,
    task: TaskId,
    mut start: ExecStart,
    said: &mut Streaming<ExecRequest>,
    user: &User,
) -> Result<ExecEnded, ExecError> {
    let Some(wanted) = start.toolbox.take() else {
        return run_in(node, &container_id(task), start, said, user).await;
    };
    let image = tokio::select! {
        image = toolbox::fetch(node, &wanted.image, user) => image,
        why = wants_out(said) => return why.map(|()| killed("interrupted".to_owned())),
    };
    let made = match image {
        Ok(image) => Toolbox::make(node, task, image, wanted.args, &start).await,
        Err(ended) => Err(ended),
    };
    let toolbox = match made {
        Ok(toolbox) => toolbox,
        Err(ended) => return Ok(ended),
    };
    // The container is that of the user and the program already.
    let start = ExecStart {
        own_command: true,
        env: Vec::new(),
        user: String::new(),
        workdir: String::new(),
        ..start
    };
    let ended = run_in(node, toolbox.id(), start, said, user).await;
    toolbox.close(node).await;
    ended
}

/// Resolves when the user has had enough of waiting, or has left.
async fn wants_out(said: &mut Streaming<ExecRequest>) -> Result<(), ExecError> {
    loop {
        match next(said).await? {
            Some(FromUser::Signal(_)) => return Ok(()),
            Some(_) => {}
            None => return Err(ExecError::Disconnected),
        }
    }
}

async fn run_in(
    node: &Node,
    id: &ContainerId,
    start: ExecStart,
    said: &mut Streaming<ExecRequest>,
    user: &User,
) -> Result<ExecEnded, ExecError> {
    let (reads, is_copy) = (start.input, start.copy.is_some());
    let starting = node.parts.runtime.exec(id, spec(start));
    let starting = tokio::time::timeout(START_MAX, starting);
    let session = match node.health.watch(format!("start of a program in {id}"), starting).await {
        Ok(Ok(session)) => session,
        Ok(Err(error)) => return Ok(refused(&error)),
        Err(_) => {
            let reason = format!("the runtime did not start it within {START_MAX:?}");
            return Ok(ExecEnded { exit_code: None, reason });
        }
    };
    user.send(ToUser::Started(ExecStarted {})).await?;
    if reads {
        user.send(ToUser::Credit(INPUT_MAX as u64)).await?;
    }
    let ExecSession { stdin, stdout, stderr, exit, signals, terminal } = session;
    let control = Control { signals, terminal };
    // Bounded by what the user was allowed to send.
    let (input, waiting) = mpsc::unbounded_channel();
    let unread = AtomicUsize::new(0);
    let ending = async {
        let outputs = async {
            tokio::try_join!(copy(stdout, user, ToUser::Stdout), copy(stderr, user, ToUser::Stderr))
        };
        let (exit, outputs) = tokio::join!(exit, outputs);
        outputs?;
        Ok(ended(exit))
    };
    let (mut ending, mut feeding) = (pin!(ending), pin!(feed(stdin, waiting, &unread, user)));
    let left = tokio::select! {
        ended = &mut ending => return ended,
        left = hear(said, input, &unread, &control) => left,
        never = &mut feeding => match never {},
    };
    if is_copy {
        // It sees the end of its input, which came too early.
        let tidied = async {
            tokio::select! {
                _ = ending => {}
                never = feeding => match never {},
            }
        };
        let _ = tokio::time::timeout(TIDY_MAX, tidied).await;
    }
    Err(left)
}

/// What a user can do to a program beside talking to it.
struct Control {
    signals: mpsc::Sender<Signal>,
    terminal: Option<Terminal>,
}

fn size(size: control::TerminalSize) -> TerminalSize {
    let cells = |count: u32| u16::try_from(count).unwrap_or(u16::MAX);
    TerminalSize { rows: cells(size.rows), columns: cells(size.columns) }
}

fn files(copy: control::CopyFiles) -> Option<CopyFiles> {
    Some(match copy.action? {
        Action::Look(path) => CopyFiles::Look { path: path.into() },
        Action::Pack(PackFiles { path, name, follow }) => {
            CopyFiles::Pack { path: path.into(), name: name.into(), follow }
        }
        Action::Unpack(UnpackFiles { folder, owners }) => {
            CopyFiles::Unpack { folder: folder.into(), owners }
        }
    })
}

/// `KEY=VALUE`
pub(super) fn variable(entry: &str) -> (String, String) {
    let (name, value) = entry.split_once('=').unwrap_or((entry, ""));
    (name.to_owned(), value.to_owned())
}

fn spec(start: ExecStart) -> ExecSpec {
    ExecSpec {
        env: start.env.iter().map(|entry| variable(entry)).collect(),
        workdir: Some(start.workdir).filter(|folder| !folder.is_empty()).map(Into::into),
        user: Some(start.user).filter(|user| !user.is_empty()),
        stdin: start.input,
        copy: start.copy.and_then(files),
        terminal: start.terminal.map(size),
        whole: true,
        kept: true,
        args: if start.own_command { Vec::new() } else { start.args },
    }
}

pub(super) fn refused(error: &Error) -> ExecEnded {
    let reason = match error {
        Error::Refused { reason, .. } => reason.clone(),
        other => chain(other),
    };
    ExecEnded { exit_code: error.shell_code().map(u32::from), reason }
}

fn killed(reason: String) -> ExecEnded {
    ExecEnded { exit_code: Some(KILLED), reason }
}

fn ended(exit: Result<ExecExit, Error>) -> ExecEnded {
    let told = |code: u32| ExecEnded { exit_code: Some(code), reason: String::new() };
    match exit {
        Ok(ExecExit { code: Some(code), .. }) => told(code.into()),
        Ok(ExecExit { signal: Some(signal), .. }) => told(128 + u32::from(signal)),
        Ok(_) => killed("the task's container has ended, and the program with it".to_owned()),
        Err(error) => ExecEnded { exit_code: None, reason: chain(&error) },
    }
}

async fn copy(
    mut output: impl AsyncRead + Unpin,
    user: &User,
    wrap: fn(Vec<u8>) -> ToUser,
) -> Result<(), ExecError> {
    let mut chunk = vec![0; CHUNK];
    // An output that cannot be read has ended.
    while let Ok(length @ 1..) = output.read(&mut chunk).await {
        user.send(wrap(chunk[..length].to_vec())).await?;
    }
    Ok(())
}

/// Handles the user's messages until the user has left; returns how that was noticed.
async fn hear(
    said: &mut Streaming<ExecRequest>,
    input: mpsc::UnboundedSender<Vec<u8>>,
    unread: &AtomicUsize,
    control: &Control,
) -> ExecError {
    let mut input = Some(input);
    loop {
        match next(said).await {
            Ok(Some(FromUser::Input(bytes))) if !bytes.is_empty() => {
                if unread.fetch_add(bytes.len(), Ordering::Relaxed) + bytes.len() > INPUT_MAX {
                    return ExecError::InputOverflow;
                }
                // A program that reads nothing any more loses nothing.
                let _ = input.as_ref().map(|input| input.send(bytes));
            }
            Ok(Some(FromUser::EndOfInput(_))) => input = None,
            Ok(Some(FromUser::Signal(number))) => {
                if let Some(signal) = u8::try_from(number).ok().and_then(Signal::new) {
                    // Beyond so many at once, one more or less is not noticed.
                    let _ = control.signals.try_send(signal);
                }
            }
            Ok(Some(FromUser::Resize(to))) => {
                if let Some(terminal) = &control.terminal {
                    // One that is gone has no size.
                    let _ = terminal.resize(size(to));
                }
            }
            Ok(Some(FromUser::Start(_) | FromUser::Input(_))) => {}
            Ok(None) => return ExecError::Disconnected,
            Err(reason) => return reason,
        }
    }
}

/// Gives the program its input, and the user room for as much again.
async fn feed(
    stdin: Option<impl AsyncWrite + Unpin>,
    mut waiting: mpsc::UnboundedReceiver<Vec<u8>>,
    unread: &AtomicUsize,
    user: &User,
) -> std::convert::Infallible {
    if let Some(mut stdin) = stdin {
        while let Some(bytes) = waiting.recv().await {
            // A program that has closed its input gets no more; it goes on.
            if stdin.write_all(&bytes).await.is_err() {
                break;
            }
            unread.fetch_sub(bytes.len(), Ordering::Relaxed);
            if user.send(ToUser::Credit(bytes.len() as u64)).await.is_err() {
                break;
            }
        }
    }
    std::future::pending().await
}
