//! Pulls from registries that misbehave, and pulls at the same time.

use std::time::Duration;

use cluster_image::{
    Error, Image, Keep, Phase, Platform, Progress, PullPolicy, Reference, RegistryOptions,
};
use cluster_registries::{Images, Registry, Reply};
use tokio::sync::watch;

use crate::fixture::{
    Fresh, Tar, TestImage, docker_archive, gzip, index, oci_archive, other_platform, reference,
};

/// Only stops a test that hangs.
const HANG_TIMEOUT: Duration = Duration::from_secs(60);

fn sample() -> TestImage {
    let noise: Vec<u8> = (0..200_000u32).map(|i| (i.wrapping_mul(i) >> 7) as u8).collect();
    let big = Tar::new().file("big", &noise).bytes();
    let small = Tar::new().file("small", b"s").bytes();
    TestImage::build(vec![big, small], gzip, &Platform::host())
}

fn quick() -> RegistryOptions {
    RegistryOptions {
        connect_timeout: Duration::from_secs(1),
        read_timeout: Duration::from_secs(2),
        ..RegistryOptions::default()
    }
}

async fn pull(fresh: &Fresh, name: &Reference) -> Result<Image, Error> {
    let policy = PullPolicy::Missing;
    fresh.store.ensure(name, policy, &quick(), None, None).await
}

/// A pull whose own timeouts never fire, so that its end does not depend on them.
async fn pull_without_timeouts(fresh: &Fresh, name: &Reference) -> Result<Image, Error> {
    let hour = Duration::from_secs(3600);
    let options =
        RegistryOptions { connect_timeout: hour, read_timeout: hour, ..RegistryOptions::default() };
    let pulling = fresh.store.ensure(name, PullPolicy::Missing, &options, None, None);
    tokio::time::timeout(HANG_TIMEOUT, pulling).await.expect("the pull hangs")
}

/// One without habits and images.
fn plain() -> Registry {
    Registry::start_with("distribution2", Images::default())
}

/// Offers an image as `web:1`.
fn serve(registry: &Registry, image: &TestImage) {
    registry.offer("web:1", &image.manifest, image.blobs().map(Vec::as_slice));
}

fn blob_path(blob: &[u8]) -> String {
    format!("/v2/web/blobs/{}", cluster_image::Digest::of(blob))
}

fn web(registry: &Registry) -> Reference {
    reference(&format!("{}/web:1", registry.address))
}

#[tokio::test]
async fn an_honest_answer_gives_the_image_and_progress() {
    let (registry, fresh, image) = (plain(), Fresh::new(), sample());
    serve(&registry, &image);
    let (tell, hear) = watch::channel(Progress::default());
    let name = web(&registry);
    let options = quick();
    let pulled = fresh.store.ensure(&name, PullPolicy::Missing, &options, None, Some(tell));
    let pulled = pulled.await.unwrap();
    assert_eq!(pulled.manifest_digest, image.digest());
    assert_eq!(pulled.layers.len(), 2);
    let last = *hear.borrow();
    assert_eq!((last.phase, last.layers_done, last.layers_total), (Phase::Done, 2, 2));
    assert_eq!(last.bytes_done, last.bytes_total);
    assert_eq!(last.bytes_total, image.blobs().map(|b| b.len() as u64).sum::<u64>());
    // Here now: the registry may go.
    drop(registry);
    assert!(pull(&fresh, &name).await.is_ok());
    let pinned = reference(&format!("r.example/web@{}", image.digest()));
    assert!(fresh.store.resolve_local(&pinned).await.unwrap().is_some());
}

#[tokio::test]
async fn a_name_is_resolved_once_and_pinned_for_all() {
    let (registry, fresh, image) = (plain(), Fresh::new(), sample());
    serve(&registry, &image);
    let (name, options) = (web(&registry), quick());
    let resolve = |name: Reference| {
        let (store, options) = (fresh.store.clone(), options.clone());
        async move { store.resolve(&name, &options, None).await.unwrap() }
    };
    assert_eq!(resolve(name.clone()).await, image.digest());
    // Behind an index it is the index: nodes of other platforms pull by it too.
    let index = index(&[("x", &image)]);
    let digest = cluster_image::Digest::of(&index);
    registry.reply("/v2/web/manifests/1", Reply::Body(index.clone()));
    registry.reply(&format!("/v2/web/manifests/{digest}"), Reply::Body(index));
    assert_eq!(resolve(name.clone()).await, digest);
    let pinned = name.pinned(digest.clone());
    assert_eq!(resolve(pinned.clone()).await, digest);
    pull(&fresh, &name).await.unwrap();
    // Here under its tag: nobody is asked for the pinned name.
    drop(registry);
    assert_eq!(pull(&fresh, &pinned).await.unwrap().manifest_digest, image.digest());
}

#[tokio::test]
async fn a_loaded_image_needs_no_registry_to_be_resolved() {
    let (fresh, image) = (Fresh::new(), sample());
    let name = reference("registry.invalid/web:1");
    fresh.import(oci_archive(&[("registry.invalid/web:1", &image)])).await.unwrap();
    let digest = fresh.store.resolve(&name, &quick(), None).await.unwrap();
    assert_eq!(digest, image.digest());
    assert!(pull(&fresh, &name.pinned(digest)).await.is_ok());
}

