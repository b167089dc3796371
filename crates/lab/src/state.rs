//! What a lab remembers between commands: `lab.json` in its folder.
//!
//! The folder is readable by root alone, since it holds keys and join tokens. Whoever changes the
//! lab holds the lock `lab.lock` meanwhile and reads the state afresh under it.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::fcntl::{Flock, FlockArg};
use serde::{Deserialize, Serialize};

use crate::error::{Error, Result};
use crate::process::{Identity, wait_for};
use crate::role::Role;
use crate::switch::{Cut, Shaped};
use crate::wiring::Cards;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct State {
    pub version: u32,
    pub name: String,
    /// Set when `up` has finished; a state without it is a half-built lab.
    pub complete: bool,
    pub helper: PathBuf,
    pub bin_dir: PathBuf,
    pub client: IpAddr,
    /// None: one card with that address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_cards: Option<Cards>,
    pub nodes: Vec<Node>,
    pub cuts: Vec<Cut>,
    /// The first leads to the managers.
    pub forwarders: Vec<Identity>,
    /// Links that misbehave, and the processes that see to it, by node.
    #[serde(default)]
    pub shapes: Vec<Shaped>,
    #[serde(default)]
    pub relays: BTreeMap<String, Identity>,
    /// Bytes of each node's data folder; none: it lies on the machine's disk.
    #[serde(default)]
    pub disk: Option<u64>,
    /// The same for workers alone.
    #[serde(default)]
    pub worker_disk: Option<u64>,
    /// Addresses of the machine that lead to published ports.
    #[serde(default)]
    pub exposed: Vec<Exposed>,
    /// The boot of the machine in which the processes were started.
    #[serde(default)]
    pub boot_id: Option<String>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Node {
    pub name: String,
    pub role: Role,
    /// By which the cluster knows it.
    pub address: IpAddr,
    /// None: one card with that address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cards: Option<Cards>,
    /// The address that it had first, to which its card's hardware address belongs. None: the one it has.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hardware_of: Option<IpAddr>,
    /// How far its date is ahead.
    #[serde(default)]
    pub clock_offset_ms: i64,
    /// The agent has a user of its own and the rights that the packages give it; otherwise it is root.
    #[serde(default)]
    pub confined: bool,
    /// The daemon's command line.
    pub argv: Vec<String>,
    pub env: Vec<(String, String)>,
    /// The first process of the node's PID namespace; none while the node is off.
    pub init: Option<Identity>,
}

/// A published port that the machine reaches.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Exposed {
    pub listen: SocketAddr,
    pub port: u16,
    pub process: Identity,
}

impl Node {
    /// The first process, when it lives.
    pub fn running(&self) -> Option<Identity> {
        self.init.filter(|init| init.alive())
    }

    pub fn cards(&self) -> Cards {
        self.cards.clone().unwrap_or_else(|| Cards::single(self.address))
    }

    /// A card keeps its hardware address, whatever others it gets.
    pub fn hardware_of(&self) -> IpAddr {
        self.hardware_of.unwrap_or(self.address)
    }
}

impl State {
    pub const VERSION: u32 = 1;

    pub fn client_cards(&self) -> Cards {
        self.client_cards.clone().unwrap_or_else(|| Cards::single(self.client))
    }

    /// Bytes of the disk in memory that a node of this role has; none: it lies on the machine's.
    pub fn own_disk(&self, role: Role) -> Option<u64> {
        match role {
            Role::Worker => self.worker_disk.or(self.disk),
            Role::Manager => self.disk,
        }
    }

    /// Takes no process for one of the lab's when the machine was rebooted since it was started: another
    /// may have its id and, by chance, its time.
    fn forget_other_boots(&mut self) {
        let now = machine_boot_id();
        if self.boot_id.as_ref().is_some_and(|then| *then != now) {
            self.nodes.iter_mut().for_each(|node| node.init = None);
            self.forwarders.clear();
            self.relays.clear();
            self.exposed.iter_mut().for_each(|exposed| exposed.process = Identity::NOBODY);
        }
        self.boot_id = Some(now);
    }

    pub fn node(&self, name: &str) -> Result<&Node> {
        self.nodes.iter().find(|node| node.name == name).ok_or_else(|| self.unknown(name))
    }

    pub fn node_mut(&mut self, name: &str) -> Result<&mut Node> {
        let unknown = self.unknown(name);
        self.nodes.iter_mut().find(|node| node.name == name).ok_or(unknown)
    }

    fn unknown(&self, name: &str) -> Error {
        let known: Vec<_> = self.nodes.iter().map(|node| node.name.as_str()).collect();
        Error::NoSuchNode { lab: self.name.clone(), node: name.to_owned(), known: known.join(", ") }
    }
}

/// The files of one lab.
#[derive(Clone, Debug)]
pub(crate) struct Folder {
    pub path: PathBuf,
}

impl Folder {
    pub fn node(&self, name: &str) -> PathBuf {
        self.path.join(name)
    }

    pub fn data(&self, name: &str) -> PathBuf {
        self.node(name).join("data")
    }

    pub fn log(&self, name: &str) -> PathBuf {
        self.node(name).join("agent.log")
    }

