//! Pulls an image from other workers or from its registry.
//!
//! *Flow:* the pull fetches the manifest (resolving an index to this node's platform), then the configuration. It then
//! downloads and unpacks the missing layers, a few at a time, and saves the reference last. If the reference pins a
//! digest, each of these is requested from [other workers](crate::peers) first, and the registry is contacted only for
//! the rest.
//!
//! *Guarantees:* every document and blob matches the digest by which it was requested. If a pull fails or is cancelled,
//! the next pull reuses its unpacked layers and resumes its partial downloads.

use std::collections::HashSet;
use std::path::PathBuf;
use std::sync::Arc;

use futures::stream::{StreamExt, TryStreamExt};
use tokio::runtime::Handle;
use tokio::sync::{OnceCell, watch};

use crate::config::ConfigDocument;
use crate::digest::Digest;
use crate::error::{ImageError, IoContext, Result};
use crate::image::Image;
use crate::import::archive_file::FileSection;
use crate::manifest::{
    Descriptor, ImageManifest, MAX_INDEX_DEPTH, ManifestOrIndex, layers_with_diff_ids,
};
use crate::peers::PeerRequest;
use crate::platform::Platform;
use crate::reference::ImageReference;
use crate::registry::RegistryClient;
use crate::registry::options::{RegistryCredentials, RegistryOptions};
use crate::registry::repository::RemoteRepository;
use crate::store::layers::StagedLayer;
use crate::store::layout::read_bounded;
use crate::store::lease::Lease;
use crate::store::refs::RefTarget;
use crate::store::{CancelOnDrop, StoreInner, run_blocking};
use crate::unpack::{self, implicit_dirs};

mod download;
mod from_peers;
pub mod options;
pub(crate) mod single_flight;

use from_peers::{PeerSources, PeerTimeouts};
use options::{PullPhase, PullProgress};

const MAX_PARALLEL_LAYERS: usize = 16;

/// Resolves a reference to its current digest. For a multi-platform image this is the digest of the index, so that
/// nodes of every platform can pull by it.
pub(crate) async fn resolve_digest(
    store: &StoreInner,
    reference: &ImageReference,
    options: &RegistryOptions,
    auth: Option<RegistryCredentials>,
) -> Result<Digest> {
    let known_digest = reference.digest().cloned();
    let known_digest = known_digest.or_else(|| Some(store.refs.loaded_image(reference)?.digest));
    if let Some(digest) = known_digest {
        return Ok(digest);
    }
    Ok(open_repository(store, reference, options, auth).await?.resolve().await?.digest)
}

pub(crate) async fn open_repository(
    store: &StoreInner,
    reference: &ImageReference,
    options: &RegistryOptions,
    auth: Option<RegistryCredentials>,
) -> Result<RemoteRepository> {
    let client =
        RegistryClient::connect(reference, options, auth, &store.pulls.rate_limits).await?;
    Ok(RemoteRepository { client, max_document_bytes: store.layout.limits.max_document_bytes })
}

/// The state of one pull. Dropping the future of `run` cancels the pull.
pub(crate) struct ImagePull {
    store: Arc<StoreInner>,
    reference: ImageReference,
    options: RegistryOptions,
    auth: Option<RegistryCredentials>,
    /// Connected on first use, because other workers may have everything.
    registry: OnceCell<RegistryClient>,
    peers: PeerSources,
    /// Protects the content of this pull from garbage collection.
    lease: Arc<Lease>,
    progress: watch::Sender<PullProgress>,
}

/// The manifest for this node's platform, and the index that listed it.
struct ResolvedManifest {
    manifest: ImageManifest,
    digest: Digest,
    bytes: Vec<u8>,
    index: Option<(Digest, Vec<u8>)>,
}

impl ImagePull {
    pub(crate) async fn run(
        store: Arc<StoreInner>,
        reference: ImageReference,
        options: RegistryOptions,
        auth: Option<RegistryCredentials>,
        progress: watch::Sender<PullProgress>,
    ) -> Result<Image> {
        let mut pull = Self {
            lease: Arc::new(store.leases.new_lease()),
            peers: PeerSources::new(&store, &reference, PeerTimeouts::SHORT),
            registry: OnceCell::new(),
            store,
            reference,
            options,
            auth,
            progress,
        };
        let result = pull.pull_image().await;
        if result.is_ok() || !pull.peers.has_slow_peers() {
            return result;
        }
        // The registry has failed too, so retry with longer timeouts for the slow workers.
        pull.peers = PeerSources::new(&pull.store, &pull.reference, PeerTimeouts::LONG);
        pull.pull_image().await
    }

