//! Later releases of Docker, and daemons with settings of their own.

use std::fs;

use serde_json::{Value, json};

use super::{container, docker, finding, import, service};
use crate::{Application, Snapshot, Weight, carried_subnets};

/// The container `one`, and its file.
fn one(docker: &Snapshot) -> (Application, String) {
    let folder = tempfile::tempdir().unwrap();
    let one = import(docker, "one", folder.path());
    let file = fs::read_to_string(&one.files[0]).unwrap();
    (one, file)
}

fn texts(application: &Application) -> String {
    application.findings.iter().map(|it| it.text.as_str()).collect::<Vec<_>>().join("\n")
}

#[test]
fn what_the_daemon_does_to_all_containers_is_reported() {
    let said = |options: &[&str], more: Value| {
        let mut docker = Snapshot { containers: vec![container("one", more)], ..docker() };
        docker.info["SecurityOptions"] = json!(options);
        texts(&one(&docker).0)
    };
    let usual = ["name=apparmor", "name=seccomp,profile=builtin", "name=cgroupns"];
    assert_eq!(said(&usual, json!({})), "");
    for (option, says) in [
        ("name=userns", "userns-remap"),
        ("name=rootless", "rootless"),
        ("name=no-new-privileges", "no-new-privileges"),
        ("name=seccomp,profile=/etc/strict.json", "/etc/strict.json"),
    ] {
        assert!(said(&[option], json!({})).contains(says), "{option}");
    }
    let opts_out = json!({"HostConfig": {"UsernsMode": "host"}});
    assert!(!said(&["name=userns"], opts_out).contains("userns-remap"));
}

#[test]
fn an_image_that_a_build_dropped_is_known_by_its_name() {
    let gone = container("one", json!({"Image": "sha256:bb"}));
    let (one, file) = one(&Snapshot { containers: vec![gone], ..docker() });
    assert!(!file.contains("PATH") && !file.contains("entrypoint"), "{file}");
    assert_eq!((one.findings.len(), one.images[0].id.as_deref()), (1, Some("sha256:aa")));
}

#[test]
fn a_tag_that_leads_to_a_later_image_needs_the_user() {
    let old = container("one", json!({"Image": "sha256:bb"}));
    let mut docker = Snapshot { containers: vec![old], ..docker() };
    docker.images.insert("sha256:bb".to_owned(), json!({"Id": "sha256:bb"}));
    let folder = tempfile::tempdir().unwrap();
    let one = import(&docker, "one", folder.path());
    assert_eq!(finding(&one, "`docker tag sha256:bb web:1`").0.weight, Weight::NeedsYou);
}

#[test]
fn digest_that_equals_the_id_counts_if_docker_has_pulled_the_image() {
    let name = "registry.test/team/app:latest";
    let with = |identity: Value| {
        let image = json!({
            "Id": "sha256:aa", "RepoTags": [name], "RepoDigests": ["registry.test/team/app@sha256:aa"],
            "Identity": identity,
        });
        let containers = vec![container("one", json!({"Config": {"Image": name}}))];
        let images = [(name.to_owned(), image.clone()), ("sha256:aa".to_owned(), image)].into();
        let (one, file) = one(&Snapshot { containers, images, ..docker() });
        assert!(texts(&one).contains("registry login registry.test"), "{}", texts(&one));
        file.contains("app:latest@sha256:aa")
    };
    assert!(with(json!({"Pull": [{"Repository": "registry.test/team/app"}]})));
    assert!(!with(json!({"Pull": [{"Repository": "docker.io/library/other"}]})));
    assert!(!with(Value::Null));
}

#[test]
fn an_overlay_network_has_ipv4_whatever_docker_28_says() {
    let mut docker = Snapshot { services: vec![service("shop", "web", json!({}))], ..docker() };
    docker.networks[0]["EnableIPv4"] = json!(false);
    let folder = tempfile::tempdir().unwrap();
    assert!(!texts(&import(&docker, "shop", folder.path())).contains("IPv4"));
}

#[test]
fn a_given_subnet_is_carried_and_an_address_in_another_is_reported() {
    let with = |config: Value| {
        let more = json!({
            "Config": {"Env": ["DB=172.20.0.1:5432", "OTHER=172.21.0.1"]},
            "NetworkSettings": {"Networks": {"back": {}}},
        });
        let mut docker = Snapshot { containers: vec![container("one", more)], ..docker() };
        docker.networks[1]["Scope"] = json!("local");
        docker.networks[1]["IPAM"] = json!({"Config": [config]});
        let (one, _) = one(&docker);
        (carried_subnets(&docker.info, &one, &docker.networks[1]), texts(&one))
    };
    let (subnets, said) = with(json!({"Subnet": "172.20.0.0/16"}));
    assert!(subnets == ["172.20.0.0/16"] && !said.contains("172.2"), "{said}");
    let (subnets, said) = with(json!({"Subnet": "172.20.0.0/16", "Gateway": "172.20.0.1"}));
    assert!(said.contains("the subnet 172.20.0.0/16 looks like"), "{said}");
    assert!(
        subnets.is_empty() && said.contains("172.20.0.1,") && !said.contains("172.21"),
        "{said}"
    );
}
