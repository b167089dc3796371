//! Full and slow disks. In a lab that was created with [`crate::LabOptions::disk_bytes`], each node's data directory is a
//! separate file system that can be resized while it is in use.

use std::time::Duration;

use nix::mount::{MsFlags, mount};
use nix::sys::statvfs::statvfs;

use super::Lab;
use crate::error::{LabError, Result};

const PAGE_BYTES: u64 = 4096;
/// Resizing is retried, because the kernel rejects a size below the current usage, which may grow in the meantime.
const MAX_RESIZE_ATTEMPTS: u32 = 20;

impl Lab {
    /// Returns whether the lab's disks have a size limit, which is required to fill them.
    pub fn has_size_limited_disks(&self) -> Result<bool> {
        Ok(self.load()?.disk.is_some())
    }

    /// Shrinks the node's disk to its current usage, so that writes that need more space fail with ENOSPC.
    pub fn fill_disk(&self, node: &str) -> Result<()> {
        self.disk_size(node)?;
        let mut last_error = None;
        for _ in 0..MAX_RESIZE_ATTEMPTS {
            match self.resize(node, self.disk_used(node)?.max(PAGE_BYTES)) {
                Ok(()) => return Ok(()),
                Err(error) => last_error = Some(error),
            }
        }
        last_error.map_or(Ok(()), Err)
    }

    /// Undoes [`Lab::fill_disk`].
    pub fn restore_disk_size(&self, node: &str) -> Result<()> {
        let size = self.disk_size(node)?;
        self.resize(node, size)
    }

    /// Delays each fsync of the node's daemons, until it is set to zero or the node loses power.
    pub fn slow_down_disk(&self, node: &str, delay: Duration) -> Result<()> {
        self.disk_size(node)?;
        self.require_running(node)?;
        let init_pid = self.load()?.node(node)?.running_init().map_or(0, |init| init.pid);
        crate::preload::set_sync_delay(init_pid, delay).map_err(|source| {
            LabError::file("slowing down the disk at", self.data_path(node), source)
        })
    }

    fn disk_size(&self, node: &str) -> Result<u64> {
        let state = self.load()?;
        state.disk_size(state.node(node)?.role).ok_or_else(|| LabError::Unchangeable {
            property: "disk",
            node: node.to_owned(),
            reason: "has no bound: give `clusterctl lab up` one with --disk",
        })
    }

    fn disk_used(&self, node: &str) -> Result<u64> {
        let path = self.data_path(node);
        let stats =
            statvfs(&path).map_err(|errno| LabError::file("measuring", &path, errno.into()))?;
        Ok((stats.blocks() - stats.blocks_free()) * stats.fragment_size())
    }

    fn resize(&self, node: &str, bytes: u64) -> Result<()> {
        let path = self.data_path(node);
        let none = None::<&str>;
        let options = format!("size={bytes}");
        mount(none, &path, none, MsFlags::MS_REMOUNT, Some(options.as_str()))
            .map_err(|errno| LabError::file("resizing", path, errno.into()))
    }
}
