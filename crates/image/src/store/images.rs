//! Assembles stored images from their manifest, configuration and layers.

use std::sync::Arc;

use crate::config::ConfigDocument;
use crate::digest::Digest;
use crate::error::{ImageError, Result};
use crate::image::{Image, ImageSummary};
use crate::import::archive_file::FileSection;
use crate::manifest::{Descriptor, ManifestOrIndex, layers_with_diff_ids};
use crate::reference::ImageReference;
use crate::store::layers::StagedLayer;
use crate::store::lease::Lease;
use crate::store::{CancelOnDrop, StoreInner, run_blocking};
use crate::unpack::{self, implicit_dirs};

/// The parsed manifest and configuration of a stored image.
pub(crate) struct ImageDocuments {
    pub(crate) config_digest: Digest,
    pub(crate) config: ConfigDocument,
    /// Blob descriptor and diff ID of each layer, lowest first.
    pub(crate) layers: Vec<(Descriptor, Digest)>,
}

impl StoreInner {
    /// Looks up an image in the store, unpacking any layer that is present only as a blob.
    pub(crate) async fn lookup_local(
        self: &Arc<Self>,
        reference: &ImageReference,
    ) -> Result<Option<Image>> {
        let store = Arc::clone(self);
        let name = reference.clone();
        let found = run_blocking("looking up the image", move || {
            let referenced = store.refs.lookup(&store.layout, &name);
            let Some(manifest_digest) = referenced.or_else(|| store.find_unreferenced(&name))
            else {
                return Ok(None);
            };
            let lease = store.leases.new_lease();
            lease.add(&manifest_digest);
            let documents = store.read_manifest_and_config(&manifest_digest, Some(&lease))?;
            let missing_layers: Vec<_> = match &documents {
                Some(documents) => documents
                    .layers
                    .iter()
                    .filter(|(_, diff_id)| !store.layout.has_layer(diff_id))
                    .cloned()
                    .collect(),
                None => Vec::new(),
            };
            Ok(documents.map(|documents| (manifest_digest, documents, lease, missing_layers)))
        });
        let Some((manifest_digest, documents, lease, missing_layers)) = found.await? else {
            return Ok(None);
        };
        // A missing layer can be restored only from its compressed blob, which only earlier releases stored. Without
        // the blob, the image counts as absent.
        if missing_layers.iter().any(|(blob, _)| !self.layout.blob_path(&blob.digest).exists()) {
            return Ok(None);
        }
        let mut staged = Vec::new();
        for (blob, diff_id) in &missing_layers {
            staged.push(self.unpack_legacy_blob(&blob.digest, diff_id).await?);
        }
        let store = Arc::clone(self);
        let reference = reference.clone();
        let image = run_blocking("assembling the image", move || {
            if !staged.is_empty() {
                store.commit(&staged, [])?;
                implicit_dirs::inherit_attributes(&store.layout, &documents.diff_ids())?;
            }
            store.assemble_image(reference, manifest_digest, documents, lease)
        });
        image.await.map(Some)
    }

    /// Finds an image by digest although no reference points to it. Earlier versions dropped an image's reference when
    /// another image took over its tag.
    fn find_unreferenced(&self, reference: &ImageReference) -> Option<Digest> {
        let digest = reference.digest()?;
        matches!(self.read_manifest_and_config(digest, None), Ok(Some(_))).then(|| digest.clone())
    }