    /// The last lines that a node's agent logged.
    pub fn log_end(&self, name: &str, lines: usize) -> String {
        let text = fs::read(self.log(name)).unwrap_or_default();
        let text = String::from_utf8_lossy(&text);
        let all: Vec<_> = text.lines().collect();
        all[all.len().saturating_sub(lines)..].join("\n")
    }

    pub fn hosts(&self) -> PathBuf {
        self.path.join("hosts")
    }

    /// The context for the machine: managers by their forwarded loopback ports.
    pub fn context(&self) -> PathBuf {
        self.path.join("context.json")
    }

    /// The context for `client`: managers by their own addresses.
    pub fn client_context(&self) -> PathBuf {
        self.path.join("client-context.json")
    }

    fn state(&self) -> PathBuf {
        self.path.join("lab.json")
    }

    /// Taken for as long as the value lives.
    pub fn lock(&self) -> Result<Flock<File>> {
        let path = self.path.join("lab.lock");
        let file = self.open_lock(&path)?;
        Flock::lock(file, FlockArg::LockExclusive)
            .map_err(|(_, errno)| Error::file("locking", path, errno.into()))
    }

    /// The lock for removal: `None` when whoever holds it does not let go in time, since a lab
    /// that hangs while it is built must be removable.
    pub fn lock_within(&self, patience: Duration) -> Result<Option<Flock<File>>> {
        let path = self.path.join("lab.lock");
        let mut file = Some(self.open_lock(&path)?);
        let taken = wait_for(patience, || {
            match Flock::lock(file.take()?, FlockArg::LockExclusiveNonblock) {
                Ok(lock) => Some(lock),
                Err((again, _)) => {
                    file = Some(again);
                    None
                }
            }
        });
        Ok(taken)
    }

    fn open_lock(&self, path: &Path) -> Result<File> {
        let file = File::options().create(true).truncate(false).write(true).mode(0o600).open(path);
        file.map_err(|source| Error::file("opening", path, source))
    }

    /// `None` where there is no lab.
    pub fn load(&self) -> Result<Option<State>> {
        let path = self.state();
        match fs::read(&path) {
            Ok(bytes) => {
                let mut state = read(&path, &bytes)?;
                state.forget_other_boots();
                Ok(Some(state))
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(source) => Err(Error::file("reading", path, source)),
        }
    }

    pub fn save(&self, state: &State) -> Result<()> {
        let path = self.state();
        let text = serde_json::to_vec_pretty(state)
            .map_err(|source| Error::BadState { path: path.clone(), source })?;
        write_private(&path, &text)
    }
}

pub(crate) fn machine_boot_id() -> String {
    let text = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    text.trim().to_owned()
}

/// Replaces a file that only root may read, whole or not at all.
pub(crate) fn write_private(path: &Path, bytes: &[u8]) -> Result<()> {
    let partial = path.with_extension("partial");
    let written =
        File::options().create(true).truncate(true).write(true).mode(0o600).open(&partial);
    written
        .and_then(|mut file| file.write_all(bytes))
        .and_then(|()| fs::rename(&partial, path))
        .map_err(|source| Error::file("writing", path, source))
}

/// The version is told first: a newer release may have written fields of other shapes.
fn read(path: &Path, bytes: &[u8]) -> Result<State> {
    let bad = |source| Error::BadState { path: path.to_path_buf(), source };
    let value: serde_json::Value = serde_json::from_slice(bytes).map_err(bad)?;
    if let Some(found) = value["version"].as_u64().filter(|found| *found > State::VERSION.into()) {
        let path = path.to_path_buf();
        return Err(Error::NewerState { path, found, known: State::VERSION });
    }
    serde_json::from_value(value).map_err(bad)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_state_of_the_first_release_is_read() {
        let text = br#"{"version": 1, "name": "x", "complete": true, "helper": "/usr/bin/clusterctl",
            "bin_dir": "/usr/bin", "client": "10.77.0.2", "cuts": [], "forwarders": [{"pid": 7, "started": 9}],
            "nodes": [{"name": "worker-1", "role": "worker", "address": "10.77.0.21", "argv": ["a"],
                "env": [["PATH", "/bin"]], "init": {"pid": 8, "started": 9}}]}"#;
        let mut state = read(Path::new("/labs/x/lab.json"), text).unwrap();
        state.forget_other_boots();
        assert!(state.nodes[0].init.is_some(), "nothing says that the machine was rebooted");
        let node = &state.nodes[0];
        assert_eq!(node.cards(), Cards::single("10.77.0.21".parse().unwrap()));
        assert!(!node.confined && node.clock_offset_ms == 0, "its programs run as they did");
        state.boot_id = Some("another".to_owned());
        state.forget_other_boots();
        assert!(state.nodes[0].init.is_none() && state.forwarders.is_empty());
    }

    #[test]
    fn the_state_of_a_newer_release_is_refused_by_name() {
        let error = read(Path::new("/labs/x/lab.json"), br#"{"version": 2, "other": 1}"#);
        let text = error.unwrap_err().to_string();
        for part in ["/labs/x/lab.json", "version 2", "newer"] {
            assert!(text.contains(part), "{text}");
        }
    }
}
