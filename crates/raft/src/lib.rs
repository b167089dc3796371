//! Consensus of the managers: the replicated log, its storage, its transport, and `RaftNode`, the
//! handle through which a manager proposes commands and reads the state.
//!
//! Reading order: `node` (the handle), `propose`, `read`, `members` and `seats` (what it does),
//! `joint` (how their changes are finished),
//! `recall` (whether a log went back in time), `blank` (managers without one), `recent` (what became of a command), `peer_versions` (which commands all managers know),
//! `leadership` (who leads), `machine` (apply and views), `saving` (when it is written down),
//! `network` and `service` (client and server of the protocol), `candidacy` (a message of it), `standstill` (its patience), `storage` and `log` (durability),
//! `snapshot`, `offline` (folders of managers that do not run), `disk` (files), `types` (openraft's
//! generics; nothing outside this crate names them).
//!
//! Never here: what commands mean, TLS, authorization, gRPC servers. Channels to peers come from an
//! injected `Connector`; the role of a caller is checked by middleware before `RaftService` sees
//! the call.

mod blank;
mod candidacy;
mod cipher;
mod codec;
mod config;
pub mod disk;
mod error;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
#[cfg(test)]
mod golden;
mod joint;
mod leadership;
mod log;
mod machine;
mod members;
pub mod metrics;
mod network;
mod node;
pub mod offline;
mod peer_versions;
mod peers;
mod propose;
mod read;
mod recall;
mod recent;
mod saving;
mod seats;
mod service;
mod snapshot;
mod standstill;
mod status;
mod storage;
#[cfg(test)]
mod tests;
mod types;

pub use cipher::{DataKey, KEY, Keyring, seal_small, unseal_small};
pub use codec::CodecError;
pub use config::{RaftConfig, Threads, Timing};
pub use error::StorageError;
pub use joint::MembersError;
pub use leadership::Leadership;
pub use log::LogSettings;
pub use machine::View;
pub use members::Member;
pub use node::{BootstrapError, RaftNode, StartError};
pub use peers::{Connector, ConnectorError};
pub use propose::{Applied, COMMAND_LIMIT, ProposeError};
pub use read::ReadError;
pub use seats::Seat;
pub use service::RaftService;
pub use status::Status;
