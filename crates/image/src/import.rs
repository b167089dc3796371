//! Imports images from an archive or a directory, in OCI layout or `docker save` format.
//!
//! The import first parses the archive's metadata. It then unpacks and verifies the layers that the store lacks, in
//! parallel on the available processors. Only then is content moved to its final paths. The image references are saved
//! last, in a single write.

use std::io::Read;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};

use crate::config::ConfigDocument;
use crate::digest::Digest;
use crate::error::{ImageError, Result};
use crate::image::ImportedImage;
use crate::manifest::{Descriptor, ImageManifest, layers_with_diff_ids};
use crate::platform::Platform;
use crate::reference::ImageReference;
use crate::store::StoreInner;
use crate::store::layers::StagedLayer;
use crate::store::refs::RefTarget;
use crate::unpack::stream::CancelFlag;
use crate::unpack::{self, implicit_dirs};

pub(crate) mod archive_file;
mod docker;
pub(crate) mod members;
mod oci;

use cluster_daemon::lock;
use members::{ArchiveMembers, ImportSource, MemberFile};

/// Maximum number of unpacking threads. With more, the disk is the bottleneck, and each thread costs memory.
const MAX_UNPACK_THREADS: usize = 4;

/// The origin of an archive, which decides the names that it may use and whether it must be complete.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ArchiveKind {
    /// A complete archive from any tool. It may not use the names of built images.
    Complete,
    /// An image that `stack deploy` has built, with a [built](ImageReference::is_built) name. Layers may be left out.
    /// The image then counts as absent until a pull has fetched them.
    Built,
}

/// An image found in the archive. Its layers are not verified yet.
struct ArchiveImage {
    names: Vec<ImageReference>,
    digest: Digest,
    manifest_bytes: Vec<u8>,
    /// The digest and the bytes of the index, if the archive has the image for other platforms too.
    index: Option<(Digest, Vec<u8>)>,
    config_digest: Digest,
    config_bytes: Vec<u8>,
    /// Archive member, unless it was left out, and diff ID of each layer, lowest first.
    layers: Vec<(Option<MemberFile>, Digest)>,
}

pub(crate) fn import_images(
    store: &StoreInner,
    source: ImportSource,
    kind: ArchiveKind,
    cancel: &CancelFlag,
) -> Result<Vec<ImportedImage>> {
    let scratch = store.layout.create_scratch()?;
    let members = ArchiveMembers::open(source, scratch.path(), store.layout.limits, cancel)?;
    let mut images = find_images(&members, kind, store.layout.limits.max_layers, cancel)?;
    for image in &mut images {
        let short_names = image.names.iter().filter_map(without_localhost);
        // Add the names without `localhost/` as aliases. Skip an alias that already names a pulled image, because
        // services refer to that image by this name.
        let short_aliases: Vec<ImageReference> =
            short_names.filter(|name| !store.refs.is_pulled(name)).collect();
        image.names.extend(short_aliases);
    }
    images.iter().flat_map(|image| &image.names).try_for_each(|name| check_name(name, kind))?;
    let lease = store.leases.new_lease();
    for image in &images {
        lease.add(&image.digest);
        lease.add(&image.config_digest);
        image.index.iter().for_each(|(digest, _)| lease.add(digest));
        image.layers.iter().for_each(|(_, diff_id)| lease.add(diff_id));
    }
    let staged = unpack_missing_layers(store, &images, cancel)?;
    // Delete the import's temporary files first, so that the commit does not sync them to disk.
    drop((members, scratch));
    let documents = images.iter().flat_map(|image| {
        let index = image.index.as_ref().map(|(digest, bytes)| (digest, bytes));
        [(&image.digest, &image.manifest_bytes), (&image.config_digest, &image.config_bytes)]
            .into_iter()
            .chain(index)
    });
    store.commit(&staged, documents)?;
    for image in &images {
        let diff_ids = image.diff_ids();
        if diff_ids.iter().all(|diff_id| store.layout.has_layer(diff_id)) {
            implicit_dirs::inherit_attributes(&store.layout, &diff_ids)?;
        }
    }
    let new_refs = images.iter().flat_map(|image| {
        let index_digest = image.index.as_ref().map(|(digest, _)| digest.clone());
        let target = RefTarget { manifest: image.digest.clone(), index_digest, from_archive: true };
        image.names.iter().map(move |name| (name, target.clone()))
    });
    store.refs.insert(&store.layout, new_refs)?;
    let to_imported =
        |image: ArchiveImage| ImportedImage { names: image.names, digest: image.digest };
    Ok(images.into_iter().map(to_imported).collect())
}

