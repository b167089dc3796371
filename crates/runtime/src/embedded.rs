//! The default runtime. It has no daemon, and runs one shim process per container.
//!
//! The container directories and the shims are the source of truth. A runtime instance only caches their state, with
//! one watcher task per live container. It may therefore be dropped or killed at any time: the next instance rebuilds
//! the cache in [`Runtime::recover`].
//!
//! *Assumes*: the process runs as root, and only one runtime instance at a time uses the state directory, the run
//! directory and the parent cgroup. The runtime neither modifies nor relies on any other named resource of the host.

mod cgroups;
mod config;
mod control;
mod entry;
mod exec;
mod exec_output;
mod isolation;
mod launch;
mod lock;
mod logs;
mod probe;
mod recover;
mod watch;

#[cfg(feature = "testing")]
pub(crate) use lock::lock_holder;

pub use config::{DEFAULT_USERNS_RANGE, EmbeddedConfig, default_cdi_dirs};

use std::collections::BTreeMap;
use std::future::Future;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use cluster_daemon::lock;
use futures::StreamExt;
use tokio::sync::{Semaphore, broadcast};
use tokio_stream::wrappers::BroadcastStream;

use crate::cgroup::CgroupHierarchies;
use crate::counters::ContainerCounters;
use crate::embedded::entry::{ContainerEntry, EntryPhase};
use crate::embedded::launch::ShimBinary;
use crate::error::{Result, RuntimeError};
use crate::exec::{ExecSession, ExecSpec};
use crate::logs::{LogFiles, LogQuery, LogStream};
use crate::runtime::Runtime;
use crate::shim::files::ContainerDir;
use crate::shim::protocol::{ShimReply, ShimRequest};
use crate::spec::{ContainerId, ContainerLimits, ContainerSpec, InvalidSpec, Signal};
use crate::status::{
    ContainerExit, ContainerState, ContainerStats, CreatedContainer, EventStream,
    ObservedContainer, RuntimeCapabilities, RuntimeEvent, StartedContainer,
};

/// Maximum number of events buffered for a slow subscriber. On overflow, the subscriber receives `Resync`.
const EVENT_BACKLOG: usize = 1024;
/// Maximum length of a Unix socket path, including the terminating NUL.
const MAX_SOCKET_PATH: usize = 108;
/// Maximum time for a shim to exit after its container has exited.
const SHIM_EXIT_TIMEOUT: Duration = Duration::from_secs(10);

/// Error message for a privileged container on a node that does not allow them.
const PRIVILEGED_NOT_ALLOWED: &str = "this node runs no privileged containers; start its worker with \
                              --allow-privileged, or add single capabilities and devices instead";

/// Runs containers through shims. Dropping the runtime does not affect the containers.
pub struct EmbeddedRuntime {
    inner: Arc<EmbeddedInner>,
}

struct EmbeddedInner {
    config: EmbeddedConfig,
    hierarchies: CgroupHierarchies,
    shim_binary: ShimBinary,
    entries: Mutex<BTreeMap<ContainerId, Arc<ContainerEntry>>>,
    events: broadcast::Sender<RuntimeEvent>,
    create_permits: Semaphore,
}

impl EmbeddedRuntime {
    /// Creates the directories and locates the shim binary. Blocks briefly for a few file operations.
    pub fn open(config: EmbeddedConfig) -> Result<Self> {
        let socket_len = config.run_dir.as_os_str().len() + "/0123456789abcdef.s\0".len();
        if socket_len > MAX_SOCKET_PATH {
            return Err(io_error(
                "use as run directory (its path is too long for sockets)",
                &config.run_dir,
            )(std::io::ErrorKind::InvalidFilename.into()));
        }
        for dir in [&config.state_dir, &config.run_dir] {
            create_private_dir(dir).map_err(io_error("create the directory", dir))?;
        }
        let hierarchies = CgroupHierarchies::detect()
            .map_err(io_error("read", Path::new("/proc/self/mountinfo")))?;
        let shim_binary = ShimBinary::find(config.shim_path.as_deref())?;
        let create_permits = Semaphore::new(config.max_concurrent_creates.max(1));
        let events = broadcast::channel(EVENT_BACKLOG).0;
        Ok(Self {
            inner: Arc::new(EmbeddedInner {
                config,
                hierarchies,
                shim_binary,
                entries: Mutex::default(),
                events,
                create_permits,
            }),
        })
    }

