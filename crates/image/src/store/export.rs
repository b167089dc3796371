//! Copies an image to and from a plain directory, for backups.
//!
//! The directory has `documents/HEX` (the manifest, its index and the configuration) and `layers/DIFF_ID_HEX` (compressed
//! layers). The empty file `loaded` records that the image's tag came from an archive. Everything is verified on import.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::layout::{ScratchDir, read_bounded};
use super::lease::Lease;
use super::{CancelOnDrop, ImageStore, StoreInner};
use crate::digest::Digest;
use crate::error::{ImageError, IoContext, Result};
use crate::import::archive_file::FileSection;
use crate::pull::options::PullPolicy;
use crate::reference::ImageReference;
use crate::registry::options::RegistryOptions;
use crate::unpack::LayerInput;
use crate::unpack::stream::CancelFlag;

const DOCUMENTS_DIR: &str = "documents";
const LAYERS_DIR: &str = "layers";
const LOADED_MARKER: &str = "loaded";

/// A directory on the store's file system, which is deleted when this is dropped.
pub struct ExportDir(ScratchDir);

impl ExportDir {
    #[must_use]
    pub fn path(&self) -> &Path {
        self.0.path()
    }
}

impl ImageStore {
    pub async fn create_export_dir(&self) -> Result<ExportDir> {
        self.with_inner_blocking("creating a directory", |store| {
            store.layout.create_scratch().map(ExportDir)
        })
        .await
    }

    /// Returns whether the pinned image was loaded on this node from an archive, under any name.
    #[must_use]
    pub fn is_loaded(&self, pinned: &ImageReference) -> bool {
        let refs = self.inner.refs.all();
        pinned.digest().is_some_and(|digest| {
            refs.iter().any(|(_, entry)| entry.is_from_archive() && entry.matches_digest(digest))
        })
    }

    /// Exports a stored image with hard links, and returns the directory and the size of its files.
    pub async fn export(&self, pinned: &ImageReference) -> Result<(ExportDir, u64)> {
        let not_found = || ImageError::NotInStore { reference: pinned.to_string() };
        let image = self.find_local(pinned).await?.ok_or_else(not_found)?;
        if !image.diff_ids.iter().all(|id| self.inner.layout.has_packed_layer(id)) {
            return Err(ImageError::NotExportable { reference: pinned.to_string() });
        }
        let (dir, is_loaded) = (self.create_export_dir().await?, self.is_loaded(pinned));
        self.with_inner_blocking("exporting the image", move |store| {
            let manifest = &image.manifest_digest;
            let config = store.read_manifest_and_config(manifest, None)?;
            let config = config.iter().map(|documents| &documents.config_digest);
            let documents = config.chain([manifest]).chain(image.reference.digest());
            let documents =
                documents.map(|digest| (DOCUMENTS_DIR, digest, store.layout.blob_path(digest)));
            let layers =
                image.diff_ids.iter().map(|id| (LAYERS_DIR, id, store.layout.packed_path(id)));
            let mut bytes = 0;
            for (kind, digest, source) in documents.chain(layers) {
                let kind_dir = dir.path().join(kind);
                fs::create_dir_all(&kind_dir).io_context("creating", &kind_dir)?;
                let link = kind_dir.join(digest.hex());
                if !link.exists() {
                    fs::hard_link(&source, &link).io_context("linking", &source)?;
                    bytes += link.metadata().io_context("inspecting", &link)?.len();
                }
            }
            if is_loaded {
                let marker = dir.path().join(LOADED_MARKER);
                fs::write(&marker, "").io_context("creating", &marker)?;
            }
            Ok((dir, bytes))
        })
        .await
    }

    /// Imports the directory of [`Self::export`]. A tag that came from an archive means the image again, unless this store
    /// already has that tag.
    pub async fn import_exported(
        &self,
        pinned: &ImageReference,
        dir: PathBuf,
        options: &RegistryOptions,
    ) -> Result<()> {
        let was_loaded = dir.join(LOADED_MARKER).exists();
        let cancel_guard = CancelOnDrop::default();
        let cancel = Arc::clone(&cancel_guard.0);
        let import = move |store: &StoreInner| import_content(store, &dir, &cancel);
        let _lease = self.with_inner_blocking("importing the image", import).await?;
        // The pull finds all content in the store, and completes the image.
        self.ensure_image(pinned, PullPolicy::Always, options, None, None).await?;
        let pinned = pinned.clone();
        self.with_inner_blocking("naming the image", move |store| match pinned.without_digest() {
            Some(tag) if was_loaded => store.refs.name_as_loaded(&store.layout, &pinned, &tag),
            _ => Ok(()),
        })
        .await
    }
}

fn import_content(store: &StoreInner, dir: &Path, cancel: &CancelFlag) -> Result<Lease> {
    let lease = store.leases.new_lease();
    let (mut documents, mut staged) = (Vec::new(), Vec::new());
    for (digest, path) in list_files(&dir.join(DOCUMENTS_DIR))? {
        lease.add(&digest);
        let bytes = read_bounded(&path, store.layout.limits.max_document_bytes)?;
        if digest.hash_with_same_algorithm(&bytes) != digest {
            return Err(ImageError::Corrupt { path, source: None });
        }
        documents.push((digest, bytes));
    }
    for (diff_id, path) in list_files(&dir.join(LAYERS_DIR))? {
        lease.add(&diff_id);
        if !store.layout.has_packed_layer(&diff_id) {
            let (reader, name) = (FileSection::open(&path)?, format!("layer {diff_id}"));
            staged.push(store.stage_layer(LayerInput { reader, name, diff_id }, cancel.clone())?);
        }
    }
    store.commit(&staged, documents.iter().map(|(digest, bytes)| (digest, bytes)))?;
    Ok(lease)
}

/// Lists the regular files that are named after a digest. A missing directory counts as empty.
fn list_files(dir: &Path) -> Result<Vec<(Digest, PathBuf)>> {
    if !dir.symlink_metadata().is_ok_and(|metadata| metadata.is_dir()) {
        return Ok(Vec::new());
    }
    let entries = fs::read_dir(dir).io_context("listing", dir)?.flatten();
    let files = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_file()));
    let named =
        files.filter_map(|file| Some((Digest::from_hex(file.file_name().to_str()?)?, file.path())));
    Ok(named.collect())
}
