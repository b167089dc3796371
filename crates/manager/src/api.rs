//! The gRPC services. Every handler does the same five steps: decode, authorize, admit, propose or
//! read, encode. Authorization by role has happened before (`access`); forwarding to the leader
//! happens below (`raft`), so handlers are the same on every manager.

pub mod ca;
pub mod control;
pub mod dispatcher;
pub mod peer;

/// Largest request a manager reads. A service spec is far smaller; a report batch is bounded.
pub const REQUEST_BYTES_MAX: usize = 4 * 1024 * 1024;
