//! The subset of image manifests and indexes that this crate reads and writes.
//!
//! Docker and OCI documents have the same structure under different media types, so the kind of a document is detected
//! from its fields.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize};

use crate::config::ConfigDocument;
use crate::digest::Digest;
use crate::error::{ImageError, Result};
use crate::platform::{ImagePlatform, Platform};

pub(crate) const OCI_MANIFEST_TYPE: &str = "application/vnd.oci.image.manifest.v1+json";
pub(crate) const OCI_INDEX_TYPE: &str = "application/vnd.oci.image.index.v1+json";
pub(crate) const DOCKER_MANIFEST_TYPE: &str =
    "application/vnd.docker.distribution.manifest.v2+json";
pub(crate) const DOCKER_MANIFEST_LIST_TYPE: &str =
    "application/vnd.docker.distribution.manifest.list.v2+json";
pub(crate) const OCI_CONFIG_TYPE: &str = "application/vnd.oci.image.config.v1+json";
pub(crate) const OCI_LAYER_TYPE: &str = "application/vnd.oci.image.layer.v1.tar";

/// Maximum nesting depth of indexes.
pub(crate) const MAX_INDEX_DEPTH: usize = 8;

const ATTESTATION_ANNOTATION: &str = "vnd.docker.reference.type";

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Descriptor {
    #[serde(default)]
    pub(crate) media_type: String,
    pub(crate) digest: Digest,
    pub(crate) size: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) platform: Option<ImagePlatform>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) annotations: Option<BTreeMap<String, String>>,
}

impl Descriptor {
    pub(crate) fn annotation(&self, key: &str) -> Option<&str> {
        self.annotations.as_ref()?.get(key).map(String::as_str)
    }

    /// Returns whether this entry is an attestation: provenance data stored next to images under a placeholder
    /// platform.
    pub(crate) fn is_attestation(&self) -> bool {
        self.annotation(ATTESTATION_ANNOTATION).is_some()
            || self.platform.as_ref().is_some_and(|p| p.os == "unknown")
    }
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ImageManifest {
    pub(crate) schema_version: u32,
    #[serde(default)]
    pub(crate) media_type: String,
    pub(crate) config: Descriptor,
    #[serde(deserialize_with = "null_is_empty")]
    pub(crate) layers: Vec<Descriptor>,
}

impl ImageManifest {
    /// Returns whether this manifest describes an image. Signatures, charts and other artifacts use the same format.
    pub(crate) fn is_image(&self) -> bool {
        self.layers.iter().all(|layer| {
            let media_type = layer.media_type.as_str();
            media_type.is_empty() || media_type.contains("tar")
        })
    }
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ImageIndex {
    pub(crate) schema_version: u32,
    #[serde(default)]
    pub(crate) media_type: String,
    #[serde(deserialize_with = "null_is_empty")]
    pub(crate) manifests: Vec<Descriptor>,
}

/// Deserializes `null` as an empty list, because Go programs write empty lists that way.
fn null_is_empty<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<Descriptor>, D::Error> {
    Ok(Option::deserialize(deserializer)?.unwrap_or_default())
}

#[derive(Debug)]
pub(crate) enum ManifestOrIndex {
    Manifest(ImageManifest),
    Index(ImageIndex),
}

impl ManifestOrIndex {
    pub(crate) fn parse(bytes: &[u8], name: &str) -> Result<Self> {
        let value: serde_json::Value = serde_json::from_slice(bytes)
            .map_err(|e| malformed_json_error(name, "it is not JSON", e))?;
        if value.get("schemaVersion").and_then(serde_json::Value::as_u64) == Some(1) {
            return Err(ImageError::malformed(
                name,
                "it has the old schema 1: push the image again with a current tool",
            ));
        }
        if value.get("manifests").is_some() {
            serde_json::from_value(value)
                .map(Self::Index)
                .map_err(|e| malformed_json_error(name, "it is not an image index", e))
        } else {
            serde_json::from_value(value)
                .map(Self::Manifest)
                .map_err(|e| malformed_json_error(name, "it is not an image manifest", e))
        }
    }
}

impl ImageIndex {
    /// Selects the available entry that best matches `host`. If none matches, the error lists the available platforms.
    pub(crate) fn select_platform(
        &self,
        host: &Platform,
        image: &str,
        is_available: impl Fn(&Descriptor) -> bool,
    ) -> Result<&Descriptor> {
        // An entry without a platform is checked later, against its configuration.
        let unspecified = ImagePlatform::default();
        let platform_of =
            |d: &Descriptor| d.platform.clone().unwrap_or_else(|| unspecified.clone());
        let images = || self.manifests.iter().filter(|d| !d.is_attestation() && is_available(d));
        let compatible =
            images().filter_map(|d| Some((host.compatibility_rank(&platform_of(d))?, d)));
        // Among entries of equal rank, the first wins.
        if let Some((_, best)) = compatible.min_by_key(|(rank, _)| *rank) {
            return Ok(best);
        }
        let mut platforms: Vec<String> = images()
            .filter_map(|d| d.platform.as_ref().map(ImagePlatform::to_string))
            .take(16)
            .collect();
        platforms.dedup();
        Err(ImageError::WrongPlatform {
            image: image.to_owned(),
            required: host.clone(),
            found: if platforms.is_empty() {
                "no platform at all".to_owned()
            } else {
                platforms.join(", ")
            },
        })
    }
}

/// Pairs each layer's blob with its diff ID, the digest of its uncompressed archive.
pub(crate) fn layers_with_diff_ids(
    manifest: &ImageManifest,
    config: &ConfigDocument,
    image: &str,
    max_layers: usize,
) -> Result<Vec<(Descriptor, Digest)>> {
    let diff_ids = config.diff_ids();
    if manifest.layers.len() > max_layers {
        return Err(ImageError::TooLarge {
            subject: format!("the list of layers of `{image}`"),
            limit: max_layers as u64,
            unit: "layers",
        });
    }
    if manifest.layers.len() != diff_ids.len() {
        let (layers, ids) = (manifest.layers.len(), diff_ids.len());
        return Err(ImageError::malformed(
            image,
            format!("the manifest lists {layers} layers, the configuration {ids}"),
        ));
    }
    let layers = manifest.layers.iter().cloned();
    Ok(layers.zip(diff_ids.iter().cloned()).collect())
}

pub(crate) fn malformed_json_error(
    name: &str,
    reason: &str,
    source: serde_json::Error,
) -> ImageError {
    ImageError::MalformedArchive {
        entry: name.to_owned(),
        reason: reason.to_owned(),
        source: Some(Arc::new(source)),
    }
}
