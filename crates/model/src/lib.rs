//! The replicated model: what the managers agree on.
//!
//! Here live ids, specs and their validation, the task state lattice, the cluster state with its
//! indexes, the commands of the Raft log and `apply`, which is a function of
//! (state, log index, command) and nothing else.
//!
//! What never lives here: clocks, randomness, I/O, async, logging, protobuf. Times and ids come in
//! with the command. Every manager version in a rolling upgrade must agree on this crate bit for
//! bit. [`format`](mod@format) explains how stored types may grow.

pub mod alerts;
pub mod apply;
pub mod changes;
pub mod cluster;
pub mod command;
pub mod constraint;
pub mod endpoint;
pub mod event;
pub mod fit;
pub mod format;
pub mod id;
pub mod ingress;
pub mod legacy;
pub mod log_target;
pub mod monitoring;
pub mod mutants;
pub mod network;
pub mod node;
pub mod queue;
pub mod registry;
pub mod rollout_gate;
pub mod scraping;
pub mod secrets;
pub mod security;
pub mod service;
pub mod sparse;
pub mod spec;
pub mod state;
pub mod task;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub mod user;
pub mod validate;
pub mod version;
pub mod volume;

pub use apply::{ApplyOutcome, apply, apply_entry};
pub use changes::Changes;
pub use cluster::{Cluster, Manager, Upkeep};
pub use command::{Change, Command, Envelope, NewTask, Refusal, Reply, StatusReport, Steer};
pub use id::{ClusterId, NetworkId, NodeId, ServiceId, TaskId};
pub use node::{Availability, DrainPolicy, Node, NodeDescription, NodeSpec, NodeState};
pub use security::{CaPhase, Secure};
pub use service::{JobOutcome, JobRun, Revision, Rollout, RolloutKind, RolloutState, Service};
pub use sparse::Sparse;
pub use spec::{ServiceSpec, TaskSpec};
pub use state::State;
pub use task::{Desired, Details, Extras, Observed, Reason, Task, TaskStatus};
pub use version::ClusterVersion;

/// For `skip_serializing_if`: a field with its default value is not stored.
pub(crate) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
