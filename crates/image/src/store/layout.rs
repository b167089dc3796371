//! The on-disk layout of the store, and the only operations that add files to it.
//!
//! - `blobs/sha256/<hex>`: indexes, manifests and configurations.
//! - `layers/<diff-id hex>/{layer.json,fs/}`: unpacked layers.
//! - `layers/<diff-id hex>/packed`: the layer's compressed archive, which other workers fetch. Packing `fs` again would
//!   give another digest. Layers that releases before 0.4.0 stored lack this file.
//! - `refs.json`: image references.
//! - `partial/<hex>`: incomplete downloads.
//! - `tmp/`: all content that is not committed yet.
//!
//! Content is synced and then renamed to its final path, so a final path always holds complete content. Only earlier
//! releases stored compressed layers in `blobs`. Such a blob is used if it exists, and becomes garbage once the layer
//! is unpacked. Content with a SHA-512 digest is stored in the same directories, under 128 hex digits.

use std::fs::{self, DirBuilder, File};
use std::io::{Read, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use nix::fcntl::{Flock, FlockArg};
use serde::{Deserialize, Serialize};

use crate::digest::Digest;
use crate::error::{ImageError, IoContext, Result};
use crate::image::StoreCapacity;
use crate::limits::ImageLimits;

pub(crate) const PACKED_FILE: &str = "packed";
const PARTIAL_DOWNLOAD_TTL: Duration = Duration::from_secs(24 * 3600);
const MAX_LAYER_RECORD_BYTES: u64 = 64 << 20;

#[derive(Debug)]
pub(crate) struct StoreLayout {
    root: PathBuf,
    pub(crate) limits: ImageLimits,
    scratch_count: AtomicU64,
    _lock: Flock<File>,
}

/// Metadata of an unpacked layer, stored as `layer.json` next to its `fs` directory.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct LayerRecord {
    pub(crate) unpacked_bytes: u64,
    pub(crate) entries: u64,
    /// Hex-encoded paths of the directories that had no archive entry of their own.
    #[serde(default)]
    #[serde(rename = "implicit")]
    pub(crate) implicit_dirs: Vec<String>,
}

impl StoreLayout {
    pub(crate) fn open(root: &Path, limits: ImageLimits) -> Result<Self> {
        for dir in ["", "blobs/sha256", "layers", "partial", "tmp"] {
            create_private_dir(&root.join(dir))?;
        }
        // The path must be absolute, because mounts outlive the caller's working directory.
        let root = root.canonicalize().io_context("resolving", root)?;
        let path = root.join("lock");
        let file = File::create(&path).io_context("creating", &path)?;
        let lock = Flock::lock(file, FlockArg::LockExclusiveNonblock).map_err(|(_, e)| {
            ImageError::errno("locking (does another worker use it?)", &path, e)
        })?;
        let layout = Self { root, limits, scratch_count: AtomicU64::new(0), _lock: lock };
        layout.remove_leftovers()?;
        Ok(layout)
    }

    pub(crate) fn capacity(&self) -> Result<StoreCapacity> {
        let stats = nix::sys::statvfs::statvfs(&self.root).io_context("inspecting", &self.root)?;
        let to_bytes = |blocks: u64| blocks.saturating_mul(stats.fragment_size());
        Ok(StoreCapacity {
            // As in `df`, the blocks that are reserved for root count neither as used nor as free.
            total_bytes: to_bytes(
                stats.blocks().saturating_sub(stats.blocks_free()) + stats.blocks_available(),
            ),
            free_bytes: to_bytes(stats.blocks_available()),
        })
    }

    pub(crate) fn refs_path(&self) -> PathBuf {
        self.root.join("refs.json")
    }

    pub(crate) fn blobs_dir(&self) -> PathBuf {
        self.root.join("blobs/sha256")
    }

    pub(crate) fn blob_path(&self, digest: &Digest) -> PathBuf {
        self.blobs_dir().join(digest.hex())
    }

    pub(crate) fn partial_path(&self, digest: &Digest) -> PathBuf {
        self.root.join("partial").join(digest.hex())
    }

