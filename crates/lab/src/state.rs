//! The persistent state of a lab: `lab.json` in its directory.
//!
//! Only root can read the directory, because it contains keys and join tokens. A process that modifies the lab holds
//! the lock `lab.lock`, and reloads the state after acquiring it.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::fcntl::{Flock, FlockArg};
use serde::{Deserialize, Serialize};

use crate::error::{LabError, Result};
use crate::network_layout::NetworkInterfaces;
use crate::process::{ProcessHandle, wait_for};
use crate::role::NodeRole;
use crate::switch::{PartitionRule, ShapingRule};

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct LabState {
    pub version: u32,
    pub name: String,
    /// Set when `up` has finished. Until then the lab is only partly built.
    pub complete: bool,
    /// Path of `clusterctl`, or of a substitute that provides the hidden lab commands.
    #[serde(rename = "helper")]
    pub helper_binary: PathBuf,
    pub bin_dir: PathBuf,
    /// The address of the client namespace, from which commands reach the cluster.
    pub client: IpAddr,
    /// The client's network interfaces. `None` means a single interface with the address `client`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "client_cards")]
    pub client_nics: Option<NetworkInterfaces>,
    pub nodes: Vec<LabNode>,
    /// The active network partitions.
    #[serde(rename = "cuts")]
    pub partitions: Vec<PartitionRule>,
    /// The forwarder processes. The first entry forwards to the managers.
    pub forwarders: Vec<ProcessHandle>,
    /// The active link shaping rules.
    #[serde(default)]
    #[serde(rename = "shapes")]
    pub shaping_rules: Vec<ShapingRule>,
    /// The relay processes that apply the shaping rules, by node name.
    #[serde(default)]
    pub relays: BTreeMap<String, ProcessHandle>,
    /// Size in bytes of each node's in-memory disk. With `None`, data is stored on the host's disk.
    #[serde(default)]
    pub disk: Option<u64>,
    /// Overrides `disk` for workers.
    #[serde(default)]
    pub worker_disk: Option<u64>,
    /// Host addresses that are forwarded to published ports.
    #[serde(default)]
    pub exposed: Vec<ExposedPort>,
    /// The host's boot id at the time when the recorded processes were started.
    #[serde(default)]
    pub boot_id: Option<String>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct LabNode {
    pub name: String,
    pub role: NodeRole,
    /// The node's cluster address.
    pub address: IpAddr,
    /// The node's network interfaces. `None` means a single interface with `address`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "cards")]
    pub nics: Option<NetworkInterfaces>,
    /// The node's original IP address, from which its MAC address is derived. `None` if the address has never changed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "hardware_of")]
    pub initial_address: Option<IpAddr>,
    /// Offset of the node's clock. A positive offset means that the clock is ahead.
    #[serde(default)]
    pub clock_offset_ms: i64,
    /// Whether the node's daemon runs sandboxed under its own user, as it does when installed from a package. Otherwise
    /// it runs as root.
    #[serde(default)]
    pub confined: bool,
    /// The daemon's command line.
    pub argv: Vec<String>,
    pub env: Vec<(String, String)>,
    /// PID 1 of the node's PID namespace, or `None` while the node is off.
    pub init: Option<ProcessHandle>,
}

/// A published port that is forwarded from a host address.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct ExposedPort {
    pub listen: SocketAddr,
    pub port: u16,
    pub process: ProcessHandle,
}

impl LabNode {
    /// Returns the node's init process, if it is alive.
    pub fn running_init(&self) -> Option<ProcessHandle> {
        self.init.filter(|init| init.is_alive())
    }

    pub fn interfaces(&self) -> NetworkInterfaces {
        self.nics.clone().unwrap_or_else(|| NetworkInterfaces::single(self.address))
    }

    /// Returns the IP address from which the MAC address is derived. The MAC address survives address changes.
    pub fn original_address(&self) -> IpAddr {
        self.initial_address.unwrap_or(self.address)
    }
}

