//! Writes image archives in the formats of common tools: `docker save` and the OCI image layout.

use std::fs::{self, File};
use std::io::{self, BufReader, Write};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use flate2::Compression;
use flate2::write::GzEncoder;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use tar::{Builder, EntryType, Header};

use super::layer::{HashingWriter, ImageLayer};
use super::recipe::{ArchiveFormat, HealthCheck, ImageRecipe};

const CREATED: &str = "2025-01-01T00:00:00Z";
const NANOS_PER_SECOND: u64 = 1_000_000_000;
/// A fast compression level, because the archives are written as often as they are read.
const GZIP_LEVEL: u32 = 3;

/// Writes the archive to `path`. Temporary files go to `scratch_dir`.
pub fn write(
    recipe: &ImageRecipe,
    layers: &[&ImageLayer],
    scratch_dir: &Path,
    path: &Path,
) -> Result<()> {
    let mut archive = ArchiveWriter::create(path)?;
    let config = serde_json::to_vec(&image_config(recipe, layers)).context("encoding the image")?;
    match recipe.archive_format {
        ArchiveFormat::DockerSave => write_docker_save(&mut archive, recipe, layers, &config)?,
        ArchiveFormat::OciGzip | ArchiveFormat::OciZstd => {
            write_oci_layout(&mut archive, recipe, layers, &config, scratch_dir)?
        }
    }
    archive.finish()
}

/// Returns the image configuration, which describes how to run the image.
fn image_config(recipe: &ImageRecipe, layers: &[&ImageLayer]) -> Value {
    let env: Vec<String> =
        recipe.env.iter().map(|(name, value)| format!("{name}={value}")).collect();
    let set = |names: Vec<String>| -> Value {
        names.into_iter().map(|name| (name, json!({}))).collect::<serde_json::Map<_, _>>().into()
    };
    let history =
        layers.iter().map(|layer| json!({"created": CREATED, "created_by": layer.created_by}));
    let mut run_config = json!({
        "Env": env,
        "User": recipe.user,
        "WorkingDir": recipe.working_dir,
        "ExposedPorts": set(recipe.ports.iter().map(|port| format!("{port}/tcp")).collect()),
        "Entrypoint": recipe.entrypoint,
        "Cmd": recipe.command,
    });
    if !recipe.volumes.is_empty() {
        run_config["Volumes"] = set(recipe.volumes.iter().map(|path| (*path).to_owned()).collect());
    }
    if !recipe.stop_signal.is_empty() {
        run_config["StopSignal"] = recipe.stop_signal.into();
    }
    if let Some(health) = &recipe.health {
        run_config["Healthcheck"] = healthcheck_json(health);
    }
    let diff_ids: Vec<String> =
        layers.iter().map(|layer| format!("sha256:{}", layer.diff_id)).collect();
    json!({
        "created": CREATED,
        "architecture": recipe.architecture(),
        "os": "linux",
        "config": run_config,
        "rootfs": {"type": "layers", "diff_ids": diff_ids},
        "history": history.collect::<Vec<_>>(),
    })
}

fn healthcheck_json(health: &HealthCheck) -> Value {
    json!({
        "Test": ["CMD-SHELL", health.command],
        "Interval": health.interval_secs * NANOS_PER_SECOND,
        "Timeout": health.timeout_secs * NANOS_PER_SECOND,
        "StartPeriod": health.start_period_secs * NANOS_PER_SECOND,
        "Retries": health.retries,
    })
}

/// Writes the `docker save` format. Each layer has a directory, whose name is derived from the layer and its parents.
fn write_docker_save(
    archive: &mut ArchiveWriter,
    recipe: &ImageRecipe,
    layers: &[&ImageLayer],
    config: &[u8],
) -> Result<()> {
    let mut ids = Vec::new();
    let mut parent = String::new();
    for layer in layers {
        let id = sha256_hex(format!("{parent} {}", layer.diff_id).as_bytes());
        archive.directory(&format!("{id}/"))?;
        archive.text(&format!("{id}/VERSION"), b"1.0")?;
        let mut metadata = json!({"id": id, "created": CREATED, "os": "linux"});
        if !parent.is_empty() {
            metadata["parent"] = parent.into();
        }
        archive.text(&format!("{id}/json"), metadata.to_string().as_bytes())?;
        archive.file(&format!("{id}/layer.tar"), &layer.tar)?;
        parent = id.clone();
        ids.push(id);
    }
    let name = format!("{}.json", sha256_hex(config));
    archive.text(&name, config)?;
    let paths: Vec<String> = ids.iter().map(|id| format!("{id}/layer.tar")).collect();
    let manifest = json!([{"Config": name, "RepoTags": [recipe.reference()], "Layers": paths}]);
    archive.text("manifest.json", manifest.to_string().as_bytes())?;
    let repositories = json!({recipe.name: {recipe.tag: ids.last()}});
    archive.text("repositories", repositories.to_string().as_bytes())
}