    pub(crate) fn layers_dir(&self) -> PathBuf {
        self.root.join("layers")
    }

    pub(crate) fn layer_dir(&self, diff_id: &Digest) -> PathBuf {
        self.layers_dir().join(diff_id.hex())
    }

    /// Returns the directory that is mounted as the layer.
    pub(crate) fn layer_fs_dir(&self, diff_id: &Digest) -> PathBuf {
        self.layer_dir(diff_id).join("fs")
    }

    pub(crate) fn packed_path(&self, diff_id: &Digest) -> PathBuf {
        self.layer_dir(diff_id).join(PACKED_FILE)
    }

    /// Returns whether the layer is stored in the form that other workers can fetch.
    pub(crate) fn has_packed_layer(&self, diff_id: &Digest) -> bool {
        self.packed_path(diff_id).exists()
    }

    pub(crate) fn has_layer(&self, diff_id: &Digest) -> bool {
        self.layer_dir(diff_id).join("layer.json").exists()
    }

    pub(crate) fn layer_record(&self, diff_id: &Digest) -> Result<LayerRecord> {
        let path = self.layer_dir(diff_id).join("layer.json");
        let bytes = read_bounded(&path, MAX_LAYER_RECORD_BYTES)?;
        serde_json::from_slice(&bytes)
            .map_err(|e| ImageError::io("reading the layer record", &path, e.into()))
    }

    /// Creates a scratch directory that is deleted when the returned value is dropped.
    pub(crate) fn create_scratch(&self) -> Result<ScratchDir> {
        let n = self.scratch_count.fetch_add(1, Ordering::Relaxed);
        let path = self.root.join(format!("tmp/{n}"));
        create_private_dir(&path)?;
        Ok(ScratchDir { path })
    }

