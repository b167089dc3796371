//! Nodes, networks, secrets and configs through Docker's CLI, and what it is told of all that we lack.

mod answers;
mod samples;

use std::fs;
use std::process::Command;

use cluster_tests::{Cluster, Ran};
use serde_json::json;

use super::api::{Api, request};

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

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

fn refused(api: &Api, line: &str, says: &str) {
    let ran = api.docker(&words(line));
    assert!(ran.code != 0 && ran.stderr.contains(says), "docker {line}: {ran:?}");
}

#[test]
fn docker_manages_nodes_networks_and_files_and_is_told_what_to_use_instead() {
    let cluster = Cluster::up("docker-objects", 1, 1);
    let api = Api::of(&cluster);
    let folder = tempfile::tempdir().unwrap();
    let compose = folder.path().join("docker-compose.yml");
    fs::write(&compose, STACK).unwrap();
    fs::write(folder.path().join("key"), "hush").unwrap();
    fs::write(folder.path().join("site"), b"a\0\xff").unwrap();

    let mut up = Command::new("/usr/bin/docker-compose");
    up.args(["--host", &api.host(), "up", "--detach"]).current_dir(folder.path());
    let up: Ran = up.env("DOCKER_CONFIG", folder.path()).output().unwrap().into();
    assert!(up.code != 0 && up.stderr.contains("Use `clusterctl stack deploy`"), "{up:?}");
    assert_eq!(cluster.good(&words("network ls -q")).lines().count(), 1, "it leaves nothing");
    refused(&api, "run web:1", "`clusterctl service create`");
    refused(&api, "swarm init", "This node is already part of a swarm");
    refused(&api, "inspect nothing", "o such object: nothing");
    let token = cluster.good(&words("cluster token worker --quiet"));
    assert!(!api.get("/swarm").to_string().contains(token.trim()));

    let deploy = format!("stack deploy --resolve-image never -c {} shop", compose.display());
    api.good(&words(&deploy));
    cluster.wait_running("shop_web", 1, crate::machine::PATIENCE);
    files(&cluster, &api);
    fs::write(folder.path().join("key"), "another").unwrap();
    refused(&api, &deploy, "`clusterctl secret update shop_key`");

    let network = "network inspect --format {{.Attachable}},{{.Labels|len}} shop_back";
    assert_eq!(api.good(&words(network)), "true,1");
    refused(&api, "network create --driver overlay shop_back", "already exists");
    refused(&api, "network create front", "--driver overlay");
    api.good(&words("network create -d overlay --subnet 10.50.0.0/24 --gateway 10.50.0.1 own"));
    assert_eq!(api.get("/networks/own")["IPAM"]["Config"][0]["Gateway"], "10.50.0.1");
    assert_eq!(api.get("/images/web:1/json")["Config"]["ExposedPorts"], json!({ "80/tcp": {} }));
    refused(&api, "network rm shop_back", "shop_web");
    refused(&api, "network rm host", "pre-defined");
    assert_eq!(api.good(&words("volume ls --quiet --filter dangling=false")), "shop_data");
    assert_eq!(api.good(&words("images --format {{.Tag}} web:c*")), "checked");

    // The task still runs when the network's turn comes.
    api.good(&words("stack rm shop"));
    for kind in ["network", "secret", "config"] {
        let list = format!("{kind} ls --quiet --filter label=com.docker.stack.namespace");
        assert_eq!(api.good(&words(&list)), "", "{kind}");
    }
    nodes(&cluster, &api);
}

fn files(cluster: &Cluster, api: &Api) {
    assert_eq!(api.get("/configs/shop_site")["Spec"]["Data"], "YQD/");
    let mut secret = api.get("/secrets/shop_key");
    assert_eq!(api.get("/secrets"), json!([secret]));
    assert!(secret["Spec"].get("Data").is_none(), "{secret}");
    refused(api, "secret rm shop_key", "shop_web");

    secret["Spec"]["Labels"]["owner"] = "me".into();
    let (id, version) = (secret["ID"].as_str().unwrap(), &secret["Version"]["Index"]);
    let path = format!("/secrets/{id}/update?version={version}");
    let update = || request(&api.socket(), "POST", &path, Some(&secret["Spec"]));
    assert_eq!(update().0, 200);
    assert!(cluster.good(&words("secret inspect shop_key")).contains("owner"));
    let (status, stale) = update();
    let message = stale["message"].as_str().unwrap();
    assert!(status == 500 && message.ends_with("update out of sequence"), "{stale}");
}

fn nodes(cluster: &Cluster, api: &Api) {
    let list = "node ls --format {{.Self}},{{.Hostname}},{{.Availability}},{{.ManagerStatus}}";
    assert_eq!(api.good(&words(list)), "true,manager-1,Drain,Leader\nfalse,worker-1,Active,");
    api.good(&words("node update --availability pause --label-add zone=a worker-1"));
    let labelled = "node ls --filter node.label=zone=a --format {{.Hostname}},{{.Availability}}";
    assert_eq!(api.good(&words(labelled)), "worker-1,Pause");
    assert!(cluster.good(&words("node inspect worker-1")).contains("zone"));
    refused(api, "node promote worker-1", "`cluster-manager join`");
    refused(api, "node rm --force manager-1", "`clusterctl manager rm manager-1`");
    refused(api, "node rm worker-1", "--force");
    api.good(&words("node rm --force worker-1"));
    assert_eq!(api.get("/info")["Swarm"]["Nodes"], 1);
}
