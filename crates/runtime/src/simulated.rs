//! A runtime that starts no processes. Containers are table entries that start, exit and fail according to a
//! [`SimulationScript`]. Used for scale tests and for testing code that drives a runtime.
//!
//! It follows the same contract as the real runtimes, except for behaviour that needs a real process
//! (`capabilities().real_processes` is false). Dropping it loses all containers, as a reboot would.

mod container;
mod guards;
mod script;

pub use script::SimulationScript;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use cluster_daemon::{lock, unix_time_ms};
use futures::{FutureExt, StreamExt};
use tokio::sync::broadcast;
use tokio_stream::wrappers::BroadcastStream;

use crate::counters::ContainerCounters;
use crate::error::{Result, RuntimeError};
use crate::exec::{ExecExit, ExecSession, ExecSpec};
use crate::logs::{LogQuery, LogStream};
use crate::runtime::Runtime;
use crate::simulated::container::SimulatedContainer;
use crate::simulated::script::ContainerBehaviour;
use crate::spec::{ContainerId, ContainerLimits, ContainerSpec, Mount, Signal};
use crate::status::{
    ContainerExit, ContainerState, ContainerStats, CreatedContainer, EventStream, ExitSource,
    ObservedContainer, RuntimeCapabilities, RuntimeEvent, StartedContainer,
};

/// Number of events that are buffered for a slow subscriber.
const EVENT_BACKLOG: usize = 4096;

/// An in-memory [`Runtime`] whose containers follow a [`SimulationScript`] instead of running processes.
pub struct SimulatedRuntime {
    inner: Arc<SimulatedRuntimeInner>,
}

struct SimulatedRuntimeInner {
    script: Mutex<SimulationScript>,
    containers: Mutex<BTreeMap<ContainerId, Arc<SimulatedContainer>>>,
    events: broadcast::Sender<RuntimeEvent>,
    create_count: AtomicU64,
    /// Counts the `start` calls in progress through its reference count: each call holds a clone.
    starts_in_progress: Arc<()>,
    peak_starts: AtomicUsize,
    /// Number of events published so far.
    event_count: AtomicU64,
    /// Scripted exec behaviour, keyed by program name.
    scripted_execs: Mutex<BTreeMap<String, ScriptedExec>>,
}

/// The behaviour of an exec in a simulated container.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ScriptedExec {
    /// Writes the text to stdout and exits with the code.
    Exit(u8, String),
    /// Runs until the session is dropped.
    Hang,
}

impl SimulatedRuntime {
    /// Creates a runtime whose containers follow `script`, unless they run one of the special commands that the
    /// contract tests use: `exit CODE`, `run` or `ignore-stop`.
    pub fn new(script: SimulationScript) -> Self {
        let events = broadcast::channel(EVENT_BACKLOG).0;
        Self {
            inner: Arc::new(SimulatedRuntimeInner {
                script: Mutex::new(script),
                containers: Mutex::default(),
                events,
                create_count: AtomicU64::new(0),
                starts_in_progress: Arc::new(()),
                peak_starts: AtomicUsize::new(0),
                event_count: AtomicU64::new(0),
                scripted_execs: Mutex::default(),
            }),
        }
    }

    /// Changes the behaviour of containers created or started from now on.
    pub fn set_script(&self, script: SimulationScript) {
        *lock(&self.inner.script) = script;
    }

    /// Sets the behaviour of future execs of `program`. Execs of other programs exit with code 0.
    pub fn set_exec_behaviour(&self, program: &str, behaviour: ScriptedExec) {
        lock(&self.inner.scripted_execs).insert(program.to_owned(), behaviour);
    }

    /// Returns the number of events published so far. The container list is unchanged while this number is unchanged.
    pub fn event_count(&self) -> u64 {
        self.inner.event_count.load(Ordering::Relaxed)
    }

    /// Returns the largest number of `start` calls that were in progress at the same time.
    pub fn peak_concurrent_starts(&self) -> usize {
        self.inner.peak_starts.load(Ordering::Relaxed)
    }

