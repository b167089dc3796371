//! An in-memory disk with fault injection: loss of unsynced data, torn writes, lack of space, latency and sync errors.

#![expect(clippy::unwrap_used, clippy::missing_panics_doc, reason = "a fixture of tests")]

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use super::{Disk, DiskFile};

/// Size of a sector, which is written atomically.
pub const SECTOR_SIZE: usize = 512;

#[derive(Debug, Default)]
struct FileContent {
    current: Vec<u8>,
    durable: Vec<u8>,
    /// Writes since the last sync, in order.
    unsynced_writes: Vec<(usize, Vec<u8>)>,
}

#[derive(Debug, Default)]
struct SimDiskInner {
    files: BTreeMap<PathBuf, Arc<Mutex<FileContent>>>,
    durable_files: BTreeMap<PathBuf, Arc<Mutex<FileContent>>>,
    syncs_left: Option<u64>,
    space_left: Option<u64>,
    sync_count: u64,
    latency: Duration,
    drops_failed_writes: bool,
}

impl SimDiskInner {
    fn allocate(&mut self, bytes: u64) -> io::Result<()> {
        if let Some(left) = &mut self.space_left {
            let no_space = || io::Error::from_raw_os_error(libc::ENOSPC);
            *left = left.checked_sub(bytes).ok_or_else(no_space)?;
        }
        Ok(())
    }
}

/// Selects the unsynced writes that a power loss discards.
#[derive(Debug, Clone, Copy)]
pub enum WriteLoss {
    /// All unsynced writes are lost.
    All,
    /// Only this many bytes survive, in the order in which they were written.
    AfterBytes(usize),
    /// Each sector keeps a random prefix of the writes to it. The value is the seed.
    RandomSectors(u64),
}

/// A simulated disk. Clones share its files.
#[derive(Debug, Default, Clone)]
pub struct SimDisk(Arc<Mutex<SimDiskInner>>);

impl SimDisk {
    /// Lets `count` more syncs succeed and fails all later syncs.
    pub fn fail_syncs_after(&self, count: u64) {
        self.0.lock().unwrap().syncs_left = Some(count);
    }

    /// Delays every batch of log records by `latency` before it is written.
    pub fn set_latency(&self, latency: Duration) {
        self.0.lock().unwrap().latency = latency;
    }

    /// Makes failed syncs behave as in real kernels: the unwritten bytes are marked clean, and stay readable until a
    /// power loss.
    pub fn drop_writes_on_failed_sync(&self) {
        self.0.lock().unwrap().drops_failed_writes = true;
    }

    /// Limits the free space for new files and appends to `bytes`.
    pub fn limit_space(&self, bytes: u64) {
        self.0.lock().unwrap().space_left = Some(bytes);
    }

    /// Removes the injected sync errors, space limit and latency.
    pub fn clear_faults(&self) {
        let mut inner = self.0.lock().unwrap();
        inner.syncs_left = None;
        inner.space_left = None;
        inner.latency = Duration::ZERO;
    }

    /// Returns whether sync errors or a space limit are injected.
    pub fn is_failing(&self) -> bool {
        let inner = self.0.lock().unwrap();
        inner.syncs_left.is_some() || inner.space_left.is_some()
    }

    /// Returns the number of file syncs so far.
    pub fn sync_count(&self) -> u64 {
        self.0.lock().unwrap().sync_count
    }

    /// Returns the number of bytes that were written but not synced.
    pub fn unsynced_bytes(&self) -> usize {
        let inner = self.0.lock().unwrap();
        inner
            .files
            .values()
            .map(|file| {
                file.lock().unwrap().unsynced_writes.iter().map(|(_, b)| b.len()).sum::<usize>()
            })
            .sum()
    }

    /// Returns a copy of the disk as it would be after a power loss. `self` is unchanged.
    pub fn after_power_loss(&self, loss: WriteLoss) -> Self {
        let inner = self.0.lock().unwrap();
        let mut files = BTreeMap::new();
        let mut surviving_bytes = match loss {
            WriteLoss::AfterBytes(bytes) => bytes,
            WriteLoss::All | WriteLoss::RandomSectors(_) => 0,
        };
        let mut rng = match loss {
            WriteLoss::RandomSectors(seed) => seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1,
            WriteLoss::All | WriteLoss::AfterBytes(_) => 0,
        };
        for (path, file) in &inner.durable_files {
            let file = file.lock().unwrap();
            let mut bytes = file.durable.clone();
            if let WriteLoss::RandomSectors(_) = loss {
                apply_random_sectors(&mut bytes, &file.unsynced_writes, &mut rng);
            }
            for (offset, data) in &file.unsynced_writes {
                let keep = surviving_bytes.min(data.len());
                write_into(&mut bytes, *offset, &data[..keep]);
                surviving_bytes -= keep;
            }
            let content =
                FileContent { current: bytes.clone(), durable: bytes, unsynced_writes: Vec::new() };
            files.insert(path.clone(), Arc::new(Mutex::new(content)));
        }
        Self(Arc::new(Mutex::new(SimDiskInner {
            durable_files: files.clone(),
            files,
            drops_failed_writes: inner.drops_failed_writes,
            ..SimDiskInner::default()
        })))
    }

    /// Modifies a file's durable contents directly, to simulate corruption.
    pub fn corrupt_file(&self, path: &Path, change: impl FnOnce(&mut Vec<u8>)) {
        let inner = self.0.lock().unwrap();
        let mut file = inner.files[path].lock().unwrap();
        change(&mut file.current);
        file.durable = file.current.clone();
        file.unsynced_writes.clear();
    }

