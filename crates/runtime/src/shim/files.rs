//! The state directory of one container: its file names, and atomic writes so that readers never see a partial file.
//!
//! | name | contents |
//! |---|---|
//! | `spec.json` | the caller's spec; a directory without it belongs to no container |
//! | `config.json` | the OCI runtime spec generated from it; an external runtime has its bundle in the run directory |
//! | `isolation.json` | [`IsolationRecord`]; absent for the built-in runtime without a user namespace |
//! | `users` | for a sandbox: copies of the image's passwd and group files |
//! | `state.json` | [`StateRecord`]: init process, shim PID, timestamps |
//! | `exit.json` | [`ContainerExit`](crate::ContainerExit), synced to disk before the exit is reported |
//! | `log`, `log.1` … | the container's output |
//! | `line-numbers` | after the first rotation: the number of records that precede each log file |
//! | `out`, `err` | FIFOs; both sides open them read-write, so a writer survives the loss of the reader |
//! | `in` | a FIFO that is never written to, used as stdin by a command that must not see EOF |
//! | `m`, `up`, `wk`, `l` | merged root, overlay upper and work directories, short symlinks to the layers |
//! | `e` | an empty directory that is mounted over hidden paths |
//! | `vol` | volumes declared by the image that no other mount covers |
//! | `terminal` | locked while the terminal's output is being copied |
//! | `rt` | libcontainer's own state |
//! | `lock` | locked by the running shim |
//! | `attempt` | ID of the current shim start; a late shim from a dead worker finds a different ID and exits |
//! | `shim.log` | the shim's own error output |

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::process::ProcessId;
use crate::shim::OciBackend;
use crate::shim::external::OciCommand;
use crate::spec::ContainerSpec;

/// Maximum size of a state file. The runtime never writes a larger one.
const MAX_FILE_BYTES: u64 = 64 << 20;

/// Contents of `state.json`. The shim writes it after creating the container and again after starting it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct StateRecord {
    /// The container's init process.
    pub init: ProcessId,
    /// PID of the shim that wrote this record.
    pub shim_pid: u32,
    /// The kind of runtime that created the container. Only earlier releases read it.
    pub backend: OciBackend,
    /// The ID under which the backend knows the container. Every attempt to create the container gets a new ID.
    #[serde(rename = "runtime_id")]
    pub oci_container_id: String,
    /// Cgroup path in every hierarchy.
    pub cgroup: PathBuf,
    /// Time at which the container was created.
    pub created_unix_ms: u64,
    /// Time at which the container's command was started.
    pub started_unix_ms: Option<u64>,
}

/// Contents of `isolation.json`: the node's resources for the runtime and the user namespace that the spec requests. A
/// container keeps them when the node's configuration changes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct IsolationRecord {
    /// The external runtime, or `None` for the built-in one.
    pub command: Option<OciCommand>,
    /// The host's ID for the container's root, if the container has a user namespace.
    pub first_host_id: Option<u32>,
}

impl IsolationRecord {
    /// Reads a container's record. Returns `None` unless it provides exactly the isolation that `spec` requests.
    pub fn read(dir: &ContainerDir, spec: &ContainerSpec) -> Option<Self> {
        let record: Self = read_json(&dir.isolation_path()).ok()?.unwrap_or_default();
        let runtime = record.command.as_ref().map(|command| &command.name);
        let matches = runtime == spec.options.runtime.as_ref()
            && record.first_host_id.is_some() == spec.options.user_namespace;
        matches.then_some(record)
    }

    /// Returns whether the container runs in gVisor.
    pub fn is_sandbox(&self) -> bool {
        self.command.as_ref().is_some_and(|command| command.is_sandbox)
    }
}

/// A container's state directory, with accessors for the paths in it.
#[derive(Clone, Debug)]
pub struct ContainerDir(PathBuf);

impl ContainerDir {
    /// Wraps the path without creating the directory.
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self(path.into())
    }

    /// Returns the path of the directory.
    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Returns the path of the entry `name` in the directory.
    pub fn join(&self, name: &str) -> PathBuf {
        self.0.join(name)
    }

    /// Returns the path of the caller's spec.
    pub fn spec_path(&self) -> PathBuf {
        self.join("spec.json")
    }

    /// Returns the path of the [`StateRecord`].
    pub fn state_path(&self) -> PathBuf {
        self.join("state.json")
    }

    /// Returns the path of the [`IsolationRecord`].
    pub fn isolation_path(&self) -> PathBuf {
        self.join("isolation.json")
    }

    /// Returns the path of the exit record.
    pub fn exit_path(&self) -> PathBuf {
        self.join("exit.json")
    }

    /// Returns the path of the file that the running shim locks.
    pub fn lock_path(&self) -> PathBuf {
        self.join("lock")
    }

    /// Returns the path of the file with the ID of the latest attempt to start a shim.
    pub fn attempt_path(&self) -> PathBuf {
        self.join("attempt")
    }

    /// Returns the path of a log file. `age` is the rotation index: 0 for the current file `log`, 1 for `log.1`, and so
    /// on.
    pub fn log_path(&self, age: u32) -> PathBuf {
        if age == 0 { self.join("log") } else { self.join(&format!("log.{age}")) }
    }
}

/// Reads a JSON file. Returns `None` if the file does not exist, and an error if it is unreadable.
pub fn read_json<T: DeserializeOwned>(path: &Path) -> io::Result<Option<T>> {
    let file = match File::open(path) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    };
    if file.metadata()?.len() > MAX_FILE_BYTES {
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            "the file is too large for a state file",
        ));
    }
    let text = fs::read(path)?;
    serde_json::from_slice(&text)
        .map(Some)
        .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

/// Replaces a JSON file atomically. With `durable`, the write also survives a power loss.
pub fn write_json<T: Serialize>(path: &Path, value: &T, durable: bool) -> io::Result<()> {
    let text = serde_json::to_vec(value).map_err(io::Error::other)?;
    let temporary = path.with_extension("tmp");
    let mut file =
        OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&temporary)?;
    file.write_all(&text)?;
    if durable {
        file.sync_data()?;
    }
    drop(file);
    fs::rename(&temporary, path)?;
    if durable && let Some(parent) = path.parent() {
        File::open(parent)?.sync_all()?;
    }
    Ok(())
}
