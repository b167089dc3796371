//! Services of a Swarm.

use serde_json::{Value, json};

use super::{deployed, docker, finding, import, service, without_effect};
use crate::{Snapshot, Weight, applications};

fn of_container(more: Value) -> Value {
    json!({"TaskTemplate": {"ContainerSpec": more}})
}

/// The sample has each field of the API up to 1.52, and some that none has.
#[test]
fn each_field_is_carried_or_reported_or_no_setting() {
    let whole = serde_json::from_str(include_str!("service.json")).unwrap();
    let with = |spec| Snapshot { services: vec![json!({"ID": "s", "Spec": spec})], ..docker() };
    let idle = without_effect(&whole, with);
    let idle: Vec<&str> =
        idle.iter().map(|path| path.trim_start_matches("/TaskTemplate/")).collect();
    let expected = [
        "ContainerSpec/Configs/1/Runtime",
        "ContainerSpec/Mounts/0/Consistency",
        "ContainerSpec/Mounts/1/BindOptions/CreateMountpoint",
        "ForceUpdate",
        "Placement/Platforms/0/Architecture",
        "Placement/Platforms/0/OS",
        "Runtime",
    ];
    assert_eq!(idle, expected);
}

#[test]
fn every_refusal_and_unknown_field_has_its_line_and_the_rest_is_still_read() {
    let spec: Value = serde_json::from_str(include_str!("service.json")).unwrap();
    let docker = Snapshot { services: vec![json!({"ID": "s", "Spec": spec})], ..docker() };
    let folder = tempfile::tempdir().unwrap();
    let shop = import(&docker, "shop", folder.path());
    for (says, line, blocks) in [
        ("`rexray` is a plugin", "driver: rexray", true),
        ("type `image` cannot be honoured", "- type: image", true),
        ("the driver `syslog` is not used", "logging:", false),
        ("OfALaterDocker.Switch is true on Docker", "web:", false),
        ("Networks[0].DriverOpts.a is \"b\"", "web:", false),
        ("is `node.id == n2` on Docker", "- node.hostname==two", false),
        ("zone=n1 on one, zone=n2 on two", "preferences:", false),
    ] {
        let (found, at) = finding(&shop, says);
        assert_eq!((at.as_str(), found.blocks), (line, blocks), "{says}");
    }
    assert!(shop.volumes[0].holders.is_empty());
}

#[test]
fn values_arrive_byte_for_byte() {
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
    let more = of_container(json!({"Env": env, "Args": values, "Labels": labels}));
    let docker = Snapshot { services: vec![service("shop", "web", more)], ..docker() };
    let folder = tempfile::tempdir().unwrap();
    let (_, container) = deployed(&import(&docker, "shop", folder.path()), "web");
    assert_eq!(container.env, env);
    assert_eq!(container.args, values);
    assert_eq!(json!(container.labels), labels);
}

#[test]
fn a_port_that_the_swarm_chose_stays_and_a_single_service_keeps_its_name() {
    let mut lone = service(
        "",
        "",
        json!({
            "Name": "db",
            "EndpointSpec": {"Ports": [{"Protocol": "tcp", "TargetPort": 80, "PublishMode": "ingress"}]},
            "TaskTemplate": {"Networks": [{"Target": "w1"}]},
        }),
    );
    lone["Endpoint"] =
        json!({"Ports": [{"Protocol": "tcp", "TargetPort": 80, "PublishedPort": 30001}]});
    let user = service(
        "shop",
        "web",
        json!({"TaskTemplate": {"Networks": [{"Target": "w1", "Aliases": ["web"]}]}}),
    );
    let docker = Snapshot { services: vec![lone, user], ..docker() };
    let folder = tempfile::tempdir().unwrap();
    let db = import(&docker, "db", folder.path());
    let (spec, container) = deployed(&db, "db");
    assert_eq!((spec.ports[0].published, spec.ports[0].target), (30001, 80));
    let network = &container.options.unwrap().networks[0];
    assert_eq!(
        (network.network.as_str(), &network.aliases[..]),
        ("shop_default", &["db".to_owned()][..])
    );
    assert!(db.networks[0].is_external);
    let (shared, _) = finding(&db, "is also used by shop");
    assert_eq!((shared.weight, shared.blocks), (Weight::NeedsYou, false));
}