fn check_name(name: &ImageReference, kind: ArchiveKind) -> Result<()> {
    let reason = match (kind, name.is_built()) {
        (ArchiveKind::Complete, true) => {
            "this registry name is reserved for images that `stack deploy` builds"
        }
        (ArchiveKind::Built, false) => {
            "a built image must have a name that is reserved for built images"
        }
        // The store would return this image for the digest in its name, which another stack's service may have.
        (ArchiveKind::Built, true) if name.digest().is_some() => {
            "the name of a built image cannot have a digest"
        }
        _ => return Ok(()),
    };
    Err(ImageError::InvalidReference { text: name.to_string(), reason })
}

fn find_images(
    members: &ArchiveMembers,
    kind: ArchiveKind,
    max_layers: usize,
    cancel: &CancelFlag,
) -> Result<Vec<ArchiveImage>> {
    let (has_oci_index, has_docker_manifest) =
        (members.contains("index.json"), members.contains("manifest.json"));
    if !has_oci_index && !has_docker_manifest {
        if members.looks_like_root_fs() {
            return Err(members::root_fs_error());
        }
        return Err(ImageError::malformed(
            "index.json",
            "neither it nor manifest.json is in the archive; make one with `docker save`, \
             `skopeo copy … oci-archive:FILE` or `podman save --format oci-archive`",
        ));
    }
    let context = ImportContext { members, kind, max_layers, cancel };
    let mut images = if has_oci_index { oci::find_images(&context)? } else { Vec::new() };
    if has_docker_manifest {
        // Docker omits untagged images from `index.json` when other images have tags, so read `manifest.json` as well.
        let is_new = |config: &[u8]| !images.iter().any(|image| image.config_bytes == config);
        let additional = docker::find_images(&context, is_new, !images.is_empty())?;
        images.extend(additional);
    }
    if images.is_empty() {
        return Err(ImageError::malformed("index.json", "it lists no images"));
    }
    Ok(images)
}

/// Inputs shared by all steps of the search for images in an archive.
struct ImportContext<'a> {
    members: &'a ArchiveMembers,
    kind: ArchiveKind,
    max_layers: usize,
    cancel: &'a CancelFlag,
}

impl ImportContext<'_> {
    /// Reads the image's configuration and rejects an image that this node cannot run.
    fn read_image(
        &self,
        names: Vec<ImageReference>,
        manifest: &ImageManifest,
        manifest_bytes: Vec<u8>,
    ) -> Result<ArchiveImage> {
        let config = self.members.read_document(&manifest.config)?;
        let layers = manifest.layers.iter().map(|layer| self.open_layer(layer));
        self.assemble_image(names, manifest, manifest_bytes, config, layers.collect())
    }

    /// Returns the member with a layer's content, or `None` if the archive may leave it out and does.
    fn open_layer(&self, layer: &Descriptor) -> Result<Option<MemberFile>> {
        let is_required = self.kind == ArchiveKind::Complete || self.members.has_blob(layer);
        is_required.then(|| self.members.open_blob(layer)).transpose()
    }

    fn assemble_image(
        &self,
        mut names: Vec<ImageReference>,
        manifest: &ImageManifest,
        manifest_bytes: Vec<u8>,
        config_bytes: Vec<u8>,
        layers: Result<Vec<Option<MemberFile>>>,
    ) -> Result<ArchiveImage> {
        let digest = Digest::sha256(&manifest_bytes);
        if names.is_empty() {
            names.push(ImageReference::for_unnamed_image(&digest));
        }
        let display_name = names.first().map(ImageReference::to_string).unwrap_or_default();
        let config = ConfigDocument::parse(&config_bytes, &manifest.config.digest.to_string())?;
        config.check_platform(&Platform::host(), &display_name)?;
        let pairs = layers_with_diff_ids(manifest, &config, &display_name, self.max_layers)?;
        let diff_ids = pairs.into_iter().map(|(_, diff_id)| diff_id);
        Ok(ArchiveImage {
            names,
            digest,
            manifest_bytes,
            index: None,
            config_digest: manifest.config.digest.clone(),
            config_bytes,
            layers: layers?.into_iter().zip(diff_ids).collect(),
        })
    }
}

