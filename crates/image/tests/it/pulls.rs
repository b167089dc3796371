//! Tests for pulls from misbehaving registries and for concurrent pulls.

use std::time::Duration;

use cluster_image::{
    Image, ImageError, ImageReference, KeepSet, Platform, PullPhase, PullPolicy, PullProgress,
    RegistryOptions,
};
use cluster_registries::{ImageCatalog, MockRegistry, StubResponse};
use tokio::sync::watch;

use crate::fixture::{
    TarBuilder, TestImage, TestStore, docker_archive, gzip, image_index, oci_archive,
    other_platform, reference,
};

/// Timeout that is reached only if a test hangs.
const HANG_TIMEOUT: Duration = Duration::from_secs(60);

fn sample_image() -> TestImage {
    let noise: Vec<u8> = (0..200_000u32).map(|i| (i.wrapping_mul(i) >> 7) as u8).collect();
    let big = TarBuilder::new().file("big", &noise).bytes();
    let small = TarBuilder::new().file("small", b"s").bytes();
    TestImage::build(vec![big, small], gzip, &Platform::host())
}

fn short_timeouts() -> RegistryOptions {
    RegistryOptions {
        connect_timeout: Duration::from_secs(1),
        read_timeout: Duration::from_secs(2),
        ..RegistryOptions::default()
    }
}

async fn pull(fixture: &TestStore, name: &ImageReference) -> Result<Image, ImageError> {
    let policy = PullPolicy::Missing;
    fixture.store.ensure_image(name, policy, &short_timeouts(), None, None).await
}

/// Pulls with timeouts that never fire, so that the result does not depend on them.
async fn pull_without_timeouts(
    fixture: &TestStore,
    name: &ImageReference,
) -> Result<Image, ImageError> {
    let hour = Duration::from_secs(3600);
    let options =
        RegistryOptions { connect_timeout: hour, read_timeout: hour, ..RegistryOptions::default() };
    let pulling = fixture.store.ensure_image(name, PullPolicy::Missing, &options, None, None);
    tokio::time::timeout(HANG_TIMEOUT, pulling).await.expect("the pull hangs")
}

/// Starts an empty registry that imitates the reference implementation, Distribution 2.
fn empty_registry() -> MockRegistry {
    MockRegistry::start_with("distribution2", ImageCatalog::default())
}

/// Serves an image as `web:1`.
fn serve_as_web(registry: &MockRegistry, image: &TestImage) {
    registry.add_image("web:1", &image.manifest, image.blobs().map(Vec::as_slice));
}

fn blob_path(blob: &[u8]) -> String {
    format!("/v2/web/blobs/{}", cluster_image::Digest::sha256(blob))
}

fn web_reference(registry: &MockRegistry) -> ImageReference {
    reference(&format!("{}/web:1", registry.address))
}

#[tokio::test]
async fn successful_pull_returns_image_and_reports_progress() {
    let (registry, fixture, image) = (empty_registry(), TestStore::new(), sample_image());
    serve_as_web(&registry, &image);
    let (progress_tx, progress_rx) = watch::channel(PullProgress::default());
    let name = web_reference(&registry);
    let options = short_timeouts();
    let pulled =
        fixture.store.ensure_image(&name, PullPolicy::Missing, &options, None, Some(progress_tx));
    let pulled = pulled.await.unwrap();
    assert_eq!(pulled.manifest_digest, image.digest());
    assert_eq!(pulled.layers.len(), 2);
    let final_progress = progress_rx.borrow().clone();
    assert_eq!(
        (final_progress.phase, final_progress.layers_done, final_progress.layers_total),
        (PullPhase::Done, 2, 2)
    );
    assert_eq!(final_progress.bytes_done, final_progress.bytes_total);
    assert_eq!(final_progress.bytes_total, image.blobs().map(|b| b.len() as u64).sum::<u64>());
    // The image is now local, so the registry is no longer needed.
    drop(registry);
    assert!(pull(&fixture, &name).await.is_ok());
    let pinned = reference(&format!("r.example/web@{}", image.digest()));
    assert!(fixture.store.find_local(&pinned).await.unwrap().is_some());
}

