//! The runtime's side of an exec. The runtime creates three pipes, and sends the exec process's pipe ends to the shim
//! with the request. For an exec with a terminal, the runtime instead receives the PTY master over a *console socket*.

use std::io::{self, IoSlice};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::net::UnixStream as BlockingStream;
use std::path::Path;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use futures::FutureExt;
use nix::fcntl::OFlag;
use nix::sys::socket::{ControlMessage, MsgFlags, sendmsg};
use nix::unistd::pipe2;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::net::unix::pipe;
use tokio::sync::{mpsc, oneshot};

use crate::embedded::entry::ContainerEntry;
use crate::embedded::exec_output::OutputUntilExit;
use crate::embedded::{control, reply_error, run_blocking};
use crate::error::{Result, RuntimeError};
use crate::exec::{ExecExit, ExecSession, ExecSpec, ExecTerminal};
use crate::shim::output::open_empty_stdin;
use crate::shim::protocol::{ExecRequest, MAX_LINE_BYTES, ShimReply, ShimRequest, TerminalRequest};
use crate::shim::terminal::ConsoleSocket;
use crate::spec::Signal;

/// Write timeout, in case the shim does not read its socket.
const SEND_TIMEOUT: Duration = Duration::from_secs(10);
const OLD_SHIM_MESSAGE: &str = "the container was started by an older release, or its shim is gone: this \
                          works once it has been started again";
/// Maximum number of signals that are queued for an exec.
const MAX_PENDING_SIGNALS: usize = 16;

/// Starts the exec process, and returns a session with its streams.
pub async fn start_exec(entry: &ContainerEntry, exec: ExecSpec) -> Result<ExecSession> {
    let id = entry.spec.id.clone();
    let refused = |reason: String| RuntimeError::Refused { id: id.clone(), action: "exec", reason };
    // A container with the option `waits_for_attach` delays its command until a user attaches. An exec without
    // arguments is that attach, and starts the command.
    let is_attach = exec.args.is_empty() && entry.spec.options.waits_for_attach;
    let has_command = exec.args.first().is_some_and(|program| !program.is_empty());
    if exec.copy_files.is_none() && !is_attach && !has_command {
        return Err(refused("there is no command".to_owned()));
    }
    let shim_error = |source| RuntimeError::Shim { id: id.clone(), action: "exec", source };
    let (wants_stdin, is_sandbox) = (exec.attach_stdin, entry.isolation.is_sandbox());
    let mut exit_senders = (is_sandbox && exec.kill_descendants).then(Vec::new);
    let console =
        exec.terminal_size.map(|_| open_console(&entry.socket)).transpose().map_err(shim_error)?;
    // Shims of earlier releases close the connection when they receive a terminal or copy request.
    let uses_newer_protocol = console.is_some() || exec.copy_files.is_some();
    let request = build_request(exec, console.as_ref());
    let line = control::encode_request(&request).map_err(shim_error)?;
    if line.len() > MAX_LINE_BYTES {
        return Err(refused(format!("arguments and environment exceed {MAX_LINE_BYTES} bytes")));
    }
    let pipes = StdioPipes::open(wants_stdin && console.is_none()).map_err(shim_error)?;
    let (child_ends, local_ends) = pipes.split(is_sandbox).map_err(shim_error)?;
    let socket = entry.socket.clone();
    let send_id = id.clone();
    let stream = run_blocking("exec", move || {
        send_with_fds(&socket, &line, &child_ends).map_err(|source| RuntimeError::Shim {
            id: send_id,
            action: "exec",
            source,
        })
    })
    .await?;
    let stream = UnixStream::from_std(stream).map_err(shim_error)?;
    let mut stream = BufReader::with_capacity(512, stream);
    match control::read_reply(&mut stream).await {
        Ok(ShimReply::Pid { .. }) => {}
        Ok(reply) => return Err(reply_error(&id, "exec", reply)),
        Err(error) if uses_newer_protocol && error.kind() == io::ErrorKind::UnexpectedEof => {
            return Err(refused(OLD_SHIM_MESSAGE.to_owned()));
        }
        Err(error) => return Err(shim_error(error)),
    }
    let terminal =
        console.map(|console| ExecTerminal::new(console.receive_pty_master()?)).transpose();
    let terminal = terminal.map_err(shim_error)?;
    let (signals, signal_rx) = mpsc::channel(MAX_PENDING_SIGNALS);
    let (stdin, stdout) = match &terminal {
        Some(terminal) => {
            let writer: Box<dyn AsyncWrite + Send + Unpin> = Box::new(terminal.clone());
            (wants_stdin.then_some(writer), boxed_output(terminal.clone(), &mut exit_senders))
        }
        None => (local_ends.stdin, boxed_output(local_ends.stdout, &mut exit_senders)),
    };
    let stderr = boxed_output(local_ends.stderr, &mut exit_senders);
    let exit = async move {
        let _exit_senders = exit_senders;
        match wait_for_exit(stream, signal_rx).await {
            Ok(ShimReply::ExecExited { code, signal }) => Ok(ExecExit { code, signal }),
            Ok(reply) => Err(reply_error(&id, "exec", reply)),
            // The shim exited with the container or was killed, so the exit code is unknown.
            Err(_) => Ok(ExecExit { code: None, signal: None }),
        }
    };
    Ok(ExecSession { stdin, stdout, stderr, exit: exit.boxed(), signals, terminal })
}

