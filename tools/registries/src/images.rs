//! The images that a mock registry serves: small samples in every format, or the images of an archive.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read as _, Write as _};
use std::sync::{Arc, LazyLock};

use flate2::Compression;
use flate2::write::GzEncoder;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

const OCI_INDEX: &str = "application/vnd.oci.image.index.v1+json";
const OCI_MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
const OCI_CONFIG: &str = "application/vnd.oci.image.config.v1+json";
const OCI_LAYER_PREFIX: &str = "application/vnd.oci.image.layer.v1.tar+";
const DOCKER_LIST: &str = "application/vnd.docker.distribution.manifest.list.v2+json";
const DOCKER_MANIFEST: &str = "application/vnd.docker.distribution.manifest.v2+json";
const DOCKER_CONFIG: &str = "application/vnd.docker.container.image.v1+json";
const DOCKER_LAYER: &str = "application/vnd.docker.image.rootfs.diff.tar.gzip";
/// Size of a layer that is large enough to interrupt its download halfway.
const LARGE_LAYER_BYTES: usize = 300_000;

pub fn digest(bytes: &[u8]) -> String {
    format!("sha256:{}", hex::encode(Sha256::digest(bytes)))
}

#[derive(Clone, Default)]
pub struct ImageCatalog {
    blobs: BTreeMap<String, Arc<[u8]>>,
    /// Media type and content of each manifest, by digest.
    manifests: BTreeMap<String, (String, Arc<[u8]>)>,
    /// Manifest digests by `REPOSITORY:TAG_LEN`. A key of the form `:TAG_LEN` applies to every repository.
    tags: BTreeMap<String, String>,
    layers: BTreeSet<String>,
}

/// The manifest format and layer compression of an image.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ImageFormat {
    Oci,
    Zstd,
    Docker,
}

