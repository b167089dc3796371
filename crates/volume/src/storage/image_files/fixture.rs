//! A node's folder for tests with real file systems, loop devices and mounts, so as root.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;

use cluster_pb::dispatcher::v1 as pb;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, unshare};

use super::{image, make_empty, open, read_folder};
use crate::node::testing;
use crate::storage::btrfs::SIZE_MIN;
use crate::storage::file_systems::{FileSystems, Form};
use crate::storage::mount_refs::{Claim, Claims};
use crate::storage::subvolumes::Subvolumes;
use crate::volumes::Volumes;

pub const BTRFS: Form = Form { size_bytes: SIZE_MIN, btrfs: true };

/// [`Bench::copy`], as managers name it.
pub fn copy(epoch: u64) -> pb::PartCopy {
    pb::PartCopy { volume: "db".into(), volume_id: 1, part: "1".into(), epoch }
}

/// What this thread and those that it starts mount nobody else sees.
pub struct Bench {
    pub folder: tempfile::TempDir,
    pub claims: Claims,
    pub file_systems: Arc<dyn FileSystems>,
}

impl Bench {
    pub fn new() -> Self {
        let none = None::<&str>;
        unshare(CloneFlags::CLONE_NEWNS).expect("root");
        mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none).expect("private");
        let folder = tempfile::tempdir().expect("a folder");
        fs::create_dir_all(folder.path().join("parts/db-1")).expect("made");
        let file_systems = testing::image_files(testing::dirs(folder.path()));
        Self { folder, claims: Claims::default(), file_systems }
    }

    /// Of the copy with the first epoch.
    pub fn claim(&self, user: u64) -> Claim {
        self.claims.claim(self.copy(1), user)
    }

    pub fn copy(&self, epoch: u64) -> PathBuf {
        self.folder.path().join(format!("parts/db-1/1-{epoch}"))
    }

    pub fn image(&self) -> PathBuf {
        image(&self.copy(1))
    }

    /// Of a worker on this folder, whose other parts are simulated.
    pub fn volumes(&self, file_systems: Arc<dyn FileSystems>) -> Arc<Volumes> {
        testing::volumes("a", "worker-1", testing::dirs(self.folder.path()), file_systems)
    }

    /// A copy on btrfs with empty data.
    pub fn btrfs(&self, epoch: u64) -> Subvolumes {
        let claim = self.claims.claim(self.copy(epoch), 1);
        make_empty(&open(&self.file_systems, &claim, BTRFS).expect("made")).expect("made");
        Subvolumes::new(&self.file_systems, claim.copy())
    }
}

impl Drop for Bench {
    fn drop(&mut self) {
        for copy in read_folder(&self.folder.path().join("parts/db-1")).unwrap_or_default() {
            let _ = self.file_systems.close(&copy);
        }
        let _ = umount2(&self.folder.path().join("parts"), MntFlags::MNT_DETACH);
    }
}
