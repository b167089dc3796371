//! The state files in an application's directory, which let a migration resume after a kill or be rolled back.
//!
//! *Guarantee.* Each phase is persisted before its first action, and each action is idempotent.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use cluster_client::Error;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::order::ServiceDependencies;
use super::volume_plan::DataDir;
use crate::{ApplicationKind, ApplicationMember};

const FORMAT_VERSION: u64 = 1;

/// The persisted state of a migration. It exists from just before the application stops on Docker until it is restored
/// there.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct MigrationProgress {
    pub phase: MigrationPhase,
    /// The cluster's ID. A migration can resume only against the same cluster.
    #[serde(rename = "cluster")]
    pub cluster_id: String,
    /// The ID of the Swarm or Docker daemon. A migration can resume only against the same one.
    #[serde(rename = "docker")]
    pub docker_id: String,
    pub kind: ApplicationKind,
    /// The application's Swarm services or containers, as they were before they were stopped.
    pub members: Vec<ApplicationMember>,
    /// The ID of the Swarm node that has the anonymous volumes.
    pub node_id: String,
    /// The Docker data directories that are copied into volumes.
    #[serde(rename = "folders")]
    pub data_dirs: Vec<DataDir>,
    /// The dependencies between the application's services. Release 0.3.0 did not record them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub depends_on: ServiceDependencies,
    /// The names of the application's services in the cluster.
    pub services: Vec<String>,
    /// The arguments for `stack deploy`, which the user also needs for later deploys.
    #[serde(rename = "deploy")]
    pub deploy_args: Vec<String>,
    /// An override file that pins the images that ran on Docker by digest. Only the migration's own deploy uses it.
    #[serde(rename = "digests")]
    pub digests_file: Option<PathBuf>,
    /// The time at which the application had stopped on Docker, in milliseconds since the epoch. Changes to Docker's
    /// directories after this time may be missing from the cluster. Release 0.3.0 did not record this time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stopped_at_ms: Option<u64>,
    /// The directories, by [`DataDir::location`], that the rollback of a failed migration skips, because files in them
    /// were changed after the application stopped.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[serde(rename = "kept_folders")]
    pub skipped_dirs: Vec<String>,
}

impl MigrationProgress {
    /// Returns the directories that receive the cluster's data during a rollback.
    pub fn dirs_to_copy_back(&self) -> Vec<DataDir> {
        let is_copied = |dir: &&DataDir| !self.skipped_dirs.contains(&dir.location());
        self.data_dirs.iter().filter(is_copied).cloned().collect()
    }

    /// Returns the time after which changes to Docker's directories may be missing from the cluster. If it was not
    /// recorded, the modification time of the progress file in `dir` is used.
    pub fn stop_time_ms(&self, dir: &Path) -> Result<u64, Error> {
        if let Some(time) = self.stopped_at_ms {
            return Ok(time);
        }
        let path = dir.join(<Self as StateFile>::FILE_NAME);
        let modified = fs::metadata(&path).and_then(|metadata| metadata.modified());
        modified.map(unix_ms).map_err(io_error("reading", &path))
    }
}

/// The names of the files in which a migration records its progress.
const PROGRESS_FILES: [&str; 2] =
    [<MigrationProgress as StateFile>::FILE_NAME, <CopiedObjects as StateFile>::FILE_NAME];

/// Returns the paths of the progress files relative to `root`, or no paths if `migration_dir` is outside `root`.
/// `migration_dir` must be canonical.
pub fn progress_files_within(root: &Path, migration_dir: &Path) -> Vec<PathBuf> {
    // `root` may exist only on another host, in which case it cannot be canonicalized.
    let root = root.canonicalize().unwrap_or_else(|_| root.to_owned());
    let Ok(relative) = migration_dir.strip_prefix(root) else { return Vec::new() };
    PROGRESS_FILES.iter().map(|name| relative.join(name)).collect()
}

/// Whether `path` is `migration_dir` or one of its progress files. `migration_dir` may be inside a project directory
/// that a container mounts.
pub fn is_progress_path(path: &Path, migration_dir: &Path) -> bool {
    path == migration_dir || PROGRESS_FILES.iter().any(|name| path == migration_dir.join(name))
}

