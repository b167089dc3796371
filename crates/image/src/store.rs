//! The public API of the image store.
//!
//! Methods are asynchronous and run their file I/O on blocking threads. Dropping a method's future cancels the
//! operation, and incomplete content never appears at a final path.

use std::collections::HashMap;
use std::fs::File;
use std::io::Read;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::Duration;

use cluster_daemon::lock;
use tokio::sync::{OwnedMutexGuard, Semaphore, watch};

use crate::digest::Digest;
use crate::error::{ImageError, IoContext, Result};
use crate::image::{
    Image, ImageSummary, ImportedImage, KeepSet, LoadedImage, PruneStats, StoreCapacity,
};
use crate::import::ArchiveKind;
use crate::import::members::ImportSource;
use crate::limits::ImageLimits;
use crate::peers::{self, PeerConnection, PeerFinder};
use crate::pull::options::{PullPolicy, PullProgress};
use crate::pull::single_flight::{self, ActivePulls};
use crate::reference::ImageReference;
use crate::registry::options::{RegistryCredentials, RegistryOptions};
use crate::{import, pull};

mod export;
mod gc;
pub(crate) mod images;
pub(crate) mod layers;
pub(crate) mod layout;
pub(crate) mod lease;
pub(crate) mod refs;

pub use export::ExportDir;
use layers::StagedLayerIndex;
use layout::StoreLayout;
use lease::LeaseTable;
use refs::RefStore;

/// Maximum number of concurrent local lookups. More would only contend for the disk.
const MAX_CONCURRENT_LOOKUPS: usize = 32;

/// A handle to a directory of images. Clones share the same store. Only one process may open the directory.
#[derive(Debug, Clone)]
pub struct ImageStore {
    inner: Arc<StoreInner>,
}

#[derive(Debug)]
pub(crate) struct StoreInner {
    pub(crate) layout: StoreLayout,
    pub(crate) refs: RefStore,
    /// Digests that are being fetched or used, and that garbage collection must skip.
    pub(crate) leases: LeaseTable,
    pub(crate) pulls: ActivePulls,
    lookup_permits: Semaphore,
    pub(crate) blob_locks: KeyedLocks,
    pub(crate) layer_locks: KeyedLocks,
    pub(crate) staged_layers: StagedLayerIndex,
    pub(crate) peer_finder: OnceLock<Arc<dyn PeerFinder>>,
    /// Limits the layers that are being sent to other workers.
    pub(crate) upload_permits: Semaphore,
    /// Serializes imports, because concurrent imports of the same archive would duplicate the work.
    import_lock: Arc<tokio::sync::Mutex<()>>,
}

impl ImageStore {
    /// Opens or creates the store at `root` and removes the leftovers of a crash. Blocking; call it once at start-up.
    pub fn open(root: &Path) -> Result<Self> {
        Self::open_with_limits(root, ImageLimits::default())
    }

    pub fn open_with_limits(root: &Path, limits: ImageLimits) -> Result<Self> {
        let layout = StoreLayout::open(root, limits)?;
        let refs = RefStore::load(&layout)?;
        let inner = StoreInner {
            layout,
            refs,
            leases: LeaseTable::default(),
            pulls: ActivePulls::default(),
            lookup_permits: Semaphore::new(MAX_CONCURRENT_LOOKUPS),
            blob_locks: KeyedLocks::default(),
            layer_locks: KeyedLocks::default(),
            staged_layers: StagedLayerIndex::default(),
            peer_finder: OnceLock::new(),
            upload_permits: Semaphore::new(peers::MAX_CONCURRENT_UPLOADS),
            import_lock: Arc::default(),
        };
        Ok(Self { inner: Arc::new(inner) })
    }

    /// Makes pulls of pinned images ask other workers before the registry. Only the first call has an effect.
    pub fn set_peer_finder(&self, finder: Arc<dyn PeerFinder>) {
        let _ = self.inner.peer_finder.set(finder);
    }

    /// Responds to another worker, whose connection began with `request_line`.
    pub async fn serve_peer(
        &self,
        request_line: &str,
        connection: &mut dyn PeerConnection,
    ) -> std::io::Result<()> {
        peers::serve(&self.inner, request_line, connection).await
    }

    /// Returns whether other workers can fetch the layer from this store.
    #[must_use]
    pub fn can_serve_layer(&self, diff_id: &Digest) -> bool {
        self.inner.layout.has_packed_layer(diff_id)
    }

