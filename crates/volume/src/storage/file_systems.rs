//! What the worker needs of the file systems that copies with a size are in. The real ones are images
//! ([`super::image_files::ImageFiles`]); simulations have [`plain`] folders.
//!
//! A copy is named by its folder, where its file system is mounted. Calls that are not `async` block.

pub mod plain;

use std::io;
use std::path::Path;

use async_trait::async_trait;

use super::mount_refs::Claim;
use crate::error::TransferError;

/// Below this part of free space, snapshots make room for the writer.
const TIGHT_PERCENT: u64 = 10;

/// How a copy is stored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Form {
    /// 0: it is a folder.
    pub size_bytes: u64,
    /// If it has to be made. One that is there stays what it is.
    pub btrfs: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Ext4,
    Btrfs,
}

/// Of a file system, as its programs see it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Space {
    pub size_bytes: u64,
    pub free_bytes: u64,
}

impl Space {
    pub fn is_tight(self) -> bool {
        self.free_bytes < self.reserve_bytes()
    }

    /// The free space below which the file system counts as nearly full.
    pub fn reserve_bytes(self) -> u64 {
        self.size_bytes / 100 * TIGHT_PERCENT
    }
}

#[async_trait]
pub trait FileSystems: Send + Sync {
    /// None: the copy has no image.
    fn kind(&self, copy: &Path) -> io::Result<Option<Kind>>;
    /// Makes the file system unless it is there, as large as it can be, and mounts it.
    fn mount(&self, claim: &Claim, form: Form) -> io::Result<Kind>;
    /// Fails while it is in use. One that is not mounted is fine.
    fn unmount(&self, copy: &Path) -> io::Result<()>;
    /// Lets go of it and removes its image, so that its folder can be removed.
    fn close(&self, copy: &Path) -> io::Result<()>;
    /// A container that has it mounted keeps it from its new size.
    fn waits_for_room(&self, copy: &Path) -> bool;
    fn space(&self, copy: &Path) -> io::Result<Space>;
    /// All that was written to it is on the disk when this returns.
    fn sync(&self, copy: &Path) -> io::Result<()>;
    /// `to` gets the files of `from` and no others, durably. Any folders of this node will do.
    async fn copy_files(&self, from: &Path, to: &Path) -> Result<(), TransferError>;

    /// Whether this machine can create and mount btrfs.
    fn supports_btrfs(&self) -> bool {
        true
    }

    /// An empty subvolume. This and all below are for btrfs.
    fn create(&self, subvolume: &Path) -> io::Result<()>;
    /// Whole or not at all, and durable. Fails if `to` is there.
    fn snapshot(&self, from: &Path, to: &Path, writable: bool) -> io::Result<()>;
    /// One that is not there is fine.
    fn delete(&self, subvolume: &Path) -> io::Result<()>;
    /// Also deletes the subvolumes that a task has created inside it. Simulated file systems have none.
    fn delete_recursively(&self, subvolume: &Path) -> io::Result<()> {
        self.delete(subvolume)
    }
    /// Waits until the room of deleted subvolumes is free.
    fn reclaim(&self, copy: &Path) -> io::Result<()>;
    /// The size of the data that no other subvolume shares. Simulated file systems never fill, and do not measure it.
    fn exclusive_bytes(&self, _subvolume: &Path) -> io::Result<u64> {
        Ok(0)
    }
    /// The path, from the root of the copy, of a subvolume inside this one. Simulated file systems have none.
    fn nested(&self, _subvolume: &Path) -> io::Result<Option<String>> {
        Ok(None)
    }
    fn is_read_only(&self, subvolume: &Path) -> io::Result<bool>;
    /// A few bytes that tasks do not see, and that go with the subvolume into snapshots and to other nodes.
    fn note(&self, subvolume: &Path) -> io::Result<Option<Vec<u8>>>;
    fn set_note(&self, subvolume: &Path, note: &[u8]) -> io::Result<()>;
}
