//! Reproduces the archive layout of each image tool, member by member, and checks the result of importing it.
//!
//! The layouts are taken from the source code of Docker, containerd, BuildKit, containers/image (Podman, Buildah,
//! skopeo), go-containerregistry (Kaniko, ko, rules_docker) and rules_oci.

use std::fs;
use std::time::Duration;

use cluster_image::{Digest, ImageError, KeepSet, Platform};
use serde_json::{Value, json};

use crate::fixture::{
    TarBuilder, TestImage, TestStore, blob_name, gzip, oci_archive, other_platform, reference,
};
use crate::tool_quirks::{descriptor, index_json, ref_name_annotation};

/// Builds an image with two layers, each holding one file that contains `marker`.
fn app_image(marker: &str, compress: fn(&[u8]) -> Vec<u8>, platform: &Platform) -> TestImage {
    let layer = |name: &str| TarBuilder::new().file(name, marker.as_bytes()).bytes();
    TestImage::build(vec![layer("lower"), layer("upper")], compress, platform)
}

fn hex(bytes: &[u8]) -> String {
    Digest::sha256(bytes).hex().to_owned()
}

fn json_bytes(value: &Value) -> Vec<u8> {
    serde_json::to_vec(value).unwrap()
}

trait TarBuilderExt {
    fn blobs<'a>(self, blobs: impl IntoIterator<Item = &'a Vec<u8>>) -> Self;
    fn json(self, name: &str, value: &Value) -> Self;
}

impl TarBuilderExt for TarBuilder {
    fn blobs<'a>(self, blobs: impl IntoIterator<Item = &'a Vec<u8>>) -> Self {
        let tar = self.dir("blobs/", 0o755).dir("blobs/sha256/", 0o755);
        blobs.into_iter().fold(tar, |tar, blob| tar.file(&blob_name(blob), blob))
    }

    fn json(self, name: &str, value: &Value) -> Self {
        self.file(name, &json_bytes(value))
    }
}

/// Builds an entry of `manifest.json`. `layer_name` maps a layer to its member name.
fn docker_entry(
    image: &TestImage,
    config_name: &str,
    tags: &Value,
    layer_name: impl Fn(&[u8]) -> String,
) -> Value {
    let layers: Vec<String> = image.layers.iter().map(|layer| layer_name(layer)).collect();
    json!({"Config": config_name, "RepoTags": tags, "Layers": layers})
}

fn docker_blob_entry(image: &TestImage, tags: &Value) -> Value {
    docker_entry(image, &blob_name(&image.config), tags, blob_name)
}

/// Returns the annotations with which containerd and Docker name an entry of `index.json`.
fn full_name_annotations(name: &str) -> Value {
    let tag = name.rsplit_once(':').unwrap().1;
    json!({"annotations": {
        "io.containerd.image.name": name, "org.opencontainers.image.ref.name": tag,
    }})
}

fn platform_field(platform: &Platform) -> Value {
    json!({"platform": {"os": platform.os, "architecture": platform.architecture}})
}

