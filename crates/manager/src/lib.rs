//! The manager: holds the desired state, replicated by Raft, plans until the observed state equals
//! it, and serves users and workers over gRPC with mutual TLS.
//!
//! Shell around the pure `cluster_model` and `cluster_planner`: clocks, randomness, files and
//! sockets are here and only here.

mod access;
mod accesses;
mod api;
mod backup_passwords;
pub mod cli;
mod clock;
pub mod context;
mod credentials;
pub mod dispatch;
mod ids;
mod leader;
pub mod lifecycle;
mod lookup;
mod managers;
pub mod metrics;
mod peers;
mod route_ca;
mod scraping;
mod server;
mod store;
mod turns;
mod usage;
mod warnings;
mod wellbeing;
