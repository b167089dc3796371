//! Tests of when a generated Compose file is rewritten and when it is preserved.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use serde_json::json;

use super::{base_snapshot, finding, import, service};
use crate::DockerSnapshot;

fn with_replicas(replicas: u32) -> DockerSnapshot {
    let overrides = json!({"Mode": {"Replicated": {"Replicas": replicas}}});
    DockerSnapshot { services: vec![service("shop", "web", overrides)], ..base_snapshot() }
}

#[test]
fn file_is_regenerated_until_the_user_edits_it() {
    let dir = tempfile::tempdir().unwrap();
    let import_replicas = |replicas| import(&with_replicas(replicas), "shop", dir.path());
    let (file, regenerated) =
        (dir.path().join("shop/compose.yaml"), dir.path().join("shop/compose.docker.yaml"));
    let read_file = || fs::read_to_string(&file).unwrap();
    import_replicas(1);
    assert_eq!(import_replicas(2).findings, []);
    assert!(read_file().contains("replicas: 2"));
    assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);

    let edited = read_file().replace("web:1", "web:2");
    fs::write(&file, &edited).unwrap();
    finding(&import_replicas(2), "so it was kept");
    assert!(!regenerated.exists());
    finding(&import_replicas(3), "Docker has changed since");
    assert!(fs::read_to_string(&regenerated).unwrap().contains("replicas: 3"));
    assert_eq!(read_file(), edited);
    import_replicas(2);
    assert!(!regenerated.exists());
}

#[test]
fn file_is_not_regenerated_after_migration() {
    let dir = tempfile::tempdir().unwrap();
    let shop = import(&with_replicas(2), "shop", dir.path());
    // `move.json` is the record of a migration.
    fs::write(shop.folder.join("move.json"), "{}").unwrap();
    import(&with_replicas(0), "shop", dir.path());
    assert!(fs::read_to_string(&shop.files[0]).unwrap().contains("replicas: 2"));
}
