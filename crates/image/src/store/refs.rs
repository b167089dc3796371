//! Names of images: which manifest each means and when it was last used.
//!
//! A name that comes to mean something else leaves its old content a name with the digest: tasks and
//! revisions of services were given that content, and an archive's may be nowhere else.
//!
//! Held in memory, written whole on every change of a meaning. Last-use times
//! are written lazily, because starting a container must not cost a sync;
//! after a crash they may be up to `TOUCH_SAVED_EVERY` old.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use cluster_daemon::{date_ms, lock, since_epoch};
use serde::{Deserialize, Serialize};

use crate::digest::Digest;
use crate::error::{Error, Result};
use crate::image::Loaded;
use crate::reference::Reference;
use crate::store::layout::{self, Layout};

const VERSION: u32 = 1;
const FILE_BYTES_MAX: u64 = 64 << 20;
const TOUCH_SAVED_EVERY: Duration = Duration::from_secs(3600);

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Entry {
    pub(crate) manifest: Digest,
    last_used_s: u64,
    /// Of the list of platforms the manifest was chosen from, where there was one: registries
    /// and people know the image by it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    index: Option<Digest>,
    /// Came in an archive, so no registry need know it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    loaded: bool,
    /// When it came. Earlier versions did not note it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    loaded_at_ms: Option<u64>,
}

/// What a name comes to mean.
#[derive(Debug, Clone)]
pub(crate) struct Meaning {
    pub(crate) manifest: Digest,
    pub(crate) index: Option<Digest>,
    pub(crate) loaded: bool,
}

impl Entry {
    pub(crate) fn last_used(&self) -> SystemTime {
        UNIX_EPOCH + Duration::from_secs(self.last_used_s)
    }

    pub(crate) fn is_loaded(&self) -> bool {
        self.loaded
    }

    /// The digest that managers are told: that of the list, so that nodes of every platform can use it.
    fn known_as(&self) -> &Digest {
        self.index.as_ref().unwrap_or(&self.manifest)
    }

    /// Whether the digest is one by which the image is known.
    pub(crate) fn is(&self, digest: &Digest) -> bool {
        self.manifest == *digest || self.index.as_ref() == Some(digest)
    }
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct Document {
    version: u32,
    refs: BTreeMap<Reference, Entry>,
}

#[derive(Debug)]
pub(crate) struct Refs {
    /// Every change is undone before an error leaves the lock.
    held: Mutex<Held>,
}

#[derive(Debug)]
struct Held {
    refs: BTreeMap<Reference, Entry>,
    saved_at: SystemTime,
    /// Counts insertions.
    generation: u64,
}

impl Refs {
    pub(crate) fn load(layout: &Layout) -> Result<Self> {
        let path = layout.refs();
        let document = if path.exists() {
            let bytes = layout::read_bounded(&path, FILE_BYTES_MAX)?;
            let document: Document = serde_json::from_slice(&bytes)
                .map_err(|e| Error::io("reading image names from", &path, e.into()))?;
            if document.version > VERSION {
                let newer = std::io::Error::other(format!(
                    "it has version {}, and this program knows version {VERSION}: start the newer \
                     cluster-worker that wrote it",
                    document.version
                ));
                return Err(Error::io("reading image names from", &path, newer));
            }
            document
        } else {
            Document::default()
        };
        Ok(Self {
            held: Mutex::new(Held {
                refs: document.refs,
                saved_at: SystemTime::now(),
                generation: 0,
            }),
        })
    }

    /// The digest under which a loaded image is known here.
    pub(crate) fn loaded(&self, reference: &Reference) -> Option<Loaded> {
        let held = lock(&self.held);
        let entry = held.refs.get(reference).filter(|entry| entry.loaded)?;
        Some(Loaded { digest: entry.known_as().clone(), at_ms: entry.loaded_at_ms })
    }

    /// The name means what a registry gave for it.
    pub(crate) fn is_pulled(&self, reference: &Reference) -> bool {
        lock(&self.held).refs.get(reference).is_some_and(|entry| !entry.loaded)
    }

