//! The store's handle: what callers may ask.
//!
//! Methods are asynchronous and do their file work on blocking threads. A
//! caller that goes away stops what it asked for; nothing half-done keeps a
//! final name.

use std::collections::HashMap;
use std::fs::File;
use std::io::Read;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use cluster_daemon::lock;
use tokio::sync::{OwnedMutexGuard, Semaphore, watch};

use crate::digest::Digest;
use crate::error::{Error, IoContext, Result};
use crate::image::{Freed, Image, Imported, Keep, Loaded, Space, Summary};
use crate::import::members::Origin;
use crate::limits::Limits;
use crate::pull::flight::{self, Flights};
use crate::pull::options::{Progress, PullPolicy};
use crate::reference::Reference;
use crate::registry::options::{Auth, RegistryOptions};
use crate::{import, pull};

mod gc;
pub(crate) mod images;
pub(crate) mod layers;
pub(crate) mod layout;
pub(crate) mod lease;
pub(crate) mod refs;

use layers::Unpacked;
use layout::Layout;
use lease::Leases;
use refs::Refs;

/// Images that are looked up at once: more only keep the disk busy.
const LOOKUPS_MAX: usize = 32;

/// A directory of images; clones share it. One process per directory.
#[derive(Debug, Clone)]
pub struct ImageStore {
    inner: Arc<Inner>,
}

#[derive(Debug)]
pub(crate) struct Inner {
    pub(crate) layout: Layout,
    pub(crate) refs: Refs,
    pub(crate) leases: Leases,
    pub(crate) flights: Flights,
    lookups: Semaphore,
    pub(crate) blob_locks: KeyedLocks,
    pub(crate) layer_locks: KeyedLocks,
    pub(crate) unpacked: Unpacked,
    /// One import at a time: two of one archive would do the work twice.
    imports: Arc<tokio::sync::Mutex<()>>,
}

impl ImageStore {
    /// Opens or creates the store at `root` and sweeps what a crash left.
    /// Blocking; call it once at start.
    pub fn open(root: &Path) -> Result<Self> {
        Self::open_with(root, Limits::default())
    }

    pub fn open_with(root: &Path, limits: Limits) -> Result<Self> {
        let layout = Layout::open(root, limits)?;
        let refs = Refs::load(&layout)?;
        let inner = Inner {
            layout,
            refs,
            leases: Leases::default(),
            flights: Flights::default(),
            lookups: Semaphore::new(LOOKUPS_MAX),
            blob_locks: KeyedLocks::default(),
            layer_locks: KeyedLocks::default(),
            unpacked: Unpacked::default(),
            imports: Arc::default(),
        };
        Ok(Self { inner: Arc::new(inner) })
    }

    /// The image if all of it is on this node.
    pub async fn resolve_local(&self, reference: &Reference) -> Result<Option<Image>> {
        self.inner.local(reference).await
    }

    /// The digest that a pull of `reference` would get now. An image that was loaded from an archive
    /// answers by what is in this store, and a pinned name by itself, without asking a registry.
    /// `reference` with this digest (`name:tag@sha256:…`) then means the same content on every node,
    /// and [`Self::ensure`] asks nobody where that content is.
    pub async fn resolve(
        &self,
        reference: &Reference,
        options: &RegistryOptions,
        auth: Option<Auth>,
    ) -> Result<Digest> {
        pull::resolve(&self.inner, reference, options, auth).await
    }

    /// What an archive brought here under this name.
    #[must_use]
    pub fn loaded(&self, reference: &Reference) -> Option<Loaded> {
        self.inner.refs.loaded(reference)
    }

    /// The image, pulled first where the policy asks for it. Concurrent calls
    /// for one image share one pull and its outcome (with the options of the
    /// first); `progress` hears the latest state while it runs.
    pub async fn ensure(
        &self,
        reference: &Reference,
        policy: PullPolicy,
        options: &RegistryOptions,
        auth: Option<Auth>,
        progress: Option<watch::Sender<Progress>>,
    ) -> Result<Image> {
        if policy != PullPolicy::Always {
            // Never closed. It is given back before any registry is asked.
            let place = self.inner.lookups.acquire().await;
            let here = self.inner.local(reference).await;
            drop(place);
            match here {
                Ok(Some(image)) => return Ok(image),
                Ok(None) => {}
                Err(error @ Error::Corrupt { .. }) if policy == PullPolicy::Missing => {
                    tracing::warn!(image = %reference, %error, "image is pulled again");
                }
                Err(error) => return Err(error),
            }
        }
        if policy == PullPolicy::Never {
            return Err(Error::NotFound { reference: reference.to_string() });
        }
        let key = flight::Key { reference: reference.clone(), auth };
        flight::pull(&self.inner, key, options, progress).await
    }

