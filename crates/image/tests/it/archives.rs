//! Tests for importing image archives.

use cluster_image::{ImageError, ImageLimits, Platform};

use crate::fixture::{
    TarBuilder, TestImage, TestStore, docker_archive, gzip, image_index, oci_archive,
    other_platform, reference, zstd,
};

fn sample_image() -> TestImage {
    let one = TarBuilder::new().file("one", b"1").bytes();
    let two = TarBuilder::new().file("two", b"2").bytes();
    TestImage::new(vec![one.clone(), two, one])
}

#[tokio::test]
async fn oci_and_docker_archives_import_the_same_image() {
    let image = sample_image();
    let oci = oci_archive(&[("web:1", &image)]);
    let docker = docker_archive(&["web:1"], &image);
    for archive in [oci.clone(), gzip(&oci), zstd(&oci), docker.clone(), gzip(&docker)] {
        let fixture = TestStore::new();
        let imported = fixture.import(archive).await.unwrap();
        assert_eq!(imported.len(), 1);
        assert_eq!(imported[0].names, [reference("web:1")]);
        let found = fixture.store.find_local(&reference("docker.io/library/web:1")).await;
        let found = found.unwrap().unwrap();
        assert_eq!(found.manifest_digest, imported[0].digest);
        assert_eq!(found.layers.len(), 3);
        assert_eq!(found.config.entrypoint, ["/bin/web"]);
        assert_eq!(found.config.exposed_ports, ["80/tcp"]);
        assert_eq!(found.config.stop_signal.as_deref(), Some("SIGINT"));
        assert_eq!(found.config.healthcheck.unwrap().interval_ns, 1_000_000_000);
        assert_eq!(found.config.working_dir, "/srv");
        assert_eq!(found.config.labels["k"], "v");
    }
}

#[tokio::test]
async fn all_images_and_tags_are_imported() {
    let (a, b) = (sample_image(), TestImage::new(vec![TarBuilder::new().file("b", b"").bytes()]));
    let fixture = TestStore::new();
    let archive = oci_archive(&[("r.example/a:1", &a), ("b:1", &b)]);
    assert_eq!(fixture.import(archive).await.unwrap().len(), 2);
    let fixture = TestStore::new();
    let imported = fixture.import(docker_archive(&["a:1", "a:2"], &a)).await.unwrap();
    assert_eq!(imported[0].names, [reference("a:1"), reference("a:2")]);
    // A bare tag is not a reference, so the image is named by its digest.
    let fixture = TestStore::new();
    let imported = fixture.import(oci_archive(&[("latest", &a)])).await.unwrap();
    let name = &imported[0].names[0];
    assert_eq!(name.digest(), Some(&a.digest()));
    assert!(fixture.store.find_local(name).await.unwrap().is_some());
}

#[tokio::test]
async fn import_selects_the_host_platform() {
    let native = sample_image();
    let foreign = TestImage::build(vec![Vec::new()], <[u8]>::to_vec, &other_platform());
    let fixture = TestStore::new();
    let archive = oci_archive(&[("web:1", &foreign), ("web:1", &native)]);
    let imported = fixture.import(archive).await.unwrap();
    assert_eq!(imported[0].digest, native.digest());

    let fixture = TestStore::new();
    let error = fixture.import(oci_archive(&[("web:1", &foreign)])).await.unwrap_err();
    let text = error.to_string();
    assert!(matches!(error, ImageError::WrongPlatform { .. }), "{text}");
    assert!(text.contains("linux/s390x") && text.contains(&Platform::host().to_string()), "{text}");
    fixture.assert_untouched();

    // The index declares the wrong platform, and the configuration reveals the mismatch.
    let mut mislabeled = foreign.clone();
    mislabeled.platform = Platform::host();
    let error = fixture.import(oci_archive(&[("web:1", &mislabeled)])).await.unwrap_err();
    assert!(matches!(error, ImageError::WrongPlatform { .. }), "{error}");
    fixture.assert_untouched();
}

