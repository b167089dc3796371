//! The messages between a worker and a companion, which is a helper process that serves traffic and outlives the
//! worker. Each kind of companion has its own requests, and all kinds share the control requests that start and replace
//! them.

use std::fs;
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt as _;

use nix::unistd::Pid;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// Path to this process's executable, which stays valid after an upgrade has replaced the file.
pub(super) const SELF_EXE: &str = "/proc/self/exe";

/// A value that can be sent between a worker and a companion.
pub trait CompanionMessage: Serialize + DeserializeOwned + Send + Sync + 'static {}
impl<T: Serialize + DeserializeOwned + Send + Sync + 'static> CompanionMessage for T {}

/// Defines one kind of companion: its name and its message types.
///
/// The two sides may run different releases, so new fields need defaults, and serialized names must never change.
/// Requests must not use the names of the variants of [`ControlRequest`].
pub trait CompanionKind: 'static {
    /// Name of the `cluster-worker` subcommand that runs the process, and of its socket.
    const NAME: &str;
    /// Describes the traffic that the process serves, for logs and errors.
    const DESCRIPTION: &str;
    /// Whether the process is trusted. An untrusted process has a reply timeout, after which it is killed, and a lower
    /// limit on the size of its replies.
    const IS_TRUSTED: bool = true;

    /// Settings that are fixed for the lifetime of a process. Changing them requires a new process.
    type Settings: CompanionMessage + Clone + PartialEq;
    /// A request to the process. Requests must be idempotent.
    type Request: CompanionMessage;
    type Reply: CompanionMessage;
    /// The desired state: the accumulated effect of all requests so far.
    type DesiredState: CompanionMessage + Clone + Default;

    /// Returns the ID of the node that a process with these settings serves. A host may rejoin as a different node.
    fn node_id(settings: &Self::Settings) -> &str;
    /// Applies a request to the desired state.
    fn record(desired: &mut Self::DesiredState, request: &Self::Request);
    /// Returns the requests that bring a new process to the `desired` state.
    fn replay(desired: Self::DesiredState) -> Vec<Self::Request>;
}

/// The requests that every kind of companion supports.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum ControlRequest<Settings> {
    /// Initializes the process; always the first request. An initialized process keeps its settings and returns them.
    #[serde(rename = "begin")]
    Initialize {
        settings: Settings,
        /// Whether a predecessor still listens on the same ports.
        #[serde(rename = "shares")]
        share_ports: bool,
    },
    /// Sets whether another process may listen on the same ports.
    #[serde(rename = "share")]
    SharePorts {
        #[serde(rename = "shares")]
        enabled: bool,
    },
    /// Requests the next page of listening sockets, ordered by address and starting after `after`. A reply without
    /// sockets is the last.
    #[serde(rename = "lend")]
    GetListeners {
        after: Option<SocketAddr>,
    },
    /// Requests the process's settings and desired state, for its successor.
    #[serde(rename = "recall")]
    GetState,
    /// Makes the process stop accepting, and exit when its last connection closes.
    Retire,
    Stop,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum ControlReply<Settings, DesiredState> {
    Done,
    #[serde(rename = "begun")]
    Initialized {
        settings: Settings,
        #[serde(rename = "program")]
        executable: ExecutableId,
    },
    #[serde(rename = "recalled")]
    State {
        settings: Settings,
        #[serde(rename = "wanted")]
        desired: DesiredState,
    },
    /// The request failed, or the process does not support it.
    Refused(String),
}

pub(super) type ControlReplyOf<K> =
    ControlReply<<K as CompanionKind>::Settings, <K as CompanionKind>::DesiredState>;

/// Identifies an executable file. A new release is a different file, and so has a different ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ExecutableId {
    device: u64,
    inode: u64,
    modified: i64,
}

impl ExecutableId {
    pub fn current() -> io::Result<Self> {
        Self::from_path(SELF_EXE)
    }

    /// Returns the ID of another process's executable from `/proc`, without trusting that process.
    pub fn from_pid(pid: Pid) -> io::Result<Self> {
        Self::from_path(&format!("/proc/{pid}/exe"))
    }

    fn from_path(path: &str) -> io::Result<Self> {
        let metadata = fs::metadata(path)?;
        Ok(Self { device: metadata.dev(), inode: metadata.ino(), modified: metadata.mtime() })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    /// The old process and the new worker exchange these messages during an upgrade, so their encoding must not change.
    #[test]
    fn control_message_encoding_is_stable() {
        let requests = concat!(
            r#"[{"begin":{"settings":{},"shares":true}},{"share":{"shares":true}},"#,
            r#"{"lend":{"after":null}},{"lend":{"after":"0.0.0.0:80"}},"recall","retire","stop"]"#,
        );
        let decoded: Vec<ControlRequest<Value>> = serde_json::from_str(requests).unwrap();
        assert_eq!(serde_json::to_string(&decoded).unwrap(), requests);
        let replies = concat!(
            r#"["done",{"begun":{"settings":{},"program":{"device":1,"inode":2,"modified":3}}},"#,
            r#"{"recalled":{"settings":{},"wanted":{}}},{"refused":"why"}]"#,
        );
        let decoded: Vec<ControlReply<Value, Value>> = serde_json::from_str(replies).unwrap();
        assert_eq!(serde_json::to_string(&decoded).unwrap(), replies);
    }
}
