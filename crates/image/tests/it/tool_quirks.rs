//! Tests for importing archives with the quirks of the tools that write them.

use std::fs;

use cluster_image::{Digest, ImageError, ImageReference, Platform};
use serde_json::{Value, json};
use tar::EntryType;

use crate::fixture::{
    COMPRESSORS, TarBuilder, TestImage, TestStore, blob_name, docker_archive, oci_archive,
    reference,
};

fn sample_image(content: &[u8]) -> TestImage {
    TestImage::new(vec![TarBuilder::new().file("x", content).bytes()])
}

/// Builds an image whose configuration has the given platform fields.
fn image_with_platform(platform: &Value) -> TestImage {
    let layer = TarBuilder::new().file("x", b"").bytes();
    let mut config = json!({"rootfs": {"type": "layers", "diff_ids": [Digest::sha256(&layer)]}});
    let fields = platform.as_object().unwrap().clone();
    config.as_object_mut().unwrap().extend(fields);
    TestImage::with_config(config, vec![layer], &Platform::host())
}

pub fn descriptor(bytes: &[u8], extra_fields: Value) -> Value {
    let mut entry = json!({"digest": Digest::sha256(bytes), "size": bytes.len()});
    entry.as_object_mut().unwrap().extend(extra_fields.as_object().unwrap().clone());
    entry
}

pub fn ref_name_annotation(name: &str) -> Value {
    json!({"annotations": {"org.opencontainers.image.ref.name": name}})
}

pub fn index_json(entries: &[Value]) -> Vec<u8> {
    serde_json::to_vec(&json!({"schemaVersion": 2, "manifests": entries})).unwrap()
}

fn layout_archive(index: &[u8], blobs: &[&Vec<u8>]) -> Vec<u8> {
    let tar = TarBuilder::new().file("index.json", index);
    blobs.iter().fold(tar, |tar, blob| tar.file(&blob_name(blob), blob)).bytes()
}

async fn import_names(archive: Vec<u8>) -> Result<Vec<Vec<ImageReference>>, ImageError> {
    let imported = TestStore::new().import(archive).await?;
    Ok(imported.into_iter().map(|image| image.names).collect())
}

#[tokio::test]
async fn archives_import_with_every_compression_format() {
    let image = sample_image(b"1");
    for (compression, compress) in COMPRESSORS {
        for archive in [oci_archive(&[("web:1", &image)]), docker_archive(&["web:1"], &image)] {
            let archive = compress(&archive);
            let (streamed, from_file) = (TestStore::new(), TestStore::new());
            let path = from_file.dir.path().join("archive");
            fs::write(&path, &archive).unwrap();
            let imported = from_file.store.import(&path).await.expect(compression);
            assert_eq!(imported, streamed.import(archive).await.expect(compression));
            assert_eq!(imported[0].names, [reference("web:1")], "{compression}");
        }
    }
}

#[tokio::test]
async fn extracted_archive_imports_from_a_directory() {
    let image = sample_image(b"1");
    for archive in [oci_archive(&[("web:1", &image)]), docker_archive(&["web:1"], &image)] {
        let fixture = TestStore::new();
        let dir = fixture.dir.path().join("layout");
        tar::Archive::new(&archive[..]).unpack(&dir).unwrap();
        let imported = fixture.store.import(&dir).await.unwrap();
        assert_eq!((&imported[0].names[..], imported.len()), (&[reference("web:1")][..], 1));
        assert!(fixture.store.find_local(&reference("web:1")).await.unwrap().is_some());
    }
}

#[tokio::test]
async fn non_image_input_is_identified_in_the_error() {
    let rootfs = TarBuilder::new()
        .file("etc/passwd", b"")
        .file("usr/bin/x", b"")
        .symlink("etc/mtab", "/proc/mounts")
        .raw_entry(EntryType::Char, "dev/null", "", 0o666, b"");
    for (archive, expected) in [
        (rootfs.bytes(), "docker export"),
        ([&b"PK\x03\x04"[..], &[1; 2000]].concat(), "zip"),
        (b"\x04\x22\x4d\x18 lz4".to_vec(), "lz4"),
        (vec![b'x'; 4000], "no tar archive"),
    ] {
        let error = import_names(archive).await.unwrap_err();
        assert!(error.to_string().contains(expected), "{error}");
        assert!(error.is_permanent());
    }
}

/// Docker 24 and older write four tar entries for each layer.
#[tokio::test]
async fn archive_with_thousands_of_entries_imports() {
    let image = docker_archive(&["many:1"], &sample_image(b"1"));
    let filler =
        (0..5000).fold(TarBuilder::new(), |tar, i| tar.file(&format!("{i}/VERSION"), b"1.0"));
    let filler = filler.bytes();
    let archive = [&filler[..filler.len() - 1024], &image].concat();
    assert_eq!(import_names(archive).await.unwrap(), [[reference("many:1")]]);
}