/// Podman's `localhost/web:1` is `web:1`, too, unless that is another image.
#[tokio::test]
async fn an_image_that_was_built_takes_no_name_from_one_that_was_pulled() {
    let (registry, fresh, image) = (plain(), Fresh::new(), sample());
    serve(&registry, &image);
    let pulled = pull(&fresh, &web(&registry)).await.unwrap();
    fresh.store.tag(&web(&registry), &reference("web:1")).await.unwrap();
    let own = TestImage::build(vec![Tar::new().file("own", b"o").bytes()], gzip, &Platform::host());
    let archive = docker_archive(&["localhost/web:1", "localhost/own:1"], &own);
    let imported = fresh.import(archive).await.unwrap();
    let wanted = ["localhost/web:1", "localhost/own:1", "own:1"].map(reference);
    assert_eq!(imported[0].names, wanted);
    let web = pull(&fresh, &reference("web:1")).await.unwrap();
    assert_eq!(web.manifest_digest, pulled.manifest_digest);
}

#[tokio::test]
async fn many_at_once_share_one_pull_and_one_failure() {
    let (registry, fresh, image) = (plain(), Fresh::new(), sample());
    serve(&registry, &image);
    let name = web(&registry);
    let all = futures::future::join_all((0..8).map(|_| pull_without_timeouts(&fresh, &name))).await;
    assert!(all.iter().all(Result::is_ok), "{all:?}");
    let blobs = image.blobs().count();
    assert_eq!(registry.asked("/blobs/").len(), blobs);

    registry.reply("/v2/silent/manifests/1", Reply::Silence);
    let silent = reference(&format!("{}/silent:1", registry.address));
    let all = futures::future::join_all((0..8).map(|_| pull(&fresh, &silent))).await;
    assert!(all.iter().all(|r| matches!(r, Err(Error::RegistryUnreachable { .. }))), "{all:?}");
    let requests = registry.asked("/silent/manifests/").len();
    assert!(requests < 8, "the callers did not share a pull: {requests} requests");

    // However many wait for it, others get theirs.
    let waiting =
        futures::future::join_all((0..100).map(|_| pull_without_timeouts(&fresh, &silent)));
    registry.offer("other:1", &image.manifest, image.blobs().map(Vec::as_slice));
    let other = reference(&format!("{}/other:1", registry.address));
    tokio::select! {
        biased;
        _ = waiting => panic!("the silent one came first"),
        pulled = pull_without_timeouts(&fresh, &other) => drop(pulled.unwrap()),
    }
}

#[tokio::test]
async fn wrong_bytes_are_never_used() {
    let (registry, fresh, image) = (plain(), Fresh::new(), sample());
    let mut forged = image.layers[0].clone();
    forged[100] ^= 1;
    let longer = [&image.layers[0][..], b"more"].concat();
    let shorter = image.layers[0][..100].to_vec();
    for lie in [forged, longer, shorter] {
        serve(&registry, &image);
        registry.reply(&blob_path(&image.layers[0]), Reply::Body(lie));
        let error = pull(&fresh, &web(&registry)).await.unwrap_err();
        assert!(matches!(error, Error::DigestMismatch { .. }), "{error}");
        assert!(error.is_permanent());
    }
    // The truth is taken afterwards.
    serve(&registry, &image);
    assert!(pull(&fresh, &web(&registry)).await.is_ok());
}

#[tokio::test]
async fn a_pinned_manifest_must_be_the_one() {
    let (registry, fresh, image) = (plain(), Fresh::new(), sample());
    let other = TestImage::new(vec![Tar::new().file("x", b"").bytes()]);
    serve(&registry, &image);
    let path = format!("/v2/web/manifests/{}", image.digest());
    registry.reply(&path, Reply::Body(other.manifest.clone()));
    let pinned = reference(&format!("{}/web@{}", registry.address, image.digest()));
    let error = pull(&fresh, &pinned).await.unwrap_err();
    assert!(matches!(error, Error::DigestMismatch { .. }), "{error}");
}

#[tokio::test]
async fn a_broken_download_goes_on_where_it_stopped() {
    let (registry, fresh) = (Registry::start("quirk-cut"), Fresh::new());
    let name = reference(&format!("{}/library/app:1", registry.address));
    pull(&fresh, &name).await.unwrap();
    let asked = registry.asked("/blobs/");
    let ranges: Vec<_> = asked.iter().filter_map(|request| request.header("range")).collect();
    assert!(matches!(ranges[..], [range] if range != "bytes=0-"), "{ranges:?}");
}

#[tokio::test]
async fn a_damaged_partial_download_is_thrown_away() {
    let (registry, fresh, image) = (plain(), Fresh::new(), sample());
    serve(&registry, &image);
    let digest = cluster_image::Digest::of(&image.layers[0]);
    let partial = fresh.dir.path().join("partial").join(digest.hex());
    let length = image.layers[0].len();
    for damaged in [length, length / 2, length + 5] {
        std::fs::write(&partial, vec![9; damaged]).unwrap();
        pull(&fresh, &web(&registry)).await.unwrap();
        assert!(!partial.exists(), "{damaged} of {length} bytes");
        fresh.store.remove(&web(&registry)).await.unwrap();
        fresh.store.prune(Keep::default(), Duration::ZERO).await.unwrap();
    }
}