impl ImageCatalog {
    /// Returns sample images that every repository serves. The tags `1` and `latest` are an OCI index for two
    /// platforms, `list` is a Docker manifest list, and `zstd` is an index with zstd layers. `single` (OCI) and
    /// `docker` are plain manifests without an index.
    pub fn samples() -> &'static Self {
        static SAMPLES: LazyLock<ImageCatalog> = LazyLock::new(|| {
            let mut images = ImageCatalog::default();
            images.add_index("1", ImageFormat::Oci);
            images.add_index("list", ImageFormat::Docker);
            images.add_index("zstd", ImageFormat::Zstd);
            let latest = images.tags[":1"].clone();
            images.tags.insert(":latest".to_owned(), latest);
            for (tag, format) in [("single", ImageFormat::Oci), ("docker", ImageFormat::Docker)] {
                let manifest = images.build_image(tag, host_architecture(), format);
                images.add_manifest(&manifest, Some(tag));
            }
            images
        });
        &SAMPLES
    }

    /// Reads the images of an OCI layout in a tar archive. Every repository serves all of their tags.
    pub fn from_archive(archive: &[u8]) -> io::Result<Self> {
        let mut images = Self::default();
        let mut index = Value::Null;
        for entry in tar::Archive::new(archive).entries()? {
            let mut entry = entry?;
            let path = entry.path()?.to_string_lossy().into_owned();
            let mut bytes = Vec::new();
            entry.read_to_end(&mut bytes)?;
            if path.trim_start_matches("./").starts_with("blobs/") {
                images.blobs.insert(digest(&bytes), bytes.into());
            } else if path.ends_with("index.json") {
                index = serde_json::from_slice(&bytes)?;
            }
        }
        for descriptor in index["manifests"].as_array().into_iter().flatten() {
            let tag = descriptor["annotations"]["org.opencontainers.image.ref.name"].as_str();
            let digest = descriptor["digest"].as_str().unwrap_or_default();
            let Some(manifest) = images.blobs.get(digest).cloned() else { continue };
            images.tags.insert(format!(":{}", tag.unwrap_or("1")), digest.to_owned());
            images.manifests.insert(digest.to_owned(), (OCI_MANIFEST.to_owned(), manifest));
        }
        Ok(images)
    }

    pub(crate) fn add_image<'a>(
        &mut self,
        name: &str,
        manifest: &[u8],
        blobs: impl IntoIterator<Item = &'a [u8]>,
    ) {
        let document: Value = serde_json::from_slice(manifest).unwrap_or_default();
        let media_type = if document["manifests"].is_array() { OCI_INDEX } else { OCI_MANIFEST };
        self.manifests.insert(digest(manifest), (media_type.to_owned(), manifest.into()));
        self.tags.insert(name.to_owned(), digest(manifest));
        self.blobs.extend(blobs.into_iter().map(|blob| (digest(blob), blob.into())));
    }

    pub(crate) fn tag_digest(&self, tag: &str) -> Option<&String> {
        self.tags.get(&format!(":{tag}"))
    }

    pub(crate) fn manifest(&self, repository: &str, name: &str) -> Option<(String, Arc<[u8]>)> {
        let digest =
            self.tags.get(&format!("{repository}:{name}")).or_else(|| self.tag_digest(name));
        self.manifests.get(digest.map_or(name, String::as_str)).cloned()
    }

    pub(crate) fn blob(&self, digest: &str) -> Option<Arc<[u8]>> {
        self.blobs.get(digest).cloned()
    }

    pub(crate) fn is_layer(&self, digest: &str) -> bool {
        self.layers.contains(digest)
    }

    pub(crate) fn is_large(&self, digest: &str) -> bool {
        self.is_layer(digest) && self.blobs[digest].len() >= LARGE_LAYER_BYTES
    }

    fn add_blob(&mut self, media_type: &str, bytes: Vec<u8>) -> Value {
        let descriptor =
            json!({ "mediaType": media_type, "size": bytes.len(), "digest": digest(&bytes) });
        self.blobs.insert(digest(&bytes), bytes.into());
        descriptor
    }

    fn add_manifest(&mut self, document: &Value, tag: Option<&str>) -> Value {
        let media_type = document["mediaType"].as_str().unwrap_or_default().to_owned();
        let bytes = document.to_string().into_bytes();
        let digest = digest(&bytes);
        let descriptor = json!({ "mediaType": media_type, "size": bytes.len(), "digest": digest });
        self.tags.extend(tag.map(|tag| (format!(":{tag}"), digest.clone())));
        self.manifests.insert(digest, (media_type, bytes.into()));
        descriptor
    }

    fn add_index(&mut self, tag: &str, format: ImageFormat) {
        let mut entries = Vec::new();
        for architecture in ["arm64", "amd64"] {
            let manifest = self.build_image(tag, architecture, format);
            let mut descriptor = self.add_manifest(&manifest, None);
            descriptor["platform"] = json!({ "architecture": architecture, "os": "linux" });
            entries.push(descriptor.clone());
            if format != ImageFormat::Docker {
                entries.push(self.add_attestation(&descriptor));
            }
        }
        let media_type = if format == ImageFormat::Docker { DOCKER_LIST } else { OCI_INDEX };
        let index = json!({ "schemaVersion": 2, "mediaType": media_type, "manifests": entries });
        self.add_manifest(&index, Some(tag));
    }

    /// Adds the attestation manifest that BuildKit puts next to each image.
    fn add_attestation(&mut self, subject: &Value) -> Value {
        let config = json!({ "architecture": "unknown", "os": "unknown", "config": {} });
        let config = self.add_blob(OCI_CONFIG, config.to_string().into_bytes());
        let statement = json!({ "_type": "https://in-toto.io/Statement/v0.1", "subject": [] });
        let media_type = "application/vnd.in-toto+json";
        let statement = self.add_blob(media_type, statement.to_string().into_bytes());
        let manifest = json!({
            "schemaVersion": 2, "mediaType": OCI_MANIFEST, "config": config, "layers": [statement],
        });
        let mut descriptor = self.add_manifest(&manifest, None);
        descriptor["platform"] = json!({ "architecture": "unknown", "os": "unknown" });
        descriptor["annotations"] = json!({
            "vnd.docker.reference.digest": subject["digest"],
            "vnd.docker.reference.type": "attestation-manifest",
        });
        descriptor
    }

    /// Adds the config and two layers, one small and one incompressible, and returns the manifest.
    fn build_image(&mut self, name: &str, architecture: &str, format: ImageFormat) -> Value {
        let seed = format!("{name}/{architecture}");
        let tars = [
            tar("name", seed.as_bytes()),
            tar(
                "noise",
                &pseudo_random_bytes(&seed, if name == "1" { LARGE_LAYER_BYTES } else { 1000 }),
            ),
        ];
        let diff_ids = tars.each_ref().map(|tar| digest(tar));
        let layers = tars.map(|tar| match format {
            ImageFormat::Oci => self.add_blob(&format!("{OCI_LAYER_PREFIX}gzip"), gzip(&tar)),
            ImageFormat::Docker => self.add_blob(DOCKER_LAYER, gzip(&tar)),
            ImageFormat::Zstd => {
                let compressed = zstd::encode_all(&tar[..], 1).expect("in-memory write");
                self.add_blob(&format!("{OCI_LAYER_PREFIX}zstd"), compressed)
            }
        });
        self.layers.extend(layers.iter().filter_map(|l| l["digest"].as_str().map(str::to_owned)));
        let config = json!({
            "architecture": architecture,
            "os": "linux",
            "config": { "Entrypoint": ["/nothing"] },
            "rootfs": { "type": "layers", "diff_ids": diff_ids },
        });
        let (media_type, config_type) = match format {
            ImageFormat::Docker => (DOCKER_MANIFEST, DOCKER_CONFIG),
            ImageFormat::Oci | ImageFormat::Zstd => (OCI_MANIFEST, OCI_CONFIG),
        };
        let config = self.add_blob(config_type, config.to_string().into_bytes());
        json!({ "schemaVersion": 2, "mediaType": media_type, "config": config, "layers": layers })
    }
}

/// Returns the OCI name of this host's architecture.
fn host_architecture() -> &'static str {
    if std::env::consts::ARCH == "aarch64" { "arm64" } else { "amd64" }
}

fn tar(path: &str, content: &[u8]) -> Vec<u8> {
    let mut builder = tar::Builder::new(Vec::new());
    let mut header = tar::Header::new_gnu();
    header.set_mode(0o644);
    header.set_size(content.len() as u64);
    let written = builder.append_data(&mut header, path, content);
    written.and_then(|()| builder.into_inner()).expect("in-memory write")
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    let written = encoder.write_all(bytes);
    written.and_then(|()| encoder.finish()).expect("in-memory write")
}

fn pseudo_random_bytes(seed: &str, length: usize) -> Vec<u8> {
    let blocks = (0u32..).map(|n| Sha256::digest(format!("{seed}/{n}")));
    blocks.flatten().take(length).collect()
}
