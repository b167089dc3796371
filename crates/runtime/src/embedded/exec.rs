//! The runtime's side of an exec: three pipes, whose far ends go to the shim with the request; or a
//! terminal, whose other end comes back on a socket.

use std::io::{self, IoSlice};
use std::os::fd::{AsRawFd, OwnedFd};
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
use tokio::sync::mpsc;

use crate::embedded::entry::Entry;
use crate::embedded::{blocking, control, unexpected};
use crate::error::{Error, Result};
use crate::exec::{ExecExit, ExecSession, ExecSpec, Terminal};
use crate::shim::protocol::{ExecRequest, MAX_LINE, Reply, Request, TerminalRequest};
use crate::shim::terminal::Console;
use crate::spec::Signal;

/// Sending to a shim that does not read fails after this.
const SEND_PATIENCE: Duration = Duration::from_secs(10);
const OLDER_SHIM: &str = "the container was started by an older release, or its shim is gone: this \
                          works once it has been started again";
/// Signals that may wait.
const SIGNALS_MAX: usize = 16;

/// Starts the process and gives its ends.
pub async fn run(entry: &Entry, exec: ExecSpec) -> Result<ExecSession> {
    let id = entry.spec.id.clone();
    let refused = |reason: String| Error::Refused { id: id.clone(), action: "exec", reason };
    let is_own = exec.args.is_empty() && entry.spec.options.attended;
    let is_named = exec.args.first().is_some_and(|program| !program.is_empty());
    if exec.copy.is_none() && !is_own && !is_named {
        return Err(refused("there is no command".to_owned()));
    }
    let broken = |source| Error::Shim { id: id.clone(), action: "exec", source };
    let wants_stdin = exec.stdin;
    let console = exec.terminal.map(|_| open_console(&entry.socket)).transpose().map_err(broken)?;
    let is_new = console.is_some() || exec.copy.is_some();
    let request = request(exec, console.as_ref());
    let line = control::encode(&request).map_err(broken)?;
    if line.len() > MAX_LINE {
        return Err(refused(format!("arguments and environment exceed {MAX_LINE} bytes")));
    }
    let pipes = Pipes::open(wants_stdin && console.is_none()).map_err(broken)?;
    let (far, near) = pipes.split().map_err(broken)?;
    let socket = entry.socket.clone();
    let send_id = id.clone();
    let stream = blocking("exec", move || {
        send(&socket, &line, &far).map_err(|source| Error::Shim {
            id: send_id,
            action: "exec",
            source,
        })
    })
    .await?;
    let stream = UnixStream::from_std(stream).map_err(broken)?;
    let mut stream = BufReader::with_capacity(512, stream);
    match control::read_reply(&mut stream).await {
        Ok(Reply::Pid { .. }) => {}
        Ok(reply) => return Err(unexpected(&id, "exec", reply)),
        Err(error) if is_new && error.kind() == io::ErrorKind::UnexpectedEof => {
            return Err(refused(OLDER_SHIM.to_owned()));
        }
        Err(error) => return Err(broken(error)),
    }
    let terminal = console.map(|console| Terminal::new(console.receive()?)).transpose();
    let terminal = terminal.map_err(broken)?;
    let (signals, wanted) = mpsc::channel(SIGNALS_MAX);
    let exit = async move {
        match ended(stream, wanted).await {
            Ok(Reply::ExecExited { code, signal }) => Ok(ExecExit { code, signal }),
            Ok(reply) => Err(unexpected(&id, "exec", reply)),
            // The shim left with the container, or was lost: nobody knows the code.
            Err(_) => Ok(ExecExit { code: None, signal: None }),
        }
    };
    let (stdin, stdout) = match &terminal {
        Some(terminal) => {
            let typed: Box<dyn AsyncWrite + Send + Unpin> = Box::new(terminal.clone());
            let shown: Box<dyn AsyncRead + Send + Unpin> = Box::new(terminal.clone());
            (wants_stdin.then_some(typed), shown)
        }
        None => (near.stdin, near.stdout),
    };
    Ok(ExecSession { stdin, stdout, stderr: near.stderr, exit: exit.boxed(), signals, terminal })
}

