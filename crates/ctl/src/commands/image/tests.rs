//! Whole command lines against a scripted manager.

use std::io::Write as _;

use cluster_pb::control::v1::{
    LoadImagesRequest, NodeImages, RegistryLogin, SetLoginRequest, StoredImage,
};
use cluster_pb::types::v1::Node;

use crate::testing::fake::Script;
use crate::testing::run;

fn node(name: &str, error: &str) -> NodeImages {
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
    let images = vec![node("w1", ""), node("w2", ""), node("w3", "did not answer")];
    let (ran, _manager) = run(Script { images, ..Default::default() }, &["image", "ls"]);
    assert_eq!(ran.code, 0, "{}", ran.err);
    let line = ran.out.lines().nth(1).unwrap_or_default();
    let cells: Vec<&str> = line.split("   ").map(str::trim).filter(|c| !c.is_empty()).collect();
    assert_eq!(cells, ["web:1", "0123456789ab", "3MiB", "w1, w2"]);
    assert_eq!(ran.err, "w3: did not answer\n");
}

/// What a newer archive took the name from is called by its digest.
#[test]
fn a_digest_in_a_name_leaves_room_for_the_rest() {
    let mut node = node("worker-1", "");
    let name = format!("registry.example/web:1@sha256:{}", "ab".repeat(32));
    node.images[0].name.clone_from(&name);
    let run = |words: &[&str]| {
        let images = vec![node.clone()];
        run(Script { images, ..Default::default() }, words).0.out
    };
    let listed = run(&["image", "ls"]);
    assert!(listed.lines().all(|line| line.chars().count() <= 80), "{listed}");
    assert!(listed.contains("web:1@sha256:abababababab… "), "{listed}");
    for words in [&["image", "ls", "--no-trunc"][..], &["image", "ls", "--format", "{{.Image}}"]] {
        assert!(run(words).contains(&name), "{words:?}");
    }
}

#[test]
fn workers_that_are_away_are_named() {
    let machine = |name: &str, role: &str, state: &str| Node {
        name: name.into(),
        role: role.into(),
        state: state.into(),
        ..Default::default()
    };
    let archive = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(archive.path(), "images").unwrap();
    let archive = archive.path().to_string_lossy().into_owned();
    for words in [
        &["image", "ls"][..],
        &["image", "load", &archive],
        &["image", "rm", "web:1"],
        &["image", "prune"],
    ] {
        let ran = |words: &[&str]| {
            let nodes = vec![
                machine("m1", "manager", "down"),
                machine("w1", "worker", "ready"),
                machine("w2", "worker", "down"),
                machine("w3", "worker", "unknown"),
            ];
            run(Script { images: vec![node("w1", "")], nodes, ..Default::default() }, words).0
        };
        let all = ran(words);
        assert_eq!(all.code, 0, "{}", all.err);
        assert!(all.err.ends_with("w2, w3: left out, as not ready\n"), "{words:?}: {}", all.err);
        let one = ran(&[words, &["--node", "w1"]].concat());
        assert!(!one.err.contains("left out"), "{words:?}: {}", one.err);
    }
}

#[test]
fn an_archive_is_sent_whole_and_its_names_are_told() {
    let mut file = tempfile::NamedTempFile::new().unwrap();
    let archive: Vec<u8> = (0..600_000u32).map(|byte| (byte % 251) as u8).collect();
    file.write_all(&archive).unwrap();
    let path = file.path().to_string_lossy().into_owned();
    let images = vec![node("w1", ""), node("w2", "its disk is full")];
    let (ran, manager) = run(Script { images, ..Default::default() }, &["image", "load", &path]);
    assert_eq!((ran.code, ran.out.as_str()), (1, "web:1\n"), "{}", ran.err);
    assert!(ran.err.contains("w2: its disk is full"), "{}", ran.err);
    assert!(manager.sent::<LoadImagesRequest>()[0].chunk == archive, "another archive arrived");
}

#[test]
fn an_image_that_stays_on_a_node_is_an_error_with_the_reason() {
    let absent = "there is no image docker.io/library/web:1 on this node";
    let used = "a container on this node uses docker.io/library/web:1";
    let rm = |nodes: &[(&str, &str)], images: &[&str]| {
        let images_of = nodes.iter().map(|(name, error)| node(name, error)).collect();
        let script = Script { images: images_of, ..Default::default() };
        run(script, &[&["image", "rm"], images].concat()).0
    };
    let ran = rm(&[("w1", ""), ("w2", used), ("w3", absent)], &["web:1"]);
    assert_eq!((ran.code, ran.out.as_str()), (1, ""), "{}", ran.err);
    assert!(ran.err.contains("w2 did not remove web:1"), "{}", ran.err);
    assert!(ran.err.contains(&format!("w2: {used}")) && !ran.err.contains("w3"), "{}", ran.err);
    // Each image is tried, and each failure is reported.
    let ran = rm(&[("w1", used), ("w2", used)], &["web:1", "web:2"]);
    assert_eq!((ran.code, ran.err.matches("2 nodes did not remove web:").count()), (1, 2));

    let ran = rm(&[("w1", ""), ("w2", absent)], &["web:1"]);
    assert_eq!((ran.code, ran.out.as_str()), (0, "web:1\n"), "{}", ran.err);
    for nobody in [&[("w1", absent), ("w2", absent)][..], &[]] {
        let ran = rm(nobody, &["web:1"]);
        assert!(ran.code == 1 && ran.err.contains("no node that is ready has"), "{}", ran.err);
    }
}

#[test]
fn logins_are_stored_and_listed_without_secrets() {
    let logins =
        vec![RegistryLogin { registry: "ghcr.io".into(), username: "me".into(), changed_at_ms: 1 }];
    let (ran, _manager) = run(Script { logins, ..Default::default() }, &["registry", "ls", "-q"]);
    assert_eq!((ran.code, ran.out.as_str()), (0, "ghcr.io\n"), "{}", ran.err);
    let (ran, manager) = run(Script::default(), &["registry", "logout", "https://ghcr.io/"]);
    assert_eq!((ran.code, ran.out.as_str()), (0, "ghcr.io\n"), "{}", ran.err);
    let set = manager.sent::<SetLoginRequest>();
    assert_eq!((set[0].registry.as_str(), set[0].credentials.is_none()), ("ghcr.io", true));
}
