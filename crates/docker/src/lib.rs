//! The Docker Engine API, implemented as a translation layer over the cluster API.
//!
//! A [`DockerEngine`] serves the connections that `clusterctl docker-api` or a manager passes to it. `server` finds the
//! `route` of each request, and the route's handler reads the `mirror` (a local cache of the cluster state) or calls
//! [`Control`]. Each handler module declares its own routes.
//!
//! Sockets, certificates and the cluster's business rules do not belong in this crate.

mod access;
mod containers;
mod context;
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
mod list_cache;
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

pub use access::{AccessGrant, AccessScope, GrantSource, TaskConnection, TaskSocket};
pub use control::{Control, RpcStream};
pub use server::{CallerContext, DockerEngine};
pub use spec::{AS_SENT_LABEL, PREVIOUS_LABEL};
