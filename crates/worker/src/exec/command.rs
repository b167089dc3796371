//! Runs one exec command: starts it, relays its input, output and signals, and returns its exit status. The command
//! runs in the task's container, or in a *toolbox*, which is a debug container from another image.

use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use cluster_daemon::error_chain;
use cluster_model::TaskId;
use cluster_pb::control::v1::copy_files::Action;
use cluster_pb::control::v1::exec_request::Item as FromUser;
use cluster_pb::control::v1::exec_response::Item as ToUser;
use cluster_pb::control::v1::{
    self as control, ExecEnded, ExecRequest, ExecStart, ExecStarted, PackFiles, UnpackFiles,
};
use cluster_runtime::{
    ContainerId, CopyFiles, ExecExit, ExecSession, ExecSpec, ExecTerminal, RuntimeError, Signal,
    TerminalSize,
};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::sync::mpsc;
use tonic::Streaming;

use super::toolbox::{self, Toolbox};
use super::{ExecError, UserSender, next_request};
use crate::node::{Node, container_id};

/// Maximum bytes of input that the command has not read yet.
pub(super) const INPUT_WINDOW_BYTES: usize = 256 * 1024;
/// Maximum size of one output message.
const CHUNK_BYTES: usize = 32 * 1024;
/// Maximum time for the runtime to start a command.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum time for a file copy to remove its partial files after the user has disconnected.
const COPY_CLEANUP_TIMEOUT: Duration = Duration::from_secs(5);
/// The exit code that a shell reports after SIGKILL, which every exec gets when its container exits.
const SIGKILL_EXIT_CODE: u32 = 128 + 9;

/// Runs the command until it exits. Fails if the user disconnects, which also terminates the command.
pub(super) async fn run(
    node: &Node,
    task: TaskId,
    mut start: ExecStart,
    requests: &mut Streaming<ExecRequest>,
    user: &UserSender,
) -> Result<ExecEnded, ExecError> {
    let Some(options) = start.toolbox.take() else {
        return run_in_container(node, &container_id(task), start, requests, user).await;
    };
    let image = tokio::select! {
        image = toolbox::ensure_image(node, &options.image, user) => image,
        result = wait_for_interrupt(requests) => return result.map(|()| killed("interrupted".to_owned())),
    };
    let created = match image {
        Ok(image) => Toolbox::create(node, task, image, options.args, &start).await,
        Err(ended) => Err(ended),
    };
    let toolbox = match created {
        Ok(toolbox) => toolbox,
        Err(ended) => return Ok(ended),
    };
    // The toolbox container already has the requested command, environment, user and working directory, so the exec
    // runs the container's own command without overrides.
    let start = ExecStart {
        own_command: true,
        env: Vec::new(),
        user: String::new(),
        workdir: String::new(),
        ..start
    };
    let ended = run_in_container(node, toolbox.id(), start, requests, user).await;
    toolbox.close(node).await;
    ended
}

/// Resolves when the user sends a signal to cancel the wait. Fails if the user disconnects.
async fn wait_for_interrupt(requests: &mut Streaming<ExecRequest>) -> Result<(), ExecError> {
    loop {
        match next_request(requests).await? {
            Some(FromUser::Signal(_)) => return Ok(()),
            Some(_) => {}
            None => return Err(ExecError::Disconnected),
        }
    }
}

async fn run_in_container(
    node: &Node,
    id: &ContainerId,
    start: ExecStart,
    requests: &mut Streaming<ExecRequest>,
    user: &UserSender,
) -> Result<ExecEnded, ExecError> {
    let (has_stdin, is_copy) = (start.input, start.copy.is_some());
    let starting = node.drivers.runtime.exec(id, exec_spec(start));
    let starting = tokio::time::timeout(START_TIMEOUT, starting);
    let session =
        match node.health.track_call(format!("start of a program in {id}"), starting).await {
            Ok(Ok(session)) => session,
            Ok(Err(error)) => return Ok(runtime_error_to_pb(&error)),
            Err(_) => {
                let reason = format!("the runtime did not start it within {START_TIMEOUT:?}");
                return Ok(ExecEnded { exit_code: None, reason });
            }
        };
    user.send(ToUser::Started(ExecStarted {})).await?;
    if has_stdin {
        user.send(ToUser::Credit(INPUT_WINDOW_BYTES as u64)).await?;
    }
    let ExecSession { stdin, stdout, stderr, exit, signals, terminal } = session;
    let controls = ExecControls { signals, terminal };
    // The channel is bounded by the user's flow-control credit.
    let (input, queued) = mpsc::unbounded_channel();
    let unread = AtomicUsize::new(0);
    let completion = async {
        let outputs = async {
            tokio::try_join!(
                forward_output(stdout, user, ToUser::Stdout),
                forward_output(stderr, user, ToUser::Stderr)
            )
        };
        let (exit, outputs) = tokio::join!(exit, outputs);
        outputs?;
        Ok(exit_to_pb(exit))
    };
    let (mut completion, mut stdin_writer) =
        (pin!(completion), pin!(write_stdin(stdin, queued, &unread, user)));
    let error = tokio::select! {
        ended = &mut completion => return ended,
        error = handle_requests(requests, input, &unread, Some(&controls)) => error,
        never = &mut stdin_writer => match never {},
    };
    if is_copy {
        // The file copy sees a premature end of its input. Give it time to remove its partial files.
        let cleanup = async {
            tokio::select! {
                _ = completion => {}
                never = stdin_writer => match never {},
            }
        };
        let _ = tokio::time::timeout(COPY_CLEANUP_TIMEOUT, cleanup).await;
    }
    Err(error)
}

