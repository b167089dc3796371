//! The paths that volumes use below the worker's data directory and its runtime directory.

use std::path::{Path, PathBuf};

use cluster_model::TaskId;
use cluster_model::volume::PartCopy;

#[derive(Clone, Debug)]
pub struct VolumeDirs {
    root: PathBuf,
    /// A directory in memory, which a reboot clears.
    memory: PathBuf,
}

impl VolumeDirs {
    pub fn new(root: &Path, memory: &Path) -> Self {
        Self { root: root.to_owned(), memory: memory.to_owned() }
    }

    pub fn root(&self) -> &Path {
        &self.root
    }

    /// A folder for each volume.
    pub fn parts(&self) -> PathBuf {
        self.root.join("parts")
    }

    /// A copy of a volume's part.
    pub fn part(&self, copy: &PartCopy) -> PathBuf {
        let PartCopy { volume_id, part, epoch, volume } = copy;
        let volume = format!("{volume}-{volume_id}");
        self.parts().join(volume).join(format!("{part}-{epoch}"))
    }

    /// Returns the volume's name in a path that [`Self::part`] returned.
    pub fn volume_name(copy: &Path) -> Option<&str> {
        Some(copy.parent()?.file_name()?.to_str()?.rsplit_once('-')?.0)
    }

    pub fn backups(&self) -> PathBuf {
        self.root.join("backups")
    }

    /// Where volumes are mounted for a task.
    pub fn mounts(&self, task: TaskId) -> PathBuf {
        self.all_mounts().join(task.to_string())
    }

    pub fn all_mounts(&self) -> PathBuf {
        self.root.join("mounts")
    }

    /// A volume in memory, which tasks of this node share.
    pub fn shared_mount(&self, name: &str) -> PathBuf {
        // No task is called that.
        self.root.join("mounts/shared").join(name)
    }

    /// A file for each copy with a lease, which shims read.
    pub fn leases(&self) -> PathBuf {
        self.memory.join("leases")
    }

    /// An empty file for each task whose network namespace may have a filter against its clients.
    pub fn isolation_markers(&self) -> PathBuf {
        self.memory.join("isolated")
    }

    /// Where other workers come in that bring data of volumes.
    pub fn worker_socket(&self) -> PathBuf {
        self.memory.join("data.sock")
    }

    /// Where rsync finds the way to another worker.
    pub fn pipe(&self, ticket: u64) -> PathBuf {
        self.memory.join(format!("copy-{ticket:x}.sock"))
    }

    pub fn volume(&self, name: &str) -> PathBuf {
        self.root.join("volumes").join(name)
    }
}
