//! A worker's disk. As on btrfs, names are durable at once, but what came from another node only after a sync: a power
//! cut leaves such files empty. Tasks sync all that they write.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use cluster_daemon::lock;
use cluster_volume::error::TransferError;
use cluster_volume::replication::protocol::plain::WholeFolders;
use cluster_volume::replication::protocol::{Differences, Listing, Reader, Writer};
use cluster_volume::storage::file_systems::plain::PlainFolders;
use cluster_volume::storage::file_systems::{FileSystems, Form, Kind, Space};
use cluster_volume::storage::mount_refs::Claim;

use super::{LOG, within};

/// Clones share it.
#[derive(Clone, Default)]
pub struct Disk {
    /// Inodes, which stay the same when files are renamed.
    unsynced: Arc<Mutex<BTreeSet<u64>>>,
}

impl Disk {
    /// The files of this folder would outlast a power cut.
    pub fn is_durable(&self, folder: &Path) -> bool {
        logs(folder).iter().all(|(_, inode)| !lock(&self.unsynced).contains(inode))
    }

    pub fn lose_power(&self, parts: &Path) -> io::Result<()> {
        let unsynced = std::mem::take(&mut *lock(&self.unsynced));
        let mut lost = logs(parts).into_iter().filter(|(_, inode)| unsynced.contains(inode));
        lost.try_for_each(|(path, _)| fs::write(path, ""))
    }

    fn taint(&self, folder: &Path) {
        lock(&self.unsynced).extend(logs(folder).into_iter().map(|(_, inode)| inode));
    }

    fn flush(&self, folder: &Path) {
        let mut unsynced = lock(&self.unsynced);
        if !unsynced.is_empty() {
            logs(folder).iter().for_each(|(_, inode)| _ = unsynced.remove(inode));
        }
    }
}

/// All files of tasks below a folder, with their inodes.
fn logs(folder: &Path) -> Vec<(PathBuf, u64)> {
    let of = |path: PathBuf| match fs::metadata(&path) {
        Ok(found) if found.is_dir() => logs(&path),
        Ok(found) if path.ends_with(LOG) => vec![(path, found.ino())],
        _ => Vec::new(),
    };
    within(folder).into_iter().flat_map(of).collect()
}

#[async_trait]
impl FileSystems for Disk {
    fn kind(&self, copy: &Path) -> io::Result<Option<Kind>> {
        PlainFolders.kind(copy)
    }

    fn mount(&self, claim: &Claim, form: Form) -> io::Result<Kind> {
        PlainFolders.mount(claim, form)
    }

    fn unmount(&self, copy: &Path) -> io::Result<()> {
        self.flush(copy);
        PlainFolders.unmount(copy)
    }

    fn close(&self, copy: &Path) -> io::Result<()> {
        PlainFolders.close(copy)
    }

    fn waits_for_room(&self, copy: &Path) -> bool {
        PlainFolders.waits_for_room(copy)
    }

    fn space(&self, copy: &Path) -> io::Result<Space> {
        PlainFolders.space(copy)
    }

    fn sync(&self, copy: &Path) -> io::Result<()> {
        self.flush(copy);
        Ok(())
    }

    async fn copy_files(&self, from: &Path, to: &Path) -> Result<(), TransferError> {
        PlainFolders.copy_files(from, to).await
    }

    fn create(&self, subvolume: &Path) -> io::Result<()> {
        PlainFolders.create(subvolume)
    }

    fn snapshot(&self, from: &Path, to: &Path, writable: bool) -> io::Result<()> {
        PlainFolders.snapshot(from, to, writable)?;
        // btrfs does better, and writes the files out first. Nobody should count on that.
        if !self.is_durable(from) {
            self.taint(to);
        }
        Ok(())
    }

    fn delete(&self, subvolume: &Path) -> io::Result<()> {
        // Its inodes may be used again.
        self.flush(subvolume);
        PlainFolders.delete(subvolume)
    }

    fn reclaim(&self, copy: &Path) -> io::Result<()> {
        PlainFolders.reclaim(copy)
    }

    fn is_read_only(&self, subvolume: &Path) -> io::Result<bool> {
        PlainFolders.is_read_only(subvolume)
    }

    fn note(&self, subvolume: &Path) -> io::Result<Option<Vec<u8>>> {
        PlainFolders.note(subvolume)
    }

    fn set_note(&self, subvolume: &Path, note: &[u8]) -> io::Result<()> {
        PlainFolders.set_note(subvolume, note)
    }
}

#[async_trait]
impl Differences for Disk {
    async fn list(&self, copy: &Path) -> io::Result<Listing> {
        WholeFolders.list(copy).await
    }

    async fn send(
        &self,
        snapshot: &Path,
        parent: Option<&Path>,
        to: &mut Writer<'_>,
    ) -> io::Result<()> {
        WholeFolders.send(snapshot, parent, to).await
    }

    async fn receive(&self, folder: &Path, from: &mut Reader<'_>) -> io::Result<()> {
        let received = WholeFolders.receive(folder, from).await;
        self.taint(folder);
        received
    }

    async fn has_failed(&self, copy: &Path) -> bool {
        WholeFolders.has_failed(copy).await
    }
}
