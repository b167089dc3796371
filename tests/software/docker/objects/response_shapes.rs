//! Creates the same objects in a real swarm and in our cluster, sends the same requests to both, and compares the keys
//! and types of the responses. `differences.txt` lists each accepted difference with its reason.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::SystemTime;

use cluster_tests::{Cluster, eventually, install};
use serde_json::{Value, json};

use super::split_args;
use crate::docker::api::{DockerApi, request};
use crate::docker::swarm::Dockerd;
use crate::machine::WAIT_TIMEOUT;

const ACCEPTED_DIFFERENCES: &str = include_str!("differences.txt");

/// Docker commands that create the objects. No task in the swarm may need IPVS, so only `idle`, which has no replicas,
/// has a virtual IP and an ingress port.
const SETUP_COMMANDS: [&str; 7] = [
    "network create --driver overlay --label a=b back",
    "secret create --label a=b key FILE",
    "config create --label a=b site FILE",
    "service create -d --no-resolve-image --name idle --replicas 0 --network back -p 1PORT:80 web:1",
    "service create -d --no-resolve-image --name job --mode replicated-job --constraint node.labels.a==b web:1",
    "service create -d --no-resolve-image --name web --network back --endpoint-mode dnsrr --label a=b --env A=b \
     --publish mode=host,published=PORT,target=80 --secret key --config site --mount source=data,target=/data \
     --limit-memory 100M --reserve-cpu 0.1 --health-interval 200ms web:checked",
    "service update -d --no-resolve-image --env-add B=c --update-monitor 1ms idle",
];

/// For each request: the name of its response in `differences.txt`, and its path.
const REQUESTS: &[(&str, &str)] = &[
    ("ping", "/_ping"),
    ("version", "/version"),
    ("info", "/info"),
    ("swarm", "/swarm"),
    ("service", "/services"),
    ("service", "/services?status=true"),
    ("service", "/services/web"),
    ("service", "/services/idle"),
    ("service", "/services/job"),
    ("task", "/tasks"),
    ("task", "/tasks/TASK"),
    ("node", "/nodes"),
    ("node", "/nodes/NODE"),
    ("network", "/networks"),
    ("network", "/networks/back"),
    ("network", "/networks/host?scope=swarm"),
    ("secret", "/secrets"),
    ("secret", "/secrets/key"),
    ("config", "/configs"),
    ("config", "/configs/site"),
    ("logs", "/services/web/logs?stdout=1&stderr=1"),
    ("logs", "/tasks/TASK/logs?stdout=1&stderr=1"),
    ("logs", "/containers/CONTAINER/logs?stdout=1&stderr=1"),
    ("containers", "/containers/json"),
    ("container", "/containers/CONTAINER/json"),
    ("top", "/containers/CONTAINER/top"),
    ("stats", "/containers/CONTAINER/stats?stream=0"),
    ("exec", "/exec/EXEC/json"),
    ("event", "/events?since=1&until=NOW"),
    ("df", "/system/df"),
    ("images", "/images/json"),
    ("image", "/images/web:checked/json"),
    ("volumes", "/volumes"),
    ("volume", "/volumes/data"),
    ("plugins", "/plugins"),
    ("error", "/services/none"),
    ("error", "/tasks/none"),
    ("error", "/nodes/none"),
    ("error", "/networks/nothing"),
    ("error", "/secrets/none"),
    ("error", "/configs/none"),
    ("error", "/containers/none/json"),
    ("error", "/exec/none/json"),
    ("error", "/images/none/json"),
    ("error", "/volumes/none"),
    ("error", "/networks?filters=%7B%22x%22:%5B%22y%22%5D%7D"),
    ("error", "/nothing"),
];

/// JSON objects whose keys are not compared, because they are data or depend on the kernel.
const MAP_FIELDS: &[&str] = &[
    "Attributes",
    "Containers",
    "ExposedPorts",
    "Labels",
    "Networks",
    "networks",
    "Options",
    "Ports",
    "Runtimes",
    "stats",
];

/// The JSON types that occur at each path of a response.
type JsonShape = BTreeMap<String, BTreeSet<&'static str>>;

#[test]
fn responses_match_dockerd_keys_and_types() {
    let cluster = Cluster::up("docker-answers", 1, 1);
    let api = DockerApi::start(&cluster);
    let dockerd = Dockerd::start_swarm(&cluster, &["worker-1"], &[]).remove(0);
    dockerd.load_image(&install::web_archive());
    let file = cluster.lab().dir().join("content");
    std::fs::write(&file, "text").unwrap();
    for line in SETUP_COMMANDS.map(|line| line.replace("FILE", file.to_str().unwrap())) {
        dockerd.docker_ok(&split_args(&line.replace("PORT", "8001")));
        api.docker_ok(&split_args(&line.replace("PORT", "8002")));
    }
    let (docker, ours) = (collect_shapes(&dockerd.socket()), collect_shapes(&api.socket()));

    let mut found = BTreeSet::new();
    for (((_, path), docker), ours) in REQUESTS.iter().zip(docker).zip(ours) {
        if ours.0 != docker.0 {
            found.insert(format!("{path}: status {} instead of {}", ours.0, docker.0));
        }
        found.extend(diff_shapes(&docker.1, &ours.1));
    }
    let unexpected: Vec<String> = found.difference(&accepted_differences()).cloned().collect();
    assert!(unexpected.is_empty(), "not in differences.txt:\n{}", unexpected.join("\n"));
}

