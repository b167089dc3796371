//! Which files are written, and which stay.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use serde_json::json;

use super::{docker, finding, import, service};
use crate::Snapshot;

fn with_replicas(replicas: u32) -> Snapshot {
    let more = json!({"Mode": {"Replicated": {"Replicas": replicas}}});
    Snapshot { services: vec![service("shop", "web", more)], ..docker() }
}

#[test]
fn a_file_follows_docker_until_the_user_edits_it() {
    let folder = tempfile::tempdir().unwrap();
    let run = |replicas| import(&with_replicas(replicas), "shop", folder.path());
    let (file, fresh) =
        (folder.path().join("shop/compose.yaml"), folder.path().join("shop/compose.docker.yaml"));
    let text = || fs::read_to_string(&file).unwrap();
    run(1);
    assert_eq!(run(2).findings, []);
    assert!(text().contains("replicas: 2"));
    assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);

    let edited = text().replace("web:1", "web:2");
    fs::write(&file, &edited).unwrap();
    finding(&run(2), "so it was kept");
    assert!(!fresh.exists());
    finding(&run(3), "Docker has changed since");
    assert!(fs::read_to_string(&fresh).unwrap().contains("replicas: 3"));
    assert_eq!(text(), edited);
    run(2);
    assert!(!fresh.exists());
}

#[test]
fn a_file_stays_while_its_application_has_moved() {
    let folder = tempfile::tempdir().unwrap();
    let shop = import(&with_replicas(2), "shop", folder.path());
    fs::write(shop.folder.join("move.json"), "{}").unwrap();
    import(&with_replicas(0), "shop", folder.path());
    assert!(fs::read_to_string(&shop.files[0]).unwrap().contains("replicas: 2"));
}
