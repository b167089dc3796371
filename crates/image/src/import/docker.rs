//! Reads images from a classic `docker save` archive, a format that Bazel and other tools also write.
//!
//! The format has no OCI manifest, so one is generated. Identical archives yield identical manifests.

use serde::Deserialize;

use super::{ArchiveImage, ImportContext, descriptor};
use crate::compression::CompressionFormat;
use crate::config::ConfigDocument;
use crate::digest::Digest;
use crate::error::{ImageError, Result};
use crate::manifest::{
    Descriptor, ImageManifest, ManifestOrIndex, OCI_CONFIG_TYPE, OCI_LAYER_TYPE, OCI_MANIFEST_TYPE,
    malformed_json_error,
};
use crate::reference::ImageReference;

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct DockerManifestEntry {
    config: String,
    #[serde(default)]
    repo_tags: Option<Vec<String>>,
    #[serde(default)]
    layers: Option<Vec<String>>,
}

/// Returns the images whose configuration passes `is_new_config`. If the OCI index already yielded images
/// (`has_oci_images`), an image that is missing or built for another platform is skipped instead of failing the import.
pub(super) fn find_images(
    context: &ImportContext<'_>,
    is_new_config: impl Fn(&[u8]) -> bool,
    has_oci_images: bool,
) -> Result<Vec<ArchiveImage>> {
    let mut images = Vec::new();
    for entry in read_entries(context)? {
        let config_bytes = match context
            .members
            .open_member(&entry.config)
            .and_then(|c| context.members.read_bounded(&c))
        {
            Ok(config_bytes) => config_bytes,
            Err(_) if has_oci_images => continue,
            Err(error) => return Err(error),
        };
        let config_digest = Digest::sha256(&config_bytes);
        if !is_new_config(&config_bytes)
            || images.iter().any(|image: &ArchiveImage| image.config_digest == config_digest)
        {
            continue;
        }
        match read_image(context, &entry, config_bytes, &config_digest) {
            Err(ImageError::WrongPlatform { .. }) if has_oci_images => {}
            image => images.push(image?),
        }
    }
    Ok(images)
}

/// Returns the tags that `manifest.json`, if present, lists for the configuration with this digest.
pub(super) fn tags_for_config(
    context: &ImportContext<'_>,
    config_digest: &Digest,
) -> Result<Vec<ImageReference>> {
    if !context.members.contains("manifest.json") {
        return Ok(Vec::new());
    }
    for entry in read_entries(context)? {
        // The configuration of another platform's image may be missing.
        let Ok(member) = context.members.open_member(&entry.config) else { continue };
        if config_digest.hash_with_same_algorithm(&context.members.read_bounded(&member)?)
            == *config_digest
        {
            return parse_tags(&entry);
        }
    }
    Ok(Vec::new())
}

fn read_entries(context: &ImportContext<'_>) -> Result<Vec<DockerManifestEntry>> {
    let bytes = context.members.read_bounded(&context.members.open_member("manifest.json")?)?;
    // Kaniko writes null when it was given no `--destination`.
    let entries: Result<Option<Vec<DockerManifestEntry>>, _> = serde_json::from_slice(&bytes);
    entries.map(Option::unwrap_or_default).map_err(|e| {
        let reason = match ManifestOrIndex::parse(&bytes, "manifest.json") {
            Ok(_) => {
                "it is that of a directory of skopeo's `dir:` or Podman's `docker-dir`: write an \
                 `oci-archive` or `docker-archive`"
            }
            Err(_) => "it is not a list of images",
        };
        malformed_json_error("manifest.json", reason, e)
    })
}

fn read_image(
    context: &ImportContext<'_>,
    entry: &DockerManifestEntry,
    config_bytes: Vec<u8>,
    config_digest: &Digest,
) -> Result<ArchiveImage> {
    let config = ConfigDocument::parse(&config_bytes, &entry.config)?;
    let layer_names = entry.layers.iter().flatten();
    let layer_files: Result<Vec<_>> =
        layer_names.map(|name| context.members.open_member(name)).collect();
    let layer_files = layer_files?;
    let mut layers: Vec<Descriptor> = Vec::new();
    for (i, layer_file) in layer_files.iter().enumerate() {
        // The digest of an uncompressed layer equals its diff ID, which the configuration lists.
        let known_digest = config
            .diff_ids()
            .get(i)
            .filter(|_| matches!(layer_file.compression(), Ok(CompressionFormat::Uncompressed)));
        let digest = match known_digest {
            Some(diff_id) => diff_id.clone(),
            None => layer_file.compute_digest(context.cancel)?,
        };
        layers.push(descriptor(OCI_LAYER_TYPE, &digest, layer_file.size));
    }
    let manifest = ImageManifest {
        schema_version: 2,
        media_type: OCI_MANIFEST_TYPE.to_owned(),
        config: descriptor(OCI_CONFIG_TYPE, config_digest, config_bytes.len() as u64),
        layers,
    };
    let manifest_bytes = serde_json::to_vec(&manifest)
        .map_err(|e| malformed_json_error("manifest.json", "no manifest can be made from it", e))?;
    context.assemble_image(
        parse_tags(entry)?,
        &manifest,
        manifest_bytes,
        config_bytes,
        Ok(layer_files.into_iter().map(Some).collect()),
    )
}

fn parse_tags(entry: &DockerManifestEntry) -> Result<Vec<ImageReference>> {
    // Skip empty tags: earlier releases of Bazel's rules_oci turned a trailing newline into one.
    let tags = entry.repo_tags.iter().flatten().filter(|tag| !tag.is_empty());
    tags.map(|tag| tag.parse()).collect()
}
