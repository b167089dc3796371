//! A client of a cluster's API, for `clusterctl` and for other programs.
//!
//! A [`Client`] has one method for each call of `proto/control/v1/control.proto`. It finds a manager, moves to another
//! when that one fails, and repeats a request only where that is safe. [`contexts`] finds the managers' addresses and
//! the user's certificate, [`view`] has objects as `--output json` prints them. `examples/client` is a whole program.
//!
//! Later releases add fields to the protobuf messages, so build a request with `..Default::default()`, and match a response
//! with `..`.
//!
//! What never lives here: parsing of command lines, printing, and rules of the cluster.
#![warn(missing_docs)]

mod client;
mod clock;
pub mod contexts;
mod error;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[allow(missing_docs)] // Most fields are those of the protobuf messages, and are described there.
pub mod view;

pub use cluster_identity::Context;
/// Requests and responses.
pub use cluster_pb::control::v1 as control;
/// Specs, and the objects that responses carry.
pub use cluster_pb::types::v1 as types;
pub use cluster_wire::Code;

pub use crate::client::Client;
pub use crate::clock::Clock;
pub use crate::error::{Error, Exit};
