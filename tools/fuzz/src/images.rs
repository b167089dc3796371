//! Fuzz targets for image manifests, layers and archives, and for files that users copy from containers.

use std::fs;
use std::io::Cursor;
use std::path::Path;
use std::sync::LazyLock;

use cluster_image::fuzzing;
use cluster_image::{ImageLimits, ImageStore, PullPolicy, RegistryOptions};
use tokio::runtime::Runtime;

use crate::scratch;

/// The limits are low, so that small inputs reach all of them.
const LIMITS: ImageLimits = ImageLimits {
    max_layer_entries: 200,
    max_layer_bytes: 1 << 20,
    max_path_bytes: 64 << 10,
    max_compression_ratio: 100,
    ratio_exempt_bytes: 64 << 10,
    max_layers: 8,
    max_document_bytes: 64 << 10,
    max_header_bytes: 64 << 10,
    max_archive_entries: 64,
    max_archive_bytes: 4 << 20,
};

static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.expect("a runtime")
});

/// The input is a manifest or index, a zero byte, and a configuration.
pub fn documents(data: &[u8]) {
    let separator = data.iter().position(|byte| *byte == 0).unwrap_or(data.len());
    let (manifest, config) = data.split_at(separator);
    let _ = fuzzing::parse_documents(manifest, config.get(1..).unwrap_or_default());
}

/// The input is a `WWW-Authenticate` header.
pub fn challenge(data: &[u8]) {
    fuzzing::parse_challenges(&String::from_utf8_lossy(data));
}

/// Unpacks the input as a compressed layer. It must stay inside the target directory and within the size limit.
pub fn layer(data: &[u8]) {
    let dir = scratch::temp_dir();
    let (packed, target) = (dir.path().join("packed"), dir.path().join("into"));
    let secret = dir.path().join("secret");
    fs::write(&packed, data).expect("the input is written");
    fs::write(&secret, "untouched").expect("the sibling file is written");
    fs::create_dir(&target).expect("the target directory is created");
    let _ = fuzzing::unpack_layer(&packed, &target, LIMITS);
    assert_eq!(fs::read(&secret).expect("the sibling file"), b"untouched", "the layer escaped");
    let mut siblings: Vec<_> = fs::read_dir(dir.path())
        .expect("the scratch directory")
        .map(|entry| entry.expect("an entry").file_name())
        .collect();
    siblings.sort();
    assert_eq!(siblings, ["into", "packed", "secret"], "the layer escaped");
    let mut usage = DiskUsage::default();
    add_disk_usage(&target, &mut usage, 0);
    assert!(usage.bytes <= LIMITS.max_layer_bytes, "{} bytes were unpacked", usage.bytes);
}

/// Unpacks the input as an archive of files copied from a container. No file may escape the target directory.
pub fn copied_files(data: &[u8]) {
    let dir = scratch::temp_dir();
    let (target, secret) = (dir.path().join("into"), dir.path().join("secret"));
    fs::write(&secret, "untouched").expect("the sibling file is written");
    fs::create_dir(&target).expect("the target directory is created");
    let _ = cluster_copy::unpack(data, &target, false);
    assert_eq!(fs::read(&secret).expect("the sibling file"), b"untouched", "a file escaped");
    assert_eq!(fs::read_dir(dir.path()).expect("the directory").count(), 2, "a file escaped");
}

#[derive(Default)]
struct DiskUsage {
    bytes: u64,
}

/// Adds the disk usage of `dir` to `usage`, without following symbolic links.
fn add_disk_usage(dir: &Path, usage: &mut DiskUsage, depth: usize) {
    assert!(depth < 5_000, "directories are nested too deeply");
    let Ok(entries) = fs::read_dir(dir) else { return };
    for entry in entries.flatten() {
        let Ok(kind) = entry.file_type() else { continue };
        if kind.is_dir() {
            add_disk_usage(&entry.path(), usage, depth + 1);
        } else if kind.is_file() {
            use std::os::unix::fs::MetadataExt as _;
            let Ok(metadata) = entry.metadata() else { continue };
            usage.bytes += metadata.blocks() * 512 / metadata.nlink().max(1);
        }
    }
}

/// Imports the input as an image archive. Imported images must be in the store, and a second import must return the
/// same result.
pub fn archive(data: &[u8]) {
    let dir = scratch::temp_dir();
    let store = ImageStore::open_with_limits(&dir.path().join("store"), LIMITS).expect("a store");
    let data = data.to_vec();
    RUNTIME.block_on(async {
        let Ok(imported) = store
            .import_from(Cursor::new(data.clone()), cluster_image::ArchiveKind::Complete)
            .await
        else {
            let list = store.list().await.expect("the store can be listed");
            assert!(list.is_empty(), "a rejected archive left {list:?}");
            return;
        };
        for name in imported.iter().flat_map(|image| &image.names) {
            let options = RegistryOptions::default();
            let image = store.ensure_image(name, PullPolicy::Never, &options, None, None).await;
            image.unwrap_or_else(|error| panic!("{name} was imported but is missing: {error}"));
        }
        let reimported =
            store.import_from(Cursor::new(data), cluster_image::ArchiveKind::Complete).await;
        assert_eq!(reimported.expect("the second import succeeds"), imported);
    });
}