/// Converts a time to milliseconds since the epoch.
pub fn unix_ms(time: SystemTime) -> u64 {
    let elapsed = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum MigrationPhase {
    /// Docker's containers are being stopped.
    Stopping,
    /// Docker's containers have stopped, and the final changes are being copied.
    #[serde(rename = "finishing")]
    FinalSync,
    /// The stack is being deployed. From this phase on, the cluster may have data that Docker lacks.
    Starting,
    /// The application runs in the cluster.
    Moved,
    /// The rollback has started, and the stack is being removed from the cluster.
    #[serde(rename = "leaving")]
    RemovingStack,
    /// Docker's directories are being overwritten, and are inconsistent until the copy completes.
    CopyingBack,
    /// Docker's containers are being started. From this phase on, the migration must not write to their directories.
    Restoring,
}

impl MigrationPhase {
    pub fn is_rollback(self) -> bool {
        matches!(self, Self::RemovingStack | Self::CopyingBack | Self::Restoring)
    }

    /// Whether the cluster may have data that Docker lacks.
    pub fn cluster_may_have_newer_data(self) -> bool {
        matches!(self, Self::Starting | Self::Moved | Self::RemovingStack | Self::CopyingBack)
    }
}

/// The images and volumes that earlier migration attempts have copied into the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopiedObjects {
    /// Maps each image name to its ID on Docker and its digest in the cluster.
    pub images: BTreeMap<String, (String, String)>,
    /// The cluster volumes whose data Docker also has in full, as a map from name to creation time. The next migration
    /// replaces these volumes.
    #[serde(rename = "spare_volumes")]
    pub replaceable_volumes: BTreeMap<String, u64>,
}

/// A versioned JSON state file in the application's directory.
pub trait StateFile: Serialize + DeserializeOwned {
    const FILE_NAME: &str;

    /// Reads the file from `dir`. Returns `None` if it does not exist.
    fn read(dir: &Path) -> Result<Option<Self>, Error> {
        let path = dir.join(Self::FILE_NAME);
        let bytes = match fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            result => result.map_err(io_error("reading", &path))?,
        };
        let display_path = path.display();
        let corrupt_error = |error: serde_json::Error| {
            Error::refused(format!("{display_path} is damaged")).cause(error.to_string())
        };
        let json: Value = serde_json::from_slice(&bytes).map_err(corrupt_error)?;
        if json["version"] != FORMAT_VERSION {
            let version = &json["version"];
            let message = format!(
                "{display_path} has version {version}, and this program reads {FORMAT_VERSION}"
            );
            return Err(Error::refused(message).hint("use the clusterctl that began the move"));
        }
        serde_json::from_value(json).map(Some).map_err(corrupt_error)
    }

    fn write(&self, dir: &Path) -> Result<(), Error> {
        let mut json = serde_json::to_value(self).map_err(|error| Error::caused(&error))?;
        json["version"] = FORMAT_VERSION.into();
        write_atomically(&dir.join(Self::FILE_NAME), &format!("{json:#}\n"))
    }

    fn remove(dir: &Path) -> Result<(), Error> {
        remove_if_exists(&dir.join(Self::FILE_NAME))
    }
}

impl StateFile for MigrationProgress {
    const FILE_NAME: &str = "move.json";
}

impl StateFile for CopiedObjects {
    const FILE_NAME: &str = "copies.json";
}

/// Writes a file atomically. Only its owner can read it, because specs contain the values of environment variables.
pub fn write_atomically(path: &Path, text: &str) -> Result<(), Error> {
    let temp_path = path.with_extension("partial");
    let write = || {
        let mut options = OpenOptions::new();
        let mut file =
            options.write(true).create(true).truncate(true).mode(0o600).open(&temp_path)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        fs::rename(&temp_path, path)?;
        sync_parent_dir(path)
    };
    write().map_err(io_error("writing", path))
}

/// Removes a file, and succeeds if it does not exist.
pub fn remove_if_exists(path: &Path) -> Result<(), Error> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed.and_then(|()| sync_parent_dir(path)).map_err(io_error("removing", path)),
    }
}

fn sync_parent_dir(path: &Path) -> io::Result<()> {
    path.parent().map_or(Ok(()), |dir| File::open(dir)?.sync_all())
}

/// An exclusive lock on an application's directory. It is released when it is dropped or the process exits.
pub struct DirLock(#[expect(dead_code, reason = "the open file holds the lock")] File);

impl DirLock {
    pub fn acquire(dir: &Path) -> Result<Self, Error> {
        let file = File::open(dir).map_err(io_error("opening", dir))?;
        match rustix::fs::flock(&file, rustix::fs::FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => Ok(Self(file)),
            Err(rustix::io::Errno::WOULDBLOCK) => {
                let message = format!("another import works with {}", dir.display());
                Err(Error::refused(message).hint("wait until it has ended"))
            }
            Err(errno) => Err(io_error("locking", dir)(errno.into())),
        }
    }
}

/// Returns a function that converts an I/O error, and adds the operation and the path as context.
pub fn io_error(operation: &str, path: &Path) -> impl FnOnce(io::Error) -> Error + use<> {
    let message = format!("{operation} {}", path.display());
    |error| Error::refused(message).cause(error.to_string())
}
