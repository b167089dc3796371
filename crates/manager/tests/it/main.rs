//! A manager as its clients see it: real processes, real certificates, the gRPC API, and workers
//! that are played by the tests.

#![allow(clippy::unwrap_used)] // A test that cannot go on has failed.

mod exec;
mod files;
mod harness;

mod api;
mod backup_keys;
mod backup_sets;
mod backup_targets;
mod backups;
mod certificates;
mod images;
mod leases;
mod locks;
mod log_targets;
mod logs;
mod protection;
mod route_certificates;
mod routes;
mod sessions;
mod snapshots;
mod strangers;
mod usage;
mod users;
mod volumes;
