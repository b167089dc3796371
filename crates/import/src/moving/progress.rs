//! The files in an application's folder that let a move go on after a kill, and come back.
//!
//! *Guarantee.* A phase is on disk before its first action, and each action can be repeated.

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

use super::data::Folder;
use super::order::Dependencies;
use crate::{Kind, Member};

const VERSION: u64 = 1;

/// It exists from just before the application stops on Docker until it is back there.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Progress {
    pub phase: Phase,
    /// The ids of the cluster and of the Swarm or Docker: a move goes on with no others.
    pub cluster: String,
    pub docker: String,
    pub kind: Kind,
    /// As they were before the stop.
    pub members: Vec<Member>,
    /// The Swarm's node that has the anonymous volumes.
    pub node_id: String,
    pub folders: Vec<Folder>,
    /// The dependencies between its services. Release 0.3.0 did not record them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub depends_on: Dependencies,
    /// The names of its services in the cluster.
    pub services: Vec<String>,
    /// What `stack deploy` is given, also later by the user.
    pub deploy: Vec<String>,
    /// A further file for the move alone, with the digests of the images that ran.
    pub digests: Option<PathBuf>,
    /// When the application had stopped on Docker, in milliseconds since the epoch. The last copy begins afterwards,
    /// so it may miss any later change. Release 0.3.0 did not record this time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stopped_at_ms: Option<u64>,
    /// The folders, by [`Folder::place`], that the return from a failed move does not overwrite, because files in them
    /// were changed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub kept_folders: Vec<String>,
}

impl Progress {
    /// Returns the folders that get the cluster's data on the way back.
    pub fn folders_to_copy_back(&self) -> Vec<Folder> {
        let is_copied = |folder: &&Folder| !self.kept_folders.contains(&folder.place());
        self.folders.iter().filter(is_copied).cloned().collect()
    }

    /// Returns the time after which changes to Docker's folders may be missing from the cluster. If it was not
    /// recorded, the time of the last write to this file in `folder` is used.
    pub fn stop_time_ms(&self, folder: &Path) -> Result<u64, Error> {
        if let Some(time) = self.stopped_at_ms {
            return Ok(time);
        }
        let path = folder.join(<Self as Stored>::NAME);
        let modified = fs::metadata(&path).and_then(|metadata| metadata.modified());
        modified.map(unix_ms).map_err(failed("reading", &path))
    }
}

/// The names of the files in which a move records its progress.
const PROGRESS_FILES: [&str; 2] = [<Progress as Stored>::NAME, <Copies as Stored>::NAME];

/// Returns the paths of the progress files relative to `root`, if the move's canonical `folder` lies within it.
pub fn progress_files_within(root: &Path, folder: &Path) -> Vec<PathBuf> {
    // The path may exist only on another machine.
    let root = root.canonicalize().unwrap_or_else(|_| root.to_owned());
    let Ok(relative) = folder.strip_prefix(root) else { return Vec::new() };
    PROGRESS_FILES.iter().map(|name| relative.join(name)).collect()
}

/// Whether a move writes `path` itself. Its `folder` may lie in a project's folder that a container mounts.
pub fn is_written_by_move(path: &Path, folder: &Path) -> bool {
    path == folder || PROGRESS_FILES.iter().any(|name| path == folder.join(name))
}

/// Converts a time to milliseconds since the epoch.
pub fn unix_ms(time: SystemTime) -> u64 {
    let elapsed = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Phase {
    /// Docker's containers are being stopped.
    Stopping,
    /// They are stopped, and the last changes are being copied.
    Finishing,
    /// The stack is being deployed. From here on, the cluster may have data that Docker lacks.
    Starting,
    Moved,
    /// The stack is being removed.
    Leaving,
    /// Docker's folders are being written, and are of no use until that is over.
    CopyingBack,
    /// Docker's containers are being started. From here on, nothing may write their folders.
    Restoring,
}

impl Phase {
    pub fn leads_back(self) -> bool {
        matches!(self, Self::Leaving | Self::CopyingBack | Self::Restoring)
    }

    /// Whether the cluster may have data that Docker lacks.
    pub fn is_ahead(self) -> bool {
        matches!(self, Self::Starting | Self::Moved | Self::Leaving | Self::CopyingBack)
    }
}

/// What the cluster has from earlier attempts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Copies {
    /// By their names: the id on Docker, and the digest in the cluster.
    pub images: BTreeMap<String, (String, String)>,
    /// Volumes with nothing that Docker lacks, and when they were created. The next move replaces them.
    pub spare_volumes: BTreeMap<String, u64>,
}

/// A file with a version.
pub trait Stored: Serialize + DeserializeOwned {
    const NAME: &str;

    /// None if there is none.
    fn read(folder: &Path) -> Result<Option<Self>, Error> {
        let path = folder.join(Self::NAME);
        let bytes = match fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            read => read.map_err(failed("reading", &path))?,
        };
        let shown = path.display();
        let damaged = |error: serde_json::Error| {
            Error::refused(format!("{shown} is damaged")).cause(error.to_string())
        };
        let json: Value = serde_json::from_slice(&bytes).map_err(damaged)?;
        if json["version"] != VERSION {
            let version = &json["version"];
            let message =
                format!("{shown} has version {version}, and this program reads {VERSION}");
            return Err(Error::refused(message).hint("use the clusterctl that began the move"));
        }
        serde_json::from_value(json).map(Some).map_err(damaged)
    }

    fn write(&self, folder: &Path) -> Result<(), Error> {
        let mut json = serde_json::to_value(self).map_err(|error| Error::caused(&error))?;
        json["version"] = VERSION.into();
        write(&folder.join(Self::NAME), &format!("{json:#}\n"))
    }

    fn remove(folder: &Path) -> Result<(), Error> {
        remove(&folder.join(Self::NAME))
    }
}

impl Stored for Progress {
    const NAME: &str = "move.json";
}

impl Stored for Copies {
    const NAME: &str = "copies.json";
}

/// Whole or not at all, and for its owner alone: specs have the values of variables.
pub fn write(path: &Path, text: &str) -> Result<(), Error> {
    let partial = path.with_extension("partial");
    let write = || {
        let mut options = OpenOptions::new();
        let mut file =
            options.write(true).create(true).truncate(true).mode(0o600).open(&partial)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        fs::rename(&partial, path)?;
        sync_folder_of(path)
    };
    write().map_err(failed("writing", path))
}

/// Fine if there is no such file.
pub fn remove(path: &Path) -> Result<(), Error> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed.and_then(|()| sync_folder_of(path)).map_err(failed("removing", path)),
    }
}

fn sync_folder_of(path: &Path) -> io::Result<()> {
    path.parent().map_or(Ok(()), |folder| File::open(folder)?.sync_all())
}

/// Keeps other runs out of the folder until it is dropped, or the process ends.
pub struct Lock(#[expect(dead_code, reason = "it is only held")] File);

impl Lock {
    pub fn take(folder: &Path) -> Result<Self, Error> {
        let file = File::open(folder).map_err(failed("opening", folder))?;
        match rustix::fs::flock(&file, rustix::fs::FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => Ok(Self(file)),
            Err(rustix::io::Errno::WOULDBLOCK) => {
                let message = format!("another import works with {}", folder.display());
                Err(Error::refused(message).hint("wait until it has ended"))
            }
            Err(errno) => Err(failed("locking", folder)(errno.into())),
        }
    }
}

pub fn failed(doing: &str, path: &Path) -> impl FnOnce(io::Error) -> Error + use<> {
    let message = format!("{doing} {}", path.display());
    |error| Error::refused(message).cause(error.to_string())
}