#[test]
fn a_volume_is_where_tasks_had_it() {
    let mounts = json!([{"Type": "volume", "Source": "shop_data", "Target": "/data"}]);
    let task = |node: &str, state: &str, container: &str| {
        json!({"ServiceID": "shop-db", "NodeID": node, "Spec": {"ContainerSpec": {"Mounts": mounts}}, "Status": {
            "State": state, "Timestamp": "2026-01-02T03:04:05.678Z", "ContainerStatus": {"ContainerID": container},
        }})
    };
    let mut docker = Snapshot {
        services: vec![service("shop", "db", of_container(json!({"Mounts": mounts})))],
        tasks: vec![task("n2", "running", "c"), task("n3", "rejected", "")],
        ..docker()
    };
    let folder = tempfile::tempdir().unwrap();
    let shop = import(&docker, "shop", folder.path());
    let [holder] = &shop.volumes[0].holders[..] else { panic!("{:?}", shop.volumes) };
    assert_eq!((holder.hostname.as_str(), holder.is_in_use), ("two", true));
    assert_eq!(holder.folder.to_str(), Some("/var/lib/docker/volumes/shop_data/_data"));
    assert_eq!(shop.findings, []);

    docker.tasks.push(task("n3", "failed", "d"));
    let shop = import(&docker, "shop", folder.path());
    let (several, line) = finding(&shop, "three (last used 2026-01-02T03:04:05Z), two (in use)");
    assert_eq!((line.as_str(), several.blocks), ("data:", true));
}

#[test]
fn schedules_and_the_socket_need_the_user() {
    let labels = json!({"swarm.cronjob.enable": "true", "swarm.cronjob.schedule": "0 30 2 * * *"});
    let socket = json!([{"Type": "bind", "Source": "/var/run/docker.sock", "Target": "/var/run/docker.sock"}]);
    let services = vec![
        service("ops", "backup", json!({"Labels": labels})),
        service("ops", "cron", of_container(json!({"Mounts": socket}))),
    ];
    let folder = tempfile::tempdir().unwrap();
    let ops = import(&Snapshot { services, ..docker() }, "ops", folder.path());
    assert_eq!(finding(&ops, "--schedule \"30 2 * * *\"").0.service.as_deref(), Some("backup"));
    assert_eq!(finding(&ops, "--docker-api view|manage ops_cron").1, "- type: bind");
    assert_eq!(ops.findings.len(), 2, "{:#?}", ops.findings);
}

#[test]
fn a_subnet_is_carried_unless_docker_seems_to_have_chosen_it() {
    for (subnet, variable, is_carried) in [
        ("10.0.3.0/24", "A=b", false),
        ("10.0.3.0/24", "TRUSTED=10.0.3.0/24", true),
        ("10.20.0.0/24", "A=b", true),
        ("172.18.0.0/16", "A=b", false),
        ("172.18.0.0/24", "A=b", true),
    ] {
        let more = json!({"TaskTemplate": {"Networks": [{"Target": "w1"}], "ContainerSpec": {"Env": [variable]}}});
        let mut docker = Snapshot { services: vec![service("shop", "web", more)], ..docker() };
        docker.networks[0]["IPAM"] = json!({"Driver": "default", "Config": [{"Subnet": subnet}]});
        let folder = tempfile::tempdir().unwrap();
        let file =
            std::fs::read_to_string(&import(&docker, "shop", folder.path()).files[0]).unwrap();
        assert_eq!(file.contains("subnet:"), is_carried, "{file}");
    }
}

#[test]
fn names_are_unique_and_stay_inside_the_folder() {
    let docker = Snapshot {
        services: vec![service("../../etc", "a", json!({})), service("web", "a", json!({}))],
        containers: vec![super::container("web", json!({}))],
        ..docker()
    };
    let all = applications(&docker, "import".as_ref());
    let folders: Vec<_> = all.iter().map(|it| it.folder.to_str().unwrap()).collect();
    assert_eq!(folders, ["import/etc", "import/web", "import/web-2"]);
}
