//! The HTTP proxy behind ports 80 and 443: requests in, requests out.
//!
//! It knows nothing of the cluster. Its caller describes what to serve in a [`Config`] and connects it to tasks through
//! [`Backends`], so tests run it without processes.
//!
//! `ingress` accepts connections, `client` serves one, `request` decides on each request by the `table`, `task` takes
//! it to a task, and `reply` carries the response back.

pub mod access_log;
mod backends;
mod client;
mod config;
mod counters;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod ingress;
mod limits;
mod memory;
mod reply;
mod request;
mod shared;
mod table;
mod task;
#[cfg(test)]
mod tests;
mod tls;

pub use backends::{Backends, Connection, Deploy, DeployOutcome};
pub use config::{Certificate, Config, Protocol, Route, Service, Task, Tls};
pub use counters::RouteRequests;
pub use ingress::{Ingress, Options, Scheme};
pub use memory::MemoryLimit;

/// Nothing here leaves a value half changed, so one request's panic need not fail all later ones.
fn lock<T>(mutex: &std::sync::Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}
