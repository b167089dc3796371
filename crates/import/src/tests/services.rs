//! Tests of importing Swarm services.

use serde_json::{Value, json};

use super::{base_snapshot, deployed_spec, finding, ignored_fields, import, service};
use crate::{DockerSnapshot, Severity, group_applications};

fn with_container_spec(overrides: Value) -> Value {
    json!({"TaskTemplate": {"ContainerSpec": overrides}})
}

/// The sample has every field of API versions up to 1.52, and some unknown fields.
#[test]
fn every_service_setting_is_converted_or_reported() {
    let sample = serde_json::from_str(include_str!("service.json")).unwrap();
    let build_snapshot = |spec| DockerSnapshot {
        services: vec![json!({"ID": "s", "Spec": spec})],
        ..base_snapshot()
    };
    let ignored = ignored_fields(&sample, build_snapshot);
    let ignored: Vec<&str> =
        ignored.iter().map(|path| path.trim_start_matches("/TaskTemplate/")).collect();
    let expected = [
        "ContainerSpec/Configs/1/Runtime",
        "ContainerSpec/Mounts/0/Consistency",
        "ContainerSpec/Mounts/1/BindOptions/CreateMountpoint",
        "ForceUpdate",
        "Placement/Platforms/0/Architecture",
        "Placement/Platforms/0/OS",
        "Runtime",
    ];
    assert_eq!(ignored, expected);
}

#[test]
fn all_errors_and_unknown_fields_have_line_numbers() {
    let spec: Value = serde_json::from_str(include_str!("service.json")).unwrap();
    let docker =
        DockerSnapshot { services: vec![json!({"ID": "s", "Spec": spec})], ..base_snapshot() };
    let dir = tempfile::tempdir().unwrap();
    let shop = import(&docker, "shop", dir.path());
    for (needle, line, blocks) in [
        ("`rexray` is a plugin", "driver: rexray", true),
        ("type `image` cannot be honoured", "- type: image", true),
        ("the driver `syslog` is not used", "logging:", false),
        ("OfALaterDocker.Switch is true on Docker", "web:", false),
        ("Networks[0].DriverOpts.a is \"b\"", "web:", false),
        ("is `node.id == n2` on Docker", "- node.hostname==two", false),
        ("zone=n1 on one, zone=n2 on two", "preferences:", false),
    ] {
        let (matched, actual_line) = finding(&shop, needle);
        assert_eq!((actual_line.as_str(), matched.blocks), (line, blocks), "{needle}");
    }
    // `locations` lists the locations of the volume's data.
    assert!(shop.volumes[0].locations.is_empty());
}

#[test]
fn special_characters_survive_the_round_trip() {
    let values = [
        "",
        " ",
        "$HOME ${A:-b} $$ $",
        "a\nb\r\n\tc\n",
        "\"'\\",
        "é日本\u{1f600}",
        "a\u{85} \u{2028} b\u{feff}\u{ffff}\u{7f}",
        "no",
        "22:22",
        "0123",
        "1.10",
        "True",
        "null",
        "~",
        "a: b # c",
        "- x",
        "*a",
        "&a",
        "!a",
        "a=b",
        "{{.Task.Slot}}",
    ];
    let mut env: Vec<String> =
        values.iter().enumerate().map(|(n, value)| format!("V{n}={value}")).collect();
    env.extend(["NO=1", "a.b-c$d=2", "007=3", "x-y=4"].map(str::to_owned));
    let hash = "me:$apr1$abcdefgh$0123456789012345678901";
    let labels = json!({"traefik.http.middlewares.a.basicauth.users": hash, "empty": ""});
    let overrides = with_container_spec(json!({"Env": env, "Args": values, "Labels": labels}));
    let docker =
        DockerSnapshot { services: vec![service("shop", "web", overrides)], ..base_snapshot() };
    let dir = tempfile::tempdir().unwrap();
    let (_, container) = deployed_spec(&import(&docker, "shop", dir.path()), "web");
    assert_eq!(container.env, env);
    assert_eq!(container.args, values);
    assert_eq!(json!(container.labels), labels);
}

#[test]
fn standalone_service_keeps_assigned_port_and_name() {
    let mut standalone = service(
        "",
        "",
        json!({
            "Name": "db",
            "EndpointSpec": {"Ports": [{"Protocol": "tcp", "TargetPort": 80, "PublishMode": "ingress"}]},
            "TaskTemplate": {"Networks": [{"Target": "w1"}]},
        }),
    );
    standalone["Endpoint"] =
        json!({"Ports": [{"Protocol": "tcp", "TargetPort": 80, "PublishedPort": 30001}]});
    let client = service(
        "shop",
        "web",
        json!({"TaskTemplate": {"Networks": [{"Target": "w1", "Aliases": ["web"]}]}}),
    );
    let docker = DockerSnapshot { services: vec![standalone, client], ..base_snapshot() };
    let dir = tempfile::tempdir().unwrap();
    let db = import(&docker, "db", dir.path());
    let (spec, container) = deployed_spec(&db, "db");
    assert_eq!((spec.ports[0].published, spec.ports[0].target), (30001, 80));
    let network = &container.options.unwrap().networks[0];
    assert_eq!(
        (network.network.as_str(), &network.aliases[..]),
        ("shop_default", &["db".to_owned()][..])
    );
    assert!(db.networks[0].is_external);
    let (shared_network, _) = finding(&db, "is also used by shop");
    assert_eq!((shared_network.severity, shared_network.blocks), (Severity::ActionRequired, false));
}

