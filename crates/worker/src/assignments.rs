//! What this node should run, and how messages of managers change it.
//!
//! *Flow*: each session has one [`Intake`]; every `Assignments` message goes through
//! [`Intake::accept`], which gives the next [`Table`] or refuses. The caller writes the table down
//! ([`store`]) before anybody acts on it.
//!
//! *Guarantees*: stamps only grow; a full set takes effect when all of its parts are here; a lost
//! message is noticed. A task whose spec cannot be read, as one from newer managers, is left out and reported;
//! it keeps no other task waiting. Pure but for [`store`].

pub mod store;

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::net::Ipv4Addr;
use std::sync::Arc;

use cluster_daemon::chain;
use cluster_model::mutants::{Mutant, is};
use cluster_model::rollout_gate::RolloutGate;
use cluster_model::{Desired, ServiceId, TaskId, TaskSpec};
use cluster_pb::dispatcher::v1 as pb;
use cluster_volume::orders::GivenVolume;
use cluster_wire::DecodeError;
use cluster_wire::dispatch::{desired_from_str, gate_from_pb};
use cluster_wire::held::{self, HeldTask};
use cluster_wire::spec::task_spec_from_pb;
use serde::{Deserialize, Serialize};

use crate::networks;
use crate::node::Place;

/// Tasks one node may be given.
const TASKS_MAX: usize = 100_000;
/// A group that was recovered begins at least so many terms above the one that it continues; elections between two
/// messages are fewer.
const TERMS_OF_RECOVERY: u64 = 1000;

/// Where in history a message was computed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Stamp {
    pub term: u64,
    pub version: u64,
}

impl Stamp {
    /// The managers were recovered since then, perhaps from an earlier state.
    pub fn follows_recovery(self, held: Stamp) -> bool {
        held.term > 0 && self.term >= held.term.saturating_add(TERMS_OF_RECOVERY)
    }
}

impl fmt::Display for Stamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "term {} version {}", self.term, self.version)
    }
}

/// One task this node is to run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Assignment {
    pub task: TaskId,
    pub service: ServiceId,
    pub service_name: String,
    /// Empty: none, or a manager of an earlier release assigned the task.
    pub stack: String,
    pub slot: u32,
    pub revision: u32,
    pub desired: Desired,
    /// Endpoints version that all workers must follow before the stop signal; 0: never served.
    pub withdrawn: u64,
    pub target_ports: Vec<u16>,
    /// Named generic resources that the task holds, by kind.
    pub generic: Vec<(String, Vec<String>)>,
    /// The task is ended here after so long without contact with a manager; 0: never.
    pub stop_after_ms: u64,
    /// In the cluster's networks, the main one first.
    pub addresses: Vec<(String, Ipv4Addr)>,
    /// Volumes that are objects; others are folders of the node.
    pub volumes: Vec<GivenVolume>,
    pub gate: Option<RolloutGate>,
    /// Shared by the tasks of a revision; written down once (see [`store`]).
    pub spec: Arc<TaskSpec>,
}

impl Assignment {
    /// `None` if the managers put the task into no network of the cluster.
    pub fn place(&self) -> Option<Place> {
        let options = &self.spec.container.options;
        let has_address = !self.addresses.is_empty();
        has_address.then(|| Place {
            addresses: self.addresses.clone(),
            service: self.service.to_string(),
            slot: self.slot,
            resolvers: options.dns.iter().filter_map(|server| server.parse().ok()).collect(),
            search: options.dns_search.clone(),
        })
    }
}

/// All of them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Table {
    pub stamp: Stamp,
    pub tasks: BTreeMap<TaskId, Arc<Assignment>>,
}

impl Table {
    /// Shows a manager what it need not send again.
    pub fn digest(&self) -> Vec<u8> {
        held::digest(self.tasks.values().map(|assignment| {
            let held = HeldTask {
                service: assignment.service,
                revision: assignment.revision,
                desired: assignment.desired,
                withdrawn: assignment.withdrawn,
                target_ports: assignment.target_ports.clone(),
                stop_after_ms: assignment.stop_after_ms,
            };
            (assignment.task, held)
        }))
    }
}

/// Why a message was not taken. The session ends, and the next one starts with a full set.
#[derive(Debug, thiserror::Error)]
pub enum Refused {
    #[error("the manager's assignments are of {offered}, older than {held} that this node holds")]
    Stale { offered: Stamp, held: Stamp },
    #[error("assignment message {expected} was lost: got number {got}")]
    Gap { expected: u64, got: u64 },
    #[error("changes to assignments came before a full set")]
    NotFull,
    #[error("task {task} came without a spec that this node knows")]
    NoSpec { task: TaskId },
    #[error("more than {TASKS_MAX} tasks were assigned to this node")]
    TooMany,
    #[error("an assignment cannot be understood: field `{field}`: {problem}")]
    Malformed { field: &'static str, problem: String },
    #[error("the assignment of task {task} cannot be understood")]
    Decode {
        task: String,
        #[source]
        source: DecodeError,
    },
}

/// The assignment side of one session.
#[derive(Debug, Default)]
pub struct Intake {
    sequence: u64,
    /// A full set has been taken in this session.
    based: bool,
    /// Parts of a set whose last part has not come yet.
    partial: Option<Table>,
    /// Specs of this session by service and revision.
    specs: HashMap<(ServiceId, u32), Arc<TaskSpec>>,
    /// Why others of this session cannot be read.
    unreadable_specs: HashMap<(ServiceId, u32), String>,
    /// Tasks that have such a spec, and were not reported yet.
    unreadable: Vec<(TaskId, String)>,
}

impl Intake {
    /// Tasks that were left out since the last call, and why.
    pub fn take_unreadable(&mut self) -> Vec<(TaskId, String)> {
        std::mem::take(&mut self.unreadable)
    }

