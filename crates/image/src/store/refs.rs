//! Maps each image reference to its manifest and its last-use time.
//!
//! When a tag moves to another image, the previous image keeps a reference pinned to its digest. Tasks and service
//! revisions may be pinned to that image, and an image from an archive may exist nowhere else.
//!
//! The map is held in memory, and the whole file is rewritten whenever a reference changes. Last-use times are saved
//! lazily, because starting a container must not cost an fsync. After a crash they may be stale by up to
//! `LAST_USED_SAVE_INTERVAL`.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use cluster_daemon::{lock, since_epoch, unix_time_ms};
use serde::{Deserialize, Serialize};

use crate::digest::Digest;
use crate::error::{ImageError, Result};
use crate::image::LoadedImage;
use crate::reference::ImageReference;
use crate::store::layout::{self, StoreLayout};

const FORMAT_VERSION: u32 = 1;
const MAX_FILE_BYTES: u64 = 64 << 20;
const LAST_USED_SAVE_INTERVAL: Duration = Duration::from_secs(3600);

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct RefEntry {
    pub(crate) manifest: Digest,
    last_used_s: u64,
    /// Digest of the multi-platform index that the manifest was selected from, if any. Registries and users identify
    /// the image by this digest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "index")]
    index_digest: Option<Digest>,
    /// Whether the image was loaded from an archive, in which case it may not exist in any registry.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "loaded")]
    from_archive: bool,
    /// The time at which the image was loaded. Earlier versions did not record it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    loaded_at_ms: Option<u64>,
}

/// The image that a new or updated reference points to.
#[derive(Debug, Clone)]
pub(crate) struct RefTarget {
    pub(crate) manifest: Digest,
    pub(crate) index_digest: Option<Digest>,
    pub(crate) from_archive: bool,
}

impl RefEntry {
    pub(crate) fn last_used(&self) -> SystemTime {
        UNIX_EPOCH + Duration::from_secs(self.last_used_s)
    }

    pub(crate) fn is_from_archive(&self) -> bool {
        self.from_archive
    }

    /// Returns the digest that is reported to managers: the index digest if there is one, so that nodes of every
    /// platform can use it.
    pub(crate) fn repo_digest(&self) -> &Digest {
        self.index_digest.as_ref().unwrap_or(&self.manifest)
    }

    /// Returns whether `digest` is the digest of the image's manifest or index.
    pub(crate) fn matches_digest(&self, digest: &Digest) -> bool {
        self.manifest == *digest || self.index_digest.as_ref() == Some(digest)
    }
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct RefsFile {
    version: u32,
    refs: BTreeMap<ImageReference, RefEntry>,
}

#[derive(Debug)]
pub(crate) struct RefStore {
    /// A change that cannot be saved is rolled back before the lock is released.
    state: Mutex<RefStoreState>,
}

#[derive(Debug)]
struct RefStoreState {
    refs: BTreeMap<ImageReference, RefEntry>,
    saved_at: SystemTime,
    /// Incremented on every insertion.
    generation: u64,
}

impl RefStore {
    pub(crate) fn load(layout: &StoreLayout) -> Result<Self> {
        let path = layout.refs_path();
        let mut document = if path.exists() {
            let bytes = layout::read_bounded(&path, MAX_FILE_BYTES)?;
            let document: RefsFile = serde_json::from_slice(&bytes)
                .map_err(|e| ImageError::io("reading image names from", &path, e.into()))?;
            if document.version > FORMAT_VERSION {
                let version_error = std::io::Error::other(format!(
                    "it has version {}, and this program knows version {FORMAT_VERSION}: start the newer \
                     cluster-worker that wrote it",
                    document.version
                ));
                return Err(ImageError::io("reading image names from", &path, version_error));
            }
            document
        } else {
            RefsFile::default()
        };
        // A worker of 0.4.0 accepted an uploaded image under the digest of another, such as that of another stack.
        document.refs.retain(|name, entry| {
            let is_forged =
                name.is_built() && name.digest().is_some_and(|digest| !entry.matches_digest(digest));
            if is_forged {
                tracing::warn!(%name, "ignoring a built image whose name has the digest of another image");
            }
            !is_forged
        });
        Ok(Self {
            state: Mutex::new(RefStoreState {
                refs: document.refs,
                saved_at: SystemTime::now(),
                generation: 0,
            }),
        })
    }

    /// Returns the digest and load time if this reference points to an image that was loaded from an archive.
    pub(crate) fn loaded_image(&self, reference: &ImageReference) -> Option<LoadedImage> {
        let state = lock(&self.state);
        let entry = state.refs.get(reference).filter(|entry| entry.from_archive)?;
        Some(LoadedImage { digest: entry.repo_digest().clone(), loaded_at_ms: entry.loaded_at_ms })
    }

    /// Returns whether this reference points to an image that was pulled from a registry.
    pub(crate) fn is_pulled(&self, reference: &ImageReference) -> bool {
        lock(&self.state).refs.get(reference).is_some_and(|entry| !entry.from_archive)
    }