    /// Makes a running container exit as if by itself. Returns `false` if it is not running.
    pub fn simulate_exit(&self, id: &ContainerId, code: Option<u8>, signal: Option<u8>) -> bool {
        self.inner
            .get(id)
            .is_ok_and(|container| self.inner.record_exit(&container, code, signal, false))
    }

    /// Kills a running container as the OOM killer would.
    pub fn simulate_oom_kill(&self, id: &ContainerId) -> bool {
        self.inner
            .get(id)
            .is_ok_and(|container| self.inner.record_exit(&container, None, Some(9), true))
    }
}

impl SimulatedRuntimeInner {
    fn get(&self, id: &ContainerId) -> Result<Arc<SimulatedContainer>> {
        lock(&self.containers)
            .get(id)
            .cloned()
            .ok_or_else(|| RuntimeError::NotFound { id: id.clone() })
    }

    fn script(&self) -> SimulationScript {
        lock(&self.script).clone()
    }

    fn publish(&self, event: RuntimeEvent) {
        self.event_count.fetch_add(1, Ordering::Relaxed);
        // Sending fails if there are no subscribers, which is harmless.
        let _ = self.events.send(event);
    }

    /// Marks the container as exited. Returns `false` if it has already exited or was removed.
    fn record_exit(
        &self,
        container: &SimulatedContainer,
        code: Option<u8>,
        signal: Option<u8>,
        oom: bool,
    ) -> bool {
        let exit = ContainerExit {
            code,
            signal,
            oom,
            at_unix_ms: unix_time_ms(),
            source: ExitSource::Observed,
        };
        container.lifecycle.send_if_modified(|lifecycle| {
            let alive = lifecycle.state.exit().is_none() && !lifecycle.removed;
            if alive {
                lifecycle.state = ContainerState::Exited(exit);
                // Publish the exit before a waiter can wake up and remove the container.
                self.publish(RuntimeEvent::Exited(container.spec.id.clone(), exit));
            }
            alive
        })
    }
}

fn create_error(id: &ContainerId, reason: &dyn std::fmt::Display) -> RuntimeError {
    RuntimeError::Refused { id: id.clone(), action: "create", reason: reason.to_string() }
}

#[async_trait]
impl Runtime for SimulatedRuntime {
    fn capabilities(&self) -> RuntimeCapabilities {
        RuntimeCapabilities {
            exec: true,
            exec_reaper: false,
            stats: true,
            update: true,
            detects_oom: true,
            create_start_split: true,
            real_processes: false,
            survives_restart: false,
            sandboxes: false,
            maps_users: false,
        }
    }

    async fn recover(&self) -> Result<Vec<ObservedContainer>> {
        self.list(&BTreeMap::new()).await
    }

    fn events(&self) -> EventStream {
        let events = BroadcastStream::new(self.inner.events.subscribe());
        events.map(|event| event.unwrap_or(RuntimeEvent::Resync)).boxed()
    }

    async fn create(&self, spec: &ContainerSpec) -> Result<CreatedContainer> {
        spec.validate().map_err(|source| RuntimeError::Invalid { id: spec.id.clone(), source })?;
        for mount in &spec.mounts {
            if let Mount::Volume { host_path, .. } = mount {
                std::fs::create_dir_all(host_path)
                    .map_err(|error| create_error(&spec.id, &error))?;
            }
        }
        let script = self.inner.script();
        if !script.create_duration.is_zero() {
            tokio::time::sleep(script.create_duration).await;
        }
        let (pid, is_new) = {
            let mut containers = lock(&self.inner.containers);
            match containers.get(&spec.id) {
                Some(existing) if existing.spec == *spec => (existing.pid, false),
                Some(_) => return Err(RuntimeError::Conflict { id: spec.id.clone() }),
                None => {
                    let create_index = self.inner.create_count.fetch_add(1, Ordering::Relaxed);
                    // 7 and 1000 are coprime, so every 1000 creates produce each remainder exactly once.
                    if create_index.wrapping_mul(7) % 1000 < u64::from(script.failures_per_thousand)
                    {
                        return Err(create_error(&spec.id, &"the script says so"));
                    }
                    let pid = u32::try_from(create_index % 4_000_000).unwrap_or(0) + 2;
                    let container = Arc::new(SimulatedContainer::new(spec.clone(), pid));
                    guards::spawn_lease_guard(&self.inner, &container);
                    containers.insert(spec.id.clone(), container);
                    (pid, true)
                }
            }
        };
        if is_new {
            self.inner.publish(RuntimeEvent::Created(spec.id.clone()));
        }
        Ok(CreatedContainer {
            pid,
            netns: spec.netns.clone().unwrap_or_else(|| PathBuf::from("/proc/self/ns/net")),
        })
    }

