//! Tests of deploys that mount files which only their owner may read.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use cluster_compose::stack::STACK_LABEL;
use cluster_pb::control::v1::{
    CreateFileRequest, CreateServiceRequest, ListFilesRequest, ListFilesResponse,
    ListManagersResponse, ManagerStatus, StoredFile, UpdateServiceRequest,
};
use cluster_pb::types::v1::{FileKind, FileUse, ServiceSpec};
use tempfile::TempDir;

use super::{stored_service, with_service};
use crate::testing;
use crate::testing::fake::ManagerScript;

/// Returns a project whose service mounts a private file, and the path of its Compose file.
fn project() -> (TempDir, String) {
    let dir = tempfile::tempdir().unwrap();
    let (file, key) = (dir.path().join("compose.yaml"), dir.path().join("server.key"));
    fs::write(&file, "services:\n  web: {image: a, volumes: ['./server.key:/server.key']}\n")
        .unwrap();
    fs::write(&key, "private").unwrap();
    fs::set_permissions(&key, fs::Permissions::from_mode(0o600)).unwrap();
    (dir, file.display().to_string())
}

fn mounted_file(spec: &mut ServiceSpec) -> &mut FileUse {
    let container = spec.task.get_or_insert_default().container.get_or_insert_default();
    &mut container.options.get_or_insert_default().files[0]
}

#[test]
fn secret_that_an_older_client_made_a_config_becomes_a_secret_again() {
    let (_dir, file) = project();
    let args = ["stack", "deploy", "--detach", "-c", &file, "shop"];
    let (_, manager) = testing::run(ManagerScript::default(), &args);
    let mut spec = manager.received::<CreateServiceRequest>().remove(0).spec.unwrap();
    mounted_file(&mut spec).set_kind(FileKind::Config);
    let name = mounted_file(&mut spec).name.clone();
    let labels = [(STACK_LABEL.to_owned(), "shop".to_owned())].into();
    let stored = StoredFile { name: name.clone(), labels, versions: vec![1], ..Default::default() };
    for (was_secret, kind) in [(true, FileKind::Secret), (false, FileKind::Config)] {
        let stored = stored.clone();
        let script = with_service(stored_service(spec.clone())).with_handler(
            move |request: &ListFilesRequest| {
                let exists = was_secret || request.kind() == FileKind::Config;
                Ok(ListFilesResponse {
                    files: exists.then(|| stored.clone()).into_iter().collect(),
                    index: 1,
                })
            },
        );
        let (output, manager) = testing::run(script, &args);
        let mut updated = manager.received::<UpdateServiceRequest>().remove(0).spec.unwrap();
        assert_eq!(mounted_file(&mut updated).kind(), kind, "{}", output.err);
        assert_eq!(output.err.contains(&format!("config rm {name}")), was_secret, "{}", output.err);
    }
}

#[test]
fn private_file_is_a_secret_once_all_managers_are_upgraded() {
    let (_dir, file) = project();
    // `common_command_set` is the feature version that all managers support.
    for (versions, common_command_set, kind) in [
        (["0.4.0", "0.10.0"], 13, FileKind::Secret),
        // An older manager does not report the command set.
        (["0.4.0", "0.3.0"], 0, FileKind::Config),
        // The version of a manager that is down may be unknown.
        (["0.4.0", ""], 11, FileKind::Config),
        (["0.4.0", ""], 13, FileKind::Secret),
        // The second manager has not responded to the leader since the cluster restarted.
        (["0.4.0", ""], 1, FileKind::Secret),
    ] {
        let status =
            |version: &str| ManagerStatus { version: version.into(), ..Default::default() };
        let managers = ListManagersResponse {
            managers: versions.map(status).into(),
            common_command_set,
            ..Default::default()
        };
        let script = ManagerScript { managers, ..ManagerScript::default() };
        let (output, manager) =
            testing::run(script, &["stack", "deploy", "--detach", "-c", &file, "shop"]);
        assert_eq!(output.code, 0, "{}", output.err);
        assert_eq!(
            manager.received::<CreateFileRequest>()[0].kind,
            i32::from(kind),
            "{versions:?}, set {common_command_set}"
        );
    }
}
