//! Tests of the on-disk store: restarts, corruption and garbage collection.

use std::collections::HashSet;
use std::fs;
use std::time::Duration;

use cluster_image::{ImageError, ImageStore, KeepSet, PullPolicy, RegistryOptions};

use crate::fixture::{TarBuilder, TestImage, TestStore, file_names, oci_archive, reference};

/// Builds an image with two layers: a base layer that all samples share, and a layer whose file `own` has `content`.
fn sample_image(content: &[u8]) -> TestImage {
    let shared = TarBuilder::new().file("shared", b"s").bytes();
    TestImage::new(vec![shared, TarBuilder::new().file("own", content).bytes()])
}

#[tokio::test]
async fn images_survive_a_restart() {
    let fixture = TestStore::new();
    fixture.import(oci_archive(&[("web:1", &sample_image(b"1"))])).await.unwrap();
    let TestStore { store, dir } = fixture;
    let lock_error = ImageStore::open(dir.path()).unwrap_err();
    assert!(lock_error.to_string().contains("another worker"), "{lock_error}");
    drop(store);
    // Simulate the leftovers of a crash during an import.
    fs::create_dir_all(dir.path().join("tmp/17/half/fs/etc")).unwrap();
    fs::write(dir.path().join("tmp/stray"), b"x").unwrap();
    let store = ImageStore::open(dir.path()).unwrap();
    assert_eq!(file_names(&dir.path().join("tmp")), Vec::<String>::new());
    let image = store.find_local(&reference("web:1")).await.unwrap().unwrap();
    assert!(image.layers.iter().all(|l| l.is_dir() && l.is_absolute()));
    let list = store.list().await.unwrap();
    assert_eq!(list.len(), 1);
    assert_eq!((list[0].unpacked_bytes, list[0].diff_ids.len()), (2, 2));
}

/// Converts the store to the format of earlier versions, which also kept layer blobs and did not record where a
/// reference came from.
fn convert_to_legacy_format(fixture: TestStore, image: &TestImage) -> TestStore {
    let TestStore { store, dir } = fixture;
    drop(store);
    for layer in &image.layers {
        let digest = cluster_image::Digest::sha256(layer);
        fs::write(dir.path().join("blobs/sha256").join(digest.hex()), layer).unwrap();
    }
    let refs_json = format!(
        r#"{{"version":1,"refs":{{"docker.io/library/web:1":{{"manifest":"{}","last_used_s":1}}}}}}"#,
        image.digest()
    );
    fs::write(dir.path().join("refs.json"), refs_json).unwrap();
    TestStore { store: ImageStore::open(dir.path()).unwrap(), dir }
}

#[tokio::test]
async fn legacy_store_works_and_its_blobs_are_pruned() {
    let (fixture, image) = (TestStore::new(), sample_image(b"1"));
    fixture.import(oci_archive(&[("web:1", &image)])).await.unwrap();
    let initial_blobs = file_names(&fixture.dir.path().join("blobs/sha256"));
    assert_eq!(
        initial_blobs.len(),
        2,
        "only the manifest and the configuration are stored as blobs"
    );
    let fixture = convert_to_legacy_format(fixture, &image);
    let resolve = || async { fixture.store.find_local(&reference("web:1")).await };
    let found = resolve().await.unwrap().unwrap();
    // A layer that exists only as a blob is unpacked on lookup.
    fs::remove_dir_all(found.layers[1].parent().unwrap()).unwrap();
    drop(found);
    let found = resolve().await.unwrap().unwrap();
    assert_eq!(fs::read(found.layers[1].join("own")).unwrap(), b"1");
    drop(found);
    let freed = fixture.store.prune(KeepSet::default(), Duration::MAX).await.unwrap();
    assert_eq!((freed.references, freed.blobs, freed.layers), (0, 2, 0));
    assert_eq!(file_names(&fixture.dir.path().join("blobs/sha256")), initial_blobs);
    assert!(resolve().await.unwrap().is_some());
}

