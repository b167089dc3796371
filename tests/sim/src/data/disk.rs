//! The simulated disk of a worker. As on btrfs, file names are durable at once, but data received from another node is
//! durable only after a sync: a power loss leaves such files empty. Writes of tasks are always synced.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use cluster_daemon::lock;
use cluster_volume::error::TransferError;
use cluster_volume::replication::protocol::simulated::SimulatedTransport;
use cluster_volume::replication::protocol::{
    DynReader, DynWriter, SnapshotListing, SnapshotTransport,
};
use cluster_volume::storage::file_systems::simulated::SimulatedFileSystems;
use cluster_volume::storage::file_systems::{
    FileSystemKind, FileSystemSpace, FileSystems, StorageFormat,
};
use cluster_volume::storage::mount_refs::MountRef;

use super::{DATA_FILE, sorted_entries};

/// A simulated file system that tracks unsynced files. Clones share the same state.
#[derive(Clone, Default)]
pub struct WorkerDisk {
    /// Inode numbers of the unsynced files. Unlike paths, they survive a rename.
    unsynced: Arc<Mutex<BTreeSet<u64>>>,
}

impl WorkerDisk {
    /// Returns whether the files in this directory would survive a power loss.
    pub fn is_durable(&self, dir: &Path) -> bool {
        data_files(dir).iter().all(|(_, inode)| !lock(&self.unsynced).contains(inode))
    }

    pub fn lose_power(&self, parts: &Path) -> io::Result<()> {
        let unsynced = std::mem::take(&mut *lock(&self.unsynced));
        let mut lost = data_files(parts).into_iter().filter(|(_, inode)| unsynced.contains(inode));
        lost.try_for_each(|(path, _)| fs::write(path, ""))
    }

    fn mark_unsynced(&self, dir: &Path) {
        lock(&self.unsynced).extend(data_files(dir).into_iter().map(|(_, inode)| inode));
    }

    fn mark_synced(&self, dir: &Path) {
        let mut unsynced = lock(&self.unsynced);
        if !unsynced.is_empty() {
            data_files(dir).iter().for_each(|(_, inode)| _ = unsynced.remove(inode));
        }
    }
}

/// Lists the data files below a directory recursively, with their inode numbers.
fn data_files(dir: &Path) -> Vec<(PathBuf, u64)> {
    let files_below = |path: PathBuf| match fs::metadata(&path) {
        Ok(metadata) if metadata.is_dir() => data_files(&path),
        Ok(metadata) if path.ends_with(DATA_FILE) => vec![(path, metadata.ino())],
        _ => Vec::new(),
    };
    sorted_entries(dir).into_iter().flat_map(files_below).collect()
}

#[async_trait]
impl FileSystems for WorkerDisk {
    fn kind(&self, copy: &Path) -> io::Result<Option<FileSystemKind>> {
        SimulatedFileSystems.kind(copy)
    }

    fn mount(&self, claim: &MountRef, form: StorageFormat) -> io::Result<FileSystemKind> {
        SimulatedFileSystems.mount(claim, form)
    }

    fn unmount(&self, copy: &Path) -> io::Result<()> {
        self.mark_synced(copy);
        SimulatedFileSystems.unmount(copy)
    }

    fn destroy(&self, copy: &Path) -> io::Result<()> {
        SimulatedFileSystems.destroy(copy)
    }

    fn is_resize_pending(&self, copy: &Path) -> bool {
        SimulatedFileSystems.is_resize_pending(copy)
    }

    fn space(&self, copy: &Path) -> io::Result<FileSystemSpace> {
        SimulatedFileSystems.space(copy)
    }

    fn sync(&self, copy: &Path) -> io::Result<()> {
        self.mark_synced(copy);
        Ok(())
    }

    async fn copy_files(&self, from: &Path, to: &Path) -> Result<(), TransferError> {
        SimulatedFileSystems.copy_files(from, to).await
    }

    fn create_subvolume(&self, subvolume: &Path) -> io::Result<()> {
        SimulatedFileSystems.create_subvolume(subvolume)
    }

    fn snapshot(&self, from: &Path, to: &Path, writable: bool) -> io::Result<()> {
        SimulatedFileSystems.snapshot(from, to, writable)?;
        // Real btrfs flushes the files before a snapshot, but the worker must not rely on that.
        if !self.is_durable(from) {
            self.mark_unsynced(to);
        }
        Ok(())
    }

    fn delete_subvolume(&self, subvolume: &Path) -> io::Result<()> {
        // The inode numbers of the deleted files may be reused.
        self.mark_synced(subvolume);
        SimulatedFileSystems.delete_subvolume(subvolume)
    }

    fn reclaim(&self, copy: &Path) -> io::Result<()> {
        SimulatedFileSystems.reclaim(copy)
    }

    fn is_read_only(&self, subvolume: &Path) -> io::Result<bool> {
        SimulatedFileSystems.is_read_only(subvolume)
    }

    fn read_metadata(&self, subvolume: &Path) -> io::Result<Option<Vec<u8>>> {
        SimulatedFileSystems.read_metadata(subvolume)
    }

    fn write_metadata(&self, subvolume: &Path, note: &[u8]) -> io::Result<()> {
        SimulatedFileSystems.write_metadata(subvolume, note)
    }
}

#[async_trait]
impl SnapshotTransport for WorkerDisk {
    async fn list(&self, copy: &Path) -> io::Result<SnapshotListing> {
        SimulatedTransport.list(copy).await
    }

    async fn send(
        &self,
        snapshot: &Path,
        parent: Option<&Path>,
        to: &mut DynWriter<'_>,
    ) -> io::Result<()> {
        SimulatedTransport.send(snapshot, parent, to).await
    }

    async fn receive(&self, dir: &Path, from: &mut DynReader<'_>) -> io::Result<()> {
        let received = SimulatedTransport.receive(dir, from).await;
        self.mark_unsynced(dir);
        received
    }

    async fn has_disk_failed(&self, copy: &Path) -> bool {
        SimulatedTransport.has_disk_failed(copy).await
    }
}
