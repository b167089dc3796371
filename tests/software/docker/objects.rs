//! Tests of nodes, networks, secrets and configs through the Docker CLI, and of the errors for unsupported features.

mod response_shapes;
mod samples;

use std::fs;
use std::process::Command;

use cluster_tests::{Cluster, CommandOutput};
use serde_json::json;

use super::api::{DockerApi, request};

const STACK: &str = "\
version: '3.8'
services:
  web:
    image: web:1
    networks: [back]
    secrets: [key]
    configs: [site]
    volumes: ['data:/data']
networks:
  back: {attachable: true}
secrets:
  key: {file: ./key}
configs:
  site: {file: ./site}
volumes:
  data:
";

fn split_args(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

fn assert_refused(api: &DockerApi, line: &str, expected: &str) {
    let output = api.docker(&split_args(line));
    assert!(output.code != 0 && output.stderr.contains(expected), "docker {line}: {output:?}");
}

#[test]
fn docker_cli_manages_objects_and_errors_suggest_alternatives() {
    let cluster = Cluster::up("docker-objects", 1, 1);
    let api = DockerApi::start(&cluster);
    let dir = tempfile::tempdir().unwrap();
    let compose = dir.path().join("docker-compose.yml");
    fs::write(&compose, STACK).unwrap();
    fs::write(dir.path().join("key"), "hush").unwrap();
    fs::write(dir.path().join("site"), b"a\0\xff").unwrap();

    let mut up = Command::new("/usr/bin/docker-compose");
    up.args(["--host", &api.host(), "up", "--detach"]).current_dir(dir.path());
    let up: CommandOutput = up.env("DOCKER_CONFIG", dir.path()).output().unwrap().into();
    assert!(up.code != 0 && up.stderr.contains("Use `clusterctl stack deploy`"), "{up:?}");
    assert_eq!(
        cluster.ctl_ok(&split_args("network ls -q")).lines().count(),
        1,
        "Compose left a network behind"
    );
    assert_refused(&api, "run web:1", "`clusterctl service create`");
    assert_refused(&api, "swarm init", "This node is already part of a swarm");
    assert_refused(&api, "inspect nothing", "o such object: nothing");
    let token = cluster.ctl_ok(&split_args("cluster token worker --quiet"));
    assert!(!api.get("/swarm").to_string().contains(token.trim()));

    let deploy = format!("stack deploy --resolve-image never -c {} shop", compose.display());
    api.docker_ok(&split_args(&deploy));
    cluster.wait_running("shop_web", 1, crate::machine::WAIT_TIMEOUT);
    check_secrets_and_configs(&cluster, &api);
    fs::write(dir.path().join("key"), "another").unwrap();
    assert_refused(&api, &deploy, "`clusterctl secret update shop_key`");

    let network = "network inspect --format {{.Attachable}},{{.Labels|len}} shop_back";
    assert_eq!(api.docker_ok(&split_args(network)), "true,1");
    assert_refused(&api, "network create --driver overlay shop_back", "already exists");
    assert_refused(&api, "network create front", "--driver overlay");
    api.docker_ok(&split_args(
        "network create -d overlay --subnet 10.50.0.0/24 --gateway 10.50.0.1 own",
    ));
    assert_eq!(api.get("/networks/own")["IPAM"]["Config"][0]["Gateway"], "10.50.0.1");
    assert_eq!(api.get("/images/web:1/json")["Config"]["ExposedPorts"], json!({ "80/tcp": {} }));
    assert_refused(&api, "network rm shop_back", "shop_web");
    assert_refused(&api, "network rm host", "pre-defined");
    assert_eq!(
        api.docker_ok(&split_args("volume ls --quiet --filter dangling=false")),
        "shop_data"
    );
    assert_eq!(api.docker_ok(&split_args("images --format {{.Tag}} web:c*")), "checked");

    // The task is still running when `stack rm` removes the network.
    api.docker_ok(&split_args("stack rm shop"));
    for kind in ["network", "secret", "config"] {
        let list = format!("{kind} ls --quiet --filter label=com.docker.stack.namespace");
        assert_eq!(api.docker_ok(&split_args(&list)), "", "{kind}");
    }
    check_nodes(&cluster, &api);
}

fn check_secrets_and_configs(cluster: &Cluster, api: &DockerApi) {
    assert_eq!(api.get("/configs/shop_site")["Spec"]["Data"], "YQD/");
    let mut secret = api.get("/secrets/shop_key");
    assert_eq!(api.get("/secrets"), json!([secret]));
    assert!(secret["Spec"].get("Data").is_none(), "{secret}");
    assert_refused(api, "secret rm shop_key", "shop_web");

    secret["Spec"]["Labels"]["owner"] = "me".into();
    let (id, version) = (secret["ID"].as_str().unwrap(), &secret["Version"]["Index"]);
    let path = format!("/secrets/{id}/update?version={version}");
    let update = || request(&api.socket(), "POST", &path, Some(&secret["Spec"]));
    assert_eq!(update().0, 200);
    assert!(cluster.ctl_ok(&split_args("secret inspect shop_key")).contains("owner"));
    let (status, stale) = update();
    let message = stale["message"].as_str().unwrap();
    assert!(status == 500 && message.ends_with("update out of sequence"), "{stale}");
}

fn check_nodes(cluster: &Cluster, api: &DockerApi) {
    let list = "node ls --format {{.Self}},{{.Hostname}},{{.Availability}},{{.ManagerStatus}}";
    assert_eq!(
        api.docker_ok(&split_args(list)),
        "true,manager-1,Drain,Leader\nfalse,worker-1,Active,"
    );
    api.docker_ok(&split_args("node update --availability pause --label-add zone=a worker-1"));
    let labelled = "node ls --filter node.label=zone=a --format {{.Hostname}},{{.Availability}}";
    assert_eq!(api.docker_ok(&split_args(labelled)), "worker-1,Pause");
    assert!(cluster.ctl_ok(&split_args("node inspect worker-1")).contains("zone"));
    assert_refused(api, "node promote worker-1", "`cluster-manager join`");
    assert_refused(api, "node rm --force manager-1", "`clusterctl manager rm manager-1`");
    assert_refused(api, "node rm worker-1", "--force");
    api.docker_ok(&split_args("node rm --force worker-1"));
    assert_eq!(api.get("/info")["Swarm"]["Nodes"], 1);
}