#[tokio::test]
async fn tag_resolves_to_manifest_or_index_digest() {
    let (registry, fixture, image) = (empty_registry(), TestStore::new(), sample_image());
    serve_as_web(&registry, &image);
    let (name, options) = (web_reference(&registry), short_timeouts());
    let resolve = |name: ImageReference| {
        let (store, options) = (fixture.store.clone(), options.clone());
        async move { store.resolve_digest(&name, &options, None).await.unwrap() }
    };
    assert_eq!(resolve(name.clone()).await, image.digest());
    // A multi-platform image resolves to its index digest, so that nodes of other platforms can pull by it too.
    let index = image_index(&[("x", &image)]);
    let digest = cluster_image::Digest::sha256(&index);
    registry.stub_response("/v2/web/manifests/1", StubResponse::Body(index.clone()));
    registry.stub_response(&format!("/v2/web/manifests/{digest}"), StubResponse::Body(index));
    assert_eq!(resolve(name.clone()).await, digest);
    let pinned = name.pinned(digest.clone());
    assert_eq!(resolve(pinned.clone()).await, digest);
    pull(&fixture, &name).await.unwrap();
    // The image is stored under its tag, so the pinned reference needs no registry.
    drop(registry);
    assert_eq!(pull(&fixture, &pinned).await.unwrap().manifest_digest, image.digest());
}

#[tokio::test]
async fn loaded_image_resolves_without_a_registry() {
    let (fixture, image) = (TestStore::new(), sample_image());
    let name = reference("registry.invalid/web:1");
    fixture.import(oci_archive(&[("registry.invalid/web:1", &image)])).await.unwrap();
    let digest = fixture.store.resolve_digest(&name, &short_timeouts(), None).await.unwrap();
    assert_eq!(digest, image.digest());
    assert!(pull(&fixture, &name.pinned(digest)).await.is_ok());
}

/// Podman's `localhost/web:1` is also imported as `web:1`, unless a pulled image already has that name.
#[tokio::test]
async fn localhost_alias_does_not_replace_pulled_image() {
    let (registry, fixture, image) = (empty_registry(), TestStore::new(), sample_image());
    serve_as_web(&registry, &image);
    let pulled = pull(&fixture, &web_reference(&registry)).await.unwrap();
    fixture.store.tag(&web_reference(&registry), &reference("web:1")).await.unwrap();
    let podman_image = TestImage::build(
        vec![TarBuilder::new().file("own", b"o").bytes()],
        gzip,
        &Platform::host(),
    );
    let archive = docker_archive(&["localhost/web:1", "localhost/own:1"], &podman_image);
    let imported = fixture.import(archive).await.unwrap();
    let expected = ["localhost/web:1", "localhost/own:1", "own:1"].map(reference);
    assert_eq!(imported[0].names, expected);
    let web = pull(&fixture, &reference("web:1")).await.unwrap();
    assert_eq!(web.manifest_digest, pulled.manifest_digest);
}

#[tokio::test]
async fn concurrent_callers_share_one_pull_and_result() {
    let (registry, fixture, image) = (empty_registry(), TestStore::new(), sample_image());
    serve_as_web(&registry, &image);
    let name = web_reference(&registry);
    let results =
        futures::future::join_all((0..8).map(|_| pull_without_timeouts(&fixture, &name))).await;
    assert!(results.iter().all(Result::is_ok), "{results:?}");
    let blob_count = image.blobs().count();
    assert_eq!(registry.requests("/blobs/").len(), blob_count);

    registry.stub_response("/v2/silent/manifests/1", StubResponse::Hang);
    let unresponsive = reference(&format!("{}/silent:1", registry.address));
    let results = futures::future::join_all((0..8).map(|_| pull(&fixture, &unresponsive))).await;
    assert!(
        results.iter().all(|r| matches!(r, Err(ImageError::RegistryUnreachable { .. }))),
        "{results:?}"
    );
    let requests = registry.requests("/silent/manifests/").len();
    assert!(requests < 8, "the callers did not share a pull: {requests} requests");

    // Many callers that wait for one image must not block the pull of another.
    let waiting =
        futures::future::join_all((0..100).map(|_| pull_without_timeouts(&fixture, &unresponsive)));
    registry.add_image("other:1", &image.manifest, image.blobs().map(Vec::as_slice));
    let other = reference(&format!("{}/other:1", registry.address));
    tokio::select! {
        biased;
        _ = waiting => panic!("the pull of the unresponsive image finished first"),
        pulled = pull_without_timeouts(&fixture, &other) => drop(pulled.unwrap()),
    }
}

