//! Types that a runtime reports: container states, exit statuses, events and resource usage.

use std::collections::BTreeMap;
use std::path::PathBuf;

use futures::stream::BoxStream;
use serde::{Deserialize, Serialize};

use crate::spec::ContainerId;

/// The optional features that a runtime supports. Callers and the contract tests check them before use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RuntimeCapabilities {
    /// The runtime supports `exec`.
    pub exec: bool,
    /// The runtime supports `ExecSpec::reap_descendants`.
    pub exec_reaper: bool,
    /// The runtime supports `stats`.
    pub stats: bool,
    /// The runtime supports `update` on a running container.
    pub update: bool,
    /// The runtime detects OOM kills.
    pub detects_oom: bool,
    /// Between `create` and `start`, the container's namespaces exist but its command has not run yet.
    pub create_start_split: bool,
    /// The runtime runs real processes, so files, signals, isolation and limits take effect.
    pub real_processes: bool,
    /// Containers outlive the runtime instance, and `recover` finds them again.
    pub survives_restart: bool,
    /// Containers run in a sandbox unless their spec names a runtime, so the host's kernel does not know their processes.
    pub sandboxes: bool,
    /// Every container gets a user namespace.
    pub maps_users: bool,
}

/// Exit status of a container.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerExit {
    /// Exit code, if the container exited normally. If `signal` is also `None`, the code is unknown; the runtime never
    /// guesses it.
    pub code: Option<u8>,
    /// Number of the signal that terminated the container.
    pub signal: Option<u8>,
    /// Whether the OOM killer killed any process in the container. That caused the exit only if `signal` is 9; see
    /// [`ContainerExit::oom_killed`].
    pub oom: bool,
    /// Exit time by this host's clock, in milliseconds since the epoch.
    pub at_unix_ms: u64,
    /// The way in which the runtime learned of the exit.
    pub source: ExitSource,
}

impl ContainerExit {
    /// Returns whether the container exited with code 0.
    pub fn is_success(&self) -> bool {
        self.code == Some(0)
    }

    /// Returns whether the OOM killer killed the init process.
    pub fn oom_killed(&self) -> bool {
        self.oom && self.signal == Some(9)
    }

    /// Returns the exit code as a shell reports it (128 plus the number of a fatal signal), or `None` if it is unknown.
    pub fn shell_exit_code(&self) -> Option<u8> {
        self.code.or(self.signal.map(|signal| signal.saturating_add(128)))
    }
}

/// The way in which the runtime learned of a container's exit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ExitSource {
    /// This runtime instance was watching the container when it exited.
    Observed,
    /// No runtime instance was watching. The status was read from the shim's exit file.
    Replayed,
    /// The shim was killed, so the exit code may be unknown.
    ShimLost,
    /// The host rebooted while the container was running.
    Reboot,
}

/// Lifecycle state of a container. A container never returns to an earlier state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ContainerState {
    /// The container is set up, but its command has not been executed yet.
    Created,
    /// The container's command is running.
    Running,
    /// The container has exited, and stays in this state until it is removed.
    Exited(ContainerExit),
}

impl ContainerState {
    /// Returns the exit status if the container has exited.
    pub fn exit(&self) -> Option<ContainerExit> {
        match self {
            Self::Exited(exit) => Some(*exit),
            Self::Created | Self::Running => None,
        }
    }
}

/// The observed state of a container.
#[derive(Clone, Debug, PartialEq)]
pub struct ObservedContainer {
    /// ID of the container.
    pub id: ContainerId,
    /// Current lifecycle state.
    pub state: ContainerState,
    /// Host PID of the init process while it is alive. Simulated runtimes report a fake PID.
    pub pid: Option<u32>,
    /// The labels from the spec.
    pub labels: BTreeMap<String, String>,
    /// Creation time, in milliseconds since the epoch.
    pub created_unix_ms: u64,
    /// Start time, in milliseconds since the epoch.
    pub started_unix_ms: Option<u64>,
}

/// Result of `create`. The container is set up, but its command has not been executed yet.
#[derive(Clone, Debug, PartialEq)]
pub struct CreatedContainer {
    /// PID of the init process.
    pub pid: u32,
    /// Path of the container's network namespace, which the caller must set up before `start`.
    pub netns: PathBuf,
}

/// Result of `start`.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct StartedContainer {
    /// PID of the init process.
    pub pid: u32,
    /// Start time, in milliseconds since the epoch.
    pub at_unix_ms: u64,
}

/// A notification that a container changed. Events may be duplicated or dropped (see `Resync`), so `inspect` is the
/// source of truth.
#[derive(Clone, Debug, PartialEq)]
pub enum RuntimeEvent {
    /// `create` succeeded.
    Created(ContainerId),
    /// `start` succeeded.
    Started(ContainerId),
    /// The container exited.
    Exited(ContainerId, ContainerExit),
    /// The container was removed.
    Removed(ContainerId),
    /// Events were dropped, so the subscriber must list the containers again.
    Resync,
}

/// The events since the time of subscription. The stream stays open for as long as the runtime instance exists.
pub type EventStream = BoxStream<'static, RuntimeEvent>;

/// Resource usage of one container.
#[derive(Clone, Debug, PartialEq)]
pub struct ContainerStats {
    /// ID of the container.
    pub id: ContainerId,
    /// Cumulative CPU time.
    pub cpu_usage_nanos: u64,
    /// Memory currently charged to the container, including the page cache.
    pub memory_bytes: u64,
    /// Memory limit, if one is set.
    pub memory_limit_bytes: Option<u64>,
    /// Current number of processes and threads.
    pub pids: u64,
    /// Number of exited processes that the init process has not reaped. They are included in `pids`.
    pub zombies: u64,
    /// Number of processes that the OOM killer has killed so far.
    pub oom_kills: u64,
}