    /// Reads an archive of Docker, Podman, BuildKit, Bazel or skopeo, packed or not, or the folder of an
    /// unpacked one; all of it or none.
    pub async fn import(&self, path: &Path) -> Result<Vec<Imported>> {
        let path = path.to_path_buf();
        let origin = blocking("opening the archive", move || {
            let file = File::open(&path).at("opening", &path)?;
            let kind = file.metadata().at("inspecting", &path)?.file_type();
            Ok(match (kind.is_dir(), kind.is_file()) {
                (true, _) => Origin::Folder(path),
                (_, true) => Origin::File(file),
                // A pipe, for one.
                _ => Origin::stream(file),
            })
        });
        self.import_origin(origin.await?).await
    }

    /// As [`Self::import`], from a stream.
    pub async fn import_from<R: Read + Send + 'static>(&self, reader: R) -> Result<Vec<Imported>> {
        self.import_origin(Origin::stream(reader)).await
    }

    async fn import_origin(&self, origin: Origin) -> Result<Vec<Imported>> {
        let alone = Arc::clone(&self.inner.imports).lock_owned().await;
        let store = Arc::clone(&self.inner);
        let stop = StopOnDrop::default();
        let cancel = Arc::clone(&stop.0);
        blocking("importing", move || {
            let _alone = alone;
            import::images(&store, origin, &cancel)
        })
        .await
    }

    pub async fn list(&self) -> Result<Vec<Summary>> {
        self.blocking("listing", Inner::summaries).await
    }

    /// Gives the image under `source` one more name.
    pub async fn tag(&self, source: &Reference, name: &Reference) -> Result<()> {
        let (source, name) = (source.clone(), name.clone());
        self.blocking("naming the image", move |store| {
            match store.refs.tag(&store.layout, &source, &name)? {
                true => Ok(()),
                false => Err(Error::NotFound { reference: source.to_string() }),
            }
        })
        .await
    }

    /// Takes the name away; the content goes when room is made. `false` when there was no such name.
    pub async fn remove(&self, reference: &Reference) -> Result<bool> {
        let reference = reference.clone();
        self.blocking("removing", move |store| {
            let removed = store.refs.remove(&store.layout, |name, _| *name == reference)?;
            Ok(removed > 0)
        })
        .await
    }

    /// Removes names unused for `older_than`, then all content that no name, no live [`Image`], no
    /// pull and nothing in `keep` needs.
    pub async fn prune(&self, keep: Keep, older_than: Duration) -> Result<Freed> {
        self.blocking("pruning", move |store| gc::prune(store, &keep, older_than)).await
    }

    /// Removes names that are none to people, as they end in a digest: what was pulled for a service, and
    /// what had its name taken by a newer archive. Then all content as [`Self::prune`] does.
    pub async fn prune_untagged(&self, keep: Keep) -> Result<Freed> {
        self.blocking("pruning", move |store| gc::prune_untagged(store, &keep)).await
    }

    /// Removes the longest-unused images until so many bytes are free, or none is left that nobody
    /// needs.
    pub async fn make_room(&self, keep: Keep, free: u64) -> Result<Freed> {
        self.blocking("making room", move |store| gc::make_room(store, &keep, free)).await
    }

    /// What the disk has.
    pub async fn space(&self) -> Result<Space> {
        self.blocking("inspecting the disk", |store| store.layout.space()).await
    }

    async fn blocking<T: Send + 'static>(
        &self,
        action: &'static str,
        work: impl FnOnce(&Inner) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let store = Arc::clone(&self.inner);
        blocking(action, move || work(&store)).await
    }
}

/// Tells a blocking thread that nobody waits for it any more.
#[derive(Default)]
pub(crate) struct StopOnDrop(pub(crate) Arc<AtomicBool>);

impl Drop for StopOnDrop {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// One holder per digest at a time.
#[derive(Debug, Default)]
pub(crate) struct KeyedLocks(Mutex<HashMap<Digest, Weak<tokio::sync::Mutex<()>>>>);

impl KeyedLocks {
    pub(crate) async fn lock(&self, key: &Digest) -> OwnedMutexGuard<()> {
        let lock = {
            // Weak entries stay valid whatever panicked elsewhere.
            let mut locks = lock(&self.0);
            match locks.get(key).and_then(Weak::upgrade) {
                Some(lock) => lock,
                None => {
                    locks.retain(|_, lock| lock.strong_count() > 0);
                    let lock = Arc::new(tokio::sync::Mutex::new(()));
                    locks.insert(key.clone(), Arc::downgrade(&lock));
                    lock
                }
            }
        };
        lock.lock_owned().await
    }
}

pub(crate) async fn blocking<T, F>(action: &'static str, work: F) -> Result<T>
where
    T: Send + 'static,
    F: FnOnce() -> Result<T> + Send + 'static,
{
    match tokio::task::spawn_blocking(work).await {
        Ok(result) => result,
        Err(_) => Err(Error::Interrupted { action }),
    }
}
