//! The tasks that are assigned to this node, and the updates that managers send for them.
//!
//! *Flow*: each session has one [`AssignmentReceiver`]. Every `Assignments` message goes through
//! [`AssignmentReceiver::accept`], which returns the next [`AssignmentTable`] or rejects the message. The caller
//! persists the table ([`store`]) before the worker acts on it.
//!
//! *Guarantees*: the table's stamp (term and version) never decreases; a full set takes effect only when all of its
//! chunks have arrived; a lost message is detected. A task whose spec cannot be decoded, for example because the
//! managers are newer, is skipped and reported, and blocks no other task. Only [`store`] does I/O.

pub mod store;

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::net::Ipv4Addr;
use std::sync::Arc;

use cluster_daemon::error_chain;
use cluster_model::mutants::{Mutant, is};
use cluster_model::rollout_gate::RolloutGate;
use cluster_model::{DesiredState, ServiceId, TaskId, TaskSpec};
use cluster_pb::dispatcher::v1 as pb;
use cluster_volume::orders::AssignedVolume;
use cluster_wire::DecodeError;
use cluster_wire::assignment_state::{self, AssignmentState};
use cluster_wire::dispatch::RECOVERY_TERM_GAP;
use cluster_wire::dispatch::{gate_from_pb, parse_desired_state};
use cluster_wire::spec::task_spec_from_pb;
use serde::{Deserialize, Serialize};

use crate::networks;
use crate::node::NetworkAssignment;

/// Maximum number of tasks that can be assigned to one node.
const TASKS_MAX: usize = 100_000;

/// The Raft term and state version at which a manager computed an assignments message.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct AssignmentStamp {
    pub term: u64,
    pub version: u64,
}

impl AssignmentStamp {
    /// Returns whether the cluster was recovered between `previous` and this stamp, possibly from an earlier state.
    pub fn follows_recovery(self, previous: AssignmentStamp) -> bool {
        previous.term > 0 && self.term >= previous.term.saturating_add(RECOVERY_TERM_GAP)
    }
}

impl fmt::Display for AssignmentStamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "term {} version {}", self.term, self.version)
    }
}

/// A task that is assigned to this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Assignment {
    pub task: TaskId,
    pub service: ServiceId,
    pub service_name: String,
    /// Name of the task's stack. Empty if there is none, or if a manager of an earlier release assigned the task.
    pub stack: String,
    /// Name of the scheduled service that launched the task's job. Empty if there is none.
    pub parent_name: String,
    pub slot: u32,
    pub revision: u32,
    pub desired: DesiredState,
    /// Version of the endpoint table that removed the task from load balancing. All workers must have applied that
    /// version before the task gets its stop signal. Zero if the task never received traffic.
    pub withdrawn_version: u64,
    pub target_ports: Vec<u16>,
    /// Named generic resources that are allocated to the task, by kind.
    pub generic_resources: Vec<(String, Vec<String>)>,
    /// The worker stops the task after this long without contact with a manager. Zero means never.
    pub stop_after_ms: u64,
    /// The task's addresses in the cluster's networks, primary network first.
    pub addresses: Vec<(String, Ipv4Addr)>,
    /// Volumes that are cluster objects. The task's other volumes are plain directories on the node.
    pub volumes: Vec<AssignedVolume>,
    /// The requirements that the task must meet before it counts as ready in a rollout, if any are configured.
    pub rollout_gate: Option<RolloutGate>,
    /// Whether the service scales to zero. It matters only while the task starts, so it is not stored.
    pub can_sleep: bool,
    /// The spec, which the tasks of a revision share. [`store`] writes it only once.
    pub spec: Arc<TaskSpec>,
}

impl Assignment {
    /// Returns the service's name for the labels of logs and metrics. The name of a scheduled job is new in each run.
    pub fn stable_service_name(&self) -> &String {
        if self.parent_name.is_empty() { &self.service_name } else { &self.parent_name }
    }

    /// Returns the task's addresses and DNS settings, or `None` if it is attached to no cluster network.
    pub fn network_assignment(&self) -> Option<NetworkAssignment> {
        let options = &self.spec.container.options;
        let has_address = !self.addresses.is_empty();
        has_address.then(|| NetworkAssignment {
            addresses: self.addresses.clone(),
            service: self.service.to_string(),
            slot: self.slot,
            resolvers: options.dns.iter().filter_map(|server| server.parse().ok()).collect(),
            search: options.dns_search.clone(),
            has_own_stack: options.is_sandboxed(),
        })
    }
}