    /// Returns the current contents of a file.
    pub fn bytes(&self, path: &Path) -> Vec<u8> {
        self.0.lock().unwrap().files[path].lock().unwrap().current.clone()
    }

    /// Returns the paths of all files.
    pub fn paths(&self) -> Vec<PathBuf> {
        self.0.lock().unwrap().files.keys().cloned().collect()
    }
}

fn write_into(bytes: &mut Vec<u8>, offset: usize, data: &[u8]) {
    if bytes.len() < offset + data.len() {
        bytes.resize(offset + data.len(), 0);
    }
    bytes[offset..offset + data.len()].copy_from_slice(data);
}

/// Applies a random prefix of the unsynced writes to each sector. The kernel writes whole sectors from the page cache,
/// so a sector that contains one write also contains all earlier writes to it.
fn apply_random_sectors(bytes: &mut Vec<u8>, unsynced_writes: &[(usize, Vec<u8>)], rng: &mut u64) {
    let touched = unsynced_writes.iter().flat_map(|(offset, data)| {
        offset / SECTOR_SIZE..=(offset + data.len().saturating_sub(1)) / SECTOR_SIZE
    });
    let sectors: BTreeSet<usize> = touched.collect();
    for sector in sectors {
        let (begin, end) = (sector * SECTOR_SIZE, (sector + 1) * SECTOR_SIZE);
        let sector_writes: Vec<(usize, &[u8])> = unsynced_writes
            .iter()
            .filter_map(|(offset, data)| {
                let (from, to) = (begin.max(*offset), end.min(offset + data.len()));
                (from < to).then(|| (from, &data[from - offset..to - offset]))
            })
            .collect();
        *rng ^= *rng << 13;
        *rng ^= *rng >> 7;
        *rng ^= *rng << 17;
        let persisted_count = usize::try_from(*rng >> 8).unwrap_or(0) % (sector_writes.len() + 1);
        for (from, data) in &sector_writes[..persisted_count] {
            write_into(bytes, *from, data);
        }
    }
}

struct SimFile {
    disk: SimDisk,
    content: Arc<Mutex<FileContent>>,
}

impl DiskFile for SimFile {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let content = self.content.lock().unwrap();
        let start = usize::try_from(offset).unwrap();
        let stored =
            content.current.get(start..start + buffer.len()).ok_or(io::ErrorKind::UnexpectedEof)?;
        buffer.copy_from_slice(stored);
        Ok(())
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let mut inner = self.disk.0.lock().unwrap();
        let mut content = self.content.lock().unwrap();
        let start = usize::try_from(offset).unwrap();
        inner.allocate((start + bytes.len()).saturating_sub(content.current.len()) as u64)?;
        write_into(&mut content.current, start, bytes);
        content.unsynced_writes.push((start, bytes.to_vec()));
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        {
            let mut inner = self.disk.0.lock().unwrap();
            inner.sync_count += 1;
            if let Some(left) = &mut inner.syncs_left {
                if *left == 0 {
                    if inner.drops_failed_writes {
                        self.content.lock().unwrap().unsynced_writes.clear();
                    }
                    return Err(io::Error::from_raw_os_error(libc::EIO));
                }
                *left -= 1;
            }
        }
        let mut content = self.content.lock().unwrap();
        let FileContent { current, durable, unsynced_writes: pending } = &mut *content;
        durable.resize(current.len(), 0);
        for (offset, data) in pending.drain(..) {
            write_into(durable, offset, &data);
        }
        Ok(())
    }

    fn size(&self) -> io::Result<u64> {
        Ok(self.content.lock().unwrap().current.len() as u64)
    }
}

impl Disk for SimDisk {
    fn create_dir(&self, _dir: &Path) -> io::Result<()> {
        Ok(())
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let inner = self.0.lock().unwrap();
        Ok(inner
            .files
            .keys()
            .filter(|path| path.parent() == Some(dir))
            .map(|path| path.file_name().unwrap().to_str().unwrap().to_owned())
            .collect())
    }

    fn create(&self, path: &Path, len: u64) -> io::Result<Arc<dyn DiskFile>> {
        let mut inner = self.0.lock().unwrap();
        inner.allocate(len)?;
        let content = Arc::new(Mutex::new(FileContent {
            current: vec![0; usize::try_from(len).unwrap()],
            ..FileContent::default()
        }));
        inner.files.insert(path.to_path_buf(), content.clone());
        Ok(Arc::new(SimFile { disk: self.clone(), content }))
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        let inner = self.0.lock().unwrap();
        let content = inner.files.get(path).ok_or(io::ErrorKind::NotFound)?.clone();
        Ok(Arc::new(SimFile { disk: self.clone(), content }))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut inner = self.0.lock().unwrap();
        let content = inner.files.remove(from).ok_or(io::ErrorKind::NotFound)?;
        inner.files.insert(to.to_path_buf(), content);
        Ok(())
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let mut inner = self.0.lock().unwrap();
        inner.files.remove(path).ok_or(io::ErrorKind::NotFound)?;
        Ok(())
    }

    fn latency(&self) -> Duration {
        self.0.lock().unwrap().latency
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        let mut inner = self.0.lock().unwrap();
        let SimDiskInner { files, durable_files, .. } = &mut *inner;
        durable_files.retain(|path, _| path.parent() != Some(dir));
        let in_dir = files.iter().filter(|(path, _)| path.parent() == Some(dir));
        durable_files.extend(in_dir.map(|(path, content)| (path.clone(), content.clone())));
        Ok(())
    }
}