/// The index lists every platform of the pulled image, but the archive holds only the platform of the host that saved
/// it.
#[tokio::test]
async fn archive_saved_on_another_platform_is_rejected() {
    let (native, foreign) =
        (sample_image(b"1"), image_with_platform(&json!({"os": "linux", "architecture": "s390x"})));
    let platform =
        |architecture: &str| json!({"platform": {"os": "linux", "architecture": architecture}});
    let platform_index = index_json(&[
        descriptor(&native.manifest, platform(&Platform::host().architecture)),
        descriptor(&foreign.manifest, platform("s390x")),
    ]);
    let top_index = index_json(&[descriptor(&platform_index, ref_name_annotation("mac:1"))]);
    let archive = layout_archive(
        &top_index,
        &[&platform_index, &foreign.manifest, &foreign.config, &foreign.layers[0]],
    );
    let error = import_names(archive).await.unwrap_err();
    let text = error.to_string();
    assert!(matches!(error, ImageError::WrongPlatform { .. }), "{text}");
    assert!(text.contains("is for linux/s390x,"), "{text}");
}

#[tokio::test]
async fn incomplete_platform_fields_are_tolerated() {
    let host_arch = Platform::host().architecture;
    for accepted in
        [json!({}), json!({"os": "", "architecture": ""}), json!({"architecture": host_arch})]
    {
        let image = image_with_platform(&accepted);
        import_names(docker_archive(&["p:1"], &image))
            .await
            .unwrap_or_else(|e| panic!("{accepted}: {e}"));
    }
    // An incomplete platform in another index entry must not cause the image to be rejected.
    let image = sample_image(b"1");
    let complete_platform = json!({"os": "linux", "architecture": host_arch});
    let mut entry = descriptor(&image.manifest, ref_name_annotation("half:1"));
    entry["platform"] = complete_platform;
    let other = image_with_platform(&json!({"os": "windows"}));
    let incomplete_entry =
        descriptor(&other.manifest, json!({"platform": {"architecture": "none"}}));
    let blobs = [&image.manifest, &image.config, &image.layers[0]];
    assert_eq!(
        import_names(layout_archive(&index_json(&[incomplete_entry, entry]), &blobs))
            .await
            .unwrap()
            .len(),
        1
    );
}

/// The baseline is chosen even though the index lists the variant for newer processors first.
#[tokio::test]
async fn baseline_cpu_variant_is_preferred() {
    let (newer, baseline) = (sample_image(b"v3"), sample_image(b"v1"));
    let host_arch = Platform::host().architecture;
    let variants = index_json(&[
        descriptor(
            &newer.manifest,
            json!({"platform": {"os": "linux", "architecture": host_arch, "variant": "v99"}}),
        ),
        descriptor(
            &baseline.manifest,
            json!({"platform": {"os": "linux", "architecture": host_arch}}),
        ),
    ]);
    let top = index_json(&[descriptor(&variants, ref_name_annotation("variants:1"))]);
    // Add an extra level of index nesting.
    let top = index_json(&[descriptor(&top, ref_name_annotation("variants:1"))]);
    let inner = index_json(&[descriptor(&variants, ref_name_annotation("variants:1"))]);
    let mut blobs = vec![&variants, &inner];
    for image in [&newer, &baseline] {
        blobs.extend([&image.manifest, &image.config, &image.layers[0]]);
    }
    let imported = TestStore::new().import(layout_archive(&top, &blobs)).await.unwrap();
    assert_eq!(imported[0].digest, baseline.digest());
}

/// `var/run` links to `/run`, which exists only in a lower layer.
#[tokio::test]
async fn symlink_to_lower_layer_directory_is_followed() {
    let lower = TarBuilder::new().dir("run/", 0o711).bytes();
    let upper = TarBuilder::new().symlink("var/run", "/run").file("var/run/app.pid", b"1").bytes();
    let fixture = TestStore::new();
    let image = TestImage::new(vec![lower, upper]);
    fixture.import(oci_archive(&[("t:1", &image)])).await.unwrap();
    let found = fixture.store.find_local(&reference("t:1")).await.unwrap().unwrap();
    assert_eq!(fs::read(found.layers[1].join("run/app.pid")).unwrap(), b"1");
    use std::os::unix::fs::PermissionsExt;
    let mode = fs::metadata(found.layers[1].join("run")).unwrap().permissions().mode();
    assert_eq!(mode & 0o7777, 0o711);
}
