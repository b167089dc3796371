//! What is done with the cgroups of containers that live: reading usage and processes, changing limits, freezing.

use std::time::Duration;

use crate::cgroup::counters::Reader;
use crate::counters::Counters;
use crate::embedded::entry::{Entry, Phase};
use crate::embedded::{EmbeddedRuntime, blocking, control, unexpected, wrong_state};
use crate::error::{Error, Result};
use crate::observe::{Observed, State, Stats};
use crate::process::{self, Process};
use crate::shim::protocol::{Reply, Request};
use crate::spec::{ContainerId, Limits};

impl EmbeddedRuntime {
    pub(super) async fn read_usage(&self, id: Option<&ContainerId>) -> Result<Vec<Stats>> {
        let entries = match id {
            Some(id) => vec![self.entry(id)?],
            None => self.inner.table().values().cloned().collect(),
        };
        let inner = self.inner.clone();
        blocking("read usage", move || {
            let live = entries.iter().filter(|entry| {
                matches!(entry.phase(), Phase::Known(State::Created | State::Running))
            });
            Ok(live
                .map(|entry| {
                    let cgroup = inner.hierarchies.at(inner.cgroup_path(&entry.spec.id));
                    let usage = cgroup.usage();
                    Stats {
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

    pub(super) async fn read_counters(&self) -> Result<Vec<Counters>> {
        let entries: Vec<_> = self.inner.table().values().cloned().collect();
        let inner = self.inner.clone();
        blocking("read counters", move || {
            let mut reader = Reader::default();
            let observed = entries.iter().filter_map(|entry| entry.observed());
            let running = observed.filter(|container| container.state == State::Running);
            Ok(running
                .filter_map(|Observed { id, pid, started_unix_ms, .. }| {
                    let cgroup = inner.hierarchies.at(inner.cgroup_path(&id));
                    reader.read(&cgroup, pid, Counters::zero(id, started_unix_ms))
                })
                .collect())
        })
        .await
    }

    pub(super) async fn read_processes(&self, id: &ContainerId) -> Result<Vec<Process>> {
        if !matches!(self.entry(id)?.phase(), Phase::Known(State::Running)) {
            return Err(wrong_state(id, "not running", "list its processes"));
        }
        let cgroup = self.inner.hierarchies.at(self.inner.cgroup_path(id));
        blocking("read processes", move || Ok(process::describe(&cgroup.processes()))).await
    }

    pub(super) async fn set_limits(&self, id: &ContainerId, limits: &Limits) -> Result<()> {
        let entry = self.entry(id)?;
        if !matches!(entry.phase(), Phase::Known(State::Created | State::Running)) {
            return Err(wrong_state(id, "not alive", "be updated"));
        }
        let mut checked = entry.spec.clone();
        checked.limits = *limits;
        checked.validate().map_err(|source| Error::Invalid { id: id.clone(), source })?;
        let cgroup = self.inner.hierarchies.at(self.inner.cgroup_path(id));
        let (id, limits) = (id.clone(), *limits);
        blocking("update", move || {
            let refused = |error: std::io::Error| Error::Refused {
                id,
                action: "update",
                reason: error.to_string(),
            };
            cgroup.set(&limits).map_err(refused)
        })
        .await
    }
}

/// The shim does both, since it outlives this process.
impl Entry {
    pub(super) async fn freeze(&self, at_most: Duration) -> Result<()> {
        let (id, action) = (&self.spec.id, "freeze");
        if self.exit().is_some() {
            return Err(wrong_state(id, "exited", action));
        }
        let at_most_ms = u32::try_from(at_most.as_millis()).unwrap_or(u32::MAX);
        match control::ask(&self.socket, &Request::Freeze { at_most_ms }, action, id).await? {
            Reply::Done => Ok(()),
            reply => Err(unexpected(id, action, reply)),
        }
    }

    pub(super) async fn thaw(&self) -> Result<bool> {
        let (id, action) = (&self.spec.id, "thaw");
        if self.exit().is_some() {
            return Ok(false);
        }
        match control::ask(&self.socket, &Request::Thaw, action, id).await? {
            Reply::Thawed { was_frozen } => Ok(was_frozen),
            reply => Err(unexpected(id, action, reply)),
        }
    }
}