/// A socket of its own beside the shim's.
fn open_console(shim: &Path) -> io::Result<Console> {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    // Long done with when a number comes again.
    let number = NEXT.fetch_add(1, Ordering::Relaxed) % 10_000;
    Console::open(&shim.with_extension(format!("t{number}")))
}

fn request(exec: ExecSpec, console: Option<&Console>) -> Request {
    let request = ExecRequest {
        args: exec.args,
        env: exec.env,
        workdir: exec.workdir,
        user: exec.user,
        whole: exec.whole,
        kept: exec.whole && exec.kept,
    };
    match (exec.copy, exec.terminal, console) {
        (Some(copy), ..) => Request::Copy(copy),
        (None, Some(size), Some(console)) => {
            let console = console.path().to_owned();
            Request::ExecInTerminal(request, TerminalRequest { console, size })
        }
        _ => Request::Exec(request),
    }
}

/// The shim's last reply; until it comes signals are passed on.
async fn ended(
    stream: BufReader<UnixStream>,
    mut wanted: mpsc::Receiver<Signal>,
) -> io::Result<Reply> {
    let (reader, mut writer) = tokio::io::split(stream);
    let mut reader = BufReader::with_capacity(512, reader);
    let reply = control::read_reply(&mut reader);
    tokio::pin!(reply);
    loop {
        let signal = tokio::select! {
            reply = &mut reply => return reply,
            Some(signal) = wanted.recv() => signal,
        };
        // It may have ended just now: the reply says so.
        let _ = writer.write_all(&control::encode(&Request::SignalExec(signal))?).await;
    }
}

struct Pipes {
    stdin: Option<(OwnedFd, OwnedFd)>,
    stdout: (OwnedFd, OwnedFd),
    stderr: (OwnedFd, OwnedFd),
}

struct Near {
    stdin: Option<Box<dyn AsyncWrite + Send + Unpin>>,
    stdout: Box<dyn AsyncRead + Send + Unpin>,
    stderr: Box<dyn AsyncRead + Send + Unpin>,
}

impl Pipes {
    fn open(stdin: bool) -> io::Result<Self> {
        let make = || pipe2(OFlag::O_CLOEXEC).map_err(io::Error::from);
        Ok(Self { stdin: stdin.then(make).transpose()?, stdout: make()?, stderr: make()? })
    }

    /// The ends for the process, and ours.
    fn split(self) -> io::Result<([OwnedFd; 3], Near)> {
        let (far_stdin, stdin) = match self.stdin {
            Some((reader, writer)) => {
                let writer: Box<dyn AsyncWrite + Send + Unpin> =
                    Box::new(pipe::Sender::from_owned_fd(writer)?);
                (reader, Some(writer))
            }
            None => (std::fs::File::open("/dev/null")?.into(), None),
        };
        let stdout = Box::new(pipe::Receiver::from_owned_fd(self.stdout.0)?);
        let stderr = Box::new(pipe::Receiver::from_owned_fd(self.stderr.0)?);
        Ok(([far_stdin, self.stdout.1, self.stderr.1], Near { stdin, stdout, stderr }))
    }
}

fn send(socket: &Path, line: &[u8], fds: &[OwnedFd; 3]) -> io::Result<BlockingStream> {
    use std::io::Write;
    let mut stream = BlockingStream::connect(socket)?;
    stream.set_write_timeout(Some(SEND_PATIENCE))?;
    let raw = fds.each_ref().map(AsRawFd::as_raw_fd);
    let sent = sendmsg::<()>(
        stream.as_raw_fd(),
        &[IoSlice::new(line)],
        &[ControlMessage::ScmRights(&raw)],
        MsgFlags::MSG_NOSIGNAL,
        None,
    )?;
    stream.write_all(&line[sent..])?;
    stream.set_nonblocking(true)?;
    Ok(stream)
}