    /// Returns the manifest digest for a reference and updates its last-use time. A reference that is pinned to a
    /// digest also matches any other reference with the same content.
    pub(crate) fn lookup(
        &self,
        layout: &StoreLayout,
        reference: &ImageReference,
    ) -> Option<Digest> {
        let mut state = lock(&self.state);
        let key = if state.refs.contains_key(reference) {
            reference.clone()
        } else {
            let pinned = reference.digest()?;
            let matching = state.refs.iter().find(|(_, entry)| entry.matches_digest(pinned));
            matching.map(|(key, _)| key.clone())?
        };
        let entry = state.refs.get_mut(&key)?;
        entry.last_used_s = since_epoch().as_secs();
        let manifest = entry.manifest.clone();
        let is_save_due = state.saved_at.elapsed().unwrap_or_default() > LAST_USED_SAVE_INTERVAL;
        if is_save_due && let Err(error) = save(&mut state, layout) {
            tracing::warn!(%error, "failed to save the last-use times of images");
        }
        Some(manifest)
    }

    pub(crate) fn insert<'a>(
        &self,
        layout: &StoreLayout,
        names: impl IntoIterator<Item = (&'a ImageReference, RefTarget)>,
    ) -> Result<()> {
        let mut state = lock(&self.state);
        let previous = state.refs.clone();
        for (name, RefTarget { manifest, index_digest, from_archive }) in names {
            let loaded_at_ms = from_archive.then(unix_time_ms);
            let entry = RefEntry {
                manifest,
                last_used_s: since_epoch().as_secs(),
                index_digest,
                from_archive,
                loaded_at_ms,
            };
            set_ref(&mut state.refs, name, entry);
        }
        state.generation += 1;
        save(&mut state, layout).inspect_err(|_| state.refs = previous)
    }

    /// Adds `name` as another reference to the image `source`. Returns `false` if `source` does not exist.
    pub(crate) fn tag(
        &self,
        layout: &StoreLayout,
        source: &ImageReference,
        name: &ImageReference,
    ) -> Result<bool> {
        let mut state = lock(&self.state);
        let Some(entry) = state.refs.get(source).cloned() else { return Ok(false) };
        let previous = state.refs.clone();
        set_ref(&mut state.refs, name, entry);
        state.generation += 1;
        save(&mut state, layout).inspect_err(|_| state.refs = previous)?;
        Ok(true)
    }

    /// Makes `name` refer to the image `source` as if it had been loaded under that name, unless `name` exists.
    pub(crate) fn name_as_loaded(
        &self,
        layout: &StoreLayout,
        source: &ImageReference,
        name: &ImageReference,
    ) -> Result<()> {
        let target = {
            let refs = &lock(&self.state).refs;
            refs.get(source).filter(|_| !refs.contains_key(name)).map(|entry| RefTarget {
                manifest: entry.manifest.clone(),
                index_digest: entry.index_digest.clone(),
                from_archive: true,
            })
        };
        self.insert(layout, target.map(|target| (name, target)))
    }

    /// Returns a counter that changes whenever a reference is added or retargeted.
    pub(crate) fn generation(&self) -> u64 {
        lock(&self.state).generation
    }

    /// Removes the references that match `should_remove` and returns their number.
    pub(crate) fn remove(
        &self,
        layout: &StoreLayout,
        should_remove: impl Fn(&ImageReference, &RefEntry) -> bool,
    ) -> Result<u64> {
        let mut state = lock(&self.state);
        let previous = state.refs.clone();
        state.refs.retain(|name, entry| !should_remove(name, entry));
        let removed = previous.len() - state.refs.len();
        if removed > 0 {
            save(&mut state, layout).inspect_err(|_| state.refs = previous)?;
        }
        Ok(removed as u64)
    }

    pub(crate) fn all(&self) -> Vec<(ImageReference, RefEntry)> {
        let state = lock(&self.state);
        state.refs.iter().map(|(r, e)| (r.clone(), e.clone())).collect()
    }
}

/// Points `name` at `entry`. The image that `name` pointed to before keeps a reference pinned to its digest.
fn set_ref(refs: &mut BTreeMap<ImageReference, RefEntry>, name: &ImageReference, entry: RefEntry) {
    let (digest, pinned_name) =
        (entry.repo_digest().clone(), name.pinned(entry.repo_digest().clone()));
    let previous = refs.insert(name.clone(), entry);
    // A new index may list the same manifest for this platform, while services are still pinned to the old index.
    let Some(previous) = previous.filter(|previous| *previous.repo_digest() != digest) else {
        return;
    };
    if name.digest().is_some() {
        return;
    }
    refs.entry(name.pinned(previous.repo_digest().clone())).or_insert(previous);
    // An image that regains its tag no longer needs its pinned reference.
    if refs.get(&pinned_name).is_some_and(|matching| matching.from_archive) {
        refs.remove(&pinned_name);
    }
}

fn save(state: &mut RefStoreState, layout: &StoreLayout) -> Result<()> {
    let path = layout.refs_path();
    let document = RefsFile { version: FORMAT_VERSION, refs: std::mem::take(&mut state.refs) };
    let bytes = serde_json::to_vec_pretty(&document);
    state.refs = document.refs;
    let bytes = bytes.map_err(|e| ImageError::io("encoding image names for", &path, e.into()))?;
    layout.write_atomic(&path, &bytes)?;
    state.saved_at = SystemTime::now();
    Ok(())
}