/// All tasks that are assigned to this node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AssignmentTable {
    pub stamp: AssignmentStamp,
    pub tasks: BTreeMap<TaskId, Arc<Assignment>>,
}

impl AssignmentTable {
    /// Returns a digest of the table, so that a manager can skip resending assignments that this node already has.
    pub fn digest(&self) -> Vec<u8> {
        assignment_state::digest(self.tasks.values().map(|assignment| {
            let state = AssignmentState {
                service: assignment.service,
                revision: assignment.revision,
                desired: assignment.desired,
                withdrawn_at_index: assignment.withdrawn_version,
                target_ports: assignment.target_ports.clone(),
                stop_after_ms: assignment.stop_after_ms,
            };
            (assignment.task, state)
        }))
    }
}

/// The reason why an assignments message was rejected. The session ends, and the next one starts with a full set.
#[derive(Debug, thiserror::Error)]
pub enum AssignmentError {
    #[error(
        "the manager's assignments are of {offered}, older than {current} that this node holds"
    )]
    Stale { offered: AssignmentStamp, current: AssignmentStamp },
    #[error("assignment message {expected} was lost: got number {got}")]
    SequenceGap { expected: u64, got: u64 },
    #[error("changes to assignments came before a full set")]
    DeltaBeforeFullSet,
    #[error("task {task} came without a spec that this node knows")]
    MissingSpec { task: TaskId },
    #[error("more than {TASKS_MAX} tasks were assigned to this node")]
    TooManyTasks,
    #[error("malformed assignment: field `{field}`: {problem}")]
    Malformed { field: &'static str, problem: String },
    #[error("failed to decode the assignment of task {task}")]
    Decode {
        task: String,
        #[source]
        source: DecodeError,
    },
}

/// Builds assignment tables from the messages of one session.
#[derive(Debug, Default)]
pub struct AssignmentReceiver {
    /// Sequence number of the last accepted message.
    sequence: u64,
    /// Whether this session has received a full set.
    has_full_set: bool,
    /// The table under construction, until the last chunk of a set arrives.
    partial_table: Option<AssignmentTable>,
    /// Specs received in this session, by service and revision.
    specs: HashMap<(ServiceId, u32), Arc<TaskSpec>>,
    /// Error messages for the specs of this session that could not be decoded.
    unreadable_specs: HashMap<(ServiceId, u32), String>,
    /// Tasks with an unreadable spec that have not been reported yet.
    unreadable_tasks: Vec<(TaskId, String)>,
}

impl AssignmentReceiver {
    /// Returns the tasks that were skipped since the last call, each with the reason.
    pub fn take_unreadable(&mut self) -> Vec<(TaskId, String)> {
        std::mem::take(&mut self.unreadable_tasks)
    }

    /// Applies one message and returns the new table, or `None` if more chunks follow.
    pub fn accept(
        &mut self,
        current: &AssignmentTable,
        message: pb::Assignments,
    ) -> Result<Option<AssignmentTable>, AssignmentError> {
        let stamp = AssignmentStamp { term: message.term, version: message.version };
        if stamp < current.stamp && !is(Mutant::ForgottenFence) {
            return Err(AssignmentError::Stale { offered: stamp, current: current.stamp });
        }
        let expected = self.sequence + 1;
        if message.sequence != expected {
            return Err(AssignmentError::SequenceGap { expected, got: message.sequence });
        }
        self.sequence = expected;
        let mut next = match self.partial_table.take() {
            Some(partial) => partial,
            None if message.full => AssignmentTable::default(),
            // `as_held` confirms that the current table is up to date. This node sent the table's digest in its hello,
            // the first message of the session.
            None if message.as_held => {
                let specs = current.tasks.values();
                let specs = specs.map(|task| ((task.service, task.revision), task.spec.clone()));
                self.specs = specs.collect();
                current.clone()
            }
            None if self.has_full_set => current.clone(),
            None => return Err(AssignmentError::DeltaBeforeFullSet),
        };
        next.stamp = stamp;
        for assignment in message.tasks {
            if let Some(assignment) = self.decode_assignment(current, &next, assignment)? {
                next.tasks.insert(assignment.task, Arc::new(assignment));
            }
        }
        for removed in &message.removed {
            let task = removed.parse().map_err(|error| malformed("removed", &error))?;
            next.tasks.remove(&task);
        }
        if next.tasks.len() > TASKS_MAX {
            return Err(AssignmentError::TooManyTasks);
        }
        if message.more {
            self.partial_table = Some(next);
            return Ok(None);
        }
        self.has_full_set = true;
        self.prune_spec_cache(&next);
        Ok(Some(next))
    }

