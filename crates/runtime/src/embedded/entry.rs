//! The embedded runtime's in-memory state of one container.

use std::os::fd::{AsFd, OwnedFd};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use cluster_daemon::lock;
use tokio::sync::watch;
use tokio::task::AbortHandle;

use crate::error::{Result, RuntimeError};
use crate::process::ProcessId;
use crate::shim::files::{ContainerDir, IsolationRecord};
use crate::spec::{ContainerSpec, Signal};
use crate::status::{
    ContainerExit, ContainerState, CreatedContainer, ObservedContainer, StartedContainer,
};
use crate::sys;

/// A container's spec, paths and cached status.
pub struct ContainerEntry {
    /// The spec that the caller passed to `create`.
    pub spec: ContainerSpec,
    /// The container's runtime and user namespace.
    pub isolation: IsolationRecord,
    /// The container's state directory.
    pub dir: ContainerDir,
    /// Path of the shim's control socket.
    pub socket: PathBuf,
    /// Serializes create, start and remove.
    pub lifecycle_lock: Arc<tokio::sync::Mutex<()>>,
    status: watch::Sender<EntryStatus>,
    watcher: Mutex<Option<AbortHandle>>,
}

/// The last known status of a container.
#[derive(Clone, Debug)]
pub struct EntryStatus {
    /// Current lifecycle phase.
    pub phase: EntryPhase,
    /// The container's init process, once it exists.
    pub init_process: Option<Arc<InitHandle>>,
    /// Creation time, in milliseconds since the epoch.
    pub created_unix_ms: u64,
    /// Start time, in milliseconds since the epoch.
    pub started_unix_ms: Option<u64>,
}

/// Lifecycle phase of an entry. Callers can observe the container only in the phase `Visible`.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum EntryPhase {
    /// The container is being created, and is hidden from callers.
    Creating,
    /// The container is visible to callers, in this state.
    Visible(ContainerState),
    /// The container was removed. Remaining holders of the entry must stop using it.
    Removed,
}

/// A container's init process, with a pidfd that remains usable if the shim dies.
#[derive(Debug)]
pub struct InitHandle {
    /// Identity of the process.
    pub id: ProcessId,
    /// A pidfd that was opened while the process was known to be alive.
    pub pidfd: Option<OwnedFd>,
}

impl InitHandle {
    /// Creates the handle, and opens a pidfd if the process is alive.
    pub fn new(id: ProcessId) -> Arc<Self> {
        let pidfd = id.open_pidfd();
        Arc::new(Self { id, pidfd })
    }
}

impl ContainerEntry {
    /// Creates the entry of a container that is about to be created.
    pub fn new(
        spec: ContainerSpec,
        isolation: IsolationRecord,
        dir: ContainerDir,
        socket: PathBuf,
    ) -> Self {
        let status = EntryStatus {
            phase: EntryPhase::Creating,
            init_process: None,
            created_unix_ms: 0,
            started_unix_ms: None,
        };
        Self {
            spec,
            isolation,
            dir,
            socket,
            lifecycle_lock: Arc::default(),
            status: watch::Sender::new(status),
            watcher: Mutex::default(),
        }
    }

    /// Returns the current lifecycle phase.
    pub fn phase(&self) -> EntryPhase {
        self.status.borrow().phase
    }

    /// Returns the exit status if the container has exited.
    pub fn exit_status(&self) -> Option<ContainerExit> {
        match self.phase() {
            EntryPhase::Visible(state) => state.exit(),
            EntryPhase::Creating | EntryPhase::Removed => None,
        }
    }

    /// Returns a copy of the current status.
    pub fn status(&self) -> EntryStatus {
        self.status.borrow().clone()
    }

    /// Subscribes to future status changes.
    pub fn subscribe(&self) -> watch::Receiver<EntryStatus> {
        self.status.subscribe()
    }

    /// Replaces the status.
    pub fn set_status(&self, status: EntryStatus) {
        self.status.send_replace(status);
    }