/// Strips the `localhost/` prefix. Podman adds it to names that have no registry, and also resolves such names without
/// it.
fn without_localhost(name: &ImageReference) -> Option<ImageReference> {
    name.canonical().strip_prefix("localhost/")?.parse().ok()
}

impl ArchiveImage {
    fn diff_ids(&self) -> Vec<Digest> {
        self.layers.iter().map(|(_, diff_id)| diff_id.clone()).collect()
    }
}

/// Stages every layer of the archive that the store lacks, or has only in unpacked form.
fn unpack_missing_layers(
    store: &StoreInner,
    images: &[ArchiveImage],
    cancel: &CancelFlag,
) -> Result<Vec<Arc<StagedLayer>>> {
    let mut missing: Vec<(&MemberFile, &Digest)> = Vec::new();
    for (member, diff_id) in images.iter().flat_map(|image| &image.layers) {
        if !store.layout.has_packed_layer(diff_id) && !missing.iter().any(|(_, id)| *id == diff_id)
        {
            missing.extend(member.as_ref().map(|member| (member, diff_id)));
        }
    }
    // Threads pop from the end, so the largest layer starts first. If it started last, it would still be unpacking
    // after all other layers are done.
    missing.sort_by_key(|(member, _)| member.size);
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let threads = threads.min(MAX_UNPACK_THREADS).min(missing.len());
    let missing = Mutex::new(missing);
    let unpack_until_done = || {
        let mut staged = Vec::new();
        loop {
            let next = lock(&missing).pop();
            let Some((member, diff_id)) = next else { return Ok(staged) };
            let layer = unpack::LayerInput {
                reader: member.reader(),
                name: format!("layer `{}`", member.name),
                diff_id: diff_id.clone(),
            };
            match store.stage_layer(layer, CancelFlag::clone(cancel)) {
                Ok(layer) => staged.push(layer),
                Err(error) => {
                    // The import is all or nothing, so cancel the other threads.
                    cancel.store(true, Ordering::Relaxed);
                    return Err(error);
                }
            }
        }
    };
    let results: Vec<Result<Vec<Arc<StagedLayer>>>> = std::thread::scope(|scope| {
        let handles: Vec<_> = (1..threads).map(|_| scope.spawn(unpack_until_done)).collect();
        let own_result = unpack_until_done();
        let joined = handles.into_iter().map(|thread| {
            thread.join().unwrap_or(Err(ImageError::Interrupted { action: "importing" }))
        });
        [own_result].into_iter().chain(joined).collect()
    });
    let (mut staged, mut failure) = (Vec::new(), None);
    for result in results {
        match result {
            Ok(layers) => staged.extend(layers),
            // This thread was only cancelled because of the error that is already recorded.
            Err(ImageError::Interrupted { .. }) if failure.is_some() => {}
            Err(error) => failure = Some(error),
        }
    }
    failure.map_or(Ok(staged), Err)
}

/// Creates a descriptor for content whose digest was computed locally.
fn descriptor(media_type: &str, digest: &Digest, size: u64) -> Descriptor {
    Descriptor {
        media_type: media_type.to_owned(),
        digest: digest.clone(),
        size,
        platform: None,
        annotations: None,
    }
}

impl ImportSource {
    pub(crate) fn from_reader(reader: impl Read + Send + 'static) -> Self {
        Self::Stream(Box::new(reader))
    }
}