    /// Decodes one assignment. Returns `None` if its spec is unreadable.
    fn decode_assignment(
        &mut self,
        current: &AssignmentTable,
        next: &AssignmentTable,
        message: pb::Assignment,
    ) -> Result<Option<Assignment>, AssignmentError> {
        let task: TaskId = message.task_id.parse().map_err(|error| malformed("task_id", &error))?;
        let service: ServiceId =
            message.service_id.parse().map_err(|error| malformed("service_id", &error))?;
        let decode_error = |source| AssignmentError::Decode { task: task.to_string(), source };
        let existing = next.tasks.get(&task).or_else(|| current.tasks.get(&task));
        let key = (service, message.revision);
        let received_spec = match message.spec.map(task_spec_from_pb) {
            // Tasks of one revision share one spec in memory.
            Some(Ok(spec)) => match self.specs.get(&key) {
                Some(cached) if **cached == spec => Some(cached.clone()),
                _ => Some(Arc::new(spec)),
            },
            Some(Err(error)) => {
                let reason = format!(
                    "the worker cannot read the spec, which may be of a newer release: {}; upgrade it",
                    error_chain(&error)
                );
                self.unreadable_specs.insert(key, reason);
                None
            }
            None => None,
        };
        let spec = received_spec
            .or_else(|| existing.map(|existing| existing.spec.clone()))
            .or_else(|| self.specs.get(&key).cloned());
        let Some(spec) = spec else {
            let reason =
                self.unreadable_specs.get(&key).ok_or(AssignmentError::MissingSpec { task })?;
            self.unreadable_tasks.push((task, reason.clone()));
            return Ok(None);
        };
        self.specs.insert(key, spec.clone());
        let desired = parse_desired_state(&message.desired_state).map_err(decode_error)?;
        let addresses = match existing {
            // A task keeps its addresses for its whole lifetime.
            Some(existing) if !existing.addresses.is_empty() => existing.addresses.clone(),
            _ => networks::addresses_from_pb(message.addresses)
                .map_err(|error| malformed("addresses", &error))?,
        };
        let volumes = match existing {
            Some(existing) => existing.volumes.clone(),
            None => {
                let decoded = message.volumes.into_iter().map(AssignedVolume::from_pb);
                decoded.collect::<Result<_, _>>().map_err(|error| malformed("volumes", &error))?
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
            parent_name: message.parent_name,
            slot: message.slot,
            revision: message.revision,
            desired: existing.map_or(desired, |existing| existing.desired.max(desired)),
            withdrawn_version: message.withdrawn,
            target_ports: target_ports.collect::<Result<_, _>>()?,
            generic_resources: message
                .generic
                .into_iter()
                .map(|resource| (resource.kind, resource.names))
                .collect(),
            stop_after_ms: message.stop_after_ms,
            addresses,
            volumes,
            can_sleep: message.can_sleep,
            rollout_gate: message.gate.map(gate_from_pb).transpose().map_err(decode_error)?,
            spec,
        }))
    }

    fn prune_spec_cache(&mut self, table: &AssignmentTable) {
        let limit = 64.max(2 * table.tasks.len());
        if self.unreadable_specs.len() > limit {
            // If a later message refers to one of these specs, the session ends and the next one gets a full set.
            self.unreadable_specs.clear();
        }
        if self.specs.len() > limit {
            let used: std::collections::HashSet<_> =
                table.tasks.values().map(|task| (task.service, task.revision)).collect();
            self.specs.retain(|key, _| used.contains(key));
        }
    }
}

fn malformed(field: &'static str, problem: &dyn fmt::Display) -> AssignmentError {
    AssignmentError::Malformed { field, problem: problem.to_string() }
}

#[cfg(test)]
mod tests;
