//! The interface between the worker and a container runtime.

use std::collections::BTreeMap;
use std::time::Duration;

use async_trait::async_trait;

use crate::counters::ContainerCounters;
use crate::error::Result;
use crate::exec::{ExecSession, ExecSpec};
use crate::logs::{LogFiles, LogQuery, LogStream};
use crate::process::ProcessInfo;
use crate::spec::{ContainerId, ContainerLimits, ContainerSpec, Signal};
use crate::status::{
    ContainerExit, ContainerState, ContainerStats, CreatedContainer, EventStream,
    ObservedContainer, RuntimeCapabilities, StartedContainer,
};

/// Runs containers on this node.
///
/// *Flow*: call `recover` once at startup. Then, for each container, call `create`, set up its network, and call
/// `start`, `wait` and `remove`. `stop` terminates a container. The caller chooses the IDs, so every call can be
/// retried.
///
/// *Guarantees*: containers outlive the runtime instance (if `capabilities().survives_restart`). An exit is reported
/// only after it is durable, and stays readable until `remove`. An unknown exit code is `None`, never 0.
///
/// *Assumes*: only one runtime instance at a time uses a state directory. The caller manages images, so this trait has
/// no methods to pull or remove them. The caller unpacks an image with `cluster-image`, passes its layer directories,
/// and keeps the image for as long as a container from `list` uses it.
///
/// *On failure*: a failed `create` leaves nothing behind. Calls with an unknown ID return `NotFound`, except for
/// `remove`, which succeeds, and `inspect`, which returns `None`.
#[async_trait]
pub trait Runtime: Send + Sync {
    /// Returns the optional features that this runtime supports. The result never changes.
    fn capabilities(&self) -> RuntimeCapabilities;

    /// Adopts running containers, records the exits that were missed, and removes leftovers that belong to no
    /// container. Must be the first call after startup. It is idempotent and never kills a container.
    async fn recover(&self) -> Result<Vec<ObservedContainer>>;

    /// Subscribes to future events. Subscribe before calling `list`, so that no change is missed.
    fn events(&self) -> EventStream;

    /// Sets up a container without executing its command. Succeeds if the container exists with an identical spec, and
    /// returns `Conflict` if it exists with a different spec.
    async fn create(&self, spec: &ContainerSpec) -> Result<CreatedContainer>;

    /// Executes the container's command. Succeeds if the container is already running.
    async fn start(&self, id: &ContainerId) -> Result<StartedContainer>;

    /// Sends a signal to the init process. Succeeds if the container has exited, like `kill` on an unreaped process.
    async fn signal(&self, id: &ContainerId, signal: Signal) -> Result<()>;

    /// Waits for the container to exit, or returns immediately if it already has. Repeatable and cancel-safe.
    async fn wait(&self, id: &ContainerId) -> Result<ContainerExit>;

    /// Removes an exited container with its logs and its writable layer. A live container is killed first if `force` is
    /// set; otherwise the call returns `WrongState`. Succeeds if the container does not exist.
    async fn remove(&self, id: &ContainerId, force: bool) -> Result<()>;

    /// Returns the container's current state, or `None` if it does not exist.
    async fn inspect(&self, id: &ContainerId) -> Result<Option<ObservedContainer>>;

    /// Lists the containers that have all of the given labels, sorted by ID.
    async fn list(&self, labels: &BTreeMap<String, String>) -> Result<Vec<ObservedContainer>>;

    /// Runs an additional process in a running container.
    async fn exec(&self, id: &ContainerId, exec: ExecSpec) -> Result<ExecSession>;

    /// Streams the container's output, oldest first. With `follow`, the stream ends once the container has exited and
    /// all output was read, or when the container is removed.
    fn logs(&self, id: &ContainerId, query: LogQuery) -> LogStream;

    /// Returns the files behind [`Runtime::logs`], for callers that search them or track a position in them. Returns
    /// `None` if the container does not exist or this runtime has no log files.
    fn log_files(&self, _id: &ContainerId) -> Option<LogFiles> {
        None
    }

    /// Returns the current resource usage of one container, or of all live containers if `id` is `None`.
    async fn stats(&self, id: Option<&ContainerId>) -> Result<Vec<ContainerStats>>;

    /// Returns the kernel's counters of each running container. Cheap enough to call every few seconds.
    async fn counters(&self) -> Result<Vec<ContainerCounters>>;

    /// Lists the processes of a running container, sorted by PID. A very long list is truncated. The list is empty if
    /// this runtime runs no real processes.
    async fn processes(&self, _id: &ContainerId) -> Result<Vec<ProcessInfo>> {
        Ok(Vec::new())
    }

    /// Updates the limits of a live container. Fields that are `None` are left unchanged.
    async fn update(&self, id: &ContainerId, limits: &ContainerLimits) -> Result<()>;

    /// Freezes all processes of a running container, and returns once they are frozen. The container resumes on `thaw`,
    /// a signal or an exec, and at the latest after `max_duration`, even if the caller has died. Returns `Refused` if
    /// the container does not freeze within that time.
    async fn freeze(&self, id: &ContainerId, max_duration: Duration) -> Result<()>;

    /// Resumes a frozen container. Returns whether it was frozen without interruption since `freeze`.
    async fn thaw(&self, id: &ContainerId) -> Result<bool>;

    /// Stops a container: sends `signal`, waits up to `grace`, and then sends SIGKILL. A container that was never
    /// started is killed immediately.
    async fn stop(
        &self,
        id: &ContainerId,
        signal: Signal,
        grace: Duration,
    ) -> Result<ContainerExit> {
        let is_graceful = match self.inspect(id).await? {
            Some(ObservedContainer { state: ContainerState::Exited(exit), .. }) => return Ok(exit),
            Some(ObservedContainer { state: ContainerState::Running, .. }) => {
                !grace.is_zero() && signal != Signal::KILL
            }
            Some(ObservedContainer { state: ContainerState::Created, .. }) | None => false,
        };
        if is_graceful {
            self.signal(id, signal).await?;
            if let Ok(result) = tokio::time::timeout(grace, self.wait(id)).await {
                return result;
            }
        }
        self.signal(id, Signal::KILL).await?;
        self.wait(id).await
    }
}
