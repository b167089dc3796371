//! Reads images from an OCI layout, which newer versions of `docker save` also write.

use super::{ArchiveImage, ImportContext, docker};
use crate::digest::Digest;
use crate::error::{ImageError, Result};
use crate::manifest::{
    Descriptor, ImageIndex, ImageManifest, MAX_INDEX_DEPTH, ManifestOrIndex, OCI_INDEX_TYPE,
};
use crate::platform::Platform;
use crate::reference::ImageReference;

const FULL_NAME_ANNOTATION: &str = "io.containerd.image.name";
const REF_NAME_ANNOTATION: &str = "org.opencontainers.image.ref.name";

pub(super) fn find_images(context: &ImportContext<'_>) -> Result<Vec<ArchiveImage>> {
    let bytes = context.members.read_bounded(&context.members.open_member("index.json")?)?;
    let ManifestOrIndex::Index(index) = ManifestOrIndex::parse(&bytes, "index.json")? else {
        return Err(ImageError::malformed("index.json", "it lists no manifests"));
    };
    let mut images: Vec<ArchiveImage> = Vec::new();
    let mut platform_error = None;
    for entry in index.manifests.iter().filter(|d| !d.is_attestation()) {
        let name_index = index_for_name(context, &index, entry);
        let best_entry = (name_index.as_ref())
            .and_then(|index| index.select_platform(&Platform::host(), "", |_| true).ok());
        if best_entry.is_some_and(|best| best.digest != entry.digest) {
            continue;
        }
        let image = match read_image(context, entry) {
            Ok(Some(image)) => ArchiveImage {
                index: multi_platform_index(context, entry)
                    .or_else(|| serde_json::to_vec(&name_index?).ok())
                    .map(|bytes| (Digest::sha256(&bytes), bytes)),
                ..image
            },
            Ok(None) => continue,
            // A later entry may have this node's platform.
            Err(e @ ImageError::WrongPlatform { .. }) => {
                platform_error.get_or_insert(e);
                continue;
            }
            Err(e) => return Err(e),
        };
        match images
            .iter_mut()
            .find(|known| known.digest == image.digest && known.index == image.index)
        {
            // The index has a separate entry for each name of an image.
            Some(existing) => existing.add_names(image.names),
            None => images.push(image),
        }
    }
    match (images.is_empty(), platform_error) {
        (true, Some(e)) => Err(e),
        _ => Ok(images),
    }
}

/// Reads the image of an index entry. Returns `None` for signatures and similar artifacts, and for images that only
/// `manifest.json` describes fully: Docker 25.0.0 omits all layers from the OCI manifest.
fn read_image(context: &ImportContext<'_>, entry: &Descriptor) -> Result<Option<ArchiveImage>> {
    let (manifest, bytes) = select_manifest(context, entry)?;
    let needs_docker_manifest =
        manifest.layers.is_empty() && context.members.contains("manifest.json");
    if needs_docker_manifest || !manifest.is_image() {
        return Ok(None);
    }
    let mut names = parse_names(entry)?;
    if names.is_empty() {
        names = docker::tags_for_config(context, &manifest.config.digest)?;
    }
    context.read_image(names, &manifest, bytes).map(Some)
}

/// Returns the entry's index if the archive has its image for several platforms. Nodes of all these platforms then know the
/// image by the index's digest, to which a service is pinned.
fn multi_platform_index(context: &ImportContext<'_>, entry: &Descriptor) -> Option<Vec<u8>> {
    let bytes = context.members.read_document(entry).ok()?;
    let ManifestOrIndex::Index(index) = ManifestOrIndex::parse(&bytes, "").ok()? else {
        return None;
    };
    let images =
        index.manifests.iter().filter(|d| !d.is_attestation() && has_image_content(context, d));
    (images.count() > 1).then_some(bytes)
}