    /// Returns the image if it is completely present on this node.
    pub async fn find_local(&self, reference: &ImageReference) -> Result<Option<Image>> {
        self.inner.lookup_local(reference).await
    }

    /// Returns the digest that a pull of `reference` would fetch now. A pinned reference, or one that was loaded from
    /// an archive, is resolved locally without contacting a registry.
    ///
    /// Once pinned to this digest (`name:tag@sha256:…`), the reference identifies the same content on every node, and
    /// [`Self::ensure_image`] needs no registry on a node that has the content.
    pub async fn resolve_digest(
        &self,
        reference: &ImageReference,
        options: &RegistryOptions,
        auth: Option<RegistryCredentials>,
    ) -> Result<Digest> {
        pull::resolve_digest(&self.inner, reference, options, auth).await
    }

    /// Connects to the image's registry, for questions that need no pull.
    pub async fn open_repository(
        &self,
        reference: &ImageReference,
        options: &RegistryOptions,
        auth: Option<RegistryCredentials>,
    ) -> Result<crate::RemoteRepository> {
        pull::open_repository(&self.inner, reference, options, auth).await
    }

    /// Returns the digest and load time if the image with this reference was loaded from an archive.
    #[must_use]
    pub fn loaded_image(&self, reference: &ImageReference) -> Option<LoadedImage> {
        self.inner.refs.loaded_image(reference)
    }

    /// Returns the image, pulling it first if the policy requires that. Concurrent calls for the same image share one
    /// pull and its result, using the first caller's options. `progress` receives updates while the pull runs.
    pub async fn ensure_image(
        &self,
        reference: &ImageReference,
        policy: PullPolicy,
        options: &RegistryOptions,
        auth: Option<RegistryCredentials>,
        progress: Option<watch::Sender<PullProgress>>,
    ) -> Result<Image> {
        if policy != PullPolicy::Always {
            // The semaphore is never closed. The permit is released before any registry request.
            let permit = self.inner.lookup_permits.acquire().await;
            let local = self.inner.lookup_local(reference).await;
            drop(permit);
            match local {
                Ok(Some(image)) => return Ok(image),
                Ok(None) => {}
                Err(error @ ImageError::Corrupt { .. }) if policy == PullPolicy::Missing => {
                    tracing::warn!(image = %reference, %error, "stored image is corrupt; pulling it again");
                }
                Err(error) => return Err(error),
            }
        }
        if policy == PullPolicy::Never {
            return Err(ImageError::NotInStore { reference: reference.to_string() });
        }
        let key = single_flight::PullKey { reference: reference.clone(), auth };
        single_flight::pull_or_join(&self.inner, key, options, progress).await
    }

    /// Imports an archive written by Docker, Podman, BuildKit, Bazel or skopeo. The archive may be compressed, or
    /// extracted to a directory. Either all of its images are imported or none.
    pub async fn import(&self, path: &Path) -> Result<Vec<ImportedImage>> {
        let path = path.to_path_buf();
        let source = run_blocking("opening the archive", move || {
            let file = File::open(&path).io_context("opening", &path)?;
            let file_type = file.metadata().io_context("inspecting", &path)?.file_type();
            Ok(match (file_type.is_dir(), file_type.is_file()) {
                (true, _) => ImportSource::Directory(path),
                (_, true) => ImportSource::File(file),
                // For example, a pipe.
                _ => ImportSource::from_reader(file),
            })
        });
        self.import_source(source.await?, ArchiveKind::Complete).await
    }