    /// Records the start time and moves a created container to `Running`. Later states are not changed.
    pub fn set_started(&self, at_unix_ms: u64) {
        self.status.send_if_modified(|status| {
            let is_first_start = status.started_unix_ms.is_none();
            status.started_unix_ms.get_or_insert(at_unix_ms);
            if status.phase == EntryPhase::Visible(ContainerState::Created) {
                status.phase = EntryPhase::Visible(ContainerState::Running);
            }
            is_first_start
        });
    }

    /// Records the exit, and calls `on_exit` before any waiter wakes. Does nothing unless the container is created or
    /// running.
    pub fn set_exited(&self, exit: ContainerExit, on_exit: impl FnOnce()) {
        self.status.send_if_modified(|status| {
            let alive = matches!(
                status.phase,
                EntryPhase::Visible(ContainerState::Created | ContainerState::Running)
            );
            if alive {
                status.phase = EntryPhase::Visible(ContainerState::Exited(exit));
                on_exit();
            }
            alive
        });
    }

    /// Marks the entry as removed and aborts its watcher.
    pub fn set_removed(&self) {
        self.status.send_modify(|status| status.phase = EntryPhase::Removed);
        if let Some(watcher) = lock(&self.watcher).take() {
            watcher.abort();
        }
    }

    /// Stores the watcher task, which is aborted when the entry is removed or dropped.
    pub fn set_watcher(&self, watcher: AbortHandle) {
        *lock(&self.watcher) = Some(watcher);
    }

    /// Waits for the container to exit.
    pub async fn wait(&self) -> Result<ContainerExit> {
        let mut status = self.subscribe();
        let is_final = |status: &EntryStatus| {
            matches!(
                status.phase,
                EntryPhase::Visible(ContainerState::Exited(_)) | EntryPhase::Removed
            )
        };
        let phase = status.wait_for(is_final).await.map(|status| status.phase);
        match phase {
            Ok(EntryPhase::Visible(ContainerState::Exited(exit))) => Ok(exit),
            _ => Err(RuntimeError::NotFound { id: self.spec.id.clone() }),
        }
    }

    /// Returns the callers' view of the container, or `None` while it is being created and after it was removed.
    pub fn to_observed(&self) -> Option<ObservedContainer> {
        let status = self.status.borrow();
        let EntryPhase::Visible(state) = status.phase else { return None };
        let pid = status
            .init_process
            .as_ref()
            .map(|process| process.id.pid)
            .filter(|_| state.exit().is_none());
        Some(ObservedContainer {
            id: self.spec.id.clone(),
            state,
            pid,
            labels: self.spec.labels.clone(),
            created_unix_ms: status.created_unix_ms,
            started_unix_ms: status.started_unix_ms,
        })
    }

    /// Builds the result of `create` for this container.
    pub fn to_created(&self) -> Result<CreatedContainer> {
        let status = self.status.borrow();
        let pid = status.init_process.as_ref().map(|process| process.id.pid).unwrap_or_default();
        let own_netns = || PathBuf::from(format!("/proc/{pid}/ns/net"));
        Ok(CreatedContainer { pid, netns: self.spec.netns.clone().unwrap_or_else(own_netns) })
    }

    /// Builds the result of `start` for a container that is already running.
    pub fn to_started(&self) -> Result<StartedContainer> {
        let status = self.status.borrow();
        let pid = status.init_process.as_ref().map(|process| process.id.pid).unwrap_or_default();
        Ok(StartedContainer { pid, at_unix_ms: status.started_unix_ms.unwrap_or_default() })
    }

    /// Signals the init process through its pidfd, bypassing the shim. Returns whether the signal was sent.
    pub fn signal_directly(&self, signal: Signal) -> bool {
        let status = self.status.borrow();
        let pidfd = status.init_process.as_ref().and_then(|process| process.pidfd.as_ref());
        pidfd.is_some_and(|pidfd| sys::pidfd_send_signal(pidfd.as_fd(), signal.number()).is_ok())
    }

    /// Returns whether the init process is known and no longer running.
    pub fn is_init_dead(&self) -> bool {
        self.status.borrow().init_process.as_ref().is_some_and(|process| !process.id.is_alive())
    }
}

impl Drop for ContainerEntry {
    fn drop(&mut self) {
        self.set_removed();
    }
}