/// Boxes an output. If there are `exit_senders`, the output also ends when they are dropped.
fn boxed_output(
    source: impl AsyncRead + AsFd + Send + Unpin + 'static,
    exit_senders: &mut Option<Vec<oneshot::Sender<()>>>,
) -> Box<dyn AsyncRead + Send + Unpin> {
    let Some(exit_senders) = exit_senders else { return Box::new(source) };
    let (output, sender) = OutputUntilExit::new(source);
    exit_senders.push(sender);
    Box::new(output)
}

/// Opens a console socket for one exec, next to the shim's control socket.
fn open_console(shim_socket: &Path) -> io::Result<ConsoleSocket> {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    // By the time a number is reused, the previous socket with that number has long been closed.
    let number = NEXT.fetch_add(1, Ordering::Relaxed) % 10_000;
    ConsoleSocket::open(&shim_socket.with_extension(format!("t{number}")))
}

fn build_request(exec: ExecSpec, console: Option<&ConsoleSocket>) -> ShimRequest {
    let request = ExecRequest {
        args: exec.args,
        env: exec.env,
        workdir: exec.workdir,
        user: exec.user,
        kill_descendants: exec.kill_descendants,
        reap_descendants: exec.kill_descendants && exec.reap_descendants,
    };
    match (exec.copy_files, exec.terminal_size, console) {
        (Some(copy), ..) => ShimRequest::Copy(copy),
        (None, Some(size), Some(console)) => {
            let console = console.path().to_owned();
            ShimRequest::ExecInTerminal(request, TerminalRequest { console, size })
        }
        _ => ShimRequest::Exec(request),
    }
}

/// Forwards signals to the shim until it sends its final reply, and returns that reply.
async fn wait_for_exit(
    stream: BufReader<UnixStream>,
    mut signal_rx: mpsc::Receiver<Signal>,
) -> io::Result<ShimReply> {
    let (reader, mut writer) = tokio::io::split(stream);
    let mut reader = BufReader::with_capacity(512, reader);
    let reply = control::read_reply(&mut reader);
    tokio::pin!(reply);
    loop {
        let signal = tokio::select! {
            reply = &mut reply => return reply,
            Some(signal) = signal_rx.recv() => signal,
        };
        // The write fails if the process has just exited. The reply then reports the exit.
        let _ = writer.write_all(&control::encode_request(&ShimRequest::SignalExec(signal))?).await;
    }
}

struct StdioPipes {
    stdin: Option<(OwnedFd, OwnedFd)>,
    stdout: (OwnedFd, OwnedFd),
    stderr: (OwnedFd, OwnedFd),
}

struct RuntimePipeEnds {
    stdin: Option<Box<dyn AsyncWrite + Send + Unpin>>,
    stdout: pipe::Receiver,
    stderr: pipe::Receiver,
}

impl StdioPipes {
    fn open(stdin: bool) -> io::Result<Self> {
        let new_pipe = || pipe2(OFlag::O_CLOEXEC).map_err(io::Error::from);
        Ok(Self {
            stdin: stdin.then(new_pipe).transpose()?,
            stdout: new_pipe()?,
            stderr: new_pipe()?,
        })
    }

    /// Splits the pipes into the exec process's ends and the runtime's ends.
    fn split(self, is_sandbox: bool) -> io::Result<([OwnedFd; 3], RuntimePipeEnds)> {
        let (child_stdin, stdin) = match self.stdin {
            Some((reader, writer)) => {
                let writer: Box<dyn AsyncWrite + Send + Unpin> =
                    Box::new(pipe::Sender::from_owned_fd(writer)?);
                (reader, Some(writer))
            }
            None => (open_empty_stdin(is_sandbox)?.into(), None),
        };
        let stdout = pipe::Receiver::from_owned_fd(self.stdout.0)?;
        let stderr = pipe::Receiver::from_owned_fd(self.stderr.0)?;
        Ok(([child_stdin, self.stdout.1, self.stderr.1], RuntimePipeEnds { stdin, stdout, stderr }))
    }
}

fn send_with_fds(socket: &Path, line: &[u8], fds: &[OwnedFd; 3]) -> io::Result<BlockingStream> {
    use std::io::Write;
    let mut stream = BlockingStream::connect(socket)?;
    stream.set_write_timeout(Some(SEND_TIMEOUT))?;
    let raw_fds = fds.each_ref().map(AsRawFd::as_raw_fd);
    let sent = sendmsg::<()>(
        stream.as_raw_fd(),
        &[IoSlice::new(line)],
        &[ControlMessage::ScmRights(&raw_fds)],
        MsgFlags::MSG_NOSIGNAL,
        None,
    )?;
    stream.write_all(&line[sent..])?;
    stream.set_nonblocking(true)?;
    Ok(stream)
}
