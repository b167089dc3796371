//! Docker's programs against our cluster, and applications that move in from a real Docker.

mod api;
mod clients;
mod containers;
mod import;
mod moving;
mod objects;
mod services;
mod sockets;
mod swarm;