/// Returns `docker save` archives from several Docker versions, each with a label and the expected image names. The
/// name `""` stands for an untagged image, which is named by its digest.
fn docker_archives() -> Vec<(&'static str, Vec<u8>, Vec<&'static str>)> {
    let image = app_image("docker", <[u8]>::to_vec, &Platform::host());
    let all_blobs = || image.blobs().chain([&image.manifest]);
    let layout = json!({"imageLayoutVersion": "1.0.0"});

    let v24_config_name = format!("{}.json", hex(&image.config));
    let mut v24 = TarBuilder::new().file(&v24_config_name, &image.config);
    for layer in &image.layers {
        let dir = &hex(layer)[..12];
        v24 = v24
            .dir(&format!("{dir}/"), 0o755)
            .file(&format!("{dir}/VERSION"), b"1.0")
            .json(&format!("{dir}/json"), &json!({"id": dir}))
            .file(&format!("{dir}/layer.tar"), layer);
    }
    let v24_entry = docker_entry(&image, &v24_config_name, &json!(["app:1"]), |layer| {
        format!("{}/layer.tar", &hex(layer)[..12])
    });
    let v24 = v24.json("manifest.json", &json!([v24_entry])).json("repositories", &json!({}));

    // Docker 25.0.0 omits the layers from the manifest that the index references.
    let mut layerless: Value = serde_json::from_slice(&image.manifest).unwrap();
    layerless["layers"] = json!([]);
    let layerless = json_bytes(&layerless);
    let v25 = TarBuilder::new()
        .blobs(image.blobs().chain([&layerless]))
        .file(
            "index.json",
            &index_json(&[descriptor(
                &layerless,
                full_name_annotations("docker.io/library/app:1"),
            )]),
        )
        .json("manifest.json", &json!([docker_blob_entry(&image, &json!(["app:1"]))]))
        .json("oci-layout", &layout);
    let v25_by_id = TarBuilder::new()
        .blobs(image.blobs().chain([&layerless]))
        .json("index.json", &json!({"schemaVersion": 2, "manifests": null}))
        .json("manifest.json", &json!([docker_blob_entry(&image, &Value::Null)]))
        .json("oci-layout", &layout);

    let names = ["docker.io/library/app:1", "registry.example:5000/team/app:2"];
    let entries = names.map(|name| descriptor(&image.manifest, full_name_annotations(name)));
    let tags = json!(["app:1", "registry.example:5000/team/app:2"]);
    let current = TarBuilder::new()
        .blobs(all_blobs())
        .file("index.json", &index_json(&entries))
        .json("manifest.json", &json!([docker_blob_entry(&image, &tags)]))
        .json("oci-layout", &layout)
        .json("repositories", &json!({"app": {"1": "x"}}));
    let by_id = TarBuilder::new()
        .blobs(all_blobs())
        .file("index.json", &index_json(&[descriptor(&image.manifest, json!({}))]))
        .json("manifest.json", &json!([docker_blob_entry(&image, &Value::Null)]))
        .json("oci-layout", &layout);

    vec![
        ("Docker 24", v24.bytes(), vec!["app:1"]),
        ("Docker 25.0.0", v25.bytes(), vec!["app:1"]),
        ("Docker 25.0.0, by id", v25_by_id.bytes(), vec![""]),
        ("Docker, two names", current.bytes(), vec!["app:1", "registry.example:5000/team/app:2"]),
        ("Docker, by id", by_id.bytes(), vec![""]),
    ]
}

/// Builds a multi-platform image. Returns the image for the host platform, an image for a foreign platform, a BuildKit
/// attestation, and the index that lists all three.
fn multi_platform_image(marker: &str) -> (TestImage, TestImage, Vec<u8>, Vec<u8>) {
    let (native, foreign) =
        (app_image(marker, gzip, &Platform::host()), app_image("other", gzip, &other_platform()));
    let attestation = json_bytes(&json!({
        "schemaVersion": 2, "config": descriptor(b"{}", json!({})),
        "layers": [descriptor(b"{}", json!({"mediaType": "application/vnd.in-toto+json"}))],
    }));
    let attestation_fields = json!({
        "platform": {"os": "unknown", "architecture": "unknown"},
        "annotations": {"vnd.docker.reference.type": "attestation-manifest"},
    });
    let index = index_json(&[
        descriptor(&foreign.manifest, platform_field(&other_platform())),
        descriptor(&native.manifest, platform_field(&Platform::host())),
        descriptor(&attestation, attestation_fields),
    ]);
    (native, foreign, attestation, index)
}

