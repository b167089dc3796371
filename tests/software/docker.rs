//! Tests of Docker's clients against our cluster, and of importing applications from a real Docker daemon.
#![allow(clippy::unwrap_used)] // A panic is the right way to fail a test.

mod api;
mod builds;
mod clients;
mod containerd;
mod containers;
mod import;
mod migration;
mod objects;
mod services;
mod sockets;
mod swarm;