#[tokio::test]
async fn built_name_with_the_digest_of_another_image_is_ignored() {
    let (fixture, stored, other) = (TestStore::new(), sample_image(b"1"), sample_image(b"2"));
    fixture.import(oci_archive(&[("web:1", &stored)])).await.unwrap();
    let TestStore { store, dir } = fixture;
    drop(store);
    let [genuine, forged] = [&stored, &other].map(|image| {
        format!("{}/shop/web@{}", cluster_input::image_name::BUILT_REGISTRY, image.digest())
    });
    let entry = format!(r#"{{"manifest":"{}","last_used_s":1,"loaded":true}}"#, stored.digest());
    let refs_json = format!(r#"{{"version":1,"refs":{{"{genuine}":{entry},"{forged}":{entry}}}}}"#);
    fs::write(dir.path().join("refs.json"), refs_json).unwrap();
    let store = ImageStore::open(dir.path()).unwrap();
    assert!(store.find_local(&reference(&genuine)).await.unwrap().is_some());
    assert!(store.find_local(&reference(&forged)).await.unwrap().is_none());
}

#[tokio::test]
async fn corruption_error_names_the_file() {
    let image = sample_image(b"1");
    let fixture = TestStore::new();
    fixture.import(oci_archive(&[("web:1", &image)])).await.unwrap();
    let fixture = convert_to_legacy_format(fixture, &image);
    let resolve = || async { fixture.store.find_local(&reference("web:1")).await };
    let in_use = resolve().await.unwrap().unwrap();
    let layer = in_use.layers[1].parent().unwrap().to_owned();
    fs::remove_dir_all(&layer).unwrap();
    let blob_path =
        |digest: &cluster_image::Digest| fixture.dir.path().join("blobs/sha256").join(digest.hex());
    let damaged = blob_path(&cluster_image::Digest::sha256(&image.layers[1]));
    let mut bytes = fs::read(&damaged).unwrap();
    bytes[3] ^= 0x40;
    fs::write(&damaged, bytes).unwrap();
    let error = resolve().await.unwrap_err();
    assert!(matches!(&error, ImageError::Corrupt { path, .. } if *path == damaged), "{error}");
    let manifest = blob_path(&image.digest());
    fs::write(&manifest, b"{}").unwrap();
    let error = resolve().await.unwrap_err();
    assert!(matches!(&error, ImageError::Corrupt { path, .. } if *path == manifest), "{error}");
    // Importing an intact copy repairs the image.
    fixture.import(oci_archive(&[("web:1", &image)])).await.unwrap();
    assert!(resolve().await.unwrap().is_some());
}

#[tokio::test]
async fn unreadable_refs_file_prevents_opening() {
    let fixture = TestStore::new();
    fixture.import(oci_archive(&[("web:1", &sample_image(b"1"))])).await.unwrap();
    let TestStore { store, dir } = fixture;
    drop(store);
    fs::write(dir.path().join("refs.json"), b"{\"version\":1,").unwrap();
    let error = ImageStore::open(dir.path()).unwrap_err();
    assert!(error.to_string().contains("refs.json"), "{error}");
    fs::write(dir.path().join("refs.json"), b"{\"version\":99,\"refs\":{}}").unwrap();
    assert!(ImageStore::open(dir.path()).is_err());
}

#[tokio::test]
async fn never_policy_uses_only_local_images() {
    let fixture = TestStore::new();
    let options = RegistryOptions::default();
    let name = reference("web:1");
    let ensure = || fixture.store.ensure_image(&name, PullPolicy::Never, &options, None, None);
    let error = ensure().await.unwrap_err();
    assert!(matches!(error, ImageError::NotInStore { .. }));
    assert!(error.to_string().contains("`web:1`"), "{error}");
    fixture.import(oci_archive(&[("web:1", &sample_image(b"1"))])).await.unwrap();
    assert!(ensure().await.is_ok());
}

#[tokio::test]
async fn gc_removes_only_unneeded_content() {
    let fixture = TestStore::new();
    let gc = |digests: HashSet<_>| {
        let store = fixture.store.clone();
        let keep = KeepSet { digests, ..KeepSet::default() };
        async move { store.prune(keep, Duration::from_secs(3600)).await.unwrap() }
    };
    for (name, content) in [("a:1", b"a"), ("b:1", b"b"), ("c:1", b"c")] {
        fixture.import(oci_archive(&[(name, &sample_image(content))])).await.unwrap();
    }
    assert_eq!(gc(HashSet::new()).await, cluster_image::PruneStats::default());
    let image_c = fixture.store.find_local(&reference("c:1")).await.unwrap().unwrap();
    let kept_layers = image_c.diff_ids.clone();
    drop(image_c);
    let in_use = fixture.store.find_local(&reference("b:1")).await.unwrap().unwrap();
    for name in ["a:1", "b:1", "c:1"] {
        assert!(fixture.store.remove(&reference(name)).await.unwrap());
        assert!(!fixture.store.remove(&reference(name)).await.unwrap());
    }
    // Only a's own layer is removed: b is in use, c's layers are in the keep set, and all three share the base layer.
    let freed = gc(kept_layers.into_iter().collect()).await;
    assert_eq!(freed.layers, 1);
    assert_eq!(file_names(&fixture.dir.path().join("layers")).len(), 3);
    assert!(in_use.layers.iter().all(|l| l.is_dir()));
    drop(in_use);
    gc(HashSet::new()).await;
    for dir in ["layers", "blobs/sha256", "tmp"] {
        assert_eq!(file_names(&fixture.dir.path().join(dir)), Vec::<String>::new(), "{dir}");
    }
}

#[tokio::test]
async fn prune_expires_references_unless_kept_or_in_use() {
    let fixture = TestStore::new();
    let images: Vec<_> = [b"a", b"b", b"c", b"d"].map(|content| sample_image(content)).into();
    let names = ["a:1", "b:1", "c:1", "d:1"];
    let pairs: Vec<_> = names.into_iter().zip(&images).collect();
    fixture.import(oci_archive(&pairs)).await.unwrap();
    let in_use = fixture.store.find_local(&reference("a:1")).await.unwrap();
    let keep = KeepSet {
        references: HashSet::from([reference("c:1")]),
        digests: HashSet::from([images[1].digest()]),
        ..KeepSet::default()
    };
    let keep_loaded = KeepSet { keep_loaded_images: true, ..keep.clone() };
    let freed = fixture.store.prune(keep_loaded, Duration::ZERO).await.unwrap();
    assert_eq!((freed.references, freed.layers), (0, 0));
    let freed = fixture.store.prune(keep.clone(), Duration::ZERO).await.unwrap();
    assert_eq!((freed.references, freed.layers), (1, 1));
    drop(in_use);
    let freed = fixture.store.prune(keep, Duration::ZERO).await.unwrap();
    assert_eq!((freed.references, freed.layers), (1, 1));
    for name in ["b:1", "c:1"] {
        assert!(fixture.store.find_local(&reference(name)).await.unwrap().is_some(), "{name}");
    }
}

#[tokio::test]
async fn images_are_evicted_only_when_space_is_needed() {
    let fixture = TestStore::new();
    fixture
        .import(oci_archive(&[("a:1", &sample_image(b"a")), ("b:1", &sample_image(b"b"))]))
        .await
        .unwrap();
    let space = fixture.store.capacity().await.unwrap();
    assert!(space.free_bytes > 0 && space.free_bytes <= space.total_bytes);
    let freed = fixture.store.reclaim_space(KeepSet::default(), 0).await.unwrap();
    assert_eq!(freed, cluster_image::PruneStats::default());
    // Request more free space than the disk can have.
    let keep = KeepSet { references: HashSet::from([reference("a:1")]), ..KeepSet::default() };
    let freed = fixture.store.reclaim_space(keep, u64::MAX).await.unwrap();
    assert_eq!((freed.references, freed.layers), (1, 1));
    assert!(fixture.store.find_local(&reference("a:1")).await.unwrap().is_some());
}

#[tokio::test]
async fn second_tag_keeps_the_image_alive() {
    let fixture = TestStore::new();
    fixture.import(oci_archive(&[("a:1", &sample_image(b"a"))])).await.unwrap();
    fixture.store.tag(&reference("a:1"), &reference("r.example/b:2")).await.unwrap();
    assert!(fixture.store.remove(&reference("a:1")).await.unwrap());
    fixture.store.prune(KeepSet::default(), Duration::MAX).await.unwrap();
    assert!(fixture.store.find_local(&reference("r.example/b:2")).await.unwrap().is_some());
    let missing = fixture.store.tag(&reference("a:1"), &reference("c:1")).await;
    assert!(matches!(missing, Err(ImageError::NotInStore { .. })));
}

#[tokio::test]
async fn image_that_was_loaded_with_a_pinned_name_is_not_taken_for_a_replaced_one() {
    let (fixture, image) = (TestStore::new(), sample_image(b"only"));
    let name = reference("app:1").pinned(image.digest());
    fixture.import(oci_archive(&[(&name.to_string(), &image)])).await.unwrap();
    let keep_loaded = KeepSet { keep_loaded_images: true, ..KeepSet::default() };
    fixture.store.prune(keep_loaded, Duration::ZERO).await.unwrap();
    fixture.store.prune_untagged(KeepSet::default()).await.unwrap();
    assert!(fixture.store.find_local(&name).await.unwrap().is_some());
}

/// Managers record the digest that a tag had when a service was created, and request the image by that digest.
#[tokio::test]
async fn replaced_image_stays_available_by_digest() {
    let fixture = TestStore::new();
    let (old, new) = (sample_image(b"old"), sample_image(b"new"));
    let name = reference("app:1");
    let (old_pinned, new_pinned) = (name.pinned(old.digest()), name.pinned(new.digest()));
    let content = async |name: &cluster_image::ImageReference| {
        let image = fixture.store.find_local(name).await.unwrap()?;
        Some(String::from_utf8(fs::read(image.layers[1].join("own")).unwrap()).unwrap())
    };
    let mut previous_load_ms = 1;
    for image in [&old, &new, &old, &new] {
        fixture.import(oci_archive(&[("app:1", image)])).await.unwrap();
        let loaded = fixture.store.loaded_image(&name).unwrap();
        assert_eq!(loaded.digest, image.digest());
        assert!(loaded.loaded_at_ms.unwrap() >= previous_load_ms);
        previous_load_ms = loaded.loaded_at_ms.unwrap();
    }
    let names: Vec<_> =
        fixture.store.list().await.unwrap().into_iter().map(|i| i.reference).collect();
    assert_eq!(names, [name.clone(), old_pinned.clone()]);
    for (name, expected) in [(&name, "new"), (&old_pinned, "old"), (&new_pinned, "new")] {
        assert_eq!(content(name).await.as_deref(), Some(expected), "{name}");
    }

    // A rollback to an earlier service revision may need the old image again, even if no container uses it now.
    let keep_old = KeepSet {
        references: HashSet::from([old_pinned.clone()]),
        keep_loaded_images: true,
        ..KeepSet::default()
    };
    fixture.store.reclaim_space(keep_old.clone(), u64::MAX).await.unwrap();
    fixture.store.prune_untagged(keep_old).await.unwrap();
    fixture.store.prune(KeepSet::default(), Duration::MAX).await.unwrap();
    assert_eq!(content(&old_pinned).await.as_deref(), Some("old"));
    // Once no revision needs it, the old image is evicted, and the tagged image stays.
    let keep_recent = KeepSet { keep_used_within: Duration::from_secs(3600), ..KeepSet::default() };
    assert_eq!(fixture.store.reclaim_space(keep_recent, u64::MAX).await.unwrap().references, 0);
    let keep_loaded = KeepSet { keep_loaded_images: true, ..KeepSet::default() };
    let freed = fixture.store.reclaim_space(keep_loaded, u64::MAX).await.unwrap();
    assert_eq!((freed.references, freed.layers), (1, 1));
    assert_eq!(content(&old_pinned).await, None);
    assert_eq!(content(&name).await.as_deref(), Some("new"));
}

#[tokio::test]
async fn unreferenced_legacy_image_is_found_by_digest() {
    let (fixture, old) = (TestStore::new(), sample_image(b"old"));
    fixture.import(oci_archive(&[("app:1", &old)])).await.unwrap();
    let TestStore { store, dir } = fixture;
    drop(store);
    fs::write(dir.path().join("refs.json"), r#"{"version":1,"refs":{}}"#).unwrap();
    let store = ImageStore::open(dir.path()).unwrap();
    let pinned = reference("app:1").pinned(old.digest());
    assert!(store.find_local(&pinned).await.unwrap().is_some());
    // The digest of a configuration does not identify an image.
    let by_config_digest = reference("app:1").pinned(cluster_image::Digest::sha256(&old.config));
    assert!(store.find_local(&by_config_digest).await.unwrap().is_none());
}

#[tokio::test]
async fn prune_untagged_keeps_tagged_and_unnamed_imports() {
    let (fixture, image) = (TestStore::new(), sample_image(b"a"));
    // The first image has only a bare tag, as some tools write it, so it is named by its digest.
    fixture.import(oci_archive(&[("latest", &image), ("b:1", &sample_image(b"b"))])).await.unwrap();
    let freed = fixture.store.prune_untagged(KeepSet::default()).await.unwrap();
    assert_eq!(freed, cluster_image::PruneStats::default());
}
