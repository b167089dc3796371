//! Tests of transfers between image stores, and of the archives of built images.

use std::io::{self, Cursor};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use cluster_image::peers::{ImagePeer, PeerConnection, PeerFinder, REQUEST_PREFIX};
use cluster_image::{
    ArchiveKind, Digest, Image, ImageError, ImageReference, ImageStore, KeepSet, PullPolicy,
    RegistryOptions,
};
use cluster_registries::{ImageCatalog, MockRegistry};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, BufReader};

use crate::fixture::{
    TarBuilder, TestImage, TestStore, blob_name, image_index, oci_archive, reference,
};

const BUILT_NAME: &str = "built.cluster.internal/shop/web:1";

/// Another store, whose connections end after `byte_limit` bytes of a response and begin after `delay`.
#[derive(Clone, Debug)]
struct TestPeer {
    store: ImageStore,
    byte_limit: u64,
    delay: Duration,
}

impl TestPeer {
    fn new(fixture: &TestStore) -> Self {
        Self { store: fixture.store.clone(), byte_limit: u64::MAX, delay: Duration::ZERO }
    }
}

#[async_trait]
impl ImagePeer for TestPeer {
    fn name(&self) -> &str {
        "peer"
    }

    async fn connect(&self) -> io::Result<Box<dyn PeerConnection>> {
        tokio::time::sleep(self.delay).await;
        let ((client, server), store) = (tokio::io::duplex(4096), self.store.clone());
        tokio::spawn(async move {
            let (mut server, mut line) = (BufReader::new(server), String::new());
            server.read_line(&mut line).await?;
            assert!(line.starts_with(REQUEST_PREFIX), "{line}");
            store.serve_peer(&line, &mut server).await
        });
        let (reader, writer) = tokio::io::split(client);
        Ok(Box::new(tokio::io::join(reader.take(self.byte_limit), writer)))
    }
}

#[derive(Debug)]
struct FixedPeers(Vec<TestPeer>);

#[async_trait]
impl PeerFinder for FixedPeers {
    async fn find_peers(&self, _: &ImageReference) -> Vec<Arc<dyn ImagePeer>> {
        self.0.iter().map(|peer| Arc::new(peer.clone()) as _).collect()
    }
}

fn store_with_peers(peers: Vec<TestPeer>) -> TestStore {
    let fixture = TestStore::new();
    fixture.store.set_peer_finder(Arc::new(FixedPeers(peers)));
    fixture
}

/// Returns content that does not compress.
fn noise() -> Vec<u8> {
    (0..2000u32)
        .flat_map(|index| hex::decode(Digest::sha256(&index.to_le_bytes()).hex()).unwrap())
        .collect()
}

fn sample_image() -> TestImage {
    TestImage::new(vec![
        TarBuilder::new().file("base", &noise()).bytes(),
        TarBuilder::new().file("app", b"1").bytes(),
    ])
}

async fn store_with(image: &TestImage) -> TestStore {
    let fixture = TestStore::new();
    fixture.import(oci_archive(&[("app:1", image)])).await.unwrap();
    fixture
}

async fn pull(fixture: &TestStore, name: &ImageReference) -> Result<Image, ImageError> {
    fixture
        .store
        .ensure_image(name, PullPolicy::Missing, &RegistryOptions::default(), None, None)
        .await
}

/// Pulls the image under a name for which no registry is contacted.
async fn pull_from_peers(fixture: &TestStore, image: &TestImage) -> Result<Image, ImageError> {
    pull(fixture, &reference(BUILT_NAME).pinned(image.digest())).await
}

fn packed_path(fixture: &TestStore, layer: &[u8]) -> std::path::PathBuf {
    fixture.dir.path().join("layers").join(Digest::sha256(layer).hex()).join("packed")
}

#[tokio::test]
async fn damaged_and_interrupted_sources_are_skipped() {
    let image = sample_image();
    let [garbage, flipped, other_layer, intact] = [
        store_with(&image).await,
        store_with(&image).await,
        store_with(&image).await,
        store_with(&image).await,
    ];
    let base = &image.layers[0];
    std::fs::write(packed_path(&garbage, base), [0x28, 0xb5, 0x2f, 0xfd, 9, 9, 9, 9]).unwrap();
    let mut bytes = std::fs::read(packed_path(&flipped, base)).unwrap();
    bytes[30_000] ^= 1;
    std::fs::write(packed_path(&flipped, base), bytes).unwrap();
    std::fs::write(packed_path(&other_layer, base), &image.layers[1]).unwrap();
    let interrupted = TestPeer { byte_limit: 20_000, ..TestPeer::new(&intact) };
    let mut peers = vec![
        TestPeer::new(&garbage),
        TestPeer::new(&flipped),
        TestPeer::new(&other_layer),
        interrupted,
    ];

    let error = pull_from_peers(&store_with_peers(peers.clone()), &image).await.unwrap_err();
    assert!(matches!(error, ImageError::BuiltImageUnavailable { .. }), "{error}");
    peers.push(TestPeer::new(&intact));
    let receiver = store_with_peers(peers);
    let pulled = pull_from_peers(&receiver, &image).await.unwrap();
    assert_eq!(std::fs::read(pulled.layers[0].join("base")).unwrap(), noise());
    // The receiver can pass the image on.
    pull_from_peers(&store_with_peers(vec![TestPeer::new(&receiver)]), &image).await.unwrap();
}