    /// The manifest a name means; a name pinned by digest also matches any
    /// other name of that very content.
    pub(crate) fn lookup(&self, layout: &Layout, reference: &Reference) -> Option<Digest> {
        let mut held = lock(&self.held);
        let key = if held.refs.contains_key(reference) {
            reference.clone()
        } else {
            let pinned = reference.digest()?;
            let same = held.refs.iter().find(|(_, entry)| entry.is(pinned));
            same.map(|(key, _)| key.clone())?
        };
        let entry = held.refs.get_mut(&key)?;
        entry.last_used_s = since_epoch().as_secs();
        let manifest = entry.manifest.clone();
        let stale = held.saved_at.elapsed().unwrap_or_default() > TOUCH_SAVED_EVERY;
        if stale && let Err(error) = save(&mut held, layout) {
            tracing::warn!(%error, "last-use times of images are not saved");
        }
        Some(manifest)
    }

    pub(crate) fn insert<'a>(
        &self,
        layout: &Layout,
        names: impl IntoIterator<Item = (&'a Reference, Meaning)>,
    ) -> Result<()> {
        let mut held = lock(&self.held);
        let before = held.refs.clone();
        for (name, Meaning { manifest, index, loaded }) in names {
            let loaded_at_ms = loaded.then(date_ms);
            let entry = Entry {
                manifest,
                last_used_s: since_epoch().as_secs(),
                index,
                loaded,
                loaded_at_ms,
            };
            give(&mut held.refs, name, entry);
        }
        held.generation += 1;
        save(&mut held, layout).inspect_err(|_| held.refs = before)
    }

    /// Gives an image one more name; `false` when there is none under `source`.
    pub(crate) fn tag(
        &self,
        layout: &Layout,
        source: &Reference,
        name: &Reference,
    ) -> Result<bool> {
        let mut held = lock(&self.held);
        let Some(entry) = held.refs.get(source).cloned() else { return Ok(false) };
        let before = held.refs.clone();
        give(&mut held.refs, name, entry);
        held.generation += 1;
        save(&mut held, layout).inspect_err(|_| held.refs = before)?;
        Ok(true)
    }

    /// Changes whenever a name is added or gets another meaning.
    pub(crate) fn generation(&self) -> u64 {
        lock(&self.held).generation
    }

    /// Removes the names for which `doomed` says so; gives their number.
    pub(crate) fn remove(
        &self,
        layout: &Layout,
        doomed: impl Fn(&Reference, &Entry) -> bool,
    ) -> Result<u64> {
        let mut held = lock(&self.held);
        let before = held.refs.clone();
        held.refs.retain(|name, entry| !doomed(name, entry));
        let removed = before.len() - held.refs.len();
        if removed > 0 {
            save(&mut held, layout).inspect_err(|_| held.refs = before)?;
        }
        Ok(removed as u64)
    }

    pub(crate) fn all(&self) -> Vec<(Reference, Entry)> {
        let held = lock(&self.held);
        held.refs.iter().map(|(r, e)| (r.clone(), e.clone())).collect()
    }
}

/// Lets the name mean the entry, and keeps what it meant before under that one's digest.
fn give(refs: &mut BTreeMap<Reference, Entry>, name: &Reference, entry: Entry) {
    let (manifest, returned) = (entry.manifest.clone(), name.pinned(entry.known_as().clone()));
    let before = refs.insert(name.clone(), entry);
    let Some(before) = before.filter(|before| before.manifest != manifest) else { return };
    if name.digest().is_some() {
        return;
    }
    refs.entry(name.pinned(before.known_as().clone())).or_insert(before);
    // Content that comes back to its name needs no second one.
    if refs.get(&returned).is_some_and(|same| same.loaded) {
        refs.remove(&returned);
    }
}

fn save(held: &mut Held, layout: &Layout) -> Result<()> {
    let path = layout.refs();
    let document = Document { version: VERSION, refs: std::mem::take(&mut held.refs) };
    let bytes = serde_json::to_vec_pretty(&document);
    held.refs = document.refs;
    let bytes = bytes.map_err(|e| Error::io("encoding image names for", &path, e.into()))?;
    layout.replace(&path, &bytes)?;
    held.saved_at = SystemTime::now();
    Ok(())
}