    async fn start(&self, id: &ContainerId) -> Result<StartedContainer> {
        let container = self.inner.get(id)?;
        let start_guard = Arc::clone(&self.inner.starts_in_progress);
        self.inner.peak_starts.fetch_max(Arc::strong_count(&start_guard) - 1, Ordering::Relaxed);
        let script = self.inner.script();
        if container.lifecycle().state == ContainerState::Created
            && !script.start_duration.is_zero()
        {
            tokio::time::sleep(script.start_duration).await;
        }
        let now = unix_time_ms();
        let started_now = container.lifecycle.send_if_modified(|lifecycle| {
            let is_created = lifecycle.state == ContainerState::Created;
            if is_created {
                lifecycle.state = ContainerState::Running;
                lifecycle.started_unix_ms = Some(now);
            }
            is_created
        });
        let lifecycle = container.lifecycle();
        if !started_now && lifecycle.state.exit().is_some() {
            return Err(RuntimeError::WrongState {
                id: id.clone(),
                state: "exited",
                action: "start",
            });
        }
        if started_now {
            self.inner.publish(RuntimeEvent::Started(id.clone()));
            if let Some((run_time, code)) =
                ContainerBehaviour::from_spec(&container.spec, &script).exit_after
            {
                let (inner, weak_container) =
                    (Arc::downgrade(&self.inner), Arc::downgrade(&container));
                let timer = tokio::spawn(async move {
                    tokio::time::sleep(run_time).await;
                    if let (Some(inner), Some(container)) =
                        (inner.upgrade(), weak_container.upgrade())
                    {
                        inner.record_exit(&container, Some(code), None, false);
                    }
                });
                *lock(&container.exit_timer) = Some(timer.abort_handle());
            }
        }
        Ok(StartedContainer {
            pid: container.pid,
            at_unix_ms: lifecycle.started_unix_ms.unwrap_or(now),
        })
    }

    async fn signal(&self, id: &ContainerId, signal: Signal) -> Result<()> {
        let container = self.inner.get(id)?;
        container.thaw();
        let behaviour = ContainerBehaviour::from_spec(&container.spec, &self.inner.script());
        let is_fatal = signal == Signal::KILL
            || (!behaviour.ignore_stop && container.lifecycle().state == ContainerState::Running);
        if is_fatal {
            self.inner.record_exit(&container, None, Some(signal.number()), false);
        }
        Ok(())
    }

    async fn wait(&self, id: &ContainerId) -> Result<ContainerExit> {
        let container = self.inner.get(id)?;
        let mut lifecycle = container.lifecycle.subscribe();
        let exit = lifecycle
            .wait_for(|lifecycle| lifecycle.state.exit().is_some() || lifecycle.removed)
            .await
            .map(|lifecycle| lifecycle.state.exit());
        exit.ok().flatten().ok_or_else(|| RuntimeError::NotFound { id: id.clone() })
    }

    async fn remove(&self, id: &ContainerId, force: bool) -> Result<()> {
        let Ok(container) = self.inner.get(id) else { return Ok(()) };
        if container.lifecycle().state.exit().is_none() {
            if !force {
                return Err(RuntimeError::WrongState {
                    id: id.clone(),
                    state: "alive",
                    action: "be removed without force",
                });
            }
            self.inner.record_exit(&container, None, Some(9), false);
        }
        if lock(&self.inner.containers).remove(id).is_some() {
            container.lifecycle.send_modify(|lifecycle| lifecycle.removed = true);
            self.inner.publish(RuntimeEvent::Removed(id.clone()));
        }
        Ok(())
    }