#[tokio::test]
async fn slow_worker_is_awaited_if_there_is_no_other_source() {
    let image = sample_image();
    let holder = store_with(&image).await;
    let slow = TestPeer { delay: Duration::from_millis(1200), ..TestPeer::new(&holder) };
    pull_from_peers(&store_with_peers(vec![slow]), &image).await.unwrap();
}

#[tokio::test]
async fn registry_serves_only_tags_and_content_that_no_worker_has() {
    let image = sample_image();
    let registry = MockRegistry::start_with("distribution2", ImageCatalog::default());
    let index = image_index(&[("app:1", &image)]);
    registry.add_image("app:platform", &image.manifest, image.blobs().map(Vec::as_slice));
    registry.add_image("app:1", &index, []);
    let tag = reference(&format!("{}/app:1", registry.address));
    let pinned = tag.pinned(Digest::sha256(&index));
    let first = TestStore::new();
    pull(&first, &pinned).await.unwrap();
    first.store.prune(KeepSet::default(), Duration::MAX).await.unwrap();
    let request_count = registry.requests("").len();

    pull(&store_with_peers(vec![TestPeer::new(&first)]), &pinned).await.unwrap();
    assert_eq!(registry.requests("").len(), request_count, "the index, too, came from the worker");
    // A layer that an earlier release stored has no packed form.
    std::fs::remove_file(packed_path(&first, &image.layers[1])).unwrap();
    assert!(matches!(first.store.export(&pinned).await, Err(ImageError::NotExportable { .. })));
    let blob_count = registry.requests("/blobs/").len();
    pull(&store_with_peers(vec![TestPeer::new(&first)]), &pinned).await.unwrap();
    assert_eq!(registry.requests("/blobs/").len(), blob_count + 1);
    drop(registry);
    assert!(pull(&store_with_peers(vec![TestPeer::new(&first)]), &tag).await.is_err());
}

#[tokio::test]
async fn loading_again_restores_the_packed_form() {
    let image = sample_image();
    let fixture = store_with(&image).await;
    std::fs::remove_file(packed_path(&fixture, &image.layers[0])).unwrap();
    assert!(!fixture.store.can_serve_layer(&Digest::sha256(&image.layers[0])));
    fixture.import(oci_archive(&[("app:1", &image)])).await.unwrap();
    assert!(fixture.store.can_serve_layer(&Digest::sha256(&image.layers[0])));
}

#[tokio::test]
async fn only_built_archives_may_omit_layers_and_use_built_names() {
    let image = sample_image();
    let without_base = |name: &str| {
        let tar = TarBuilder::new().file("index.json", &image_index(&[(name, &image)]));
        let blobs = [&image.manifest, &image.config, &image.layers[1]];
        Cursor::new(
            blobs.into_iter().fold(tar, |tar, blob| tar.file(&blob_name(blob), blob)).bytes(),
        )
    };
    let holder = store_with(&TestImage::new(image.layers[..1].to_vec())).await;
    let fixture = store_with_peers(vec![TestPeer::new(&holder)]);
    assert!(fixture.import(oci_archive(&[(BUILT_NAME, &image)])).await.is_err());
    assert!(fixture.store.import_from(without_base("app:1"), ArchiveKind::Complete).await.is_err());
    assert!(fixture.store.import_from(without_base("app:1"), ArchiveKind::Built).await.is_err());
    let pinned = without_base(&format!("{BUILT_NAME}@sha256:{}", "1".repeat(64)));
    assert!(fixture.store.import_from(pinned, ArchiveKind::Built).await.is_err());
    fixture.assert_untouched();

    fixture.store.import_from(without_base(BUILT_NAME), ArchiveKind::Built).await.unwrap();
    assert!(
        fixture.store.find_local(&reference(BUILT_NAME)).await.unwrap().is_none(),
        "a layer is missing"
    );
    assert_eq!(pull_from_peers(&fixture, &image).await.unwrap().layers.len(), 2);

    let keep = KeepSet { digests: [image.digest()].into(), ..KeepSet::default() };
    assert_eq!(fixture.store.prune_built(keep, Duration::ZERO).await.unwrap().references, 0);
    let hour = Duration::from_secs(3600);
    assert_eq!(fixture.store.prune_built(KeepSet::default(), hour).await.unwrap().references, 0);
    assert_eq!(
        holder.store.prune_built(KeepSet::default(), Duration::ZERO).await.unwrap().references,
        0
    );
    fixture.store.prune_built(KeepSet::default(), Duration::ZERO).await.unwrap();
    assert!(!fixture.store.has_built_images());
}