/// Handles for sending signals to the command and for resizing its terminal.
pub(super) struct ExecControls {
    signals: mpsc::Sender<Signal>,
    terminal: Option<ExecTerminal>,
}

fn terminal_size_from_pb(size: control::TerminalSize) -> TerminalSize {
    let to_u16 = |count: u32| u16::try_from(count).unwrap_or(u16::MAX);
    TerminalSize { rows: to_u16(size.rows), columns: to_u16(size.columns) }
}

fn copy_from_pb(copy: control::CopyFiles) -> Option<CopyFiles> {
    Some(match copy.action? {
        Action::Look(path) => CopyFiles::Stat { path: path.into(), list: copy.list },
        Action::Pack(PackFiles { path, name, follow }) => {
            CopyFiles::Pack { path: path.into(), name: name.into(), follow }
        }
        Action::Unpack(UnpackFiles { folder, owners }) => {
            CopyFiles::Unpack { folder: folder.into(), owners }
        }
    })
}

/// Splits a `KEY=VALUE` entry.
pub(super) fn parse_env_entry(entry: &str) -> (String, String) {
    let (name, value) = entry.split_once('=').unwrap_or((entry, ""));
    (name.to_owned(), value.to_owned())
}

fn exec_spec(start: ExecStart) -> ExecSpec {
    ExecSpec {
        env: start.env.iter().map(|entry| parse_env_entry(entry)).collect(),
        workdir: Some(start.workdir).filter(|dir| !dir.is_empty()).map(Into::into),
        user: Some(start.user).filter(|user| !user.is_empty()),
        attach_stdin: start.input,
        copy_files: start.copy.and_then(copy_from_pb),
        terminal_size: start.terminal.map(terminal_size_from_pb),
        kill_descendants: true,
        reap_descendants: true,
        args: if start.own_command { Vec::new() } else { start.args },
    }
}

pub(super) fn runtime_error_to_pb(error: &RuntimeError) -> ExecEnded {
    let reason = match error {
        RuntimeError::Refused { reason, .. } => reason.clone(),
        other => error_chain(other),
    };
    ExecEnded { exit_code: error.shell_exit_code().map(u32::from), reason }
}

fn killed(reason: String) -> ExecEnded {
    ExecEnded { exit_code: Some(SIGKILL_EXIT_CODE), reason }
}

fn exit_to_pb(exit: Result<ExecExit, RuntimeError>) -> ExecEnded {
    let exited = |code: u32| ExecEnded { exit_code: Some(code), reason: String::new() };
    match exit {
        Ok(ExecExit { code: Some(code), .. }) => exited(code.into()),
        Ok(ExecExit { signal: Some(signal), .. }) => exited(128 + u32::from(signal)),
        Ok(_) => killed("the task's container has ended, and the program with it".to_owned()),
        Err(error) => ExecEnded { exit_code: None, reason: error_chain(&error) },
    }
}

pub(super) async fn forward_output(
    mut output: impl AsyncRead + Unpin,
    user: &UserSender,
    wrap: fn(Vec<u8>) -> ToUser,
) -> Result<(), ExecError> {
    let mut chunk = vec![0; CHUNK_BYTES];
    // Treat a read error as the end of the output.
    while let Ok(length @ 1..) = output.read(&mut chunk).await {
        user.send(wrap(chunk[..length].to_vec())).await?;
    }
    Ok(())
}

/// Handles the user's messages until the stream ends or fails, and returns the reason.
pub(super) async fn handle_requests(
    requests: &mut Streaming<ExecRequest>,
    input: mpsc::UnboundedSender<Vec<u8>>,
    unread: &AtomicUsize,
    controls: Option<&ExecControls>,
) -> ExecError {
    let mut input = Some(input);
    loop {
        match next_request(requests).await {
            Ok(Some(FromUser::Input(bytes))) if !bytes.is_empty() => {
                if unread.fetch_add(bytes.len(), Ordering::Relaxed) + bytes.len()
                    > INPUT_WINDOW_BYTES
                {
                    return ExecError::InputOverflow;
                }
                // Discard the input if the command no longer reads it.
                let _ = input.as_ref().map(|input| input.send(bytes));
            }
            Ok(Some(FromUser::EndOfInput(_))) => input = None,
            Ok(Some(FromUser::Signal(number))) => {
                if let Some((signal, controls)) =
                    u8::try_from(number).ok().and_then(Signal::new).zip(controls)
                {
                    // Drop the signal if the queue is full: with that many pending, one more makes no difference.
                    let _ = controls.signals.try_send(signal);
                }
            }
            Ok(Some(FromUser::Resize(new_size))) => {
                if let Some(terminal) = controls.and_then(|controls| controls.terminal.as_ref()) {
                    // Ignore errors: the terminal may already be closed.
                    let _ = terminal.resize(terminal_size_from_pb(new_size));
                }
            }
            Ok(Some(FromUser::Start(_) | FromUser::Input(_))) => {}
            Ok(None) => return ExecError::Disconnected,
            Err(error) => return error,
        }
    }
}

/// Writes queued input to the command, and returns flow-control credit to the user for each written chunk.
pub(super) async fn write_stdin(
    stdin: Option<impl AsyncWrite + Unpin>,
    mut queued: mpsc::UnboundedReceiver<Vec<u8>>,
    unread: &AtomicUsize,
    user: &UserSender,
) -> ! {
    if let Some(mut stdin) = stdin {
        while let Some(bytes) = queued.recv().await {
            // A command that has closed its standard input gets no more input, but keeps running.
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
