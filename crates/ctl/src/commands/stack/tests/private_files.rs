//! Deploys of mounted files that only their owner may read.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use cluster_pb::control::v1::{CreateFileRequest, ListManagersResponse, ManagerStatus};
use cluster_pb::types::v1::FileKind;

use crate::testing;
use crate::testing::fake::Script;

#[test]
fn private_file_is_a_secret_once_all_managers_are_upgraded() {
    let folder = tempfile::tempdir().unwrap();
    let (file, key) = (folder.path().join("compose.yaml"), folder.path().join("server.key"));
    fs::write(&file, "services:\n  web: {image: a, volumes: ['./server.key:/server.key']}\n")
        .unwrap();
    fs::write(&key, "private").unwrap();
    fs::set_permissions(&key, fs::Permissions::from_mode(0o600)).unwrap();
    let file = file.display().to_string();
    for (versions, kind) in
        [(["0.4.0", "0.10.0"], FileKind::Secret), (["0.4.0", "0.3.0"], FileKind::Config)]
    {
        let status =
            |version: &str| ManagerStatus { version: version.into(), ..Default::default() };
        let managers =
            ListManagersResponse { managers: versions.map(status).into(), ..Default::default() };
        let script = Script { managers, ..Script::default() };
        let (ran, manager) =
            testing::run(script, &["stack", "deploy", "--detach", "-c", &file, "shop"]);
        assert_eq!(ran.code, 0, "{}", ran.err);
        assert_eq!(manager.sent::<CreateFileRequest>()[0].kind, i32::from(kind), "{versions:?}");
    }
}
