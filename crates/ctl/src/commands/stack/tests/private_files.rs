//! Tests of deploys that mount files which only their owner may read.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use cluster_pb::control::v1::{CreateFileRequest, ListManagersResponse, ManagerStatus};
use cluster_pb::types::v1::FileKind;

use crate::testing;
use crate::testing::fake::ManagerScript;

#[test]
fn private_file_is_a_secret_once_all_managers_are_upgraded() {
    let dir = tempfile::tempdir().unwrap();
    let (file, key) = (dir.path().join("compose.yaml"), dir.path().join("server.key"));
    fs::write(&file, "services:\n  web: {image: a, volumes: ['./server.key:/server.key']}\n")
        .unwrap();
    fs::write(&key, "private").unwrap();
    fs::set_permissions(&key, fs::Permissions::from_mode(0o600)).unwrap();
    let file = file.display().to_string();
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