/// Builds the missing index for a name that `index.json` lists once for each platform. The result must not depend on this
/// node's platform, so that all nodes compute the same digest.
fn index_for_name(
    context: &ImportContext<'_>,
    layout: &ImageIndex,
    entry: &Descriptor,
) -> Option<ImageIndex> {
    let name = display_name(entry);
    let manifests: Vec<Descriptor> = (layout.manifests.iter())
        .filter(|d| display_name(d) == name && !d.is_attestation() && has_image_content(context, d))
        .map(|d| Descriptor { annotations: None, ..d.clone() })
        .collect();
    // Another node must be able to select its manifest from this index alone, because the store keeps no nested index.
    let is_selectable = |d: &Descriptor| {
        let document = context.members.read_document(d);
        let document = document.and_then(|bytes| ManifestOrIndex::parse(&bytes, ""));
        d.platform.is_some() && matches!(document, Ok(ManifestOrIndex::Manifest(_)))
    };
    if manifests.iter().all(|d| d.platform == entry.platform)
        || !manifests.iter().all(is_selectable)
    {
        return None;
    }
    Some(ImageIndex { schema_version: 2, media_type: OCI_INDEX_TYPE.to_owned(), manifests })
}

/// Returns whether the archive may contain the configuration and layers of the entry's image. For platforms that it has
/// not pulled, Docker writes only the manifest.
fn has_image_content(context: &ImportContext<'_>, entry: &Descriptor) -> bool {
    let parse_document =
        || ManifestOrIndex::parse(&context.members.read_document(entry).ok()?, "").ok();
    match context.members.has_blob(entry).then(parse_document) {
        None => false,
        Some(Some(ManifestOrIndex::Manifest(manifest))) => {
            context.members.has_blob(&manifest.config)
        }
        // Any error in the document is reported later, when the image is read.
        Some(_) => true,
    }
}

/// Selects the manifest for this node's platform. An archive may contain only one of the platforms that its indexes
/// list.
fn select_manifest(
    context: &ImportContext<'_>,
    entry: &Descriptor,
) -> Result<(ImageManifest, Vec<u8>)> {
    let (name, host) = (display_name(entry), Platform::host());
    let select_entry = |index: &ImageIndex| {
        let any_present =
            index.manifests.iter().any(|d| !d.is_attestation() && has_image_content(context, d));
        index
            .select_platform(&host, &name, |d| !any_present || has_image_content(context, d))
            .cloned()
    };
    let single_entry_index =
        ImageIndex { schema_version: 2, media_type: String::new(), manifests: vec![entry.clone()] };
    let mut entry = select_entry(&single_entry_index)?;
    for _ in 0..MAX_INDEX_DEPTH {
        let bytes = context.members.read_document(&entry)?;
        match ManifestOrIndex::parse(&bytes, &entry.digest.to_string())? {
            ManifestOrIndex::Manifest(manifest) => return Ok((manifest, bytes)),
            ManifestOrIndex::Index(index) => entry = select_entry(&index)?,
        }
    }
    Err(ImageError::malformed(name, "its indexes point to further ones without end"))
}

/// Returns the entry's full name if it has one. Otherwise returns its OCI ref name, unless that is a bare tag, which
/// does not identify an image. The result has at most one element.
fn parse_names(entry: &Descriptor) -> Result<Vec<ImageReference>> {
    let full_name = entry.annotation(FULL_NAME_ANNOTATION);
    let ref_name = entry.annotation(REF_NAME_ANNOTATION);
    let ref_name = ref_name.filter(|name| name.contains([':', '/', '@']));
    full_name.or(ref_name).map(str::parse).into_iter().collect()
}

fn display_name(entry: &Descriptor) -> String {
    let name = entry.annotation(FULL_NAME_ANNOTATION).or(entry.annotation(REF_NAME_ANNOTATION));
    name.map_or_else(|| entry.digest.to_string(), str::to_owned)
}

impl ArchiveImage {
    fn add_names(&mut self, names: Vec<ImageReference>) {
        for name in names {
            if !self.names.contains(&name) {
                self.names.push(name);
            }
        }
    }
}