    /// Takes one message. `None` means that more parts follow.
    pub fn accept(
        &mut self,
        held: &Table,
        message: pb::Assignments,
    ) -> Result<Option<Table>, Refused> {
        let stamp = Stamp { term: message.term, version: message.version };
        if stamp < held.stamp && !is(Mutant::ForgottenFence) {
            return Err(Refused::Stale { offered: stamp, held: held.stamp });
        }
        let expected = self.sequence + 1;
        if message.sequence != expected {
            return Err(Refused::Gap { expected, got: message.sequence });
        }
        self.sequence = expected;
        let mut next = match self.partial.take() {
            Some(partial) => partial,
            None if message.full => Table::default(),
            None if message.as_held => {
                let specs = held.tasks.values();
                let specs = specs.map(|task| ((task.service, task.revision), task.spec.clone()));
                self.specs = specs.collect();
                held.clone()
            }
            None if self.based => held.clone(),
            None => return Err(Refused::NotFull),
        };
        next.stamp = stamp;
        for assignment in message.tasks {
            if let Some(assignment) = self.assignment(held, &next, assignment)? {
                next.tasks.insert(assignment.task, Arc::new(assignment));
            }
        }
        for removed in &message.removed {
            let task = removed.parse().map_err(|error| malformed("removed", &error))?;
            next.tasks.remove(&task);
        }
        if next.tasks.len() > TASKS_MAX {
            return Err(Refused::TooMany);
        }
        if message.more {
            self.partial = Some(next);
            return Ok(None);
        }
        self.based = true;
        self.forget_unused_specs(&next);
        Ok(Some(next))
    }

    /// None when its spec cannot be read.
    fn assignment(
        &mut self,
        held: &Table,
        next: &Table,
        message: pb::Assignment,
    ) -> Result<Option<Assignment>, Refused> {
        let task: TaskId = message.task_id.parse().map_err(|error| malformed("task_id", &error))?;
        let service: ServiceId =
            message.service_id.parse().map_err(|error| malformed("service_id", &error))?;
        let decode = |source| Refused::Decode { task: task.to_string(), source };
        let known = next.tasks.get(&task).or_else(|| held.tasks.get(&task));
        let key = (service, message.revision);
        let told = match message.spec.map(task_spec_from_pb) {
            // Tasks of one revision share one spec in memory.
            Some(Ok(spec)) => match self.specs.get(&key) {
                Some(same) if **same == spec => Some(same.clone()),
                _ => Some(Arc::new(spec)),
            },
            Some(Err(error)) => {
                let reason = format!(
                    "the worker cannot read the spec, which may be of a newer release: {}; upgrade it",
                    chain(&error)
                );
                self.unreadable_specs.insert(key, reason);
                None
            }
            None => None,
        };
        let spec = told
            .or_else(|| known.map(|known| known.spec.clone()))
            .or_else(|| self.specs.get(&key).cloned());
        let Some(spec) = spec else {
            let reason = self.unreadable_specs.get(&key).ok_or(Refused::NoSpec { task })?;
            self.unreadable.push((task, reason.clone()));
            return Ok(None);
        };
        self.specs.insert(key, spec.clone());
        let desired = desired_from_str(&message.desired_state).map_err(decode)?;
        let addresses = match known {
            // They stay as long as the task does.
            Some(known) if !known.addresses.is_empty() => known.addresses.clone(),
            _ => networks::addresses(message.addresses)
                .map_err(|error| malformed("addresses", &error))?,
        };
        let volumes = match known {
            Some(known) => known.volumes.clone(),
            None => {
                let given = message.volumes.into_iter().map(GivenVolume::from_pb);
                given.collect::<Result<_, _>>().map_err(|error| malformed("volumes", &error))?
            }
        };
        let target_ports = message
            .target_ports
            .iter()
            .map(|port| u16::try_from(*port).map_err(|error| malformed("target_ports", &error)));
        Ok(Some(Assignment {
            task,
            service,
            service_name: message.service_name,
            stack: message.stack,
            slot: message.slot,
            revision: message.revision,
            desired: known.map_or(desired, |known| known.desired.max(desired)),
            withdrawn: message.withdrawn,
            target_ports: target_ports.collect::<Result<_, _>>()?,
            generic: message.generic.into_iter().map(|hold| (hold.kind, hold.names)).collect(),
            stop_after_ms: message.stop_after_ms,
            addresses,
            volumes,
            gate: message.gate.map(gate_from_pb).transpose().map_err(decode)?,
            spec,
        }))
    }

    fn forget_unused_specs(&mut self, table: &Table) {
        let many = 64.max(2 * table.tasks.len());
        if self.unreadable_specs.len() > many {
            // Who is asked for one again gets a full set.
            self.unreadable_specs.clear();
        }
        if self.specs.len() > many {
            let used: std::collections::HashSet<_> =
                table.tasks.values().map(|task| (task.service, task.revision)).collect();
            self.specs.retain(|key, _| used.contains(key));
        }
    }
}

fn malformed(field: &'static str, problem: &dyn fmt::Display) -> Refused {
    Refused::Malformed { field, problem: problem.to_string() }
}

#[cfg(test)]
mod tests;
