//! The gRPC services. Every handler follows the same five steps: decode, authorize, admit, propose or read, and encode.
//! The `access` layer has already checked the caller's role, and the `raft` crate forwards to the leader, so handlers
//! are the same on every manager.

pub mod ca;
pub mod control;
pub mod dispatcher;
pub mod peer;

/// Maximum size of a request that a manager accepts. A service spec is far smaller, and report batches are bounded.
pub const REQUEST_BYTES_MAX: usize = 4 * 1024 * 1024;