#[tokio::test]
async fn blob_with_wrong_content_is_rejected() {
    let (registry, fixture, image) = (empty_registry(), TestStore::new(), sample_image());
    let mut forged = image.layers[0].clone();
    forged[100] ^= 1;
    let longer = [&image.layers[0][..], b"more"].concat();
    let shorter = image.layers[0][..100].to_vec();
    for bad_blob in [forged, longer, shorter] {
        serve_as_web(&registry, &image);
        registry.stub_response(&blob_path(&image.layers[0]), StubResponse::Body(bad_blob));
        let error = pull(&fixture, &web_reference(&registry)).await.unwrap_err();
        assert!(matches!(error, ImageError::DigestMismatch { .. }), "{error}");
        assert!(error.is_permanent());
    }
    // The pull succeeds once the registry serves the correct blob.
    serve_as_web(&registry, &image);
    assert!(pull(&fixture, &web_reference(&registry)).await.is_ok());
}

#[tokio::test]
async fn pinned_manifest_with_wrong_digest_is_rejected() {
    let (registry, fixture, image) = (empty_registry(), TestStore::new(), sample_image());
    let other = TestImage::new(vec![TarBuilder::new().file("x", b"").bytes()]);
    serve_as_web(&registry, &image);
    let path = format!("/v2/web/manifests/{}", image.digest());
    registry.stub_response(&path, StubResponse::Body(other.manifest.clone()));
    let pinned = reference(&format!("{}/web@{}", registry.address, image.digest()));
    let error = pull(&fixture, &pinned).await.unwrap_err();
    assert!(matches!(error, ImageError::DigestMismatch { .. }), "{error}");
}

#[tokio::test]
async fn interrupted_download_resumes_with_range_request() {
    // The mock "quirk-cut" closes the connection in the middle of a blob.
    let (registry, fixture) = (MockRegistry::start("quirk-cut"), TestStore::new());
    let name = reference(&format!("{}/library/app:1", registry.address));
    pull(&fixture, &name).await.unwrap();
    let requests = registry.requests("/blobs/");
    let ranges: Vec<_> = requests.iter().filter_map(|request| request.header("range")).collect();
    assert!(matches!(ranges[..], [range] if range != "bytes=0-"), "{ranges:?}");
}

#[tokio::test]
async fn corrupt_partial_download_is_discarded() {
    let (registry, fixture, image) = (empty_registry(), TestStore::new(), sample_image());
    serve_as_web(&registry, &image);
    let digest = cluster_image::Digest::sha256(&image.layers[0]);
    let partial = fixture.dir.path().join("partial").join(digest.hex());
    let length = image.layers[0].len();
    for damaged in [length, length / 2, length + 5] {
        std::fs::write(&partial, vec![9; damaged]).unwrap();
        pull(&fixture, &web_reference(&registry)).await.unwrap();
        assert!(!partial.exists(), "{damaged} of {length} bytes");
        fixture.store.remove(&web_reference(&registry)).await.unwrap();
        fixture.store.prune(KeepSet::default(), Duration::ZERO).await.unwrap();
    }
}

#[tokio::test]
async fn pull_selects_the_host_platform_from_index() {
    let (registry, fixture, image) = (empty_registry(), TestStore::new(), sample_image());
    let foreign = TestImage::build(vec![Vec::new()], <[u8]>::to_vec, &other_platform());
    serve_as_web(&registry, &image);
    let both = image_index(&[("x", &foreign), ("x", &image)]);
    registry.stub_response("/v2/web/manifests/1", StubResponse::Body(both));
    let pulled = pull(&fixture, &web_reference(&registry)).await.unwrap();
    assert_eq!(pulled.manifest_digest, image.digest());

    let fixture = TestStore::new();
    let foreign_only = image_index(&[("x", &foreign)]);
    registry.stub_response("/v2/web/manifests/1", StubResponse::Body(foreign_only));
    for _ in 0..2 {
        let error = pull(&fixture, &web_reference(&registry)).await.unwrap_err();
        let text = error.to_string();
        assert!(matches!(error, ImageError::WrongPlatform { .. }), "{text}");
        assert!(text.contains("s390x") && text.contains(&Platform::host().architecture), "{text}");
        // The second iteration is served a manifest without an index, so only the configuration reveals the platform.
        serve_as_web(&registry, &foreign);
    }
}