/// Sends all [`REQUESTS`], and returns the status and the shape of each response.
fn collect_shapes(socket: &Path) -> Vec<(u16, JsonShape)> {
    let get = |path: &str| request(socket, "GET", &format!("/v1.41{path}"), None);
    let running = || {
        let tasks = get("/tasks").1;
        tasks.as_array()?.iter().find(|task| task["Status"]["State"] == "running").cloned()
    };
    eventually(&format!("a task runs behind {}", socket.display()), WAIT_TIMEOUT, || {
        running().is_some()
    });
    let task = running().unwrap();
    let text = |value: &Value| value.as_str().unwrap().to_owned();
    let container = text(&task["Status"]["ContainerStatus"]["ContainerID"]);
    let exec = json!({ "Cmd": ["/web"], "AttachStdout": true });
    let (_, exec) = request(socket, "POST", &format!("/containers/{container}/exec"), Some(&exec));
    let placeholders = [
        ("TASK", text(&task["ID"])),
        ("NODE", text(&get("/info").1["Swarm"]["NodeID"])),
        ("CONTAINER", container),
        ("EXEC", text(&exec["Id"])),
    ];
    let fetch_shape = |(kind, path): &(&str, &str)| {
        // Round up, so that the range includes the events of the current second.
        let now = (SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs() + 1).to_string();
        let path = placeholders
            .iter()
            .fold(path.replace("NOW", &now), |filled, (placeholder, replacement)| {
                filled.replace(placeholder, replacement)
            });
        let (status, mut body) = get(&path);
        if let ("event", Value::String(lines)) = (*kind, &body) {
            body = lines.lines().map(|line| line.parse::<Value>().unwrap()).collect();
        }
        let mut shape = JsonShape::new();
        record_shape(&body, kind, &mut shape);
        (status, shape)
    };
    REQUESTS.iter().map(fetch_shape).collect()
}

fn record_shape(value: &Value, path: &str, shape: &mut JsonShape) {
    let kind = match value {
        Value::Null => None,
        Value::Bool(_) => Some("bool"),
        Value::Number(_) => Some("number"),
        Value::String(_) => Some("string"),
        Value::Array(items) => {
            items.iter().for_each(|item| record_shape(item, &format!("{path}[]"), shape));
            Some("list")
        }
        Value::Object(fields) => {
            let is_map = path.rsplit_once('.').is_some_and(|(_, key)| MAP_FIELDS.contains(&key));
            for (key, field) in fields {
                record_shape(field, &format!("{path}.{}", if is_map { "*" } else { key }), shape);
            }
            Some("object")
        }
    };
    shape.entry(path.to_owned()).or_default().extend(kind);
}

/// Lists the differing paths, each with a prefix: `-` if we lack the field, `+` if only we have it, and `!` if its type
/// differs. A `null` from Docker counts as an absent field.
fn diff_shapes(docker: &JsonShape, ours: &JsonShape) -> Vec<String> {
    // Only the outermost difference counts, and the items of an empty list or map are unknown.
    let lacks = |shape: &JsonShape, path: &str| {
        let parent = path.rsplit_once('.').filter(|(_, key)| *key != "*" && !key.ends_with("[]"));
        let has_parent = parent
            .and_then(|(parent_path, _)| shape.get(parent_path))
            .is_some_and(|parent_path| !parent_path.is_empty());
        has_parent && !shape.contains_key(path)
    };
    let mut found = Vec::new();
    for (path, types) in docker.iter().filter(|(_, types)| !types.is_empty()) {
        match ours.get(path) {
            Some(our_types) if our_types != types => found.push(format!("!{path}")),
            None if lacks(ours, path) => found.push(format!("-{path}")),
            _ => {}
        }
    }
    found.extend(ours.keys().filter(|path| lacks(docker, path)).map(|path| format!("+{path}")));
    found.into_iter().map(|difference| difference.replace("[]", "")).collect()
}

/// Parses `differences.txt`. Each line has a prefix and a path, followed by the keys below that path.
fn accepted_differences() -> BTreeSet<String> {
    let lines = ACCEPTED_DIFFERENCES.lines().filter(|line| !line.starts_with('#'));
    let lines = lines.filter_map(|line| line.split_once(": "));
    lines.flat_map(|(path, keys)| keys.split(' ').map(move |key| format!("{path}.{key}"))).collect()
}