    fn entry(&self, id: &ContainerId) -> Result<Arc<ContainerEntry>> {
        self.inner.find_entry(id).ok_or_else(|| RuntimeError::NotFound { id: id.clone() })
    }
}

impl EmbeddedInner {
    fn find_entry(&self, id: &ContainerId) -> Option<Arc<ContainerEntry>> {
        self.lock_entries().get(id).cloned()
    }

    fn lock_entries(
        &self,
    ) -> std::sync::MutexGuard<'_, BTreeMap<ContainerId, Arc<ContainerEntry>>> {
        // Every critical section leaves the map consistent, so a poisoned lock is safe to use.
        lock(&self.entries)
    }

    fn publish(&self, event: RuntimeEvent) {
        // Sending fails only if there are no subscribers, which is fine.
        let _ = self.events.send(event);
    }

    fn container_dir(&self, id: &ContainerId) -> ContainerDir {
        ContainerDir::new(self.config.state_dir.join(id.as_str()))
    }

    fn socket_path(&self, id: &ContainerId) -> PathBuf {
        // FNV-1a is short and stable across builds. IDs are trusted, so collision attacks are no concern.
        let hash = id.as_str().bytes().fold(0xcbf2_9ce4_8422_2325u64, |hash, byte| {
            (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
        });
        self.config.run_dir.join(format!("{hash:016x}.s"))
    }

    fn cgroup_path(&self, id: &ContainerId) -> PathBuf {
        self.config.cgroup_parent.join(id.as_str())
    }

    /// Returns the entry for the spec's ID, inserting it if needed. Fails with `Conflict` if the existing entry has a
    /// different spec.
    fn get_or_insert_entry(&self, spec: &ContainerSpec) -> Result<Arc<ContainerEntry>> {
        let mut entries = self.lock_entries();
        let Some(entry) = entries.get(&spec.id) else {
            let isolation = isolation::resolve(&self.config, spec, entries.values())?;
            let (dir, socket) = (self.container_dir(&spec.id), self.socket_path(&spec.id));
            let entry = Arc::new(ContainerEntry::new(spec.clone(), isolation, dir, socket));
            entries.insert(spec.id.clone(), entry.clone());
            return Ok(entry);
        };
        if entry.spec != *spec {
            return Err(RuntimeError::Conflict { id: spec.id.clone() });
        }
        Ok(entry.clone())
    }

    async fn create(self: Arc<Self>, mut spec: ContainerSpec) -> Result<CreatedContainer> {
        spec.options.no_new_privileges |= self.config.no_new_privileges;
        if spec.options.join_namespaces_of.is_none() {
            spec.options.runtime =
                spec.options.runtime.or_else(|| self.config.default_runtime.clone());
            spec.options.user_namespace |= self.config.maps_all_users;
        }
        let invalid = |source| RuntimeError::Invalid { id: spec.id.clone(), source };
        spec.validate().map_err(invalid)?;
        if spec.options.privileged && !self.config.allow_privileged {
            return Err(invalid(InvalidSpec::new("options.privileged", PRIVILEGED_NOT_ALLOWED)));
        }
        isolation::check_toolbox(&spec, self.lock_entries().values()).map_err(invalid)?;
        // An earlier runtime instance may have left a directory for this ID. Recover it first.
        if self.find_entry(&spec.id).is_none() && self.container_dir(&spec.id).path().exists() {
            recover::recover_container(&self, &spec.id).await?;
        }
        let (entry, _guard) = loop {
            let entry = self.get_or_insert_entry(&spec)?;
            let guard = entry.lifecycle_lock.clone().lock_owned().await;
            match entry.phase() {
                EntryPhase::Visible(_) => return entry.to_created(),
                // The container was removed, or its creation failed, while we waited for the lock. Retry.
                EntryPhase::Removed => {}
                EntryPhase::Creating => break (entry, guard),
            }
        };
        match launch::create(&self, &entry).await {
            Ok(status) => {
                entry.set_status(status);
                watch::spawn(&self, &entry);
                self.publish(RuntimeEvent::Created(spec.id.clone()));
                entry.to_created()
            }
            Err(error) => {
                self.remove_entry(&entry);
                Err(error)
            }
        }
    }

    async fn start(self: Arc<Self>, id: ContainerId) -> Result<StartedContainer> {
        let entry =
            self.find_entry(&id).ok_or_else(|| RuntimeError::NotFound { id: id.clone() })?;
        let _guard = entry.lifecycle_lock.lock().await;
        match entry.phase() {
            EntryPhase::Visible(ContainerState::Running) => return entry.to_started(),
            EntryPhase::Visible(ContainerState::Created) => {}
            EntryPhase::Visible(ContainerState::Exited(_)) => {
                return Err(wrong_state(&id, "exited", "start"));
            }
            EntryPhase::Creating | EntryPhase::Removed => {
                return Err(RuntimeError::NotFound { id });
            }
        }
        match control::send_request(&entry.socket, &ShimRequest::Start, "start", &id).await? {
            ShimReply::Pid { pid, at_unix_ms } => {
                entry.set_started(at_unix_ms);
                self.publish(RuntimeEvent::Started(id));
                Ok(StartedContainer { pid, at_unix_ms })
            }
            reply => Err(reply_error(&id, "start", reply)),
        }
    }

    async fn remove(self: Arc<Self>, id: ContainerId, force: bool) -> Result<()> {
        let Some(entry) = self.find_entry(&id) else { return Ok(()) };
        let _guard = entry.lifecycle_lock.lock().await;
        match entry.phase() {
            EntryPhase::Removed | EntryPhase::Creating => return Ok(()),
            EntryPhase::Visible(ContainerState::Exited(_)) => {}
            EntryPhase::Visible(_) if !force => {
                return Err(wrong_state(&id, "alive", "be removed without force"));
            }
            EntryPhase::Visible(_) => {
                self.signal(&entry, Signal::KILL).await?;
                entry.wait().await?;
            }
        }
        launch::clean_up(&self, &entry).await?;
        self.remove_entry(&entry);
        self.publish(RuntimeEvent::Removed(id));
        Ok(())
    }

    fn remove_entry(&self, entry: &Arc<ContainerEntry>) {
        entry.set_removed();
        self.lock_entries().remove(&entry.spec.id);
    }

    async fn signal(&self, entry: &ContainerEntry, signal: Signal) -> Result<()> {
        let id = &entry.spec.id;
        let shim_error =
            match control::send_request(&entry.socket, &ShimRequest::Kill(signal), "signal", id)
                .await
            {
                Ok(ShimReply::Done) => return Ok(()),
                Ok(reply) => reply_error(id, "signal", reply),
                Err(error) => error,
            };
        // The shim has exited or is exiting, but its container may still be running.
        if entry.exit_status().is_some() {
            return Ok(());
        }
        match entry.signal_directly(signal) {
            true => Ok(()),
            // The container has exited, and the watcher is about to record its exit status.
            false if entry.is_init_dead() => Ok(()),
            false => Err(shim_error),
        }
    }
}