    async fn registry(&self) -> Result<&RegistryClient> {
        let rate_limits = &self.store.pulls.rate_limits;
        let connect = || {
            RegistryClient::connect(&self.reference, &self.options, self.auth.clone(), rate_limits)
        };
        self.registry.get_or_try_init(connect).await
    }

    async fn pull_image(&self) -> Result<Image> {
        let ResolvedManifest { manifest, digest, bytes, index } = self.resolve_manifest().await?;
        self.lease.add(&digest);
        self.progress.send_modify(|p| {
            *p = PullProgress { phase: PullPhase::Pulling, ..PullProgress::default() };
            p.layers_total = u32::try_from(manifest.layers.len()).unwrap_or(u32::MAX);
            let sizes = manifest.layers.iter().chain([&manifest.config]).map(|d| d.size);
            p.bytes_total = sizes.fold(0, u64::saturating_add);
        });
        let name = self.reference.to_string();
        let config_bytes = self.fetch_config(&manifest.config).await?;
        let config = ConfigDocument::parse(&config_bytes, &name)?;
        config.check_platform(&Platform::host(), &name)?;
        let layers =
            layers_with_diff_ids(&manifest, &config, &name, self.store.layout.limits.max_layers)?;
        let diff_ids: Vec<Digest> = layers.iter().map(|(_, id)| id.clone()).collect();
        let mut pending = PendingLayers::new(&self.store, &self.lease);
        self.fetch_layers(layers, &mut pending).await?;
        let mut documents = vec![(digest.clone(), bytes), (manifest.config.digest, config_bytes)];
        let index_digest = index.as_ref().map(|(digest, _)| digest.clone());
        index_digest.iter().for_each(|digest| self.lease.add(digest));
        documents.extend(index);
        let target = RefTarget { manifest: digest, index_digest, from_archive: false };
        self.commit_image(pending, documents, target, diff_ids).await?;
        self.progress.send_modify(|p| p.phase = PullPhase::Done);
        let reference = &self.reference;
        tracing::info!(image = %reference, "image pulled");
        self.store
            .lookup_local(reference)
            .await?
            .ok_or_else(|| ImageError::NotInStore { reference: reference.to_string() })
    }

    /// Fetches the manifest for this node's platform.
    async fn resolve_manifest(&self) -> Result<ResolvedManifest> {
        let image = self.reference.to_string();
        let pinned = self.reference.digest();
        let bytes = self.fetch_document(pinned).await?;
        let root = (Digest::sha256(&bytes), bytes);
        let (mut digest, mut bytes) = root.clone();
        for _ in 0..MAX_INDEX_DEPTH {
            match ManifestOrIndex::parse(&bytes, &image)? {
                ManifestOrIndex::Manifest(manifest) => {
                    let index = Some(root).filter(|(root_digest, _)| *root_digest != digest);
                    return Ok(ResolvedManifest { manifest, digest, bytes, index });
                }
                ManifestOrIndex::Index(index) => {
                    let selected = index.select_platform(&Platform::host(), &image, |_| true)?;
                    bytes = self.fetch_document(Some(&selected.digest)).await?;
                    // The index may use SHA-512, but references are pinned with SHA-256.
                    digest = Digest::sha256(&bytes);
                }
            }
        }
        Err(ImageError::malformed(image, "its indexes point to further ones without end"))
    }

    /// Fetches a manifest or index. If `expected` is given, fetches by that digest and verifies it.
    async fn fetch_document(&self, expected: Option<&Digest>) -> Result<Vec<u8>> {
        let limit = self.store.layout.limits.max_document_bytes;
        if let Some(digest) = expected.filter(|_| self.reference.digest().is_some()) {
            self.lease.add(digest);
            if let Ok(Some(bytes)) = self.store.layout.read_blob(digest) {
                return Ok(bytes);
            }
            if let Some(bytes) = self.peers.fetch_document(digest, limit).await {
                return Ok(bytes);
            }
        }
        let bytes = self.registry().await?.fetch_manifest(expected, limit).await?;
        match expected {
            Some(expected) if expected.hash_with_same_algorithm(&bytes) != *expected => {
                Err(ImageError::DigestMismatch {
                    subject: format!("the manifest of `{}`", self.reference),
                    expected: expected.to_string(),
                    actual: expected.hash_with_same_algorithm(&bytes).to_string(),
                })
            }
            _ => Ok(bytes),
        }
    }

