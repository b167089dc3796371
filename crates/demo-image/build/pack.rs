//! Packs the example web server into one image archive with a shared layer and one image configuration per version.
//!
//! The archive is deterministic (fixed times, owners and order) and carries both an OCI layout
//! and the `manifest.json` of `docker save`, so that old Docker versions load it too.

use std::collections::BTreeMap;
use std::io::Write;

use anyhow::{Context, Result, bail};
use flate2::{Compression, GzBuilder};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

const VERSIONS: [&str; 3] = ["1", "2", HEALTHCHECK_VERSION];
/// The version with a health check, which runs every second and fails after three attempts.
const HEALTHCHECK_VERSION: &str = "checked";
const NANOS_PER_SECOND: u64 = 1_000_000_000;
/// A fixed modification time keeps the archive reproducible. It is not zero, because some tools handle 1970 badly.
const MTIME: u64 = 1_735_689_600;
const CREATED: &str = "2025-01-01T00:00:00Z";
const PASSWD: &str = "root:x:0:0:root:/:/web\n\
    web:x:1000:1000:web:/:/web\n\
    nobody:x:65534:65534:nobody:/:/web\n";
const GROUP: &str = "root:x:0:\nweb:x:1000:\nnogroup:x:65534:\n";

/// One content-addressed blob of the layout.
struct OciBlob {
    bytes: Vec<u8>,
    sha256_hex: String,
}

impl OciBlob {
    fn new(bytes: Vec<u8>) -> Self {
        let sha256_hex = hex::encode(Sha256::digest(&bytes));
        Self { bytes, sha256_hex }
    }

    fn json(value: &Value) -> Result<Self> {
        Ok(Self::new(serde_json::to_vec(value).context("encoding JSON")?))
    }

    fn descriptor(&self, media_type: &str) -> Value {
        json!({
            "mediaType": media_type,
            "digest": format!("sha256:{}", self.sha256_hex),
            "size": self.bytes.len(),
        })
    }

    fn path(&self) -> String {
        format!("blobs/sha256/{}", self.sha256_hex)
    }
}

/// Builds the complete image archive for the server binary.
pub fn build_archive(binary: &[u8]) -> Result<Vec<u8>> {
    let tar = build_layer(binary)?;
    let diff_id = format!("sha256:{}", hex::encode(Sha256::digest(&tar)));
    let layer = OciBlob::new(gzip(&tar)?);
    let mut oci_manifests = Vec::new();
    let mut docker_manifests = Vec::new();
    let mut blobs = Vec::new();
    for version in VERSIONS {
        let config = OciBlob::json(&image_config(version, &diff_id)?)?;
        let manifest = OciBlob::json(&json!({
            "schemaVersion": 2,
            "mediaType": "application/vnd.oci.image.manifest.v1+json",
            "config": config.descriptor("application/vnd.oci.image.config.v1+json"),
            "layers": [layer.descriptor("application/vnd.oci.image.layer.v1.tar+gzip")],
        }))?;
        let mut descriptor = manifest.descriptor("application/vnd.oci.image.manifest.v1+json");
        descriptor["platform"] = json!({"os": "linux", "architecture": architecture()?});
        descriptor["annotations"] = json!({
            "org.opencontainers.image.ref.name": version,
            "io.containerd.image.name": format!("docker.io/library/web:{version}"),
        });
        oci_manifests.push(descriptor);
        docker_manifests.push(json!({
            "Config": config.path(),
            "RepoTags": [format!("web:{version}")],
            "Layers": [layer.path()],
        }));
        blobs.extend([config, manifest]);
    }
    blobs.push(layer);

    // The map sorts the files by name and deduplicates identical blobs.
    let mut files: BTreeMap<String, Vec<u8>> =
        blobs.into_iter().map(|blob| (blob.path(), blob.bytes)).collect();
    files.insert(
        "oci-layout".into(),
        json!({"imageLayoutVersion": "1.0.0"}).to_string().into_bytes(),
    );
    files.insert(
        "index.json".into(),
        serde_json::to_vec(&json!({
            "schemaVersion": 2,
            "mediaType": "application/vnd.oci.image.index.v1+json",
            "manifests": oci_manifests,
        }))?,
    );
    files.insert("manifest.json".into(), serde_json::to_vec(&docker_manifests)?);
    write_archive(&files)
}

