//! Tests the errors and notices for invalid or unsupported keys.

use super::{error_of, stack};

#[test]
fn invalid_keys_are_reported_with_their_line() {
    let error_for = |key: &str| error_of(&format!("services:\n  web:\n    image: a\n    {key}\n"));
    for (key, expected) in [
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
        ("x-scaling: {replicas: 0..1, sleep-after: 99999999999999999999d}", "is too long"),
        ("x-scaling: {replicas: 0..1, sleep-after: soon}", "is not a duration"),
        ("x-scaling: {replicas: 0..1, sleep-after: 0s}", "at least 10s"),
        ("x-follow: {tags: tag, schedule: 99999999999999999999d}", "is too long"),
        ("x-follow: {tags: tag, schedule: 1s}", "at least 5s"),
        ("deploy: {replicas: many}", "services.web.deploy.replicas"),
        ("secrets: [key]", "add it under `secrets:`"),
    ] {
        let error = error_for(key);
        assert!(
            error.starts_with("compose.yaml:4: services.web") && error.contains(expected),
            "{error}"
        );
    }
    let with_secret =
        "services:\n  web: {image: a, secrets: [key]}\nsecrets: {key: {environment: EMPTY}}\n";
    assert!(error_of(with_secret).contains("EMPTY is not set"));
    assert!(
        error_of(&with_secret.replace("environment: EMPTY", "content: ''")).contains("is empty")
    );
    assert!(error_of("servces: {}\n").contains("`services`"));
    assert!(error_of("web:\n  image: nginx\n").contains("below a line `services:`"));
}

#[test]
fn reference_to_disabled_service_suggests_its_profile() {
    let file_start = "services:\n  db: {image: b, profiles: [data, all]}\n  web: {image: a, ";
    for key in
        ["depends_on: [db]", "links: [db]", "volumes_from: [db]", "network_mode: 'service:db'"]
    {
        let error = error_of(&format!("{file_start}{key}}}\n"));
        assert!(
            error.contains("`db` is left out") && error.contains("--profile data or"),
            "{error}"
        );
    }
}

#[test]
fn misspelled_nested_key_gets_a_suggestion() {
    let file_start = "services:\n  db: {image: b}\n  web:\n    image: a\n";
    for (keys, suggestion) in [
        ("    depends_on: {db: {conditoin: service_healthy}}\n", "condition"),
        ("    env_file: [{path: x, requird: false}]\n", "required"),
        ("    volumes: [{type: volume, target: /x, volume: {nocpy: true}}]\n", "nocopy"),
    ] {
        let error = error_of(&format!("{file_start}{keys}"));
        assert!(error.contains(&format!("did you mean `{suggestion}`")), "{error}");
    }
}

#[test]
fn unsupported_features_get_an_error_or_notice() {
    let file_with = |key: &str| format!("services:\n  web:\n    image: a\n    {key}\n");
    for (key, expected) in [
        ("volumes: [{type: image, source: b, target: /b, image: {subpath: x}}]", "copy the files"),
        ("volumes: [{type: cluster, source: b, target: /b}]", "type: volume"),
        ("pre_start: [{command: x}]", "depends_on"),
        ("deploy: {resources: {limit: {memory: 50M}}}", "did you mean `limits`"),
    ] {
        let error = error_of(&file_with(key));
        assert!(error.starts_with("compose.yaml:4: ") && error.contains(expected), "{error}");
    }
    for key in [
        "cpu_rt_runtime: 1",
        "cgroup: host",
        "userns_mode: keep-id",
        "annotations: [a=b]",
        "networks: {default: {gw_priority: 1}}",
    ] {
        let notices = stack(&file_with(key)).unwrap().notices;
        assert!(
            notices.len() == 1 && notices[0].message.starts_with("not honoured"),
            "{notices:?}"
        );
    }
    assert_eq!(stack(&file_with("cgroup: private")).unwrap().notices, []);
}

#[test]
fn requested_isolation_is_kept_or_rejected() {
    let file_with = |key: &str| format!("services:\n  web:\n    image: a\n    {key}\n");
    let error = error_of(&file_with("isolation: hyperv"));
    assert!(
        error.starts_with("compose.yaml:4: services.web.isolation: `hyperv` is not supported"),
        "{error}"
    );
    for (key, expected) in [
        ("isolation: default", ["", ""]),
        ("runtime: runc", ["", ""]),
        ("runtime: youki", ["", ""]),
        ("runtime: io.containerd.runc.v2", ["", ""]),
        ("runtime: crun", ["crun", ""]),
        ("runtime: io.containerd.runsc.v1", ["runsc", ""]),
        ("userns_mode: host", ["", ""]),
        ("userns_mode: auto", ["", "auto"]),
        ("userns_mode: auto:size=200", ["", "auto"]),
        ("userns_mode: private", ["", "auto"]),
        ("userns_mode: nomap", ["", "auto"]),
    ] {
        let mut stack = stack(&file_with(key)).unwrap();
        let is_translated = expected[1] == "auto" && key != "userns_mode: auto";
        assert_eq!(stack.notices.is_empty(), !is_translated, "{key}");
        let options = stack
            .services
            .remove(0)
            .spec
            .task
            .unwrap()
            .container
            .unwrap()
            .options
            .unwrap_or_default();
        assert_eq!([options.runtime, options.userns], expected, "{key}");
    }
}

#[test]
fn common_mistakes_are_reported_with_their_location() {
    let file_start = "services:\n  web:\n    image: a\n";
    for (text, location, expected) in [
        (
            format!("{file_start}  environment:\n    A: b\n"),
            ":4: services.environment",
            "indent `environment`",
        ),
        (
            format!("{file_start}    environment:\n      -A=b\n"),
            ":4: services.web.environment",
            "a blank behind",
        ),
        (
            format!("{file_start}    ports: ['80:80:80:80']\n"),
            ":4: services.web.ports[0]",
            "`80:80` is no address",
        ),
        (
            format!("{file_start}    depends_on: [db]\n"),
            ":4: services.web.depends_on",
            "no service `db`; the file has web",
        ),
    ] {
        let error = error_of(&text);
        assert!(error.contains(location) && error.contains(expected), "{error}");
    }
}

#[test]
fn error_records_the_absent_service() {
    for key in ["links: [db]", "depends_on: [db]", "volumes_from: [db]", "network_mode: service:db"]
    {
        let error = stack(&format!("services:\n  web:\n    image: a\n    {key}\n")).unwrap_err();
        assert_eq!(error.absent_service.as_deref(), Some("db"), "{error}");
    }
}