#[tokio::test]
async fn registry_error_responses_are_classified() {
    let (registry, fixture) = (empty_registry(), TestStore::new());
    let missing = pull(&fixture, &web_reference(&registry)).await.unwrap_err();
    assert!(matches!(missing, ImageError::NotInRegistry { .. }), "{missing}");
    assert!(missing.is_permanent());
    for (reply, permanent) in [
        (StubResponse::Status(503, "busy"), false),
        (StubResponse::Status(429, "slow down"), false),
        (StubResponse::Status(418, "teapot"), true),
        (StubResponse::Body(b"<html>".to_vec()), true),
    ] {
        registry.stub_response("/v2/web/manifests/1", reply);
        let error = pull(&fixture, &web_reference(&registry)).await.unwrap_err();
        assert_eq!(error.is_permanent(), permanent, "{error}");
        assert!(error.to_string().contains("/web:1"), "{error}");
    }
    for code in [401, 403] {
        registry.stub_response("/v2/web/manifests/1", StubResponse::Status(code, "no"));
        let error = pull(&fixture, &web_reference(&registry)).await.unwrap_err();
        assert!(matches!(error, ImageError::Unauthorized { .. }), "{error}");
    }
}

#[tokio::test]
async fn unreachable_registry_fails_fast_with_a_hint() {
    let fixture = TestStore::new();
    // The port was free a moment ago, so connections are refused immediately.
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    drop(listener);
    let name = format!("127.0.0.1:{port}/web:1");
    let error = pull_without_timeouts(&fixture, &reference(&name)).await.unwrap_err();
    let text = error.to_string();
    assert!(matches!(error, ImageError::RegistryUnreachable { .. }), "{text}");
    assert!(text.contains(&name) && text.contains("image load"), "{text}");
    assert!(!error.is_permanent());
    assert!(text.contains("refused"), "{text}");
    // A DNS label cannot have 64 characters, so the resolver fails without sending a query.
    let name = format!("{}.invalid/web:1", "a".repeat(64));
    let error = pull(&fixture, &reference(&name)).await.unwrap_err();
    let text = error.to_string();
    assert!(matches!(error, ImageError::RegistryUnreachable { .. }), "{text}");
    assert!(text.contains("cannot be resolved"), "{text}");
}

#[tokio::test]
async fn pull_is_cancelled_when_last_caller_leaves() {
    let (registry, fixture, image) = (empty_registry(), TestStore::new(), sample_image());
    serve_as_web(&registry, &image);
    registry.stub_response(&blob_path(&image.layers[0]), StubResponse::Hang);
    let name = web_reference(&registry);
    let waiting = pull(&fixture, &name);
    assert!(tokio::time::timeout(Duration::from_millis(300), waiting).await.is_err());
    // A new caller does not join the cancelled pull.
    serve_as_web(&registry, &image);
    assert!(pull(&fixture, &name).await.is_ok());
}

#[tokio::test]
async fn corrupt_image_is_pulled_again() {
    let (registry, fixture, image) = (empty_registry(), TestStore::new(), sample_image());
    serve_as_web(&registry, &image);
    let name = web_reference(&registry);
    let layers = pull(&fixture, &name).await.unwrap().layers;
    for bytes in image.blobs().chain([&image.manifest]) {
        let hex = cluster_image::Digest::sha256(bytes).hex().to_owned();
        let path = fixture.dir.path().join("blobs/sha256").join(hex);
        std::fs::write(&path, b"rot").unwrap();
    }
    std::fs::remove_dir_all(layers[0].parent().unwrap()).unwrap();
    assert_eq!(fixture.store.list().await.unwrap().len(), 1);
    let repaired = pull(&fixture, &name).await.unwrap();
    assert!(repaired.layers[0].join("big").exists());
    assert!(fixture.store.find_local(&name).await.unwrap().is_some());
}