/// Runs `work` to completion even if the caller is cancelled, so that a dropped request cannot leave a container partly
/// created or partly removed.
async fn run_detached<T: Send + 'static>(
    action: &'static str,
    work: impl Future<Output = Result<T>> + Send + 'static,
) -> Result<T> {
    tokio::spawn(work).await.map_err(|_| RuntimeError::ShutDown { action })?
}

/// Runs blocking file operations on Tokio's blocking thread pool.
async fn run_blocking<T: Send + 'static>(
    action: &'static str,
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    tokio::task::spawn_blocking(work).await.map_err(|_| RuntimeError::ShutDown { action })?
}

fn io_error(
    action: &'static str,
    path: &Path,
) -> impl FnOnce(std::io::Error) -> RuntimeError + use<> {
    let path = path.to_owned();
    move |source| RuntimeError::Io { action, path, source }
}

fn wrong_state(id: &ContainerId, state: &'static str, action: &'static str) -> RuntimeError {
    RuntimeError::WrongState { id: id.clone(), state, action }
}

fn reply_error(id: &ContainerId, action: &'static str, reply: ShimReply) -> RuntimeError {
    match reply {
        ShimReply::WrongState(ContainerState::Created) => wrong_state(id, "not started", action),
        ShimReply::WrongState(_) => wrong_state(id, "exited", action),
        ShimReply::Failed(reason) => RuntimeError::Refused { id: id.clone(), action, reason },
        other => RuntimeError::Refused {
            id: id.clone(),
            action,
            reason: format!("the shim answered {other:?}"),
        },
    }
}

fn create_private_dir(path: &Path) -> std::io::Result<()> {
    use std::os::unix::fs::DirBuilderExt;
    std::fs::DirBuilder::new().recursive(true).mode(0o700).create(path)
}