/// Returns archives from the exporter that containerd, nerdctl, BuildKit and Docker with the containerd store share.
fn containerd_archives() -> Vec<(&'static str, Vec<u8>, Vec<&'static str>)> {
    let (native, foreign, attestation, index) = multi_platform_image("containerd");
    let layout = json!({"imageLayoutVersion": "1.0.0"});
    let name_fields = full_name_annotations("docker.io/library/app:1");
    let native_blobs = || native.blobs().chain([&native.manifest, &index, &attestation]);
    let native_only = TarBuilder::new()
        .blobs(native_blobs().chain([&foreign.manifest]))
        .file("index.json", &index_json(&[descriptor(&index, name_fields.clone())]))
        .json("manifest.json", &json!([docker_blob_entry(&native, &json!(["app:1"]))]))
        .json("oci-layout", &layout);
    let all_platforms = || {
        TarBuilder::new().blobs(native_blobs().chain(foreign.blobs()).chain([&foreign.manifest]))
    };
    let created_fields =
        json!({"annotations": {"org.opencontainers.image.created": "2024-01-01T00:00:00Z"}});
    let buildkit = |entry: Value| {
        let tar = all_platforms().file("index.json", &index_json(&[descriptor(&index, entry)]));
        tar.json("oci-layout", &layout).bytes()
    };
    vec![
        ("containerd, pulled platform only", native_only.bytes(), vec!["app:1"]),
        ("BuildKit, type=oci,name=", buildkit(name_fields), vec!["app:1"]),
        ("BuildKit, type=oci", buildkit(created_fields), vec![""]),
    ]
}

fn podman_archives() -> Vec<(&'static str, Vec<u8>, Vec<&'static str>)> {
    let image = app_image("podman", <[u8]>::to_vec, &Platform::host());
    let config_name = format!("{}.json", hex(&image.config));
    let mut tar = TarBuilder::new();
    for layer in &image.layers {
        tar = tar.file(&format!("{}.tar", hex(layer)), layer);
    }
    for layer in &image.layers {
        let dir = &hex(layer)[..12];
        tar = tar
            .symlink(&format!("{dir}/layer.tar"), &format!("../{}.tar", hex(layer)))
            .file(&format!("{dir}/VERSION"), b"1.0")
            .json(&format!("{dir}/json"), &json!({"id": dir}));
    }
    let layer_name = |layer: &[u8]| format!("{}.tar", hex(layer));
    let docker = tar
        .file(&config_name, &image.config)
        .json(
            "manifest.json",
            &json!([docker_entry(&image, &config_name, &json!(["localhost/app:1"]), layer_name)]),
        )
        .json("repositories", &json!({"localhost/app": {"1": "x"}}));
    let compressed = app_image("podman", gzip, &Platform::host());
    let oci = |name: &str| {
        let entry = descriptor(&compressed.manifest, ref_name_annotation(name));
        TarBuilder::new()
            .blobs(compressed.blobs().chain([&compressed.manifest]))
            .file("index.json", &index_json(&[entry]))
            .json("oci-layout", &json!({"imageLayoutVersion": "1.0.0"}))
            .bytes()
    };
    vec![
        ("Podman, docker-archive", docker.bytes(), vec!["localhost/app:1", "app:1"]),
        ("Podman, oci-archive", oci("localhost/app:1"), vec!["localhost/app:1", "app:1"]),
        ("Buildah, oci-archive", oci("registry.example/app:1"), vec!["registry.example/app:1"]),
        ("skopeo, oci-archive with a tag alone", oci("1"), vec![""]),
    ]
}

/// Returns archives from go-containerregistry, which Kaniko, ko and rules_docker use.
fn go_containerregistry_archives() -> Vec<(&'static str, Vec<u8>, Vec<&'static str>)> {
    let image = app_image("google", gzip, &Platform::host());
    let config_name = Digest::sha256(&image.config).to_string();
    let layer_name = |layer: &[u8]| format!("{}.tar.gz", hex(layer));
    let tarball = |tags: Value| {
        let tar = TarBuilder::new().file(&config_name, &image.config);
        let tar = image.layers.iter().fold(tar, |tar, layer| tar.file(&layer_name(layer), layer));
        tar.json("manifest.json", &json!([docker_entry(&image, &config_name, &tags, layer_name)]))
            .bytes()
    };
    let layout = TarBuilder::new()
        .json("oci-layout", &json!({"imageLayoutVersion": "1.0.0"}))
        .blobs(image.blobs().chain([&image.manifest]))
        .file("index.json", &index_json(&[descriptor(&image.manifest, json!({}))]));
    vec![
        ("Kaniko --tar-path", tarball(json!(["index.docker.io/team/app:1"])), vec!["team/app:1"]),
        ("ko --tarball", tarball(json!(["ko.local/app:latest"])), vec!["ko.local/app:latest"]),
        ("ko --tarball without a tag", tarball(Value::Null), vec![""]),
        ("ko --oci-layout-path", layout.bytes(), vec![""]),
    ]
}

