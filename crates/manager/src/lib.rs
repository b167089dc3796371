//! The manager holds the desired state, which Raft replicates, and plans until the observed state matches it. It serves
//! users and workers over gRPC with mutual TLS.
//!
//! This crate is the shell around the pure `cluster_model` and `cluster_planner`: clocks, randomness, files and sockets
//! are used here and not in these crates.

mod access;
mod api;
mod audit;
mod backup_passwords;
pub mod cli;
mod clock;
mod compute_queue;
pub mod context;
mod credentials;
pub mod dispatch;
mod health;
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
mod usage;
mod warnings;
