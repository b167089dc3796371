//! Tests that run several meshes in one process, each on its own loopback address.

mod failures;
mod handover;
pub mod harness;
mod host_ports;
mod ingress;
mod slow_workers;
mod stalled_readers;
mod traffic;
mod udp;
mod volume_data;