#[async_trait]
impl Runtime for EmbeddedRuntime {
    fn capabilities(&self) -> RuntimeCapabilities {
        let config = &self.inner.config;
        let default_runtime = config.default_runtime.as_deref();
        RuntimeCapabilities {
            exec: true,
            exec_reaper: default_runtime.is_none(),
            sandboxes: default_runtime
                .and_then(|name| config.oci_runtime(name))
                .is_some_and(|command| command.is_sandbox),
            maps_users: config.maps_all_users,
            stats: true,
            update: true,
            detects_oom: true,
            create_start_split: true,
            real_processes: true,
            survives_restart: true,
        }
    }

    async fn recover(&self) -> Result<Vec<ObservedContainer>> {
        let inner = self.inner.clone();
        run_detached("recover", async move { recover::recover_all(&inner).await }).await?;
        self.list(&BTreeMap::new()).await
    }

    fn events(&self) -> EventStream {
        let events = BroadcastStream::new(self.inner.events.subscribe());
        events.map(|event| event.unwrap_or(RuntimeEvent::Resync)).boxed()
    }

    async fn create(&self, spec: &ContainerSpec) -> Result<CreatedContainer> {
        run_detached("create", self.inner.clone().create(spec.clone())).await
    }

    async fn start(&self, id: &ContainerId) -> Result<StartedContainer> {
        run_detached("start", self.inner.clone().start(id.clone())).await
    }

    async fn signal(&self, id: &ContainerId, signal: Signal) -> Result<()> {
        let entry = self.entry(id)?;
        if entry.exit_status().is_some() {
            return Ok(());
        }
        self.inner.signal(&entry, signal).await
    }

    async fn wait(&self, id: &ContainerId) -> Result<ContainerExit> {
        self.entry(id)?.wait().await
    }

    async fn remove(&self, id: &ContainerId, force: bool) -> Result<()> {
        run_detached("remove", self.inner.clone().remove(id.clone(), force)).await
    }

    async fn inspect(&self, id: &ContainerId) -> Result<Option<ObservedContainer>> {
        Ok(self.inner.find_entry(id).and_then(|entry| entry.to_observed()))
    }

    async fn list(&self, labels: &BTreeMap<String, String>) -> Result<Vec<ObservedContainer>> {
        let entries: Vec<Arc<ContainerEntry>> =
            self.inner.lock_entries().values().cloned().collect();
        let has_labels = |entry: &ContainerEntry| {
            labels.iter().all(|(key, value)| entry.spec.labels.get(key) == Some(value))
        };
        Ok(entries
            .iter()
            .filter(|entry| has_labels(entry))
            .filter_map(|entry| entry.to_observed())
            .collect())
    }

    async fn exec(&self, id: &ContainerId, exec: ExecSpec) -> Result<ExecSession> {
        let entry = self.entry(id)?;
        match entry.phase() {
            EntryPhase::Visible(ContainerState::Running) => exec::start_exec(&entry, exec).await,
            EntryPhase::Visible(ContainerState::Created) => {
                Err(wrong_state(id, "not started", "exec"))
            }
            EntryPhase::Visible(ContainerState::Exited(_)) => {
                Err(wrong_state(id, "exited", "exec"))
            }
            EntryPhase::Creating | EntryPhase::Removed => {
                Err(RuntimeError::NotFound { id: id.clone() })
            }
        }
    }

    fn logs(&self, id: &ContainerId, query: LogQuery) -> LogStream {
        match self.entry(id) {
            Ok(entry) => logs::stream(&entry, query),
            Err(error) => futures::stream::iter([Err(error)]).boxed(),
        }
    }

    fn log_files(&self, id: &ContainerId) -> Option<LogFiles> {
        self.entry(id).ok().map(|entry| LogFiles::new(entry.dir.path()))
    }

    async fn stats(&self, id: Option<&ContainerId>) -> Result<Vec<ContainerStats>> {
        self.read_stats(id).await
    }

    async fn counters(&self) -> Result<Vec<ContainerCounters>> {
        self.read_counters().await
    }

    async fn processes(&self, id: &ContainerId) -> Result<Vec<crate::ProcessInfo>> {
        self.read_processes(id).await
    }

    async fn update(&self, id: &ContainerId, limits: &ContainerLimits) -> Result<()> {
        self.set_limits(id, limits).await
    }

    async fn freeze(&self, id: &ContainerId, max_duration: Duration) -> Result<()> {
        self.entry(id)?.freeze(max_duration).await
    }

    async fn thaw(&self, id: &ContainerId) -> Result<bool> {
        self.entry(id)?.thaw().await
    }
}
