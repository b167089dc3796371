//! Types that the store returns to callers, chiefly an image that is ready to be mounted.

use std::collections::HashSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use crate::config::ImageConfig;
use crate::digest::Digest;
use crate::reference::ImageReference;
use crate::store::lease::Lease;

/// The time after its last load or use for which an unneeded built image is kept. A deploy loads its images before a
/// revision refers to them, and they exist nowhere else.
pub const BUILT_IMAGE_RETENTION: Duration = Duration::from_secs(3600);

/// An image whose layers are unpacked. Garbage collection skips these layers as long as this value or a clone of it is
/// alive.
#[derive(Debug, Clone)]
pub struct Image {
    pub reference: ImageReference,
    pub manifest_digest: Digest,
    pub config: ImageConfig,
    /// Overlay lower directories, lowest first.
    pub layers: Vec<PathBuf>,
    /// Digests of the layers' uncompressed archives, in the same order.
    pub diff_ids: Vec<Digest>,
    /// Unpacked size in bytes.
    pub unpacked_bytes: u64,
    pub(crate) _lease: Option<Arc<Lease>>,
}

impl Image {
    /// Creates an image that has no layers and belongs to no store, for simulated runtimes.
    #[must_use]
    pub fn without_layers(reference: ImageReference, config: ImageConfig) -> Self {
        Self {
            manifest_digest: Digest::sha256(reference.canonical().as_bytes()),
            reference,
            config,
            layers: Vec::new(),
            diff_ids: Vec::new(),
            unpacked_bytes: 0,
            _lease: None,
        }
    }
}

/// One entry of the image list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImageSummary {
    pub reference: ImageReference,
    pub manifest_digest: Digest,
    pub diff_ids: Vec<Digest>,
    /// Unpacked size in bytes.
    pub unpacked_bytes: u64,
    pub last_used: SystemTime,
}

/// The digest and load time of an image that was loaded from an archive.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LoadedImage {
    pub digest: Digest,
    /// Load time by this host's clock. `None` if the image was loaded by an earlier release, which did not record the
    /// time.
    pub loaded_at_ms: Option<u64>,
}

/// One image found in an imported archive.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImportedImage {
    /// All references that the image received. If the archive had none, one is derived from the digest.
    pub names: Vec<ImageReference>,
    pub digest: Digest,
}

/// Images and content that garbage collection must keep.
#[derive(Debug, Clone, Default)]
pub struct KeepSet {
    /// Image references, in the form that services use.
    pub references: HashSet<ImageReference>,
    /// Digests of manifests, indexes or unpacked layers.
    pub digests: HashSet<Digest>,
    /// Whether to keep images loaded from archives while they still have their references. Such an image may exist
    /// nowhere else.
    pub keep_loaded_images: bool,
    /// Images that were loaded or used within this time are kept.
    pub keep_used_within: Duration,
}

/// Size and free space of the file system that holds the store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StoreCapacity {
    pub total_bytes: u64,
    /// Bytes still available to this process.
    pub free_bytes: u64,
}

/// Counts of the references, content and bytes that garbage collection removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct PruneStats {
    pub references: u64,
    pub blobs: u64,
    pub layers: u64,
    pub bytes: u64,
}
