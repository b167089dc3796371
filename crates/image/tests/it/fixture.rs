//! Test fixtures: small images built in memory, and temporary stores.

use std::io::{Cursor, Read, Write};
use std::path::Path;

use cluster_image::{
    Digest, ImageError, ImageLimits, ImageReference, ImageStore, ImportedImage, Platform,
};
use serde_json::{Value, json};
use tar::{Builder, EntryType, Header};

pub struct TarBuilder(Builder<Vec<u8>>);

impl TarBuilder {
    pub fn new() -> Self {
        Self(Builder::new(Vec::new()))
    }

    pub fn dir(self, path: &str, mode: u32) -> Self {
        self.raw_entry(EntryType::Directory, path, "", mode, b"")
    }

    pub fn file(self, path: &str, content: &[u8]) -> Self {
        self.raw_entry(EntryType::Regular, path, "", 0o644, content)
    }

    pub fn symlink(self, path: &str, target: &str) -> Self {
        self.raw_entry(EntryType::Symlink, path, target, 0o777, b"")
    }

    pub fn hard_link(self, path: &str, target: &str) -> Self {
        self.raw_entry(EntryType::Link, path, target, 0o644, b"")
    }

    /// Appends an entry with owner 1000:1001, bypassing the path validation of the `tar` crate.
    pub fn raw_entry(
        mut self,
        kind: EntryType,
        path: &str,
        link: &str,
        mode: u32,
        data: &[u8],
    ) -> Self {
        let mut header = Header::new_gnu();
        header.set_entry_type(kind);
        header.set_mode(mode);
        header.set_uid(1000);
        header.set_gid(1001);
        header.set_mtime(1_600_000_000);
        header.set_size(data.len() as u64);
        let gnu = header.as_gnu_mut().unwrap();
        gnu.name[..path.len()].copy_from_slice(path.as_bytes());
        gnu.linkname[..link.len()].copy_from_slice(link.as_bytes());
        header.set_cksum();
        self.0.append(&header, data).unwrap();
        self
    }

    pub fn pax(mut self, records: &[(&str, &[u8])]) -> Self {
        self.0.append_pax_extensions(records.iter().copied()).unwrap();
        self
    }

    /// Appends a file whose name is too long for the header, preceded by a GNU long-name entry.
    pub fn gnu_long_file(mut self, path: &str, content: &[u8]) -> Self {
        let mut header = Header::new_gnu();
        header.set_mode(0o644);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(0);
        header.set_size(content.len() as u64);
        self.0.append_data(&mut header, path, content).unwrap();
        self
    }

    pub fn bytes(self) -> Vec<u8> {
        self.0.into_inner().unwrap()
    }
}

pub fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(bytes).unwrap();
    encoder.finish().unwrap()
}

pub fn zstd(bytes: &[u8]) -> Vec<u8> {
    zstd::encode_all(bytes, 1).unwrap()
}

pub fn xz(bytes: &[u8]) -> Vec<u8> {
    let mut compressed = Vec::new();
    liblzma::read::XzEncoder::new(bytes, 1).read_to_end(&mut compressed).unwrap();
    compressed
}

pub fn bzip2(bytes: &[u8]) -> Vec<u8> {
    let mut compressed = Vec::new();
    let level = bzip2::Compression::fast();
    bzip2::read::BzEncoder::new(bytes, level).read_to_end(&mut compressed).unwrap();
    compressed
}

/// Compresses like `pigz`: several concatenated gzip members.
pub fn pigz(bytes: &[u8]) -> Vec<u8> {
    let (first_half, second_half) = bytes.split_at(bytes.len() / 2);
    [gzip(first_half), gzip(second_half)].concat()
}

/// Compresses like `pzstd`: a skippable frame before each frame holds that frame's length.
pub fn pzstd(bytes: &[u8]) -> Vec<u8> {
    let (first_half, second_half) = bytes.split_at(bytes.len() / 2);
    let frame = |bytes: &[u8]| {
        let compressed = zstd(bytes);
        let length = u32::try_from(compressed.len()).unwrap().to_le_bytes();
        [&[0x50, 0x2a, 0x4d, 0x18, 4, 0, 0, 0][..], &length, &compressed].concat()
    };
    [frame(first_half), frame(second_half)].concat()
}

pub type CompressFn = fn(&[u8]) -> Vec<u8>;

pub const COMPRESSORS: [(&str, CompressFn); 7] = [
    ("plain", <[u8]>::to_vec),
    ("gzip", gzip),
    ("pigz", pigz),
    ("zstd", zstd),
    ("pzstd", pzstd),
    ("xz", xz),
    ("bzip2", bzip2),
];

#[derive(Clone)]
pub struct TestImage {
    pub config: Vec<u8>,
    /// Layer blobs as they are transferred, possibly compressed.
    pub layers: Vec<Vec<u8>>,
    pub manifest: Vec<u8>,
    pub platform: Platform,
}

impl TestImage {
    pub fn new(layers: Vec<Vec<u8>>) -> Self {
        Self::build(layers, <[u8]>::to_vec, &Platform::host())
    }

