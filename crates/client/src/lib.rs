//! A client for the cluster's API, used by `clusterctl` and available to other programs.
//!
//! A [`Client`] has one method for each RPC of `proto/control/v1/control.proto`. It finds a manager, fails over to
//! another one, and retries a request only if that is safe. [`contexts`] loads the managers' addresses and the user's
//! certificate, and [`view`] defines the objects that `--output json` prints. `examples/client` is a complete program.
//!
//! Later releases add fields to the protobuf messages, so build a request with `..Default::default()`, and match a
//! response with `..`.
//!
//! This crate contains no command-line parsing, printing or domain rules.
#![warn(missing_docs)]

mod client;
mod clock;
pub mod contexts;
#[doc(hidden)] // These texts are shared by `clusterctl` and its console, and may change in any release.
#[allow(missing_docs)] // The module is not part of the documented API.
pub mod describe;
mod error;
pub mod ssh;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub mod tunnel;
#[allow(missing_docs)] // Most fields mirror the protobuf messages, and are documented there.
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
