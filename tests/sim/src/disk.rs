//! The simulated disk of a manager: the disk from the Raft log's tests, plus a fault in which files cannot grow. Log
//! segments are preallocated, so the log keeps working under that fault. Snapshots grow as they are written, so they
//! fail.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use cluster_raft::disk::sim::{SimDisk, WriteLoss};
use cluster_raft::disk::{Disk, DiskFile};

/// The disk of one manager. Clones share the same state.
#[derive(Clone, Debug)]
pub struct ManagerDisk {
    sim: SimDisk,
    growth: Arc<GrowthFault>,
}

#[derive(Debug, Default)]
struct GrowthFault {
    refused: AtomicBool,
    refusals: AtomicU64,
}

impl Default for ManagerDisk {
    fn default() -> Self {
        let sim = SimDisk::default();
        sim.drop_writes_on_failed_sync();
        Self { sim, growth: Arc::default() }
    }
}

impl ManagerDisk {
    /// Returns the underlying disk, through which the other disk faults are injected.
    pub fn sim(&self) -> &SimDisk {
        &self.sim
    }

    /// Sets whether writes past the end of a file fail with `ENOSPC`.
    pub fn refuse_growth(&self, refuse: bool) {
        self.growth.refused.store(refuse, Ordering::Relaxed);
    }

    /// Returns the number of writes that failed because the file could not grow.
    pub fn refusals(&self) -> u64 {
        self.growth.refusals.load(Ordering::Relaxed)
    }

    /// Returns the disk as it would be after a power loss. `self` is not changed.
    pub fn after_power_loss(&self, loss: WriteLoss) -> Self {
        Self { sim: self.sim.after_power_loss(loss), growth: self.growth.clone() }
    }
}

impl Disk for ManagerDisk {
    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        self.sim.create_dir(dir)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.sim.list(dir)
    }

    fn create(&self, path: &Path, len: u64) -> io::Result<Arc<dyn DiskFile>> {
        let file = self.sim.create(path, len)?;
        Ok(Arc::new(GrowthLimitedFile { file, growth: self.growth.clone() }))
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        self.sim.open(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.sim.rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.sim.remove(path)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.sim.sync_dir(dir)
    }

    fn latency(&self) -> Duration {
        self.sim.latency()
    }
}

struct GrowthLimitedFile {
    file: Arc<dyn DiskFile>,
    growth: Arc<GrowthFault>,
}

impl DiskFile for GrowthLimitedFile {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.file.read_at(buffer, offset)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let grows = offset + bytes.len() as u64 > self.file.size()?;
        if grows && self.growth.refused.load(Ordering::Relaxed) {
            self.growth.refusals.fetch_add(1, Ordering::Relaxed);
            return Err(io::Error::from_raw_os_error(libc::ENOSPC));
        }
        self.file.write_at(bytes, offset)
    }

    fn sync(&self) -> io::Result<()> {
        self.file.sync()
    }

    fn size(&self) -> io::Result<u64> {
        self.file.size()
    }
}