fn rules_oci_archives() -> Vec<(&'static str, Vec<u8>, Vec<&'static str>)> {
    let image = app_image("bazel", gzip, &Platform::host());
    let config_name = blob_name(&image.config);
    let layer_name = |layer: &[u8]| format!("{}.tar.gz", blob_name(layer));
    // Earlier releases turned a trailing newline into an empty tag.
    let tags = json!(["app:1", "app:2", ""]);
    let tar = TarBuilder::new()
        .json("manifest.json", &json!([docker_entry(&image, &config_name, &tags, layer_name)]))
        .file(&config_name, &image.config);
    let docker = image.layers.iter().fold(tar, |tar, layer| tar.file(&layer_name(layer), layer));

    let (native, foreign, _, _) = multi_platform_image("bazel");
    let index = index_json(&[
        descriptor(&native.manifest, platform_field(&Platform::host())),
        descriptor(&foreign.manifest, platform_field(&other_platform())),
    ]);
    let entries = ["app:1", "app:2"].map(|name| descriptor(&index, ref_name_annotation(name)));
    let oci = TarBuilder::new()
        .json("oci-layout", &json!({"imageLayoutVersion": "1.0.0"}))
        .blobs([&index, &native.manifest, &foreign.manifest])
        .blobs(native.blobs().chain(foreign.blobs()))
        .file("index.json", &index_json(&entries));
    vec![
        ("rules_oci, docker", docker.bytes(), vec!["app:1", "app:2"]),
        ("rules_oci, oci", oci.bytes(), vec!["app:1", "app:2"]),
    ]
}

/// Returns an archive like the output of `tar -C DIR -c .`.
fn plain_tar_archives() -> Vec<(&'static str, Vec<u8>, Vec<&'static str>)> {
    let image = app_image("hand", gzip, &Platform::host());
    let tar = TarBuilder::new().dir("./", 0o755).dir("./blobs/", 0o755);
    let tar = image
        .blobs()
        .chain([&image.manifest])
        .fold(tar, |tar, blob| tar.file(&format!("./{}", blob_name(blob)), blob));
    let index = index_json(&[descriptor(&image.manifest, ref_name_annotation("app:1"))]);
    vec![("tar of a layout directory", tar.file("./index.json", &index).bytes(), vec!["app:1"])]
}

#[tokio::test]
async fn every_tool_archive_imports_with_expected_names() {
    let cases = [
        ("docker", docker_archives()),
        ("containerd", containerd_archives()),
        ("podman", podman_archives()),
        ("google", go_containerregistry_archives()),
        ("bazel", rules_oci_archives()),
        ("hand", plain_tar_archives()),
    ];
    for (marker, archives) in cases {
        for (tool, archive, names) in archives {
            let fixture = TestStore::new();
            let imported = fixture.import(archive).await.unwrap_or_else(|e| panic!("{tool}: {e}"));
            assert_eq!(imported.len(), 1, "{tool}: {imported:?}");
            // An untagged image is named by its digest.
            let digest = &imported[0].digest;
            let expected = names.iter().map(|name| match *name {
                "" => reference(&format!("imported@{digest}")),
                name => reference(name),
            });
            assert_eq!(imported[0].names, expected.collect::<Vec<_>>(), "{tool}");
            for name in &imported[0].names {
                let image = fixture.store.find_local(name).await.unwrap().expect(tool);
                assert_eq!(image.config.architecture, Platform::host().architecture, "{tool}");
                let files = [image.layers[0].join("lower"), image.layers[1].join("upper")];
                let contents = files.map(|file| fs::read_to_string(file).expect(tool));
                assert_eq!(contents, [marker, marker], "{tool}");
            }
        }
    }
}