    pub fn build(tars: Vec<Vec<u8>>, compress: fn(&[u8]) -> Vec<u8>, platform: &Platform) -> Self {
        let diff_ids: Vec<Digest> = tars.iter().map(|tar| Digest::sha256(tar)).collect();
        let config = json!({
            "architecture": platform.architecture, "os": platform.os,
            "config": {
                "Entrypoint": ["/bin/web"], "Cmd": null, "Env": ["A=1"], "User": "1000",
                "WorkingDir": "/srv", "ExposedPorts": {"80/tcp": {}},
                "Labels": {"k": "v"}, "StopSignal": "SIGINT",
                "Healthcheck": {"Test": ["CMD", "/bin/check"], "Interval": 1_000_000_000}
            },
            "rootfs": {"type": "layers", "diff_ids": diff_ids},
        });
        Self::with_config(config, tars.iter().map(|tar| compress(tar)).collect(), platform)
    }

    pub fn with_config(config: Value, layers: Vec<Vec<u8>>, platform: &Platform) -> Self {
        let config = serde_json::to_vec(&config).unwrap();
        let descriptor = |bytes: &Vec<u8>| {
            json!({
                "mediaType": "application/vnd.oci.image.layer.v1.tar",
                "digest": Digest::sha256(bytes), "size": bytes.len(),
            })
        };
        let manifest = json!({
            "schemaVersion": 2,
            "mediaType": "application/vnd.oci.image.manifest.v1+json",
            "config": {
                "mediaType": "application/vnd.oci.image.config.v1+json",
                "digest": Digest::sha256(&config), "size": config.len(),
            },
            "layers": layers.iter().map(descriptor).collect::<Vec<_>>(),
        });
        Self {
            config,
            layers,
            manifest: serde_json::to_vec(&manifest).unwrap(),
            platform: platform.clone(),
        }
    }

    pub fn digest(&self) -> Digest {
        Digest::sha256(&self.manifest)
    }

    pub fn blobs(&self) -> impl Iterator<Item = &Vec<u8>> {
        self.layers.iter().chain([&self.config])
    }

    fn index_entry(&self, name: &str) -> Value {
        json!({
            "mediaType": "application/vnd.oci.image.manifest.v1+json",
            "digest": self.digest(), "size": self.manifest.len(), "platform": self.platform,
            "annotations": {"org.opencontainers.image.ref.name": name},
        })
    }
}

pub fn image_index(images: &[(&str, &TestImage)]) -> Vec<u8> {
    let manifests: Vec<_> = images.iter().map(|(name, i)| i.index_entry(name)).collect();
    serde_json::to_vec(&json!({"schemaVersion": 2, "manifests": manifests})).unwrap()
}

pub fn blob_name(bytes: &[u8]) -> String {
    format!("blobs/sha256/{}", Digest::sha256(bytes).hex())
}

pub fn oci_archive(images: &[(&str, &TestImage)]) -> Vec<u8> {
    let mut tar = TarBuilder::new().file("oci-layout", br#"{"imageLayoutVersion":"1.0.0"}"#);
    tar = tar.file("index.json", &image_index(images));
    for (_, image) in images {
        for blob in image.blobs().chain([&image.manifest]) {
            tar = tar.file(&blob_name(blob), blob);
        }
    }
    tar.bytes()
}

/// Builds a classic `docker save` archive. A repeated layer is a symlink to its first occurrence.
pub fn docker_archive(tags: &[&str], image: &TestImage) -> Vec<u8> {
    let config = format!("{}.json", Digest::sha256(&image.config).hex());
    let mut tar = TarBuilder::new().file(&config, &image.config);
    let mut names = Vec::new();
    for (i, layer) in image.layers.iter().enumerate() {
        let name = format!("layer{i}/layer.tar");
        tar = tar.dir(&format!("layer{i}/"), 0o755);
        tar = match image.layers[..i].iter().position(|l| l == layer) {
            Some(first) => tar.symlink(&name, &format!("../layer{first}/layer.tar")),
            None => tar.file(&name, layer),
        };
        names.push(name);
    }
    let manifest = json!([{"Config": config, "RepoTags": tags, "Layers": names}]);
    tar.file("manifest.json", &serde_json::to_vec(&manifest).unwrap())
        .file("repositories", b"{}")
        .bytes()
}

/// An image store in its own temporary directory.
pub struct TestStore {
    pub store: ImageStore,
    pub dir: tempfile::TempDir,
}

impl TestStore {
    pub fn new() -> Self {
        Self::with_limits(ImageLimits::default())
    }

    pub fn with_limits(limits: ImageLimits) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let store = ImageStore::open_with_limits(dir.path(), limits).unwrap();
        Self { store, dir }
    }

    pub async fn import(&self, archive: Vec<u8>) -> Result<Vec<ImportedImage>, ImageError> {
        self.store.import_from(Cursor::new(archive), cluster_image::ArchiveKind::Complete).await
    }

    /// Asserts that the store has no blobs, layers, scratch files or references.
    pub fn assert_untouched(&self) {
        for dir in ["blobs/sha256", "layers", "tmp"] {
            assert_eq!(file_names(&self.dir.path().join(dir)), Vec::<String>::new(), "{dir}");
        }
        assert!(!self.dir.path().join("refs.json").exists());
    }
}

pub fn file_names(dir: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(dir).unwrap();
    let name = |e: std::io::Result<std::fs::DirEntry>| e.unwrap().file_name();
    let mut names: Vec<_> = entries.map(|e| name(e).to_string_lossy().into_owned()).collect();
    names.sort();
    names
}

pub fn reference(text: &str) -> ImageReference {
    text.parse().unwrap()
}

pub fn other_platform() -> Platform {
    Platform { os: "linux".to_owned(), architecture: "s390x".to_owned() }
}
