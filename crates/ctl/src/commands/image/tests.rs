//! Tests of the `image` and `registry` commands against a fake manager.

use std::io::Write as _;

use cluster_pb::control::v1::{
    LoadImagesRequest, NodeImages, RegistryLogin, SetLoginRequest, StoredImage,
};
use cluster_pb::types::v1::Node;

use crate::testing::fake::ManagerScript;
use crate::testing::run;

fn node_images(name: &str, error: &str) -> NodeImages {
    let image = StoredImage {
        name: "web:1".into(),
        digest: "sha256:0123456789abcdef".into(),
        size_bytes: 3 << 20,
    };
    NodeImages {
        node_id: format!("id-{name}"),
        node_name: name.into(),
        images: if error.is_empty() { vec![image] } else { Vec::new() },
        names: vec!["web:1".into()],
        error: error.into(),
        freed_bytes: 0,
    }
}

#[test]
fn images_are_listed_once_with_their_nodes() {
    let images =
        vec![node_images("w1", ""), node_images("w2", ""), node_images("w3", "did not answer")];
    let (output, _manager) = run(ManagerScript { images, ..Default::default() }, &["image", "ls"]);
    assert_eq!(output.code, 0, "{}", output.err);
    let line = output.out.lines().nth(1).unwrap_or_default();
    let cells: Vec<&str> = line.split("   ").map(str::trim).filter(|c| !c.is_empty()).collect();
    assert_eq!(cells, ["web:1", "0123456789ab", "3MiB", "w1, w2"]);
    assert_eq!(output.err, "w3: did not answer\n");
}

/// An image whose tag was moved to a newer image is named by its digest.
#[test]
fn digest_in_image_name_is_shortened() {
    let mut node = node_images("worker-1", "");
    let name = format!("registry.example/web:1@sha256:{}", "ab".repeat(32));
    node.images[0].name.clone_from(&name);
    let run = |args: &[&str]| {
        let images = vec![node.clone()];
        run(ManagerScript { images, ..Default::default() }, args).0.out
    };
    let listed = run(&["image", "ls"]);
    assert!(listed.lines().all(|line| line.chars().count() <= 80), "{listed}");
    assert!(listed.contains("web:1@sha256:abababababab… "), "{listed}");
    for args in [&["image", "ls", "--no-trunc"][..], &["image", "ls", "--format", "{{.Image}}"]] {
        assert!(run(args).contains(&name), "{args:?}");
    }
}

#[test]
fn workers_that_are_not_ready_are_reported() {
    let cluster_node = |name: &str, role: &str, state: &str| Node {
        name: name.into(),
        role: role.into(),
        state: state.into(),
        ..Default::default()
    };
    let archive = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(archive.path(), "images").unwrap();
    let archive = archive.path().to_string_lossy().into_owned();
    for args in [
        &["image", "ls"][..],
        &["image", "load", &archive],
        &["image", "rm", "web:1"],
        &["image", "prune"],
    ] {
        let run_with_nodes = |args: &[&str]| {
            let nodes = vec![
                cluster_node("m1", "manager", "down"),
                cluster_node("w1", "worker", "ready"),
                cluster_node("w2", "worker", "down"),
                cluster_node("w3", "worker", "unknown"),
            ];
            run(
                ManagerScript { images: vec![node_images("w1", "")], nodes, ..Default::default() },
                args,
            )
            .0
        };
        let unfiltered = run_with_nodes(args);
        assert_eq!(unfiltered.code, 0, "{}", unfiltered.err);
        assert!(
            unfiltered.err.ends_with("w2, w3: left out, as not ready\n"),
            "{args:?}: {}",
            unfiltered.err
        );
        let filtered = run_with_nodes(&[args, &["--node", "w1"]].concat());
        assert!(!filtered.err.contains("left out"), "{args:?}: {}", filtered.err);
    }
}

#[test]
fn load_sends_whole_archive_and_prints_names() {
    let mut file = tempfile::NamedTempFile::new().unwrap();
    let archive: Vec<u8> = (0..600_000u32).map(|byte| (byte % 251) as u8).collect();
    file.write_all(&archive).unwrap();
    let path = file.path().to_string_lossy().into_owned();
    let images = vec![node_images("w1", ""), node_images("w2", "its disk is full")];
    let (output, manager) =
        run(ManagerScript { images, ..Default::default() }, &["image", "load", &path]);
    assert_eq!((output.code, output.out.as_str()), (1, "web:1\n"), "{}", output.err);
    assert!(output.err.contains("w2: its disk is full"), "{}", output.err);
    assert!(
        manager.received::<LoadImagesRequest>()[0].chunk == archive,
        "the received archive differs"
    );
}

#[test]
fn failed_removal_is_reported_with_node_and_reason() {
    let absent = "there is no image docker.io/library/web:1 on this node";
    let in_use = "a container on this node uses docker.io/library/web:1";
    let run_rm = |nodes: &[(&str, &str)], images: &[&str]| {
        let results = nodes.iter().map(|(name, error)| node_images(name, error)).collect();
        let script = ManagerScript { images: results, ..Default::default() };
        run(script, &[&["image", "rm"], images].concat()).0
    };
    let output = run_rm(&[("w1", ""), ("w2", in_use), ("w3", absent)], &["web:1"]);
    assert_eq!((output.code, output.out.as_str()), (1, ""), "{}", output.err);
    assert!(output.err.contains("w2 did not remove web:1"), "{}", output.err);
    assert!(
        output.err.contains(&format!("w2: {in_use}")) && !output.err.contains("w3"),
        "{}",
        output.err
    );
    // Each image is tried, and each failure is reported.
    let output = run_rm(&[("w1", in_use), ("w2", in_use)], &["web:1", "web:2"]);
    assert_eq!((output.code, output.err.matches("2 nodes did not remove web:").count()), (1, 2));

    let output = run_rm(&[("w1", ""), ("w2", absent)], &["web:1"]);
    assert_eq!((output.code, output.out.as_str()), (0, "web:1\n"), "{}", output.err);
    for nodes in [&[("w1", absent), ("w2", absent)][..], &[]] {
        let output = run_rm(nodes, &["web:1"]);
        assert!(
            output.code == 1 && output.err.contains("no node that is ready has"),
            "{}",
            output.err
        );
    }
}

#[test]
fn logins_are_stored_and_listed_without_secrets() {
    let logins =
        vec![RegistryLogin { registry: "ghcr.io".into(), username: "me".into(), changed_at_ms: 1 }];
    let (output, _manager) =
        run(ManagerScript { logins, ..Default::default() }, &["registry", "ls", "-q"]);
    assert_eq!((output.code, output.out.as_str()), (0, "ghcr.io\n"), "{}", output.err);
    let (output, manager) =
        run(ManagerScript::default(), &["registry", "logout", "https://ghcr.io/"]);
    assert_eq!((output.code, output.out.as_str()), (0, "ghcr.io\n"), "{}", output.err);
    let requests = manager.received::<SetLoginRequest>();
    assert_eq!(
        (requests[0].registry.as_str(), requests[0].credentials.is_none()),
        ("ghcr.io", true)
    );
}