#[tokio::test]
async fn malformed_archives_leave_the_store_untouched() {
    let image = sample_image();
    let good = oci_archive(&[("web:1", &image)]);
    let truncated = good[..good.len() / 2].to_vec();
    let compressed = gzip(&good);
    let truncated_gzip = compressed[..compressed.len() / 2].to_vec();
    let index_only =
        TarBuilder::new().file("index.json", &image_index(&[("web:1", &image)])).bytes();
    for (archive, case) in [
        (b"nonsense".repeat(200), "no archive"),
        (Vec::new(), "empty"),
        (TarBuilder::new().file("x", b"").bytes(), "no index"),
        (TarBuilder::new().file("index.json", b"{").bytes(), "bad JSON"),
        (TarBuilder::new().file("manifest.json", b"[]").bytes(), "no images"),
        (index_only, "missing blobs"),
        (truncated, "cut off"),
        (truncated_gzip, "cut off inside gzip"),
    ] {
        let fixture = TestStore::new();
        let error = fixture.import(archive).await.unwrap_err();
        assert!(matches!(error, ImageError::MalformedArchive { .. }), "{case}: {error}");
        assert!(error.is_permanent());
        fixture.assert_untouched();
    }
}

#[tokio::test]
async fn paths_escaping_the_archive_are_rejected() {
    let good = oci_archive(&[("web:1", &sample_image())]);
    for bad in [
        TarBuilder::new().file("../x", b""),
        TarBuilder::new().file("blobs/../../x", b""),
        TarBuilder::new().file("/etc/x", b""),
        TarBuilder::new().symlink("index.json", "/etc/passwd"),
        TarBuilder::new().symlink("a/b", "../../x"),
    ] {
        // Append a valid archive to the unsafe entry, without the 1024-byte end marker between them. The valid image
        // must not be imported either.
        let bad = bad.bytes();
        let archive = [&bad[..bad.len() - 1024], &good].concat();
        let fixture = TestStore::new();
        let error = fixture.import(archive).await.unwrap_err();
        assert!(matches!(error, ImageError::UnsafePath { .. }), "{error}");
        fixture.assert_untouched();
    }
}

#[tokio::test]
async fn blob_with_wrong_digest_is_rejected() {
    let image = sample_image();
    let good = oci_archive(&[("web:1", &image)]);
    let needle = image.layers[1].clone();
    let offset = good.windows(needle.len()).position(|w| w == needle).unwrap();
    let mut bad = good;
    bad[offset + 512] ^= 1; // the first byte of the layer's only file
    let fixture = TestStore::new();
    let error = fixture.import(bad).await.unwrap_err();
    assert!(matches!(error, ImageError::DigestMismatch { .. }), "{error}");
    assert!(error.to_string().contains("blobs/sha256/"), "{error}");
    fixture.assert_untouched();
    let config = image.config.clone();
    let mut bad = oci_archive(&[("web:1", &image)]);
    let offset = bad.windows(config.len()).position(|w| w == config).unwrap();
    bad[offset + config.len() - 1] = b' ';
    let error = fixture.import(bad).await.unwrap_err();
    assert!(matches!(error, ImageError::DigestMismatch { .. }), "{error}");
    fixture.assert_untouched();
}

#[tokio::test]
async fn one_bad_image_fails_the_whole_import() {
    let good = sample_image();
    let bad = TestImage::new(vec![TarBuilder::new().file("../x", b"").bytes()]);
    let fixture = TestStore::new();
    let archive = oci_archive(&[("good:1", &good), ("bad:1", &bad)]);
    let error = fixture.import(archive).await.unwrap_err();
    assert!(matches!(error, ImageError::UnsafePath { .. }), "{error}");
    fixture.assert_untouched();
}

#[tokio::test]
async fn archive_limits_are_enforced() {
    let archive = oci_archive(&[("web:1", &sample_image())]);
    for limits in [
        ImageLimits { max_archive_entries: 3, ..ImageLimits::default() },
        ImageLimits { max_archive_bytes: 2048, ..ImageLimits::default() },
        ImageLimits { max_layers: 2, ..ImageLimits::default() },
        ImageLimits { max_document_bytes: 16, ..ImageLimits::default() },
        ImageLimits { max_path_bytes: 99, ..ImageLimits::default() },
    ] {
        let fixture = TestStore::with_limits(limits);
        let error = fixture.import(archive.clone()).await.unwrap_err();
        assert!(matches!(error, ImageError::TooLarge { .. }), "{error}");
        fixture.assert_untouched();
    }
}

#[tokio::test]
async fn concurrent_imports_return_the_same_result() {
    let archive = oci_archive(&[("web:1", &sample_image())]);
    let fixture = TestStore::new();
    let (a, b) = tokio::join!(fixture.import(archive.clone()), fixture.import(archive));
    assert_eq!(a.unwrap(), b.unwrap());
}
