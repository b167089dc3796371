//! Whole command lines against a scripted manager.

use cluster_pb::control::v1::{
    CreateFileRequest, FileUser, ForecastRequest, GetServiceResponse, StoredFile,
    UpdateServiceRequest, WatchServiceResponse,
};
use cluster_pb::types::v1::{FileKind, FileUse, Rollout, Service, ServiceSpec};

use crate::testing::fake::{FakeManager, Script};
use crate::testing::{self, Ran};

fn run(words: &[&str]) -> (Ran, FakeManager) {
    run_beside(Service::default(), words)
}

/// The same where the cluster has this service.
fn run_beside(service: Service, words: &[&str]) -> (Ran, FakeManager) {
    testing::run(known(service), words)
}

fn known(service: Service) -> Script {
    let stored = StoredFile {
        name: "password".into(),
        versions: vec![3, 4],
        users: vec![FileUser { service: "db".into(), version: 3 }],
        ..Default::default()
    };
    Script {
        files: vec![stored],
        service: GetServiceResponse { service: Some(service), ..Default::default() },
        ..Default::default()
    }
}

#[test]
fn bytes_are_stored_as_they_are() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("key");
    std::fs::write(&file, b"a\0b\xff").unwrap();
    let path = file.to_str().unwrap();
    let (ran, manager) = run(&["secret", "create", "--label", "team=shop", "key", path]);
    assert_eq!((ran.code, ran.out.as_str()), (0, "key\n"), "{}", ran.err);
    let request = manager.sent::<CreateFileRequest>().remove(0);
    assert_eq!((request.kind, &request.content[..]), (FileKind::Secret.into(), &b"a\0b\xff"[..]));
    assert_eq!(request.labels["team"], "shop");
}

#[test]
fn files_that_cannot_be_stored_are_refused_here() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("big");
    std::fs::write(&file, vec![1; (500 << 10) + 1]).unwrap();
    for (path, says) in [(file.to_str().unwrap(), "500 KiB"), ("/no/such/file", "/no/such/file")] {
        let (ran, manager) = run(&["secret", "create", "key", path]);
        assert!(ran.code == 2 && ran.err.contains(says), "{} {}", ran.code, ran.err);
        assert!(manager.sent::<CreateFileRequest>().is_empty());
    }
}

#[test]
fn users_and_versions_are_shown() {
    let (ran, _manager) = run(&["secret", "inspect", "password"]);
    assert!(ran.out.contains("3, 4") && ran.out.contains("db (version 3)"), "{}", ran.out);
    let (ran, _manager) = run(&["secret", "inspect", "pasword"]);
    assert!(ran.code == 1 && ran.err.contains("`clusterctl secret ls`"), "{}", ran.err);
    let (ran, _manager) = run(&["config", "ls", "--quiet"]);
    assert_eq!(ran.out, "password\n", "{}", ran.err);
}

#[test]
fn who_follows_a_secret_is_foreseen_without_storing_one() {
    let service = |pinned| {
        let mut spec = ServiceSpec { name: "db".into(), ..Default::default() };
        let container = spec.task.get_or_insert_default().container.get_or_insert_default();
        let using = FileUse {
            kind: FileKind::Secret.into(),
            name: "password".into(),
            pinned,
            ..Default::default()
        };
        container.options.get_or_insert_default().files.push(using);
        Service { id: "s1".into(), spec: Some(spec), ..Default::default() }
    };
    for pinned in [false, true] {
        let (ran, manager) =
            run_beside(service(pinned), &["secret", "update", "password", "--dry-run"]);
        assert_eq!(ran.code, 0, "{}", ran.err);
        assert_eq!(
            (
                manager.sent::<ForecastRequest>().is_empty(),
                manager.sent::<UpdateServiceRequest>().len()
            ),
            (pinned, 0),
            "{}",
            ran.err
        );
    }
}

#[test]
fn services_that_follow_are_waited_for_and_others_named() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("key");
    std::fs::write(&file, "new").unwrap();
    let file = file.to_str().unwrap();
    let (ran, _manager) = run(&["config", "update", "--detach", "password", file]);
    assert!(ran.err.contains("service web keeps the version that it has"), "{}", ran.err);
    let update = ["config", "update", "--settle=0s", "password", file];
    let ends = |state: &str| {
        let rollout = Rollout { state: state.into(), to: 2, ..Default::default() };
        let service = Service { rollout: Some(rollout), ..service("db") };
        let watch =
            vec![WatchServiceResponse { service: Some(service.clone()), ..Default::default() }];
        testing::run(Script { watch, ..known(service) }, &update).0
    };
    let ran = ends("completed");
    assert!(ran.code == 0 && ran.err.ends_with("service db converged\n"), "{}", ran.err);
    let ran = ends("paused");
    assert!(ran.code == 1 && ran.err.contains("to revision 2 is paused"), "{}", ran.err);
}

fn service(name: &str) -> Service {
    let spec = ServiceSpec { name: name.into(), ..Default::default() };
    Service { id: "s1".into(), spec: Some(spec), ..Default::default() }
}