    async fn inspect(&self, id: &ContainerId) -> Result<Option<ObservedContainer>> {
        Ok(self.inner.get(id).ok().map(|container| container.to_observed()))
    }

    async fn list(&self, labels: &BTreeMap<String, String>) -> Result<Vec<ObservedContainer>> {
        let matches_labels = |container: &SimulatedContainer| {
            labels.iter().all(|(key, value)| container.spec.labels.get(key) == Some(value))
        };
        Ok(lock(&self.inner.containers)
            .values()
            .filter(|container| matches_labels(container))
            .map(|container| container.to_observed())
            .collect())
    }

    async fn exec(&self, id: &ContainerId, exec: ExecSpec) -> Result<ExecSession> {
        let container = self.inner.get(id)?;
        match container.lifecycle().state {
            ContainerState::Running => {}
            ContainerState::Created | ContainerState::Exited(_) => {
                return Err(RuntimeError::WrongState {
                    id: id.clone(),
                    state: "not running",
                    action: "exec",
                });
            }
        }
        container.thaw();
        let program = exec.args.first().map(String::as_str).unwrap_or_default();
        let behaviour = lock(&self.inner.scripted_execs).get(program).cloned();
        let (stdout, exit) = match behaviour.unwrap_or_else(|| ScriptedExec::Exit(0, String::new()))
        {
            ScriptedExec::Exit(code, stdout) => {
                (stdout, async move { Ok(ExecExit { code: Some(code), signal: None }) }.boxed())
            }
            ScriptedExec::Hang => (String::new(), std::future::pending().boxed()),
        };
        Ok(ExecSession {
            stdin: None,
            stdout: Box::new(std::io::Cursor::new(stdout.into_bytes())),
            stderr: Box::new(tokio::io::empty()),
            exit,
            signals: tokio::sync::mpsc::channel(1).0,
            terminal: None,
        })
    }

    fn logs(&self, id: &ContainerId, query: LogQuery) -> LogStream {
        let container = match self.inner.get(id) {
            Ok(container) => container,
            Err(error) => return futures::stream::iter([Err(error)]).boxed(),
        };
        container.logs(&query)
    }

    async fn stats(&self, id: Option<&ContainerId>) -> Result<Vec<ContainerStats>> {
        let containers = match id {
            Some(id) => vec![self.inner.get(id)?],
            None => lock(&self.inner.containers).values().cloned().collect(),
        };
        let not_exited =
            containers.iter().filter(|container| container.lifecycle().state.exit().is_none());
        Ok(not_exited
            .map(|container| ContainerStats {
                id: container.spec.id.clone(),
                cpu_usage_nanos: 0,
                memory_bytes: 0,
                memory_limit_bytes: container.spec.limits.memory_bytes,
                pids: 1,
                zombies: 0,
                oom_kills: 0,
            })
            .collect())
    }

    async fn counters(&self) -> Result<Vec<ContainerCounters>> {
        let all = self.list(&BTreeMap::new()).await?.into_iter();
        let running = all.filter(|container| container.state == ContainerState::Running);
        Ok(running
            .map(|container| ContainerCounters::zero(container.id, container.started_unix_ms))
            .collect())
    }

    async fn update(&self, id: &ContainerId, limits: &ContainerLimits) -> Result<()> {
        let container = self.inner.get(id)?;
        let updated = ContainerSpec { limits: *limits, ..container.spec.clone() };
        updated.validate().map_err(|source| RuntimeError::Invalid { id: id.clone(), source })
    }

    async fn freeze(&self, id: &ContainerId, max_duration: Duration) -> Result<()> {
        let container = self.inner.get(id)?;
        if container.lifecycle().state != ContainerState::Running {
            return Err(RuntimeError::WrongState {
                id: id.clone(),
                state: "not running",
                action: "freeze",
            });
        }
        container.freeze(max_duration);
        Ok(())
    }

    async fn thaw(&self, id: &ContainerId) -> Result<bool> {
        Ok(self.inner.get(id)?.thaw())
    }
}