#[tokio::test]
async fn the_index_entry_for_this_platform_is_taken() {
    let (registry, fresh, image) = (plain(), Fresh::new(), sample());
    let theirs = TestImage::build(vec![Vec::new()], <[u8]>::to_vec, &other_platform());
    serve(&registry, &image);
    let both = index(&[("x", &theirs), ("x", &image)]);
    registry.reply("/v2/web/manifests/1", Reply::Body(both));
    let pulled = pull(&fresh, &web(&registry)).await.unwrap();
    assert_eq!(pulled.manifest_digest, image.digest());

    let fresh = Fresh::new();
    let only_theirs = index(&[("x", &theirs)]);
    registry.reply("/v2/web/manifests/1", Reply::Body(only_theirs));
    for _ in 0..2 {
        let error = pull(&fresh, &web(&registry)).await.unwrap_err();
        let text = error.to_string();
        assert!(matches!(error, Error::WrongPlatform { .. }), "{text}");
        assert!(text.contains("s390x") && text.contains(&Platform::host().architecture), "{text}");
        // Then without an index: the configuration says it.
        serve(&registry, &theirs);
    }
}

#[tokio::test]
async fn answers_are_told_apart() {
    let (registry, fresh) = (plain(), Fresh::new());
    let missing = pull(&fresh, &web(&registry)).await.unwrap_err();
    assert!(matches!(missing, Error::NotInRegistry { .. }), "{missing}");
    assert!(missing.is_permanent());
    for (reply, permanent) in [
        (Reply::Status(503, "busy"), false),
        (Reply::Status(429, "slow down"), false),
        (Reply::Status(418, "teapot"), true),
        (Reply::Body(b"<html>".to_vec()), true),
    ] {
        registry.reply("/v2/web/manifests/1", reply);
        let error = pull(&fresh, &web(&registry)).await.unwrap_err();
        assert_eq!(error.is_permanent(), permanent, "{error}");
        assert!(error.to_string().contains("/web:1"), "{error}");
    }
    for code in [401, 403] {
        registry.reply("/v2/web/manifests/1", Reply::Status(code, "no"));
        let error = pull(&fresh, &web(&registry)).await.unwrap_err();
        assert!(matches!(error, Error::Unauthorized { .. }), "{error}");
    }
}

#[tokio::test]
async fn nobody_there_is_told_quickly_and_with_advice() {
    let fresh = Fresh::new();
    // A port that was free a moment ago; refused at once.
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    drop(listener);
    let name = format!("127.0.0.1:{port}/web:1");
    let error = pull_without_timeouts(&fresh, &reference(&name)).await.unwrap_err();
    let text = error.to_string();
    assert!(matches!(error, Error::RegistryUnreachable { .. }), "{text}");
    assert!(text.contains(&name) && text.contains("image load"), "{text}");
    assert!(!error.is_permanent());
    assert!(text.contains("refused"), "{text}");
    // No label may have 64 characters, so the resolver refuses without asking.
    let name = format!("{}.invalid/web:1", "a".repeat(64));
    let error = pull(&fresh, &reference(&name)).await.unwrap_err();
    let text = error.to_string();
    assert!(matches!(error, Error::RegistryUnreachable { .. }), "{text}");
    assert!(text.contains("cannot be resolved"), "{text}");
}

#[tokio::test]
async fn the_pull_stops_when_nobody_waits() {
    let (registry, fresh, image) = (plain(), Fresh::new(), sample());
    serve(&registry, &image);
    registry.reply(&blob_path(&image.layers[0]), Reply::Silence);
    let name = web(&registry);
    let waiting = pull(&fresh, &name);
    assert!(tokio::time::timeout(Duration::from_millis(300), waiting).await.is_err());
    // A new caller is not tied to the old pull.
    serve(&registry, &image);
    assert!(pull(&fresh, &name).await.is_ok());
}

#[tokio::test]
async fn a_corrupt_store_is_mended_from_the_registry() {
    let (registry, fresh, image) = (plain(), Fresh::new(), sample());
    serve(&registry, &image);
    let name = web(&registry);
    let layers = pull(&fresh, &name).await.unwrap().layers;
    for bytes in image.blobs().chain([&image.manifest]) {
        let hex = cluster_image::Digest::of(bytes).hex().to_owned();
        let path = fresh.dir.path().join("blobs/sha256").join(hex);
        std::fs::write(&path, b"rot").unwrap();
    }
    std::fs::remove_dir_all(layers[0].parent().unwrap()).unwrap();
    assert_eq!(fresh.store.list().await.unwrap().len(), 1);
    let mended = pull(&fresh, &name).await.unwrap();
    assert!(mended.layers[0].join("big").exists());
    assert!(fresh.store.resolve_local(&name).await.unwrap().is_some());
}
