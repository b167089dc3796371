//! The harness of the black-box tests. It runs a lab of real daemons, drives it through `clusterctl` as a user would,
//! and observes it through JSON output, HTTP requests and the kernel's process list.
//!
//! Every wait polls for a condition and has a timeout. When a test ends, its lab is removed and must leave no resources
//! behind.

pub mod certificates;
pub mod cluster;
pub mod data;
pub mod fake_systemd;
pub mod file_server;
pub mod http;
pub mod image;
pub mod install;
pub mod manager;
pub mod released;
pub mod traffic;
pub mod wait;

pub use cluster::{Cluster, CommandOutput, Task};
pub use traffic::TrafficGenerator;
pub use wait::{eventually, until};