    /// Moves layers (directories that hold `fs` and the layer record) and documents (manifests and configurations) to
    /// their final paths. A rename alone does not make content survive a power loss, so the files are flushed first.
    /// There may be thousands of files, so a single `syncfs` is used.
    pub(crate) fn commit<'a>(
        &self,
        layers: impl Iterator<Item = (&'a Digest, &'a Path)>,
        documents: impl Iterator<Item = (&'a Digest, &'a Vec<u8>)>,
    ) -> Result<()> {
        let scratch = self.create_scratch()?;
        let mut written = Vec::new();
        for (digest, bytes) in documents {
            let path = scratch.path().join(digest.hex());
            fs::write(&path, bytes).io_context("writing", &path)?;
            written.push((digest, path));
        }
        let root = File::open(&self.root).io_context("opening", &self.root)?;
        nix::unistd::syncfs(&root).io_context("syncing", &self.root)?;
        for (digest, from) in written {
            let to = self.blob_path(digest);
            match fs::rename(&from, &to) {
                // The same document was listed twice.
                Err(_) if to.exists() => {}
                result => result.io_context("renaming into place", &to)?,
            }
        }
        sync_dir(&self.blobs_dir())?;
        let mut has_layers = false;
        for (diff_id, from) in layers {
            let to = self.layer_dir(diff_id);
            match fs::rename(from, &to) {
                // The layer is stored already, but may lack its packed form. A concurrent operation that shares the
                // staged layer may also have moved it.
                Err(_) if self.has_layer(diff_id) => {
                    let _ = fs::rename(from.join(PACKED_FILE), self.packed_path(diff_id));
                }
                result => result.io_context("renaming into place", &to)?,
            }
            has_layers = true;
        }
        if has_layers { sync_dir(&self.layers_dir()) } else { Ok(()) }
    }

    /// Reads and verifies a blob, up to the size limit for documents. Returns `None` if the blob does not exist.
    pub(crate) fn read_blob(&self, digest: &Digest) -> Result<Option<Vec<u8>>> {
        let path = self.blob_path(digest);
        if !path.exists() {
            return Ok(None);
        }
        let bytes = read_bounded(&path, self.limits.max_document_bytes)?;
        if digest.hash_with_same_algorithm(&bytes) == *digest {
            Ok(Some(bytes))
        } else {
            Err(ImageError::Corrupt { path, source: None })
        }
    }

    /// Writes a layer's record next to its `fs` directory.
    pub(crate) fn write_record(&self, dir: &Path, record: &LayerRecord) -> Result<()> {
        let path = dir.join("layer.json");
        let json = serde_json::to_vec(record)
            .map_err(|e| ImageError::io("encoding the layer record", &path, e.into()))?;
        fs::write(&path, json).io_context("writing", &path)
    }

    /// Replaces a file atomically: readers see either the old or the new content.
    pub(crate) fn write_atomic(&self, path: &Path, bytes: &[u8]) -> Result<()> {
        let scratch = self.create_scratch()?;
        let from = scratch.path().join("new");
        let mut file = File::create(&from).io_context("creating", &from)?;
        file.write_all(bytes).io_context("writing", &from)?;
        file.sync_all().io_context("syncing", &from)?;
        fs::rename(&from, path).io_context("renaming into place", path)?;
        sync_dir(&self.root)
    }

    /// Removes a path atomically by moving it into `scratch`. The content is deleted when `scratch` is dropped.
    pub(crate) fn move_to_scratch(&self, path: &Path, scratch: &ScratchDir) -> Result<()> {
        let n = self.scratch_count.fetch_add(1, Ordering::Relaxed);
        fs::rename(path, scratch.path().join(n.to_string())).io_context("removing", path)
    }

    fn remove_leftovers(&self) -> Result<()> {
        let tmp = self.root.join("tmp");
        for entry in fs::read_dir(&tmp).io_context("listing", &tmp)? {
            let path = entry.io_context("listing", &tmp)?.path();
            tracing::info!(path = %path.display(), "removing temporary files of a previous run");
            remove_path(&path).io_context("removing", &path)?;
        }
        let partial_dir = self.root.join("partial");
        for entry in fs::read_dir(&partial_dir).io_context("listing", &partial_dir)? {
            let entry = entry.io_context("listing", &partial_dir)?;
            let modified = entry.metadata().and_then(|m| m.modified());
            let age = modified.map(|at| SystemTime::now().duration_since(at).unwrap_or_default());
            if age.is_ok_and(|age| age > PARTIAL_DOWNLOAD_TTL) {
                remove_path(&entry.path()).io_context("removing", entry.path())?;
            }
        }
        Ok(())
    }
}

/// A directory under `tmp/` that is removed with everything in it on drop.
#[derive(Debug)]
pub(crate) struct ScratchDir {
    path: PathBuf,
}

impl ScratchDir {
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for ScratchDir {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir_all(&self.path) {
            // The next start-up removes the directory.
            tracing::debug!(path = %self.path.display(), %error, "failed to remove the scratch directory");
        }
    }
}

fn create_private_dir(path: &Path) -> Result<()> {
    // Mode 0700 keeps the setuid binaries in images out of reach of the host's users.
    DirBuilder::new().recursive(true).mode(0o700).create(path).io_context("creating", path)
}

pub(crate) fn sync_dir(path: &Path) -> Result<()> {
    let dir = File::open(path).io_context("opening", path)?;
    dir.sync_all().io_context("syncing", path)
}

pub(crate) fn remove_path(path: &Path) -> std::io::Result<()> {
    if fs::symlink_metadata(path)?.is_dir() {
        fs::remove_dir_all(path)
    } else {
        fs::remove_file(path)
    }
}

pub(crate) fn read_bounded(path: &Path, limit: u64) -> Result<Vec<u8>> {
    let file = File::open(path).io_context("opening", path)?;
    let mut bytes = Vec::new();
    file.take(limit + 1).read_to_end(&mut bytes).io_context("reading", path)?;
    if bytes.len() as u64 > limit {
        return Err(ImageError::TooLarge {
            subject: format!("`{}`", path.display()),
            limit,
            unit: "bytes",
        });
    }
    Ok(bytes)
}