#[tokio::test]
async fn image_for_several_platforms_is_known_by_its_index() {
    let (native, _, _, index) = multi_platform_image("containerd");
    let documents = [&native.manifest, &index];
    for ((tool, archive, _), document) in containerd_archives().into_iter().zip(documents) {
        let fixture = TestStore::new();
        fixture.import(archive).await.expect(tool);
        let digest = fixture.store.loaded_image(&reference("app:1")).expect(tool).digest;
        assert_eq!(digest.hex(), hex(document), "{tool}");
        let (exported, _) =
            fixture.store.export(&reference(&format!("app:1@{digest}"))).await.expect(tool);
        assert_eq!(
            &fs::read(exported.path().join("documents").join(digest.hex())).expect(tool),
            document
        );
    }
}

#[tokio::test]
async fn name_listed_for_several_platforms_is_known_by_one_index() {
    let (native, foreign, _, _) = multi_platform_image("1");
    let fixture = TestStore::new();
    let architecture = if Platform::host().architecture == "amd64" { "386" } else { "arm" };
    let narrow = app_image(
        "32 bits",
        gzip,
        &Platform { architecture: architecture.to_owned(), ..Platform::host() },
    );
    let entries =
        [("app:native", &native), ("app:1", &foreign), ("app:1", &native), ("app:1", &narrow)];
    let imported = fixture.import(oci_archive(&entries)).await.unwrap();
    assert!(imported.iter().all(|image| image.digest == native.digest()));
    let digest = fixture.store.loaded_image(&reference("app:1")).unwrap().digest;
    let (exported, _) = fixture.store.export(&reference(&format!("app:1@{digest}"))).await.unwrap();
    let index = fs::read(exported.path().join("documents").join(digest.hex())).unwrap();
    let index: Value = serde_json::from_slice(&index).unwrap();
    let listed: Vec<&Value> =
        index["manifests"].as_array().unwrap().iter().map(|entry| &entry["digest"]).collect();
    assert_eq!(json!(listed), json!([foreign.digest(), native.digest(), narrow.digest()]));
}

#[tokio::test]
async fn earlier_index_of_the_same_manifest_stays_usable() {
    let (native, foreign, _, _) = multi_platform_image("1");
    let fixture = TestStore::new();
    let mut digests = Vec::new();
    for build in ["first", "second"] {
        let index = index_json(&[
            descriptor(&native.manifest, platform_field(&Platform::host())),
            descriptor(&foreign.manifest, json!({"annotations": {"build": build}})),
        ]);
        let archive = TarBuilder::new()
            .blobs(native.blobs().chain(foreign.blobs()).chain([
                &native.manifest,
                &foreign.manifest,
                &index,
            ]))
            .file("index.json", &index_json(&[descriptor(&index, ref_name_annotation("app:1"))]));
        fixture.import(archive.bytes()).await.expect(build);
        digests.push(hex(&index));
    }
    for digest in digests {
        let pinned = reference(&format!("app:1@sha256:{digest}"));
        assert!(fixture.store.find_local(&pinned).await.unwrap().is_some(), "{pinned}");
    }
}

/// `docker save app:1 ID` omits the untagged image from the index. ko and rules_docker list several images, which share
/// layers, in one `manifest.json`.
#[tokio::test]
async fn multi_image_archive_imports_untagged_images() {
    let (tagged, untagged) =
        (app_image("1", gzip, &Platform::host()), app_image("2", gzip, &Platform::host()));
    let entries = json!([
        docker_blob_entry(&tagged, &json!(["app:1"])),
        docker_blob_entry(&untagged, &Value::Null)
    ]);
    let both = || {
        TarBuilder::new().blobs(tagged.blobs().chain(untagged.blobs()).chain([&tagged.manifest]))
    };
    let index = index_json(&[descriptor(
        &tagged.manifest,
        full_name_annotations("docker.io/library/app:1"),
    )]);
    for archive in [both().file("index.json", &index), both()] {
        let imported =
            TestStore::new().import(archive.json("manifest.json", &entries).bytes()).await;
        let imported = imported.unwrap();
        assert_eq!(imported[0].names, [reference("app:1")]);
        assert!(imported[1].names[0].digest().is_some() && imported.len() == 2, "{imported:?}");
    }
}

