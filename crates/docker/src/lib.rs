//! Docker's Engine API, as a translation over ours.
//!
//! An [`Engine`] answers connections that `clusterctl docker-api` or a manager hands it. `server` finds the `route` of a
//! request, whose handler reads the `mirror` or calls [`Control`]. Each module of handlers lists its own routes.
//!
//! What never lives here: sockets, certificates, and rules of the cluster.

mod access;
mod call;
mod containers;
mod control;
mod error;
mod events;
mod exec;
mod files;
mod filters;
mod find;
mod frames;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod ids;
mod images;
mod lenient;
mod lists;
mod logs;
mod mirror;
mod networks;
mod nodes;
mod quotes;
mod registry;
mod reply;
mod retry;
mod route;
mod route_table;
mod server;
mod services;
mod shared;
mod spec;
mod system;
mod tasks;
#[cfg(feature = "testing")]
pub mod testing;
mod time;
mod unsupported;
mod volumes;

pub use access::{Grant, Grants, Scope, TaskSocket, Visit};
pub use control::{Control, Streamed};
pub use logs::Printed;
pub use server::{Caller, Engine};
pub use spec::{AS_SENT_LABEL, PREVIOUS_LABEL};