fn write_archive(files: &BTreeMap<String, Vec<u8>>) -> Result<Vec<u8>> {
    let mut tar = tar::Builder::new(Vec::new());
    for dir in ["blobs/", "blobs/sha256/"] {
        tar.append_data(&mut header(tar::EntryType::Directory, 0o755, 0), dir, [].as_slice())?;
    }
    for (path, bytes) in files {
        let mut header = header(tar::EntryType::Regular, 0o644, bytes.len());
        tar.append_data(&mut header, path, bytes.as_slice())?;
    }
    tar.into_inner().context("writing the archive")
}

/// Builds the only layer: the server, a writable `/tmp`, and entries for the users and groups that it may run as.
fn build_layer(binary: &[u8]) -> Result<Vec<u8>> {
    let mut tar = tar::Builder::new(Vec::new());
    for (path, mode) in [("etc/", 0o755), ("tmp/", 0o1777)] {
        tar.append_data(&mut header(tar::EntryType::Directory, mode, 0), path, [].as_slice())?;
    }
    let files: [(&str, u32, &[u8]); 3] = [
        ("etc/group", 0o644, GROUP.as_bytes()),
        ("etc/passwd", 0o644, PASSWD.as_bytes()),
        ("web", 0o755, binary),
    ];
    for (path, mode, bytes) in files {
        tar.append_data(&mut header(tar::EntryType::Regular, mode, bytes.len()), path, bytes)?;
    }
    tar.into_inner().context("writing the layer")
}

fn header(kind: tar::EntryType, mode: u32, size: usize) -> tar::Header {
    let mut header = tar::Header::new_gnu();
    header.set_entry_type(kind);
    header.set_mode(mode);
    header.set_size(size as u64);
    header.set_mtime(MTIME);
    header.set_uid(0);
    header.set_gid(0);
    header
}

fn gzip(bytes: &[u8]) -> Result<Vec<u8>> {
    let mut encoder = GzBuilder::new().mtime(0).write(Vec::new(), Compression::best());
    encoder.write_all(bytes).context("compressing the layer")?;
    encoder.finish().context("compressing the layer")
}

fn image_config(version: &str, diff_id: &str) -> Result<Value> {
    let mut config = json!({
        "created": CREATED,
        "architecture": architecture()?,
        "os": "linux",
        "config": {
            "Env": ["PATH=/", format!("WEB_VERSION={version}")],
            "Entrypoint": ["/web"],
            "ExposedPorts": {"80/tcp": {}},
            "WorkingDir": "/",
            "Labels": {"org.opencontainers.image.title": "web", "org.opencontainers.image.version": version},
        },
        "rootfs": {"type": "layers", "diff_ids": [diff_id]},
        "history": [{"created": CREATED, "created_by": "cargo xtask image"}],
    });
    if version == HEALTHCHECK_VERSION {
        config["config"]["Healthcheck"] = json!({
            "Test": ["CMD", "/web", "check"],
            "Interval": NANOS_PER_SECOND,
            "Timeout": NANOS_PER_SECOND,
            "Retries": 3,
        });
    }
    Ok(config)
}

/// Returns the OCI name of the target architecture.
fn architecture() -> Result<&'static str> {
    match std::env::var("CARGO_CFG_TARGET_ARCH").as_deref() {
        Ok("x86_64") => Ok("amd64"),
        Ok("aarch64") => Ok("arm64"),
        other => bail!("no image is built for {other:?}; build for x86_64 or aarch64"),
    }
}
