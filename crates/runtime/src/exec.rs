//! One more process in a running container.

mod terminal;

use std::os::fd::BorrowedFd;
use std::path::PathBuf;
use std::{fmt, io};

use futures::future::BoxFuture;
use rustix::termios::{Winsize, tcsetwinsize};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::mpsc;

pub use self::terminal::Terminal;
use crate::error::Result;
use crate::spec::Signal;

/// What to run. Environment, user, working folder, capabilities and system call filter are the
/// container's own unless overridden here. `Debug` never shows values of the environment.
#[derive(Clone, Default, PartialEq)]
pub struct ExecSpec {
    /// Program and arguments; at least the program. None: the command of an attended container, which the
    /// first such exec starts.
    pub args: Vec<String>,
    /// Instead of running a program: copies files between the container and the streams.
    pub copy: Option<CopyFiles>,
    /// Added to the container's environment, later entries win.
    pub env: Vec<(String, String)>,
    /// Replaces the container's working folder.
    pub workdir: Option<PathBuf>,
    /// Replaces the container's user, same form as in the spec.
    pub user: Option<String>,
    /// Give the process an open stdin; without it stdin is empty.
    pub stdin: bool,
    /// Run it in a terminal of this size, which takes the place of all three streams.
    pub terminal: Option<TerminalSize>,
    /// Its descendants end with it: when it ends by itself and when `exit` is dropped, wherever
    /// they are by then. Otherwise only the process itself is killed, and only by dropping.
    pub whole: bool,
    /// With `whole`: what it leaves behind is collected, also where the container's first process does not
    /// care. Takes one more process, which libcontainer alone can give.
    pub kept: bool,
}

impl ExecSpec {
    /// Runs `args` with the container's defaults.
    pub fn new<I: IntoIterator<Item = S>, S: Into<String>>(args: I) -> Self {
        Self { args: args.into_iter().map(Into::into).collect(), ..Self::default() }
    }
}

impl fmt::Debug for ExecSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ExecSpec").field("args", &self.args).finish_non_exhaustive()
    }
}

/// What to copy. Paths are looked up in the container, and do not lead out of it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CopyFiles {
    /// Says on stdout what a path leads to: `folder`, `file` or `nothing`; and on stderr where, if it is a
    /// link to something other than a folder.
    Look {
        /// The path.
        path: PathBuf,
    },
    /// Packs a file or folder to stdout.
    Pack {
        /// Where it is.
        path: PathBuf,
        /// What it is called in the archive; `.` for the content of a folder alone.
        name: PathBuf,
        /// Where `path` is a link: what that leads to.
        follow: bool,
    },
    /// Unpacks stdin.
    Unpack {
        /// Into this folder.
        folder: PathBuf,
        /// Files belong to whom the archive says; otherwise to root.
        owners: bool,
    },
}

/// Size of a terminal, in characters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TerminalSize {
    /// Lines.
    pub rows: u16,
    /// Characters of a line.
    pub columns: u16,
}

impl TerminalSize {
    /// Gives it to a terminal; the program in the foreground is told.
    pub(crate) fn give_to(self, terminal: BorrowedFd<'_>) -> io::Result<()> {
        let size = Winsize { ws_row: self.rows, ws_col: self.columns, ws_xpixel: 0, ws_ypixel: 0 };
        Ok(tcsetwinsize(terminal, size)?)
    }
}

/// How an exec ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ExecExit {
    /// Exit code, if it ended by itself; unknown when both are `None`.
    pub code: Option<u8>,
    /// Signal that ended it.
    pub signal: Option<u8>,
}

/// A running exec. Dropping `exit` kills the process. Read the outputs to their ends *and* await
/// `exit`: the outputs are pipes, a process that fills one waits for its reader.
pub struct ExecSession {
    /// Write end of stdin when asked for; dropping it is end of input.
    pub stdin: Option<Box<dyn AsyncWrite + Send + Unpin>>,
    /// Everything it writes to stdout.
    pub stdout: Box<dyn AsyncRead + Send + Unpin>,
    /// Everything it writes to stderr.
    pub stderr: Box<dyn AsyncRead + Send + Unpin>,
    /// Resolves when the process ended.
    pub exit: BoxFuture<'static, Result<ExecExit>>,
    /// Signals for the process itself. They are delivered while `exit` is awaited.
    pub signals: mpsc::Sender<Signal>,
    /// Its terminal, if it has one: for changing the size. What the program writes there is in `stdout`.
    pub terminal: Option<Terminal>,
}
