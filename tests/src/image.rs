//! Small images made in memory, good and bad ones.

use std::collections::BTreeMap;
use std::io::Read as _;
use std::path::Path;

use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

pub fn digest(bytes: &[u8]) -> String {
    format!("sha256:{}", hex::encode(Sha256::digest(bytes)))
}

/// A tar archive of files, under names that no careful writer would give them if so asked.
pub fn tar(files: &[(&str, &[u8])]) -> Vec<u8> {
    let mut builder = tar::Builder::new(Vec::new());
    for (path, content) in files {
        let mut header = tar::Header::new_gnu();
        header.set_mode(0o644);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(1);
        header.set_size(content.len() as u64);
        let name = &mut header.as_gnu_mut().expect("a GNU header").name;
        name[..path.len()].copy_from_slice(path.as_bytes());
        header.set_cksum();
        builder.append(&header, *content).expect("an entry");
    }
    builder.into_inner().expect("an archive")
}

/// An image of one layer for one platform.
#[derive(Clone)]
pub struct Image {
    pub layer: Vec<u8>,
    pub config: Vec<u8>,
    pub manifest: Vec<u8>,
}

impl Image {
    pub fn new(architecture: &str, layer: Vec<u8>) -> Self {
        let config = json!({
            "architecture": architecture,
            "os": "linux",
            "config": { "Entrypoint": ["/nothing"] },
            "rootfs": { "type": "layers", "diff_ids": [digest(&layer)] },
        });
        let config = config.to_string().into_bytes();
        let manifest = json!({
            "schemaVersion": 2,
            "mediaType": "application/vnd.oci.image.manifest.v1+json",
            "config": {
                "mediaType": "application/vnd.oci.image.config.v1+json",
                "digest": digest(&config),
                "size": config.len(),
            },
            "layers": [{
                "mediaType": "application/vnd.oci.image.layer.v1.tar",
                "digest": digest(&layer),
                "size": layer.len(),
            }],
        });
        Self { layer, config, manifest: manifest.to_string().into_bytes() }
    }

    /// The example web server, with these variables, and exposing only this port, on which it listens.
    pub fn web(port: u16, variables: &[&str]) -> Self {
        let archive = std::fs::read(crate::install::web_archive()).expect("the archive");
        let mut files = BTreeMap::new();
        for entry in tar::Archive::new(archive.as_slice()).entries().expect("its files") {
            let (mut entry, mut bytes) = (entry.expect("a file"), Vec::new());
            entry.read_to_end(&mut bytes).expect("its content");
            files.insert(entry.path().expect("its name").display().to_string(), bytes);
        }
        let parse = |bytes: &[u8]| serde_json::from_slice::<Value>(bytes).expect("JSON");
        let blob = |described: &Value| {
            let digest = described["digest"].as_str().expect("a digest");
            &files[&digest.replacen("sha256:", "blobs/sha256/", 1)]
        };
        let mut manifest = parse(blob(&parse(&files["index.json"])["manifests"][0]));
        let mut config = parse(blob(&manifest["config"]));
        config["config"]["Env"] = json!([&[format!("PORT={port}").as_str()], variables].concat());
        config["config"]["ExposedPorts"] = json!({ format!("{port}/tcp"): {} });
        let config = config.to_string().into_bytes();
        manifest["config"]["digest"] = digest(&config).into();
        manifest["config"]["size"] = config.len().into();
        let layer = blob(&manifest["layers"][0]).clone();
        Self { layer, config, manifest: manifest.to_string().into_bytes() }
    }

    /// Loads it on a lab's workers under this name.
    pub fn load(&self, lab: &cluster_lab::Lab, name: &str) {
        let archive = tempfile::NamedTempFile::new().expect("a file");
        self.archive(archive.path(), name, |_| {});
        lab.load_image(archive.path()).expect("the image loads");
    }

    /// An image for this machine.
    pub fn native(layer: Vec<u8>) -> Self {
        Self::new(native_architecture(), layer)
    }

    fn blobs(&self) -> [&Vec<u8>; 3] {
        [&self.layer, &self.config, &self.manifest]
    }

    /// Writes an OCI archive that carries the image under this name; `change` may spoil its files.
    pub fn archive(
        &self,
        path: &Path,
        name: &str,
        change: impl FnOnce(&mut BTreeMap<String, Vec<u8>>),
    ) {
        let index = json!({
            "schemaVersion": 2,
            "manifests": [{
                "mediaType": "application/vnd.oci.image.manifest.v1+json",
                "digest": digest(&self.manifest),
                "size": self.manifest.len(),
                "annotations": { "io.containerd.image.name": name },
            }],
        });
        let mut files = BTreeMap::from([
            ("oci-layout".to_owned(), br#"{"imageLayoutVersion":"1.0.0"}"#.to_vec()),
            ("index.json".to_owned(), index.to_string().into_bytes()),
        ]);
        for blob in self.blobs() {
            files.insert(blob_file(blob), blob.clone());
        }
        change(&mut files);
        let files: Vec<(&str, &[u8])> =
            files.iter().map(|(name, bytes)| (name.as_str(), bytes.as_slice())).collect();
        std::fs::write(path, tar(&files)).expect("the archive is written");
    }
}

/// Loads an image `box:1` into a lab, which runs busybox as `/busybox`.
pub fn load_busybox(lab: &cluster_lab::Lab) {
    load_box(lab, "box:1", &[]);
}

/// Loads an image `curl:1`: beside busybox it has curl and `getent`, which find names as most programs do.
/// Those that are linked static, as busybox is, cannot.
pub fn load_curl(lab: &cluster_lab::Lab) {
    load_programs(lab, "curl:1", &["/usr/bin/curl", "/usr/bin/getent"]);
}

/// Loads an image with busybox, and these programs of this machine with their libraries.
pub fn load_programs(lab: &cluster_lab::Lab, name: &str, programs: &[&str]) {
    let needed = std::process::Command::new("ldd").args(programs).output().expect("ldd");
    let needed = String::from_utf8(needed.stdout).expect("paths");
    let libraries = needed.split_whitespace().filter(|word| word.starts_with('/'));
    let files: std::collections::BTreeSet<&str> =
        libraries.map(|path| path.trim_end_matches(':')).chain(programs.iter().copied()).collect();
    load_box(lab, name, &files.into_iter().collect::<Vec<_>>());
}

/// busybox, and files of this machine at the same paths.
fn load_box(lab: &cluster_lab::Lab, name: &str, files: &[&str]) {
    let program = std::fs::read(cluster_test_programs::require("busybox")).expect("busybox");
    let mut layer = tar::Builder::new(Vec::new());
    let mut add = |path: &str, bytes: &[u8]| {
        let mut header = tar::Header::new_gnu();
        header.set_mode(0o755);
        header.set_size(bytes.len() as u64);
        layer.append_data(&mut header, path.trim_start_matches('/'), bytes).expect("a file");
    };
    add("busybox", program.as_slice());
    for path in files {
        add(path, &std::fs::read(path).expect("a file of this machine"));
    }
    Image::native(layer.into_inner().expect("a layer")).load(lab, name);
}

/// Where an OCI layout keeps a blob.
pub fn blob_file(blob: &[u8]) -> String {
    digest(blob).replacen("sha256:", "blobs/sha256/", 1)
}

/// This machine's architecture as images name it.
pub fn native_architecture() -> &'static str {
    match std::env::consts::ARCH {
        "aarch64" => "arm64",
        _ => "amd64",
    }
}
