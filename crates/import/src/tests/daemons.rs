//! Tests with newer Docker releases and with non-default daemon settings.

use std::fs;

use serde_json::{Value, json};

use super::{base_snapshot, container, finding, import, service};
use crate::{Application, DockerSnapshot, Severity, preserved_subnets};

/// Imports the container `one`, and returns the application and its generated file.
fn import_container(docker: &DockerSnapshot) -> (Application, String) {
    let dir = tempfile::tempdir().unwrap();
    let app = import(docker, "one", dir.path());
    let file = fs::read_to_string(&app.files[0]).unwrap();
    (app, file)
}

fn finding_texts(application: &Application) -> String {
    application.findings.iter().map(|entry| entry.text.as_str()).collect::<Vec<_>>().join("\n")
}

#[test]
fn daemon_wide_security_settings_are_reported() {
    let report = |options: &[&str], overrides: Value| {
        let mut docker =
            DockerSnapshot { containers: vec![container("one", overrides)], ..base_snapshot() };
        docker.info["SecurityOptions"] = json!(options);
        finding_texts(&import_container(&docker).0)
    };
    let defaults = ["name=apparmor", "name=seccomp,profile=builtin", "name=cgroupns"];
    assert_eq!(report(&defaults, json!({})), "");
    for (option, expected) in [
        ("name=userns", "userns-remap"),
        ("name=rootless", "rootless"),
        ("name=no-new-privileges", "no-new-privileges"),
        ("name=seccomp,profile=/etc/strict.json", "/etc/strict.json"),
    ] {
        assert!(report(&[option], json!({})).contains(expected), "{option}");
    }
    let opts_out = json!({"HostConfig": {"UsernsMode": "host"}});
    assert!(!report(&["name=userns"], opts_out).contains("userns-remap"));
}

#[test]
fn deleted_image_is_resolved_by_name() {
    let orphaned = container("one", json!({"Image": "sha256:bb"}));
    let (app, file) =
        import_container(&DockerSnapshot { containers: vec![orphaned], ..base_snapshot() });
    assert!(!file.contains("PATH") && !file.contains("entrypoint"), "{file}");
    assert_eq!((app.findings.len(), app.images[0].id.as_deref()), (1, Some("sha256:aa")));
}

#[test]
fn tag_moved_to_newer_image_needs_user_action() {
    let old = container("one", json!({"Image": "sha256:bb"}));
    let mut docker = DockerSnapshot { containers: vec![old], ..base_snapshot() };
    docker.images.insert("sha256:bb".to_owned(), json!({"Id": "sha256:bb"}));
    let dir = tempfile::tempdir().unwrap();
    let app = import(&docker, "one", dir.path());
    assert_eq!(finding(&app, "`docker tag sha256:bb web:1`").0.severity, Severity::ActionRequired);
}

#[test]
fn digest_equal_to_image_id_is_pinned_only_if_pulled() {
    let name = "registry.test/team/app:latest";
    let is_pinned_with = |identity: Value| {
        let image = json!({
            "Id": "sha256:aa", "RepoTags": [name], "RepoDigests": ["registry.test/team/app@sha256:aa"],
            "Identity": identity,
        });
        let containers = vec![container("one", json!({"Config": {"Image": name}}))];
        let images = [(name.to_owned(), image.clone()), ("sha256:aa".to_owned(), image)].into();
        let (app, file) =
            import_container(&DockerSnapshot { containers, images, ..base_snapshot() });
        assert!(
            finding_texts(&app).contains("registry login registry.test"),
            "{}",
            finding_texts(&app)
        );
        file.contains("app:latest@sha256:aa")
    };
    assert!(is_pinned_with(json!({"Pull": [{"Repository": "registry.test/team/app"}]})));
    assert!(!is_pinned_with(json!({"Pull": [{"Repository": "docker.io/library/other"}]})));
    assert!(!is_pinned_with(Value::Null));
}

#[test]
fn overlay_enable_ipv4_false_is_ignored() {
    let mut docker =
        DockerSnapshot { services: vec![service("shop", "web", json!({}))], ..base_snapshot() };
    docker.networks[0]["EnableIPv4"] = json!(false);
    let dir = tempfile::tempdir().unwrap();
    assert!(!finding_texts(&import(&docker, "shop", dir.path())).contains("IPv4"));
}

#[test]
fn user_subnet_is_preserved_and_automatic_subnet_reported() {
    let import_with = |config: Value| {
        let overrides = json!({
            "Config": {"Env": ["DB=172.20.0.1:5432", "OTHER=172.21.0.1"]},
            "NetworkSettings": {"Networks": {"back": {}}},
        });
        let mut docker =
            DockerSnapshot { containers: vec![container("one", overrides)], ..base_snapshot() };
        docker.networks[1]["Scope"] = json!("local");
        docker.networks[1]["IPAM"] = json!({"Config": [config]});
        let (app, _) = import_container(&docker);
        (preserved_subnets(&docker.info, &app, &docker.networks[1]), finding_texts(&app))
    };
    let (subnets, report) = import_with(json!({"Subnet": "172.20.0.0/16"}));
    assert!(subnets == ["172.20.0.0/16"] && !report.contains("172.2"), "{report}");
    let (subnets, report) =
        import_with(json!({"Subnet": "172.20.0.0/16", "Gateway": "172.20.0.1"}));
    assert!(report.contains("the subnet 172.20.0.0/16 looks like"), "{report}");
    assert!(
        subnets.is_empty() && report.contains("172.20.0.1,") && !report.contains("172.21"),
        "{report}"
    );
}