    async fn fetch_config(&self, descriptor: &Descriptor) -> Result<Vec<u8>> {
        let limit = self.store.layout.limits.max_document_bytes;
        if descriptor.size > limit {
            let subject = format!("the configuration of `{}`", self.reference);
            return Err(ImageError::TooLarge { subject, limit, unit: "bytes" });
        }
        self.lease.add(&descriptor.digest);
        let _guard = self.store.blob_locks.lock(&descriptor.digest).await;
        // A corrupt local copy is downloaded again.
        let bytes = match self.store.layout.read_blob(&descriptor.digest) {
            Ok(Some(bytes)) => Some(bytes),
            _ => self.peers.fetch_document(&descriptor.digest, limit).await,
        };
        if let Some(bytes) = bytes {
            self.add_bytes_done(descriptor.size);
            return Ok(bytes);
        }
        let path = self.download(descriptor).await?;
        run_blocking("reading the configuration", move || {
            let bytes = read_bounded(&path, limit)?;
            std::fs::remove_file(&path).io_context("removing", &path)?;
            Ok(bytes)
        })
        .await
    }

    /// Fetches the missing layers. A layer that occurs several times is fetched once.
    async fn fetch_layers(
        &self,
        layers: Vec<(Descriptor, Digest)>,
        pending: &mut PendingLayers,
    ) -> Result<()> {
        let mut seen = HashSet::new();
        let (unique, duplicates): (Vec<_>, Vec<_>) =
            layers.into_iter().partition(|(_, diff_id)| seen.insert(diff_id.clone()));
        for (blob, _) in duplicates {
            self.mark_layer_done(Some(blob.size));
        }
        let diff_ids = unique.iter().map(|(_, diff_id)| diff_id);
        let missing = diff_ids.filter(|diff_id| !self.store.layout.has_layer(diff_id));
        self.peers.request_offers(missing.cloned().collect()).await;
        let mut fetches = futures::stream::iter(unique)
            .map(|(blob, diff_id)| async move { self.fetch_layer(&blob, &diff_id).await })
            .buffer_unordered(self.options.parallel_layers.clamp(1, MAX_PARALLEL_LAYERS));
        while let Some(staged) = fetches.try_next().await? {
            pending.staged.extend(staged);
        }
        Ok(())
    }

    /// Downloads and unpacks one layer. Returns `None` if the layer is already in the store.
    async fn fetch_layer(
        &self,
        blob: &Descriptor,
        diff_id: &Digest,
    ) -> Result<Option<Arc<StagedLayer>>> {
        self.lease.add(diff_id);
        let _guard = self.store.layer_locks.lock(diff_id).await;
        if self.store.layout.has_layer(diff_id) {
            self.mark_layer_done(Some(blob.size));
            return Ok(None);
        }
        if let Some(staged) = self.store.staged_layers.get(diff_id) {
            self.mark_layer_done(Some(blob.size));
            return Ok(Some(staged));
        }
        let staged = match self.fetch_layer_from_peers(blob, diff_id).await? {
            Some(staged) => staged,
            None => {
                self.progress.send_modify(|p| p.peer = None);
                self.stage_download(self.download(blob).await?, blob, diff_id).await?
            }
        };
        self.mark_layer_done(None);
        Ok(Some(staged))
    }

    /// Tries each worker that has offered the layer. Returns `None` if none delivers the right content.
    async fn fetch_layer_from_peers(
        &self,
        blob: &Descriptor,
        diff_id: &Digest,
    ) -> Result<Option<Arc<StagedLayer>>> {
        for peer in self.peers.holders(diff_id) {
            self.progress.send_modify(|p| p.peer = Some(peer.name().to_owned()));
            let scratch = self.store.layout.create_scratch()?;
            let path = scratch.path().join("layer");
            // The packed size may differ from the size in the manifest, on which the total is based.
            let mut reported = 0;
            let report = |received: u64| {
                let done = received.min(blob.size);
                self.add_bytes_done(done - std::mem::replace(&mut reported, done));
            };
            // The worker may have compressed the layer less well than the manifest's author did.
            let limit = blob.size.saturating_mul(4).saturating_add(16 << 20);
            let content =
                self.peers.open_content(&*peer, PeerRequest::Layer(diff_id.clone()), limit).await;
            let failure = match from_peers::download_layer(content, &path, report).await? {
                Err(error) => error.to_string(),
                Ok(()) => match self.stage_download(path, blob, diff_id).await {
                    Ok(staged) => {
                        self.add_bytes_done(blob.size - reported);
                        return Ok(Some(staged));
                    }
                    Err(error) if error.is_disk_full() => return Err(error),
                    Err(error) => error.to_string(),
                },
            };
            self.progress.send_modify(|p| p.bytes_done = p.bytes_done.saturating_sub(reported));
            tracing::warn!(peer = peer.name(), layer = %diff_id, error = failure, "failed to fetch a layer from a worker");
        }
        Ok(None)
    }

