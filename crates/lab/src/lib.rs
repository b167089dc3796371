//! Runs a real cluster on one host. Every node has its own network, PID and mount namespaces, address, directory and
//! cgroup. `clusterctl lab`, the demo and the black-box tests use this crate.
//!
//! The crate builds the simulated hosts (one namespace for the bridge, one for each node and one for a client), starts
//! the daemons in them, and injects faults: power-off, freeze, silent partition and agent crash. It never uses the
//! cluster's API directly. To query the cluster, it runs `clusterctl` as a user would.
//!
//! No packet leaves the lab: its namespaces have one connected route and no default route. The host can reach the lab
//! only through [`Lab::expose`] and the managers' forwarded loopback ports. Both are served by a forwarder process that
//! accepts connections on the host and connects from inside the lab.
//!
//! A node is a process tree in a PID namespace. Its init process ([`node_init_main`]) starts the agent (the manager or
//! worker daemon) and reaps children. Killing init simulates a power-off. Managers run as an unprivileged user, as they
//! do when installed from a package ([`confine_main`]). [`LabOptions::helper_binary`] must provide five hidden
//! commands, which [`run_hidden_command`] dispatches.
//!
//! The API is synchronous. State is stored in `lab.json` in the lab's directory, so any process can open a lab. A lock
//! file in the same directory serialises changes.

mod binaries;
mod bringup;
mod cgroup;
mod child_setup;
mod confine;
mod daemons;
mod error;
mod exec;
mod forwarder;
mod init;
mod lab;
mod loop_devices;
mod mount_table;
mod netns;
mod network_layout;
mod node;
mod options;
mod packet;
mod port_forward;
mod preload;
mod process;
mod readiness;
mod relay;
mod role;
mod state;
mod switch;
mod teardown;

pub use crate::binaries::search_path_with_sbin;
pub use crate::cgroup::CgroupHierarchy;
pub use crate::confine::confine_main;
pub use crate::error::{LabError, Result};
pub use crate::exec::{ExecTarget, enter_main};
pub use crate::forwarder::forward_main;
pub use crate::init::node_init_main;
pub use crate::lab::{Lab, NodeState, NodeStatus, StartupReport};
pub use crate::network_layout::{IpFamily, NetworkLayout};
pub use crate::options::{LabMachine, LabOptions, default_labs_dir};
pub use crate::process::NodeProcess;
pub use crate::relay::{LinkShaping, relay_main};
pub use crate::role::NodeRole;
pub use crate::switch::LinkDirection;

/// Runs the hidden command `name` with `args`. Returns the process exit code, or `None` if there is no such command.
/// Call this before starting any runtime or thread.
pub fn run_hidden_command(name: &str, args: &[String]) -> Option<i32> {
    match name {
        "__node-init" => Some(node_init_main(args)),
        "__confine" => Some(confine_main(args)),
        "__enter" => Some(enter_main(args)),
        "__forward" => Some(forward_main(args)),
        "__relay" => Some(relay_main(args)),
        _ => None,
    }
}
