//! The protocol between the runtime and a shim: one JSON object per line over a Unix socket.
//!
//! Every request gets one [`ShimReply`]. `Wait` is answered when the container exits. `Exec` carries three descriptors
//! (stdin, stdout, stderr) and gets two replies: one when the process starts and one when it exits. Closing the
//! connection of an exec kills its process; nothing else depends on a connection staying open.

use serde::{Deserialize, Serialize};

use crate::exec::{CopyFiles, TerminalSize};
use crate::spec::Signal;
use crate::status::{ContainerExit, ContainerState};

/// Maximum length of a message. Only the environment of an exec can make a message large.
pub const MAX_LINE_BYTES: usize = 4 << 20;

/// A request from the runtime to the shim.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ShimRequest {
    /// Starts the command of a created container.
    Start,
    /// Sends a signal to the container's init process.
    Kill(Signal),
    /// Queries the container's lifecycle state.
    State,
    /// Waits for the container to exit.
    Wait,
    /// Runs an additional process in the container; see [`ExecRequest`].
    Exec(ExecRequest),
    /// Runs an additional process in a new terminal, whose PTY master is sent to the runtime over a socket. An older
    /// shim closes the connection instead.
    ExecInTerminal(ExecRequest, TerminalRequest),
    /// Copies files between the container and three descriptors, which are passed as for `Exec`. An older shim closes
    /// the connection instead.
    Copy(CopyFiles),
    /// Signals the process that this connection's `Exec` started. There is no reply. An older shim closes the
    /// connection instead, which kills the process.
    SignalExec(Signal),
    /// Freezes the container's processes. An older shim closes the connection instead.
    Freeze {
        /// Time after which the container is thawed automatically.
        at_most_ms: u32,
    },
    /// Thaws the container's processes. An older shim closes the connection instead.
    Thaw,
}

/// The terminal settings of an exec.
#[derive(Debug, Serialize, Deserialize)]
pub struct TerminalRequest {
    /// Socket on which the runtime receives the PTY master.
    pub console: std::path::PathBuf,
    /// Initial size of the terminal.
    pub size: TerminalSize,
}

/// The process that an exec runs. The `Debug` output omits the environment.
#[derive(Serialize, Deserialize)]
pub struct ExecRequest {
    /// Program and arguments.
    pub args: Vec<String>,
    /// Variables that are added to the container's environment.
    pub env: Vec<(String, String)>,
    /// Overrides the working directory.
    pub workdir: Option<std::path::PathBuf>,
    /// Overrides the user.
    pub user: Option<String>,
    /// Whether the process's descendants are killed when it exits. Older workers omit this field.
    #[serde(default)]
    #[serde(rename = "whole")]
    pub kill_descendants: bool,
    /// Whether the process runs below a reaper process, which reaps its orphans.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "kept")]
    pub reap_descendants: bool,
}

impl std::fmt::Debug for ExecRequest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ExecRequest").field("args", &self.args).finish_non_exhaustive()
    }
}

/// A reply from the shim to the runtime.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ShimReply {
    /// The request succeeded.
    Done,
    /// Reply to `Start`. Also the shim's first line on stdout once the container is created.
    Pid {
        /// PID of the init process.
        pid: u32,
        /// Time at which the container was created or started.
        at_unix_ms: u64,
    },
    /// Reply to a state query.
    State {
        /// The container's lifecycle state.
        state: ContainerState,
        /// PID of the init process.
        pid: u32,
        /// Time at which the container was created.
        created_unix_ms: u64,
        /// Time at which the container was started.
        started_unix_ms: Option<u64>,
    },
    /// Reply to `Wait`.
    Exited(ContainerExit),
    /// Final reply to `Exec`.
    ExecExited {
        /// Exit code.
        code: Option<u8>,
        /// The signal that terminated the process.
        signal: Option<u8>,
    },
    /// Reply to `Thaw`.
    Thawed {
        /// Whether the container stayed frozen from `Freeze` until now.
        was_frozen: bool,
    },
    /// The request is not valid in the container's current state.
    WrongState(ContainerState),
    /// The request failed with this error message.
    Failed(String),
}