    /// Unpacks and verifies a downloaded layer, and removes its file.
    async fn stage_download(
        &self,
        path: PathBuf,
        blob: &Descriptor,
        diff_id: &Digest,
    ) -> Result<Arc<StagedLayer>> {
        let store = Arc::clone(&self.store);
        let (name, diff_id) = (format!("layer {}", blob.digest), diff_id.clone());
        let cancel_guard = CancelOnDrop::default();
        let cancel = Arc::clone(&cancel_guard.0);
        run_blocking("unpacking", move || {
            let reader = FileSection::open(&path)?;
            let staged = store.stage_layer(unpack::LayerInput { reader, name, diff_id }, cancel);
            // Keep the download only after a transient error such as a full disk, so that a retry can reuse it.
            if staged.as_ref().err().is_none_or(ImageError::is_permanent) {
                std::fs::remove_file(&path).io_context("removing", &path)?;
            }
            staged
        })
        .await
    }

    async fn download(&self, descriptor: &Descriptor) -> Result<PathBuf> {
        let report_bytes = |bytes: i64| {
            self.progress.send_modify(|p| p.bytes_done = p.bytes_done.saturating_add_signed(bytes));
        };
        download::download_blob(
            &self.store.layout,
            self.registry().await?,
            descriptor,
            &report_bytes,
        )
        .await
    }

    fn add_bytes_done(&self, bytes: u64) {
        self.progress.send_modify(|p| p.bytes_done = p.bytes_done.saturating_add(bytes));
    }

    /// Reports one more finished layer. `skipped_bytes` is its size if no download was needed.
    fn mark_layer_done(&self, skipped_bytes: Option<u64>) {
        self.add_bytes_done(skipped_bytes.unwrap_or_default());
        self.progress.send_modify(|p| p.layers_done += 1);
    }

    /// Commits the layers and documents, then saves the image's reference.
    async fn commit_image(
        &self,
        mut pending: PendingLayers,
        documents: Vec<(Digest, Vec<u8>)>,
        target: RefTarget,
        diff_ids: Vec<Digest>,
    ) -> Result<()> {
        let store = Arc::clone(&self.store);
        let reference = self.reference.clone();
        run_blocking("committing the image", move || {
            let staged = std::mem::take(&mut pending.staged);
            store.commit(&staged, documents.iter().map(|(digest, bytes)| (digest, bytes)))?;
            implicit_dirs::inherit_attributes(&store.layout, &diff_ids)?;
            store.refs.insert(&store.layout, [(&reference, target)])
        })
        .await
    }
}

/// The staged layers of a pull: unpacked, but not yet moved to their final paths. Dropping this value commits them, so
/// they are kept even if the pull fails or is cancelled.
struct PendingLayers {
    store: Arc<StoreInner>,
    lease: Arc<Lease>,
    staged: Vec<Arc<StagedLayer>>,
}

impl PendingLayers {
    fn new(store: &Arc<StoreInner>, lease: &Arc<Lease>) -> Self {
        Self { store: Arc::clone(store), lease: Arc::clone(lease), staged: Vec::new() }
    }
}

impl Drop for PendingLayers {
    fn drop(&mut self) {
        let staged = std::mem::take(&mut self.staged);
        let Ok(runtime) = Handle::try_current() else { return };
        if staged.is_empty() {
            return;
        }
        let (store, lease) = (Arc::clone(&self.store), Arc::clone(&self.lease));
        // The commit runs detached. The next pull either finds the layers or downloads them again.
        drop(runtime.spawn_blocking(move || {
            if let Err(error) = store.commit(&staged, []) {
                tracing::debug!(%error, "failed to commit the layers of an unfinished pull");
            }
            drop(lease);
        }));
    }
}
