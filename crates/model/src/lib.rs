//! The replicated model: the state that the managers agree on through Raft.
//!
//! This crate contains ids, specs and their validation, the task state lattice, the cluster state with its indexes, the
//! commands of the Raft log, and `apply`, which is a pure function of (state, log index, command).
//!
//! The crate must not use clocks, randomness, I/O, async, logging or protobuf. Times and ids are passed in with the
//! command. During a rolling upgrade, all manager versions must compute bit-identical results. [`format`](mod@format)
//! explains how stored types may be extended.

pub mod alerts;
pub mod apply;
pub mod branch;
pub mod changes;
pub mod cluster;
pub mod command;
pub mod constraint;
pub mod deploy_record;
pub mod endpoint;
pub mod event;
pub mod fit;
pub mod follow;
pub mod format;
pub mod id;
pub mod ingress;
pub mod legacy;
pub mod log_target;
pub mod maintenance;
pub mod monitoring;
pub mod mutants;
pub mod network;
pub mod node;
pub mod node_instance;
pub mod pause_allowance;
pub mod proposal;
pub mod queue;
pub mod registry;
pub mod rights;
pub mod rollout_gate;
pub mod runtime;
pub mod scrape;
pub mod secrets;
pub mod security;
pub mod service;
pub mod sparse;
pub mod spec;
pub mod stack;
pub mod state;
pub mod task;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub mod token_trust;
pub mod user;
pub mod validate;
pub mod version;
pub mod volume;

pub use apply::{ApplyOutcome, apply, apply_entry};
pub use changes::StateDiff;
pub use cluster::{Cluster, MaintenanceSettings, ManagerMember};
pub use command::{
    ApplyError, ApplyReply, Command, Envelope, NewTask, PlanStep, RolloutAction, StatusReport,
};
pub use id::{ClusterId, NetworkId, NodeId, ServiceId, TaskId};
pub use node::{DrainPolicy, Node, NodeAvailability, NodeDescription, NodeSpec, NodeState};
pub use security::{CaPhase, SecurityCommand};
pub use service::{JobOutcome, JobRun, Revision, Rollout, RolloutKind, RolloutState, Service};
pub use sparse::Sparse;
pub use spec::{ServiceSpec, TaskSpec};
pub use state::State;
pub use task::{
    DesiredState, ObservedState, StatusDetails, Task, TaskExtras, TaskReason, TaskStatus,
};
pub use version::ClusterVersion;

/// Predicate for `skip_serializing_if`, so that a field with its default value is not stored.
pub(crate) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
