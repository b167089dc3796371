//! Operations on the cgroups of live containers: reading usage and processes, updating limits, and freezing.

use std::time::Duration;

use crate::cgroup::counters::CounterReader;
use crate::counters::ContainerCounters;
use crate::embedded::entry::{ContainerEntry, EntryPhase};
use crate::embedded::{EmbeddedRuntime, control, io_error, reply_error, run_blocking, wrong_state};
use crate::error::{Result, RuntimeError};
use crate::process::{self, ProcessInfo};
use crate::shim::external::{ExternalContainer, OciCommand, bundle_dir};
use crate::shim::files::{StateRecord, read_json};
use crate::shim::protocol::{ShimReply, ShimRequest};
use crate::shim::sandbox;
use crate::spec::{ContainerId, ContainerLimits};
use crate::status::{ContainerState, ContainerStats, ObservedContainer};

impl EmbeddedRuntime {
    pub(super) async fn read_stats(&self, id: Option<&ContainerId>) -> Result<Vec<ContainerStats>> {
        let entries = match id {
            Some(id) => vec![self.entry(id)?],
            None => self.inner.lock_entries().values().cloned().collect(),
        };
        let inner = self.inner.clone();
        run_blocking("read usage", move || {
            let live = entries.iter().filter(|entry| {
                matches!(
                    entry.phase(),
                    EntryPhase::Visible(ContainerState::Created | ContainerState::Running)
                )
            });
            Ok(live
                .map(|entry| {
                    let cgroup = inner.hierarchies.cgroup(inner.cgroup_path(&entry.spec.id));
                    let usage = cgroup.usage();
                    ContainerStats {
                        id: entry.spec.id.clone(),
                        cpu_usage_nanos: usage.cpu_nanos,
                        memory_bytes: usage.memory_bytes,
                        memory_limit_bytes: usage.memory_limit_bytes,
                        pids: usage.pids,
                        zombies: usage.zombies,
                        oom_kills: cgroup.oom_kills(),
                    }
                })
                .collect())
        })
        .await
    }

    pub(super) async fn read_counters(&self) -> Result<Vec<ContainerCounters>> {
        let entries: Vec<_> = self.inner.lock_entries().values().cloned().collect();
        let inner = self.inner.clone();
        run_blocking("read counters", move || {
            let mut reader = CounterReader::default();
            let observed = entries.iter().filter_map(|entry| entry.to_observed());
            let running = observed.filter(|container| container.state == ContainerState::Running);
            Ok(running
                .filter_map(|ObservedContainer { id, pid, started_unix_ms, .. }| {
                    let cgroup = inner.hierarchies.cgroup(inner.cgroup_path(&id));
                    reader.read(&cgroup, pid, ContainerCounters::zero(id, started_unix_ms))
                })
                .collect())
        })
        .await
    }

    pub(super) async fn read_processes(&self, id: &ContainerId) -> Result<Vec<ProcessInfo>> {
        let entry = self.entry(id)?;
        if !matches!(entry.phase(), EntryPhase::Visible(ContainerState::Running)) {
            return Err(wrong_state(id, "not running", "list its processes"));
        }
        let cgroup = self.inner.hierarchies.cgroup(self.inner.cgroup_path(id));
        run_blocking("read processes", move || match entry.isolation.command.clone() {
            Some(command) if command.is_sandbox => entry.sandbox_processes(command),
            _ => Ok(process::describe_processes(&cgroup.processes())),
        })
        .await
    }

    pub(super) async fn set_limits(
        &self,
        id: &ContainerId,
        limits: &ContainerLimits,
    ) -> Result<()> {
        let entry = self.entry(id)?;
        if !matches!(
            entry.phase(),
            EntryPhase::Visible(ContainerState::Created | ContainerState::Running)
        ) {
            return Err(wrong_state(id, "not alive", "be updated"));
        }
        let mut updated_spec = entry.spec.clone();
        updated_spec.limits = *limits;
        updated_spec
            .validate()
            .map_err(|source| RuntimeError::Invalid { id: id.clone(), source })?;
        let cgroup = self.inner.hierarchies.cgroup(self.inner.cgroup_path(id));
        let (id, limits) = (id.clone(), *limits);
        run_blocking("update", move || {
            let refused = |error: std::io::Error| RuntimeError::Refused {
                id,
                action: "update",
                reason: error.to_string(),
            };
            cgroup.set_limits(&limits).map_err(refused)
        })
        .await
    }
}

impl ContainerEntry {
    /// Asks the sandbox for its processes, because its cgroup holds only gVisor's own. Blocking.
    fn sandbox_processes(&self, command: OciCommand) -> Result<Vec<ProcessInfo>> {
        let (id, path) = (self.spec.id.clone(), self.dir.state_path());
        let record: Option<StateRecord> = read_json(&path).map_err(io_error("read", &path))?;
        let record = record.ok_or_else(|| RuntimeError::NotFound { id: id.clone() })?;
        let container = ExternalContainer {
            command,
            bundle: bundle_dir(&self.socket),
            id: record.oci_container_id,
        };
        sandbox::list_processes(&container, cluster_daemon::unix_time_ms()).map_err(|error| {
            RuntimeError::Refused { id, action: "list its processes", reason: error.to_string() }
        })
    }
}

/// The shim performs the freeze and the thaw, because it outlives this process.
impl ContainerEntry {
    pub(super) async fn freeze(&self, max_duration: Duration) -> Result<()> {
        let (id, action) = (&self.spec.id, "freeze");
        if self.exit_status().is_some() {
            return Err(wrong_state(id, "exited", action));
        }
        let at_most_ms = u32::try_from(max_duration.as_millis()).unwrap_or(u32::MAX);
        match control::send_request(&self.socket, &ShimRequest::Freeze { at_most_ms }, action, id)
            .await?
        {
            ShimReply::Done => Ok(()),
            reply => Err(reply_error(id, action, reply)),
        }
    }

    pub(super) async fn thaw(&self) -> Result<bool> {
        let (id, action) = (&self.spec.id, "thaw");
        if self.exit_status().is_some() {
            return Ok(false);
        }
        match control::send_request(&self.socket, &ShimRequest::Thaw, action, id).await? {
            ShimReply::Thawed { was_frozen } => Ok(was_frozen),
            reply => Err(reply_error(id, action, reply)),
        }
    }
}