    /// Like [`Self::import`], but reads the archive from a stream.
    pub async fn import_from<R: Read + Send + 'static>(
        &self,
        reader: R,
        kind: ArchiveKind,
    ) -> Result<Vec<ImportedImage>> {
        self.import_source(ImportSource::from_reader(reader), kind).await
    }

    async fn import_source(
        &self,
        source: ImportSource,
        kind: ArchiveKind,
    ) -> Result<Vec<ImportedImage>> {
        let guard = Arc::clone(&self.inner.import_lock).lock_owned().await;
        let store = Arc::clone(&self.inner);
        let cancel_guard = CancelOnDrop::default();
        let cancel = Arc::clone(&cancel_guard.0);
        run_blocking("importing", move || {
            let _guard = guard;
            import::import_images(&store, source, kind, &cancel)
        })
        .await
    }

    pub async fn list(&self) -> Result<Vec<ImageSummary>> {
        self.with_inner_blocking("listing", StoreInner::summaries).await
    }

    /// Adds `new_name` as another reference to the image `source`.
    pub async fn tag(&self, source: &ImageReference, new_name: &ImageReference) -> Result<()> {
        let (source, new_name) = (source.clone(), new_name.clone());
        self.with_inner_blocking("tagging the image", move |store| {
            if store.refs.tag(&store.layout, &source, &new_name)? {
                Ok(())
            } else {
                Err(ImageError::NotInStore { reference: source.to_string() })
            }
        })
        .await
    }

    /// Removes a reference; garbage collection removes the content later. Returns `false` if the reference did not
    /// exist.
    pub async fn remove(&self, reference: &ImageReference) -> Result<bool> {
        let reference = reference.clone();
        self.with_inner_blocking("removing", move |store| {
            let removed = store.refs.remove(&store.layout, |name, _| *name == reference)?;
            Ok(removed > 0)
        })
        .await
    }

    /// Removes references that have been unused for `older_than`. Then removes all content that is not needed by a
    /// reference, a live [`Image`], a pull or `keep`.
    pub async fn prune(&self, keep: KeepSet, older_than: Duration) -> Result<PruneStats> {
        self.with_inner_blocking("pruning", move |store| gc::prune(store, &keep, older_than)).await
    }

    /// Removes references that end in a digest, which users regard as untagged: images pulled for a service, older built
    /// images, and images whose tag has moved to an image from a newer archive. Then removes unneeded content as
    /// [`Self::prune`] does.
    pub async fn prune_untagged(&self, keep: KeepSet) -> Result<PruneStats> {
        self.with_inner_blocking("pruning", move |store| gc::prune_untagged(store, &keep)).await
    }

    /// Like [`Self::prune`], but removes only built images.
    pub async fn prune_built(&self, keep: KeepSet, older_than: Duration) -> Result<PruneStats> {
        self.with_inner_blocking("pruning", move |store| gc::prune_built(store, &keep, older_than))
            .await
    }

    /// Returns whether the store has a built image.
    #[must_use]
    pub fn has_built_images(&self) -> bool {
        self.inner.refs.all().iter().any(|(name, _)| name.is_built())
    }

    /// Evicts the least recently used images until `min_free_bytes` are free or no unused image remains.
    pub async fn reclaim_space(&self, keep: KeepSet, min_free_bytes: u64) -> Result<PruneStats> {
        self.with_inner_blocking("reclaiming disk space", move |store| {
            gc::reclaim_space(store, &keep, min_free_bytes)
        })
        .await
    }

    /// Returns the size and free space of the store's file system.
    pub async fn capacity(&self) -> Result<StoreCapacity> {
        self.with_inner_blocking("inspecting the disk", |store| store.layout.capacity()).await
    }

    async fn with_inner_blocking<T: Send + 'static>(
        &self,
        action: &'static str,
        work: impl FnOnce(&StoreInner) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let store = Arc::clone(&self.inner);
        run_blocking(action, move || work(&store)).await
    }
}

/// Sets a cancellation flag when dropped, so that a blocking thread stops once its caller is gone.
#[derive(Default)]
pub(crate) struct CancelOnDrop(pub(crate) Arc<AtomicBool>);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// An asynchronous mutex for each digest.
#[derive(Debug, Default)]
pub(crate) struct KeyedLocks(Mutex<HashMap<Digest, Weak<tokio::sync::Mutex<()>>>>);

impl KeyedLocks {
    pub(crate) async fn lock(&self, key: &Digest) -> OwnedMutexGuard<()> {
        let mutex = {
            // Poisoning is harmless: the weak entries stay valid after a panic.
            let mut locks = lock(&self.0);
            match locks.get(key).and_then(Weak::upgrade) {
                Some(mutex) => mutex,
                None => {
                    locks.retain(|_, mutex| mutex.strong_count() > 0);
                    let mutex = Arc::new(tokio::sync::Mutex::new(()));
                    locks.insert(key.clone(), Arc::downgrade(&mutex));
                    mutex
                }
            }
        };
        mutex.lock_owned().await
    }
}

pub(crate) async fn run_blocking<T, F>(action: &'static str, work: F) -> Result<T>
where
    T: Send + 'static,
    F: FnOnce() -> Result<T> + Send + 'static,
{
    match tokio::task::spawn_blocking(work).await {
        Ok(result) => result,
        Err(_) => Err(ImageError::Interrupted { action }),
    }
}
