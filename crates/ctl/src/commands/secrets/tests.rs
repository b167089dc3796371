//! Runs `secret` and `config` commands against a fake manager.

use cluster_pb::control::v1::{
    CreateFileRequest, FileUser, ForecastRequest, GetServiceResponse, StoredFile,
    UpdateServiceRequest, WatchServiceResponse,
};
use cluster_pb::types::v1::{FileKind, FileUse, Rollout, Service, ServiceSpec};

use crate::testing::fake::{FakeManager, ManagerScript};
use crate::testing::{self, CliOutput};

fn run(args: &[&str]) -> (CliOutput, FakeManager) {
    run_with_service(Service::default(), args)
}

/// Runs a command against a cluster that has `service`.
fn run_with_service(service: Service, args: &[&str]) -> (CliOutput, FakeManager) {
    testing::run(script_with_secret(service), args)
}

fn script_with_secret(service: Service) -> ManagerScript {
    let stored = StoredFile {
        name: "password".into(),
        versions: vec![3, 4],
        users: vec![FileUser { service: "db".into(), version: 3 }],
        ..Default::default()
    };
    ManagerScript {
        files: vec![stored],
        service: GetServiceResponse { service: Some(service), ..Default::default() },
        ..Default::default()
    }
}

#[test]
fn binary_content_is_stored_unchanged() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("key");
    std::fs::write(&file, b"a\0b\xff").unwrap();
    let path = file.to_str().unwrap();
    let (output, manager) = run(&["secret", "create", "--label", "team=shop", "key", path]);
    assert_eq!((output.code, output.out.as_str()), (0, "key\n"), "{}", output.err);
    let request = manager.received::<CreateFileRequest>().remove(0);
    assert_eq!((request.kind, &request.content[..]), (FileKind::Secret.into(), &b"a\0b\xff"[..]));
    assert_eq!(request.labels["team"], "shop");
}

#[test]
fn oversized_or_missing_file_is_rejected_locally() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("big");
    std::fs::write(&file, vec![1; (500 << 10) + 1]).unwrap();
    for (path, expected) in
        [(file.to_str().unwrap(), "500 KiB"), ("/no/such/file", "/no/such/file")]
    {
        let (output, manager) = run(&["secret", "create", "key", path]);
        assert!(
            output.code == 2 && output.err.contains(expected),
            "{} {}",
            output.code,
            output.err
        );
        assert!(manager.received::<CreateFileRequest>().is_empty());
    }
}

#[test]
fn inspect_shows_versions_and_services() {
    let (output, _manager) = run(&["secret", "inspect", "password"]);
    assert!(output.out.contains("3, 4") && output.out.contains("db (version 3)"), "{}", output.out);
    let (output, _manager) = run(&["secret", "inspect", "pasword"]);
    assert!(output.code == 1 && output.err.contains("`clusterctl secret ls`"), "{}", output.err);
    let (output, _manager) = run(&["config", "ls", "--quiet"]);
    assert_eq!(output.out, "password\n", "{}", output.err);
}

#[test]
fn dry_run_forecasts_only_unpinned_services() {
    let service_with_secret = |pinned| {
        let mut spec = ServiceSpec { name: "db".into(), ..Default::default() };
        let container = spec.task.get_or_insert_default().container.get_or_insert_default();
        let file_use = FileUse {
            kind: FileKind::Secret.into(),
            name: "password".into(),
            pinned,
            ..Default::default()
        };
        container.options.get_or_insert_default().files.push(file_use);
        Service { id: "s1".into(), spec: Some(spec), ..Default::default() }
    };
    for pinned in [false, true] {
        let (output, manager) = run_with_service(
            service_with_secret(pinned),
            &["secret", "update", "password", "--dry-run"],
        );
        assert_eq!(output.code, 0, "{}", output.err);
        assert_eq!(
            (
                manager.received::<ForecastRequest>().is_empty(),
                manager.received::<UpdateServiceRequest>().len()
            ),
            (pinned, 0),
            "{}",
            output.err
        );
    }
}

#[test]
fn update_awaits_rollouts_and_reports_skipped_services() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("key");
    std::fs::write(&file, "new").unwrap();
    let file = file.to_str().unwrap();
    let (output, _manager) = run(&["config", "update", "--detach", "password", file]);
    assert!(output.err.contains("service web keeps the version that it has"), "{}", output.err);
    let args = ["config", "update", "--settle=0s", "password", file];
    let run_with_rollout_state = |state: &str| {
        let rollout = Rollout { state: state.into(), to: 2, ..Default::default() };
        let service = Service { rollout: Some(rollout), ..service("db") };
        let watch =
            vec![WatchServiceResponse { service: Some(service.clone()), ..Default::default() }];
        testing::run(ManagerScript { watch, ..script_with_secret(service) }, &args).0
    };
    let output = run_with_rollout_state("completed");
    assert!(output.code == 0 && output.err.ends_with("service db converged\n"), "{}", output.err);
    let output = run_with_rollout_state("paused");
    assert!(output.code == 1 && output.err.contains("to revision 2 is paused"), "{}", output.err);
}

fn service(name: &str) -> Service {
    let spec = ServiceSpec { name: name.into(), ..Default::default() };
    Service { id: "s1".into(), spec: Some(spec), ..Default::default() }
}
