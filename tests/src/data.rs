//! Real databases under load, and the servers that keep their backups. It needs only a lab, so the benchmark uses it too.

mod database;
mod stores;
mod writer;

use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command};

use cluster_lab::Lab;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;

pub use self::database::{Database, Kind};
pub use self::stores::{S3, Sftp};
pub use self::writer::{Row, Writer, longest_stop};

/// All that has come in over a node's network card.
pub fn received_bytes(lab: &Lab, node: &str) -> Result<u64, String> {
    let line = ["cat", "/sys/class/net/eth0/statistics/rx_bytes"];
    let said = lab.exec_output(node, &line).map_err(|error| error.to_string())?;
    let count = String::from_utf8_lossy(&said.stdout).trim().parse();
    count.map_err(|_| format!("{node} does not count its traffic: {said:?}"))
}

/// A program that ends, with all that it started, when this is dropped.
struct Owned(Child);

impl Owned {
    fn spawn(command: &mut Command) -> Result<Self, String> {
        let child = command.process_group(0).spawn();
        child.map(Self).map_err(|error| format!("starting {command:?}: {error}"))
    }
}

impl Drop for Owned {
    fn drop(&mut self) {
        // Until it is waited for, nobody else can get its number.
        let _ = killpg(Pid::from_raw(self.0.id().cast_signed()), Signal::SIGKILL);
        let _ = self.0.wait();
    }
}
