//! Real databases under load, and backup servers for them. This module needs only a lab, so the benchmark uses it too.

mod backup_servers;
mod database;
mod writer;

use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command};

use cluster_lab::Lab;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;

pub use self::backup_servers::{S3Server, SftpServer, client_address};
pub use self::database::{DatabaseKind, TestDatabase};
pub use self::writer::{AckedRow, RowWriter, longest_write_gap};

/// Returns the total number of bytes that a node's network interface has received.
pub fn received_bytes(lab: &Lab, node: &str) -> Result<u64, String> {
    let args = ["cat", "/sys/class/net/eth0/statistics/rx_bytes"];
    let output = lab.exec_output(node, &args).map_err(|error| error.to_string())?;
    let count = String::from_utf8_lossy(&output.stdout).trim().parse();
    count.map_err(|_| format!("failed to read the receive counter of {node}: {output:?}"))
}

/// A child process in its own process group. The whole group is killed on drop.
pub struct ProcessGroupGuard(pub Child);

impl ProcessGroupGuard {
    pub fn spawn(command: &mut Command) -> Result<Self, String> {
        let child = command.process_group(0).spawn();
        child.map(Self).map_err(|error| format!("starting {command:?}: {error}"))
    }
}

impl Drop for ProcessGroupGuard {
    fn drop(&mut self) {
        // The PID cannot be reused before the child is reaped, so this signals the right group.
        let _ = killpg(Pid::from_raw(self.0.id().cast_signed()), Signal::SIGKILL);
        let _ = self.0.wait();
    }
}