impl LabState {
    pub const VERSION: u32 = 1;

    pub fn client_interfaces(&self) -> NetworkInterfaces {
        self.client_nics.clone().unwrap_or_else(|| NetworkInterfaces::single(self.client))
    }

    /// Returns the size in bytes of the in-memory disk of a node with this role, or `None` if it uses the host's disk.
    pub fn disk_size(&self, role: NodeRole) -> Option<u64> {
        match role {
            NodeRole::Worker => self.worker_disk.or(self.disk),
            NodeRole::Manager => self.disk,
        }
    }

    /// Clears all process handles if the host has rebooted, because an unrelated process could now have the same pid
    /// and start time.
    fn clear_processes_after_reboot(&mut self) {
        let current = host_boot_id();
        if self.boot_id.as_ref().is_some_and(|recorded| *recorded != current) {
            self.nodes.iter_mut().for_each(|node| node.init = None);
            self.forwarders.clear();
            self.relays.clear();
            self.exposed.iter_mut().for_each(|exposed| exposed.process = ProcessHandle::NONE);
        }
        self.boot_id = Some(current);
    }

    pub fn node(&self, name: &str) -> Result<&LabNode> {
        self.nodes
            .iter()
            .find(|node| node.name == name)
            .ok_or_else(|| self.unknown_node_error(name))
    }

    pub fn node_mut(&mut self, name: &str) -> Result<&mut LabNode> {
        let error = self.unknown_node_error(name);
        self.nodes.iter_mut().find(|node| node.name == name).ok_or(error)
    }

    fn unknown_node_error(&self, name: &str) -> LabError {
        let known: Vec<_> = self.nodes.iter().map(|node| node.name.as_str()).collect();
        LabError::NoSuchNode {
            lab: self.name.clone(),
            node: name.to_owned(),
            known: known.join(", "),
        }
    }
}

/// The paths of one lab's files, with methods that lock, load and save its state.
#[derive(Clone, Debug)]
pub(crate) struct LabPaths {
    pub root: PathBuf,
}

impl LabPaths {
    pub fn node_dir(&self, name: &str) -> PathBuf {
        self.root.join(name)
    }

    pub fn data_dir(&self, name: &str) -> PathBuf {
        self.node_dir(name).join("data")
    }

    pub fn log_file(&self, name: &str) -> PathBuf {
        self.node_dir(name).join("agent.log")
    }

    /// Returns the last lines of the log of the node's daemon.
    pub fn log_tail(&self, name: &str, lines: usize) -> String {
        let text = fs::read(self.log_file(name)).unwrap_or_default();
        let text = String::from_utf8_lossy(&text);
        let all: Vec<_> = text.lines().collect();
        all[all.len().saturating_sub(lines)..].join("\n")
    }

    pub fn hosts_file(&self) -> PathBuf {
        self.root.join("hosts")
    }

    /// Returns the path of the host's context file, which lists the managers' forwarded loopback ports.
    pub fn context_file(&self) -> PathBuf {
        self.root.join("context.json")
    }

    /// Returns the path of the client's context file, which lists the managers' lab addresses.
    pub fn client_context_file(&self) -> PathBuf {
        self.root.join("client-context.json")
    }

    fn state_file(&self) -> PathBuf {
        self.root.join("lab.json")
    }

    /// Acquires the lab's lock, which is released when the result is dropped.
    pub fn lock(&self) -> Result<Flock<File>> {
        let path = self.root.join("lab.lock");
        let file = self.open_lock(&path)?;
        Flock::lock(file, FlockArg::LockExclusive)
            .map_err(|(_, errno)| LabError::file("locking", path, errno.into()))
    }

    /// Acquires the lab's lock, or returns `None` after `timeout`. Teardown uses this, because a lab whose `up` hangs
    /// must still be removable.
    pub fn lock_with_timeout(&self, timeout: Duration) -> Result<Option<Flock<File>>> {
        let path = self.root.join("lab.lock");
        let mut file = Some(self.open_lock(&path)?);
        let acquired = wait_for(timeout, || {
            match Flock::lock(file.take()?, FlockArg::LockExclusiveNonblock) {
                Ok(lock) => Some(lock),
                Err((unlocked, _)) => {
                    file = Some(unlocked);
                    None
                }
            }
        });
        Ok(acquired)
    }