    /// Reads and verifies an image's manifest and configuration. Returns `None` if either is missing. Adds the digests
    /// of the configuration and the layers to `lease`, which protects them from garbage collection.
    pub(crate) fn read_manifest_and_config(
        &self,
        manifest: &Digest,
        lease: Option<&Lease>,
    ) -> Result<Option<ImageDocuments>> {
        let Some(bytes) = self.layout.read_blob(manifest)? else {
            return Ok(None);
        };
        let name = manifest.to_string();
        let ManifestOrIndex::Manifest(manifest) = ManifestOrIndex::parse(&bytes, &name)? else {
            return Ok(None);
        };
        if let Some(lease) = lease {
            lease.add(&manifest.config.digest);
        }
        let Some(config_bytes) = self.layout.read_blob(&manifest.config.digest)? else {
            return Ok(None);
        };
        let config = ConfigDocument::parse(&config_bytes, &name)?;
        let layers =
            layers_with_diff_ids(&manifest, &config, &name, self.layout.limits.max_layers)?;
        if let Some(lease) = lease {
            for (blob, diff_id) in &layers {
                lease.add(&blob.digest);
                lease.add(diff_id);
            }
        }
        Ok(Some(ImageDocuments { config_digest: manifest.config.digest, config, layers }))
    }

    fn assemble_image(
        &self,
        reference: ImageReference,
        manifest_digest: Digest,
        documents: ImageDocuments,
        lease: Lease,
    ) -> Result<Image> {
        let diff_ids = documents.diff_ids();
        Ok(Image {
            reference,
            manifest_digest,
            layers: diff_ids.iter().map(|id| self.layout.layer_fs_dir(id)).collect(),
            unpacked_bytes: self.unpacked_bytes(&diff_ids)?,
            diff_ids,
            config: documents.config.into_config(),
            _lease: Some(Arc::new(lease)),
        })
    }

    fn unpacked_bytes(&self, diff_ids: &[Digest]) -> Result<u64> {
        let mut total: u64 = 0;
        for diff_id in diff_ids {
            total = total.saturating_add(self.layout.layer_record(diff_id)?.unpacked_bytes);
        }
        Ok(total)
    }

    pub(super) fn summaries(&self) -> Result<Vec<ImageSummary>> {
        let mut summaries = Vec::new();
        for (reference, entry) in self.refs.all() {
            // One unreadable image must not fail the whole listing.
            let documents =
                self.read_manifest_and_config(&entry.manifest, None).unwrap_or_else(|error| {
                    tracing::warn!(image = %reference, %error, "failed to read the image");
                    None
                });
            let diff_ids = documents.map(|d| d.diff_ids()).unwrap_or_default();
            summaries.push(ImageSummary {
                reference,
                last_used: entry.last_used(),
                manifest_digest: entry.manifest,
                // List the image even if one of its layers is missing.
                unpacked_bytes: self.unpacked_bytes(&diff_ids).unwrap_or_default(),
                diff_ids,
            });
        }
        Ok(summaries)
    }

    /// Unpacks a layer from a blob that an earlier version kept.
    async fn unpack_legacy_blob(
        self: &Arc<Self>,
        blob_digest: &Digest,
        diff_id: &Digest,
    ) -> Result<Arc<StagedLayer>> {
        let guard = self.layer_locks.lock(diff_id).await;
        let store = Arc::clone(self);
        let (path, blob, diff_id) =
            (self.layout.blob_path(blob_digest), blob_digest.clone(), diff_id.clone());
        let cancel_guard = CancelOnDrop::default();
        let cancel = Arc::clone(&cancel_guard.0);
        run_blocking("unpacking", move || {
            let _guard = guard;
            if let Some(staged) = store.staged_layers.get(&diff_id) {
                return Ok(staged);
            }
            let reader = FileSection::open(&path)?;
            let layer = unpack::LayerInput { reader, name: format!("layer {blob}"), diff_id };
            store.stage_layer(layer, cancel).map_err(|error| {
                if error.is_permanent() {
                    // The blob was valid when it was stored, so it has been corrupted since.
                    ImageError::Corrupt { path, source: Some(Arc::new(error)) }
                } else {
                    error
                }
            })
        })
        .await
    }
}

impl ImageDocuments {
    pub(crate) fn diff_ids(&self) -> Vec<Digest> {
        self.layers.iter().map(|(_, id)| id.clone()).collect()
    }
}