#[test]
fn volume_locations_are_inferred_from_tasks() {
    let mounts = json!([{"Type": "volume", "Source": "shop_data", "Target": "/data"}]);
    let task = |node: &str, state: &str, container: &str| {
        json!({"ServiceID": "shop-db", "NodeID": node, "Spec": {"ContainerSpec": {"Mounts": mounts}}, "Status": {
            "State": state, "Timestamp": "2026-01-02T03:04:05.678Z", "ContainerStatus": {"ContainerID": container},
        }})
    };
    let mut docker = DockerSnapshot {
        services: vec![service("shop", "db", with_container_spec(json!({"Mounts": mounts})))],
        tasks: vec![task("n2", "running", "c"), task("n3", "rejected", "")],
        ..base_snapshot()
    };
    let dir = tempfile::tempdir().unwrap();
    let shop = import(&docker, "shop", dir.path());
    let [location] = &shop.volumes[0].locations[..] else { panic!("{:?}", shop.volumes) };
    assert_eq!((location.hostname.as_str(), location.is_in_use), ("two", true));
    assert_eq!(location.folder.to_str(), Some("/var/lib/docker/volumes/shop_data/_data"));
    assert_eq!(shop.findings, []);

    docker.tasks.push(task("n3", "failed", "d"));
    let shop = import(&docker, "shop", dir.path());
    let (conflict, line) = finding(&shop, "three (last used 2026-01-02T03:04:05Z), two (in use)");
    assert_eq!((line.as_str(), conflict.blocks), ("data:", true));
}

#[test]
fn cron_labels_and_docker_socket_need_user_action() {
    let labels = json!({"swarm.cronjob.enable": "true", "swarm.cronjob.schedule": "0 30 2 * * *"});
    let socket = json!([{"Type": "bind", "Source": "/var/run/docker.sock", "Target": "/var/run/docker.sock"}]);
    let services = vec![
        service("ops", "backup", json!({"Labels": labels})),
        service("ops", "cron", with_container_spec(json!({"Mounts": socket}))),
    ];
    let dir = tempfile::tempdir().unwrap();
    let ops = import(&DockerSnapshot { services, ..base_snapshot() }, "ops", dir.path());
    assert_eq!(finding(&ops, "--schedule \"30 2 * * *\"").0.service.as_deref(), Some("backup"));
    assert_eq!(finding(&ops, "--docker-api view|manage ops_cron").1, "- type: bind");
    assert_eq!(ops.findings.len(), 2, "{:#?}", ops.findings);
}

#[test]
fn subnet_is_preserved_unless_allocated_by_docker() {
    for (subnet, env_entry, is_preserved) in [
        ("10.0.3.0/24", "A=b", false),
        ("10.0.3.0/24", "TRUSTED=10.0.3.0/24", true),
        ("10.20.0.0/24", "A=b", true),
        ("172.18.0.0/16", "A=b", false),
        ("172.18.0.0/24", "A=b", true),
    ] {
        let overrides = json!({"TaskTemplate": {"Networks": [{"Target": "w1"}], "ContainerSpec": {"Env": [env_entry]}}});
        let mut docker =
            DockerSnapshot { services: vec![service("shop", "web", overrides)], ..base_snapshot() };
        docker.networks[0]["IPAM"] = json!({"Driver": "default", "Config": [{"Subnet": subnet}]});
        let dir = tempfile::tempdir().unwrap();
        let file = std::fs::read_to_string(&import(&docker, "shop", dir.path()).files[0]).unwrap();
        assert_eq!(file.contains("subnet:"), is_preserved, "{file}");
    }
}

#[test]
fn app_directories_are_unique_and_inside_import_dir() {
    let docker = DockerSnapshot {
        services: vec![service("../../etc", "a", json!({})), service("web", "a", json!({}))],
        containers: vec![super::container("web", json!({}))],
        ..base_snapshot()
    };
    let all = group_applications(&docker, "import".as_ref());
    let dirs: Vec<_> = all.iter().map(|app| app.folder.to_str().unwrap()).collect();
    assert_eq!(dirs, ["import/etc", "import/web", "import/web-2"]);
}