    fn open_lock(&self, path: &Path) -> Result<File> {
        let file = File::options().create(true).truncate(false).write(true).mode(0o600).open(path);
        file.map_err(|source| LabError::file("opening", path, source))
    }

    /// Loads the state. Returns `None` if the lab does not exist.
    pub fn load(&self) -> Result<Option<LabState>> {
        let path = self.state_file();
        match fs::read(&path) {
            Ok(bytes) => {
                let mut state = parse_state(&path, &bytes)?;
                state.clear_processes_after_reboot();
                Ok(Some(state))
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(source) => Err(LabError::file("reading", path, source)),
        }
    }

    pub fn save(&self, state: &LabState) -> Result<()> {
        let path = self.state_file();
        let text = serde_json::to_vec_pretty(state)
            .map_err(|source| LabError::InvalidJson { path: path.clone(), source })?;
        write_root_only(&path, &text)
    }
}

pub(crate) fn host_boot_id() -> String {
    let text = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    text.trim().to_owned()
}

/// Atomically replaces a file, which only root may read.
pub(crate) fn write_root_only(path: &Path, bytes: &[u8]) -> Result<()> {
    let temp_path = path.with_extension("partial");
    let opened =
        File::options().create(true).truncate(true).write(true).mode(0o600).open(&temp_path);
    opened
        .and_then(|mut file| file.write_all(bytes))
        .and_then(|()| fs::rename(&temp_path, path))
        .map_err(|source| LabError::file("writing", path, source))
}

/// Parses the state. The version is checked first, because a newer release may have changed the format.
fn parse_state(path: &Path, bytes: &[u8]) -> Result<LabState> {
    let parse_error = |source| LabError::InvalidJson { path: path.to_path_buf(), source };
    let value: serde_json::Value = serde_json::from_slice(bytes).map_err(parse_error)?;
    if let Some(found) = value["version"].as_u64().filter(|found| *found > LabState::VERSION.into())
    {
        let path = path.to_path_buf();
        return Err(LabError::NewerState { path, found, known: LabState::VERSION });
    }
    serde_json::from_value(value).map_err(parse_error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_of_first_release_is_readable() {
        let text = br#"{"version": 1, "name": "x", "complete": true, "helper": "/usr/bin/clusterctl",
            "bin_dir": "/usr/bin", "client": "10.77.0.2", "cuts": [], "forwarders": [{"pid": 7, "started": 9}],
            "nodes": [{"name": "worker-1", "role": "worker", "address": "10.77.0.21", "argv": ["a"],
                "env": [["PATH", "/bin"]], "init": {"pid": 8, "started": 9}}]}"#;
        let mut state = parse_state(Path::new("/labs/x/lab.json"), text).unwrap();
        state.clear_processes_after_reboot();
        assert!(state.nodes[0].init.is_some(), "a missing boot id does not imply a reboot");
        let node = &state.nodes[0];
        assert_eq!(node.interfaces(), NetworkInterfaces::single("10.77.0.21".parse().unwrap()));
        assert!(
            !node.confined && node.clock_offset_ms == 0,
            "new fields default to the old behaviour"
        );
        state.boot_id = Some("another".to_owned());
        state.clear_processes_after_reboot();
        assert!(state.nodes[0].init.is_none() && state.forwarders.is_empty());
    }

    #[test]
    fn state_of_newer_release_is_rejected() {
        let error = parse_state(Path::new("/labs/x/lab.json"), br#"{"version": 2, "other": 1}"#);
        let text = error.unwrap_err().to_string();
        for part in ["/labs/x/lab.json", "version 2", "newer"] {
            assert!(text.contains(part), "{text}");
        }
    }
}
