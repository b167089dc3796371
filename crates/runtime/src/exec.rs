//! Types for running an additional process in a running container (exec).

mod terminal;

use std::os::fd::BorrowedFd;
use std::path::PathBuf;
use std::{fmt, io};

use futures::future::BoxFuture;
use rustix::termios::{Winsize, tcsetwinsize};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::mpsc;

pub use self::terminal::ExecTerminal;
use crate::error::Result;
use crate::spec::Signal;

/// Describes a process to run in a container. It inherits the container's environment, user, working directory,
/// capabilities and seccomp filter unless they are overridden here. `Debug` never prints environment values.
#[derive(Clone, Default, PartialEq)]
pub struct ExecSpec {
    /// Program and arguments. If empty, the exec starts the command of a container that waits for a user to attach
    /// (option `attended`); only the first such exec succeeds.
    pub args: Vec<String>,
    /// If set, the exec copies files between the container and its stdio streams instead of running a program.
    pub copy_files: Option<CopyFiles>,
    /// Variables added to the container's environment. Later entries take precedence.
    pub env: Vec<(String, String)>,
    /// Overrides the container's working directory.
    pub workdir: Option<PathBuf>,
    /// Overrides the container's user, in the same format as in the container spec.
    pub user: Option<String>,
    /// Whether the process gets an open stdin. Otherwise its stdin is empty.
    pub attach_stdin: bool,
    /// If set, the process runs in a terminal of this size, which replaces all three stdio streams.
    pub terminal_size: Option<TerminalSize>,
    /// Whether all descendants, including detached ones, are killed when the process exits or the future
    /// [`ExecSession::exit`] is dropped. If false, only the process itself is killed, and only when that future is
    /// dropped. In a sandbox, a descendant survives once its parent has exited, but it does not keep the outputs open.
    pub kill_descendants: bool,
    /// Together with `kill_descendants`: whether orphaned descendants are reaped, even if the container's init process
    /// does not reap them. This needs an additional reaper process, which only the libcontainer backend provides.
    pub reap_descendants: bool,
}

impl ExecSpec {
    /// Returns a spec that runs `args` with the container's defaults.
    pub fn new<I: IntoIterator<Item = S>, S: Into<String>>(args: I) -> Self {
        Self { args: args.into_iter().map(Into::into).collect(), ..Self::default() }
    }
}

impl fmt::Debug for ExecSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ExecSpec").field("args", &self.args).finish_non_exhaustive()
    }
}

/// A file copy operation. Paths are resolved inside the container and cannot escape it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CopyFiles {
    /// Prints the type of a path on stdout: `folder`, `file` or `nothing`. If the path is a symlink to anything but a
    /// directory, also prints its target on stderr.
    #[serde(rename = "look")]
    Stat {
        /// The path to examine.
        path: PathBuf,
        /// Whether `folder` is followed by the output of [`cluster_copy::list`]. Older shims ignore this field.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        list: bool,
    },
    /// Writes an archive of a file or directory to stdout.
    Pack {
        /// The file or directory to archive.
        path: PathBuf,
        /// Name of the entry in the archive. With `.`, only the directory's content is archived.
        name: PathBuf,
        /// Whether to archive the target if `path` is a symlink.
        follow: bool,
    },
    /// Extracts an archive from stdin.
    Unpack {
        /// The destination directory.
        folder: PathBuf,
        /// Whether to preserve the owners from the archive. Otherwise root owns the files.
        owners: bool,
    },
}

/// Size of a terminal, in characters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TerminalSize {
    /// Height in lines.
    pub rows: u16,
    /// Width in characters.
    pub columns: u16,
}

impl TerminalSize {
    /// Sets a terminal to this size. The kernel notifies the foreground process with SIGWINCH.
    pub(crate) fn apply_to(self, terminal: BorrowedFd<'_>) -> io::Result<()> {
        let size = Winsize { ws_row: self.rows, ws_col: self.columns, ws_xpixel: 0, ws_ypixel: 0 };
        Ok(tcsetwinsize(terminal, size)?)
    }
}

/// Exit status of an exec. It is unknown if both fields are `None`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ExecExit {
    /// Exit code, if the process exited normally.
    pub code: Option<u8>,
    /// The signal that terminated the process.
    pub signal: Option<u8>,
}

/// A running exec. Dropping `exit` kills the process. Callers must read both outputs to EOF *and* await `exit`, because
/// the outputs are pipes and the process blocks when one is full.
pub struct ExecSession {
    /// Write end of stdin, if it was requested. Dropping it sends EOF.
    pub stdin: Option<Box<dyn AsyncWrite + Send + Unpin>>,
    /// The process's stdout.
    pub stdout: Box<dyn AsyncRead + Send + Unpin>,
    /// The process's stderr.
    pub stderr: Box<dyn AsyncRead + Send + Unpin>,
    /// Resolves when the process has exited.
    pub exit: BoxFuture<'static, Result<ExecExit>>,
    /// Sends signals to the process. They are delivered only while `exit` is awaited.
    pub signals: mpsc::Sender<Signal>,
    /// The process's terminal, if it has one, for resizing. Terminal output is read from `stdout`.
    pub terminal: Option<ExecTerminal>,
}
