//! Docker's programs against our cluster, and applications that move in from a real Docker.
#![allow(clippy::unwrap_used)] // A test that cannot go on has failed.

mod api;
mod clients;
mod containers;
mod import;
mod moving;
mod objects;
mod services;
mod sockets;
mod swarm;