/// `cosign save` and `regctl image export` write such signatures.
#[tokio::test]
async fn signatures_next_to_an_image_are_skipped() {
    let image = app_image("1", gzip, &Platform::host());
    let (config, payload) = (json_bytes(&json!({"rootfs": {"diff_ids": []}})), b"{}".to_vec());
    let media_type = json!({"mediaType": "application/vnd.dev.cosign.simplesigning.v1+json"});
    let signature = json_bytes(&json!({
        "schemaVersion": 2, "config": descriptor(&config, json!({})),
        "layers": [descriptor(&payload, media_type)],
    }));
    let entries = [
        descriptor(&signature, json!({})),
        descriptor(&image.manifest, ref_name_annotation("app:1")),
    ];
    let tar = TarBuilder::new().blobs(image.blobs().chain([
        &image.manifest,
        &signature,
        &config,
        &payload,
    ]));
    let imported =
        TestStore::new().import(tar.file("index.json", &index_json(&entries)).bytes()).await;
    assert_eq!(imported.unwrap()[0].names, [reference("app:1")]);
}

/// The image specification allows SHA-512 in addition to SHA-256.
#[tokio::test]
async fn sha512_content_is_imported_and_verified() {
    let image = app_image("1", gzip, &Platform::host());
    let sha512 = |bytes: &[u8]| hex::encode(ring::digest::digest(&ring::digest::SHA512, bytes));
    let sha512_descriptor = |bytes: &[u8], mut entry: Value| {
        entry["digest"] = json!(format!("sha512:{}", sha512(bytes)));
        entry["size"] = json!(bytes.len());
        entry
    };
    let layers: Vec<Value> =
        image.layers.iter().map(|layer| sha512_descriptor(layer, json!({}))).collect();
    let manifest = json_bytes(&json!({
        "schemaVersion": 2, "config": sha512_descriptor(&image.config, json!({})), "layers": layers,
    }));
    let index = index_json(&[sha512_descriptor(&manifest, ref_name_annotation("app:1"))]);
    let tar = image.blobs().chain([&manifest]).fold(TarBuilder::new(), |tar, blob| {
        tar.gnu_long_file(&format!("blobs/sha512/{}", sha512(blob)), blob)
    });
    let fixture = TestStore::new();
    fixture.import(tar.file("index.json", &index).bytes()).await.unwrap();
    // Garbage collection must keep the referenced SHA-512 content.
    fixture.store.prune(KeepSet::default(), Duration::MAX).await.unwrap();
    let found = fixture.store.find_local(&reference("app:1")).await.unwrap().unwrap();
    assert_eq!(fs::read(found.layers[0].join("lower")).unwrap(), b"1");

    let mut damaged = image.config.clone();
    damaged[0] = b' ';
    let tar =
        TarBuilder::new().gnu_long_file(&format!("blobs/sha512/{}", sha512(&manifest)), &manifest);
    let tar = tar.gnu_long_file(&format!("blobs/sha512/{}", sha512(&image.config)), &damaged);
    let error = TestStore::new().import(tar.file("index.json", &index).bytes()).await.unwrap_err();
    assert!(matches!(error, ImageError::DigestMismatch { .. }), "{error}");
}

#[tokio::test]
async fn unusable_archives_fail_with_helpful_errors() {
    let (native, foreign, attestation, index) = multi_platform_image("1");
    let top_index = index_json(&[descriptor(&index, ref_name_annotation("app:1"))]);
    let foreign_only = TarBuilder::new()
        .blobs(foreign.blobs().chain([&foreign.manifest, &native.manifest, &index, &attestation]))
        .file("index.json", &top_index);
    let skopeo_dir = TarBuilder::new().file("version", b"Directory Transport Version: 1.1\n");
    for (archive, expected) in [
        (foreign_only, "is for linux/s390x, this node needs"),
        (skopeo_dir.file("manifest.json", &native.manifest), "`docker-archive`"),
        (TarBuilder::new().file("manifest.json", b"null"), "lists no images"),
        (TarBuilder::new().file("index.json", &index_json(&[])), "lists no images"),
    ] {
        let error: ImageError = TestStore::new().import(archive.bytes()).await.unwrap_err();
        assert!(error.to_string().contains(expected), "{error}");
    }
}
