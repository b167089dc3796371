//! What is refused or left out, and how that is said.

use super::{said, stack};

#[test]
fn what_cannot_be_honoured_is_named_with_its_line() {
    let one = |key: &str| said(&format!("services:\n  web:\n    image: a\n    {key}\n"));
    for (key, wanted) in [
        ("imgae: b", "did you mean `image`?"),
        ("zzzzzzz: b", "remove it"),
        ("network_mode: service:vpn", "another way"),
        ("network_mode: vpn", "service:NAME"),
        ("volumes_from: [db]", "no service `db`"),
        ("provider: {type: x}", "name an image"),
        ("pull_policy: sometimes", "missing or never"),
        ("post_start: [{command: x}]", "entrypoint"),
        ("volumes: ['data:/d']", "add it under `volumes:`"),
        ("healthcheck: {test: [ls]}", "CMD-SHELL"),
        ("stop_grace_period: 5", "write for example"),
        ("deploy: {replicas: many}", "services.web.deploy.replicas"),
        ("secrets: [key]", "add it under `secrets:`"),
    ] {
        let said = one(key);
        assert!(
            said.starts_with("compose.yaml:4: services.web") && said.contains(wanted),
            "{said}"
        );
    }
    let key =
        "services:\n  web: {image: a, secrets: [key]}\nsecrets: {key: {environment: EMPTY}}\n";
    assert!(said(key).contains("EMPTY is not set"));
    assert!(said(&key.replace("environment: EMPTY", "content: ''")).contains("is empty"));
    assert!(said("servces: {}\n").contains("`services`"));
    assert!(said("web:\n  image: nginx\n").contains("below a line `services:`"));
}

#[test]
fn a_service_that_is_needed_and_left_out_is_told_with_its_profile() {
    let db = "services:\n  db: {image: b, profiles: [data, all]}\n  web: {image: a, ";
    for key in
        ["depends_on: [db]", "links: [db]", "volumes_from: [db]", "network_mode: 'service:db'"]
    {
        let said = said(&format!("{db}{key}}}\n"));
        assert!(said.contains("`db` is left out") && said.contains("--profile data or"), "{said}");
    }
}

#[test]
fn a_mistyped_key_is_named_however_deep_it_is() {
    let web = "services:\n  db: {image: b}\n  web:\n    image: a\n";
    for (keys, near) in [
        ("    depends_on: {db: {conditoin: service_healthy}}\n", "condition"),
        ("    env_file: [{path: x, requird: false}]\n", "required"),
        ("    volumes: [{type: volume, target: /x, volume: {nocpy: true}}]\n", "nocopy"),
    ] {
        let said = said(&format!("{web}{keys}"));
        assert!(said.contains(&format!("did you mean `{near}`")), "{said}");
    }
}

#[test]
fn what_compose_has_and_a_cluster_has_not_is_said_so() {
    let one = |key: &str| format!("services:\n  web:\n    image: a\n    {key}\n");
    for (key, wanted) in [
        ("volumes: [{type: image, source: b, target: /b, image: {subpath: x}}]", "copy the files"),
        ("volumes: [{type: cluster, source: b, target: /b}]", "type: volume"),
        ("pre_start: [{command: x}]", "depends_on"),
        ("deploy: {resources: {limit: {memory: 50M}}}", "did you mean `limits`"),
    ] {
        let said = said(&one(key));
        assert!(said.starts_with("compose.yaml:4: ") && said.contains(wanted), "{said}");
    }
    for key in [
        "cpu_rt_runtime: 1",
        "cgroup: host",
        "userns_mode: private",
        "runtime: crun",
        "runtime: youki",
        "runtime: io.containerd.runc.v1",
        "annotations: [a=b]",
        "networks: {default: {gw_priority: 1}}",
    ] {
        let notices = stack(&one(key)).unwrap().notices;
        assert!(notices.len() == 1 && notices[0].effect.starts_with("not honoured"), "{notices:?}");
    }
    assert_eq!(stack(&one("cgroup: private")).unwrap().notices, []);
}

#[test]
fn a_request_for_a_sandbox_is_refused() {
    let one = |key: &str| format!("services:\n  web:\n    image: a\n    {key}\n");
    for (key, value) in
        [("runtime", "runsc"), ("runtime", "io.containerd.kata.v2"), ("isolation", "hyperv")]
    {
        let said = said(&one(&format!("{key}: {value}")));
        let wanted = format!("compose.yaml:4: services.web.{key}: `{value}` is not supported");
        assert!(said.starts_with(&wanted), "{said}");
    }
    for key in ["runtime: runc", "runtime: io.containerd.runc.v2", "isolation: default"] {
        assert_eq!(stack(&one(key)).unwrap().notices, []);
    }
}

#[test]
fn what_was_written_by_mistake_is_told_in_its_place() {
    let web = "services:\n  web:\n    image: a\n";
    for (text, place, wanted) in [
        (
            format!("{web}  environment:\n    A: b\n"),
            ":4: services.environment",
            "indent `environment`",
        ),
        (
            format!("{web}    environment:\n      -A=b\n"),
            ":4: services.web.environment",
            "a blank behind",
        ),
        (
            format!("{web}    ports: ['80:80:80:80']\n"),
            ":4: services.web.ports[0]",
            "`80:80` is no address",
        ),
        (
            format!("{web}    depends_on: [db]\n"),
            ":4: services.web.depends_on",
            "no service `db`; the file has web",
        ),
    ] {
        let said = said(&text);
        assert!(said.contains(place) && said.contains(wanted), "{said}");
    }
}

#[test]
fn reference_to_an_absent_service_names_it_in_a_field() {
    for key in ["links: [db]", "depends_on: [db]", "volumes_from: [db]", "network_mode: service:db"]
    {
        let problem = stack(&format!("services:\n  web:\n    image: a\n    {key}\n")).unwrap_err();
        assert_eq!(problem.absent_service.as_deref(), Some("db"), "{problem}");
    }
}
