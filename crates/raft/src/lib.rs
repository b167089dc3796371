//! Raft consensus among the managers: the replicated log, its storage, its transport, and `RaftNode`, the handle
//! through which a manager proposes commands and reads the state.
//!
//! Reading order:
//!
//! - `node`: the handle. `propose`, `read`, `members` and `peer_status` implement its operations.
//! - `joint_consensus`: finishes interrupted membership changes.
//! - `rollback_detection` and `uninitialized`: managers whose log was restored from an old copy, or is empty.
//! - `recent_commands`: the results of recently applied commands.
//! - `peer_versions`: the command versions that all managers support.
//! - `leadership`: the current leader. `failure_detector` decides when it counts as failed, and `liveness` applies that to
//!   requests.
//! - `state_machine`: applies commands and publishes read-only views of the state. `snapshot_policy` decides when to
//!   write a snapshot.
//! - `network` and `service`: the gRPC client and server, with `vote_request` (a wire format) and `snapshot_stall` (the
//!   timeout of snapshot transfers).
//! - `storage`, `log`, `snapshot` and `disk`: durable storage.
//! - `offline`: the Raft directory of a stopped manager.
//! - `types`: our instances of openraft's generic types. No other crate refers to them.
//!
//! Out of scope: the meaning of commands, TLS, authorization and running a gRPC server. An injected `Connector`
//! provides the channels to peers, and middleware checks the caller's role before a request reaches `RaftService`.

mod cipher;
mod codec;
mod config;
pub mod disk;
mod error;
mod failure_detector;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
#[cfg(test)]
mod golden;
mod joint_consensus;
mod leadership;
mod liveness;
mod log;
mod members;
pub mod metrics;
mod network;
mod node;
pub mod offline;
mod peer_status;
mod peer_versions;
mod peers;
mod propose;
mod read;
mod recent_commands;
mod rollback_detection;
mod service;
mod snapshot;
mod snapshot_policy;
mod snapshot_stall;
mod state_machine;
mod status;
mod storage;
#[cfg(test)]
mod tests;
mod types;
mod uninitialized;
mod vote_request;

pub use cipher::{DATA_KEY_LEN, DataKey, Keyring, seal_small, unseal_small};
pub use codec::CodecError;
pub use config::{RaftConfig, RaftTiming, ThreadingMode};
pub use error::StorageError;
pub use joint_consensus::MembersError;
pub use leadership::LeadershipState;
pub use liveness::{PeerTiming, RaftDelays};
pub use log::LogSettings;
pub use members::RaftMember;
pub use node::{BootstrapError, RaftNode, StartError};
pub use peer_status::PeerStatus;
pub use peers::{Connector, ConnectorError};
pub use propose::{AppliedCommand, MAX_COMMAND_BYTES, ProposeError};
pub use read::ReadError;
pub use service::RaftService;
pub use state_machine::StateView;
pub use status::RaftStatus;