fn write_oci_layout(
    archive: &mut ArchiveWriter,
    recipe: &ImageRecipe,
    layers: &[&ImageLayer],
    config: &[u8],
    scratch_dir: &Path,
) -> Result<()> {
    archive.directory("blobs/")?;
    archive.directory("blobs/sha256/")?;
    let mut descriptors = Vec::new();
    for layer in layers {
        let (compressed, hex) = compress(recipe.archive_format, layer, scratch_dir)?;
        let size = compressed.metadata().context("reading a compressed layer")?.len();
        let kind = if recipe.archive_format == ArchiveFormat::OciZstd { "zstd" } else { "gzip" };
        let media_type = format!("application/vnd.oci.image.layer.v1.tar+{kind}");
        descriptors.push(json!({
            "mediaType": media_type, "digest": format!("sha256:{hex}"), "size": size,
        }));
        archive.file(&format!("blobs/sha256/{hex}"), &compressed)?;
        fs::remove_file(&compressed)
            .with_context(|| format!("removing {}", compressed.display()))?;
    }
    let config = archive.blob("application/vnd.oci.image.config.v1+json", config)?;
    let media_type = "application/vnd.oci.image.manifest.v1+json";
    let manifest = json!({
        "schemaVersion": 2, "mediaType": media_type, "config": config, "layers": descriptors,
    });
    let mut manifest = archive.blob(media_type, manifest.to_string().as_bytes())?;
    manifest["platform"] = json!({"os": "linux", "architecture": recipe.architecture()});
    manifest["annotations"] = json!({
        "io.containerd.image.name": format!("docker.io/library/{}", recipe.reference()),
        "org.opencontainers.image.ref.name": recipe.tag,
    });
    let index = json!({
        "schemaVersion": 2,
        "mediaType": "application/vnd.oci.image.index.v1+json",
        "manifests": [manifest],
    });
    archive.text("index.json", index.to_string().as_bytes())?;
    archive.text("oci-layout", br#"{"imageLayoutVersion": "1.0.0"}"#)
}

/// Compresses a layer, and returns the path and the SHA-256 digest of the compressed file.
fn compress(
    format: ArchiveFormat,
    layer: &ImageLayer,
    scratch_dir: &Path,
) -> Result<(PathBuf, String)> {
    let path = scratch_dir.join(format!("{}.packed", layer.diff_id));
    let context = || format!("compressing {}", path.display());
    let mut from = BufReader::with_capacity(1 << 20, File::open(&layer.tar).with_context(context)?);
    let to = HashingWriter::new(File::create(&path).with_context(context)?);
    let compressed = if format == ArchiveFormat::OciZstd {
        let mut encoder = zstd::Encoder::new(to, 3).with_context(context)?;
        io::copy(&mut from, &mut encoder).with_context(context)?;
        encoder.finish().with_context(context)?
    } else {
        let mut encoder = GzEncoder::new(to, Compression::new(GZIP_LEVEL));
        io::copy(&mut from, &mut encoder).with_context(context)?;
        encoder.finish().with_context(context)?
    };
    Ok((path, compressed.finish().1))
}

fn sha256_hex(bytes: &[u8]) -> String {
    hex::encode(Sha256::digest(bytes))
}

/// Writes the outer tar archive to a temporary file and then renames it, so that readers never see a partial archive.
struct ArchiveWriter {
    tar: Builder<tempfile::NamedTempFile>,
    path: PathBuf,
}

impl ArchiveWriter {
    fn create(path: &Path) -> Result<Self> {
        let dir = path.parent().context("the archive's path has no parent directory")?;
        let partial = tempfile::NamedTempFile::new_in(dir)
            .with_context(|| format!("creating a file in {}", dir.display()))?;
        Ok(Self { tar: Builder::new(partial), path: path.to_owned() })
    }

    /// Adds a directory entry.
    fn directory(&mut self, name: &str) -> Result<()> {
        let mut header = tar_header(0o755, 0);
        header.set_entry_type(EntryType::Directory);
        self.tar.append_data(&mut header, name, io::empty()).context("writing the archive")
    }

    /// Adds a file with these contents.
    fn text(&mut self, name: &str, text: &[u8]) -> Result<()> {
        let size = u64::try_from(text.len())?;
        self.tar
            .append_data(&mut tar_header(0o644, size), name, text)
            .context("writing the archive")
    }

    /// Adds a copy of the file at `path`.
    fn file(&mut self, name: &str, path: &Path) -> Result<()> {
        let file = File::open(path).with_context(|| format!("opening {}", path.display()))?;
        let size = file.metadata().with_context(|| format!("opening {}", path.display()))?.len();
        let file = BufReader::with_capacity(1 << 20, file);
        self.tar
            .append_data(&mut tar_header(0o644, size), name, file)
            .context("writing the archive")
    }

    /// Adds a small blob, and returns its OCI descriptor.
    fn blob(&mut self, media_type: &str, bytes: &[u8]) -> Result<Value> {
        let hex = sha256_hex(bytes);
        self.text(&format!("blobs/sha256/{hex}"), bytes)?;
        let digest = format!("sha256:{hex}");
        Ok(json!({"mediaType": media_type, "digest": digest, "size": bytes.len()}))
    }

    fn finish(self) -> Result<()> {
        let mut file = self.tar.into_inner().context("writing the archive")?;
        file.flush().context("writing the archive")?;
        let readable = std::os::unix::fs::PermissionsExt::from_mode(0o644);
        file.as_file().set_permissions(readable).context("making the archive readable")?;
        file.persist(&self.path)
            .with_context(|| format!("moving the archive to {}", self.path.display()))?;
        Ok(())
    }
}

fn tar_header(mode: u32, size: u64) -> Header {
    let mut header = Header::new_gnu();
    header.set_mode(mode);
    header.set_size(size);
    header.set_mtime(0);
    header.set_uid(0);
    header.set_gid(0);
    header
}
