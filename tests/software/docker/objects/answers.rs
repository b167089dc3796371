//! The same objects in a real Swarm and in our cluster, the same requests to both, and the answers compared by key and
//! type. `differences.txt` has each difference that we accept, with its reason.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::SystemTime;

use cluster_tests::{Cluster, eventually, install};
use serde_json::{Value, json};

use super::words;
use crate::docker::api::{Api, request};
use crate::docker::swarm::Dockerd;
use crate::machine::PATIENCE;

const DIFFERENCES: &str = include_str!("differences.txt");

/// The Swarm gets no task that needs IPVS: `idle` has the virtual address and the ingress port.
const SETUP: [&str; 7] = [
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

/// What the accepted differences call the answer, and the request.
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

/// Objects whose keys are data, or depend on the kernel.
const MAPS: &[&str] = &[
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

/// The types that were seen at each path.
type Shape = BTreeMap<String, BTreeSet<&'static str>>;

#[test]
fn answers_have_the_keys_and_types_of_a_real_dockerd() {
    let cluster = Cluster::up("docker-answers", 1, 1);
    let api = Api::of(&cluster);
    let dockerd = Dockerd::swarm(&cluster, &["worker-1"], &[]).remove(0);
    dockerd.load(&install::web_archive());
    let file = cluster.lab().folder().join("content");
    std::fs::write(&file, "text").unwrap();
    for line in SETUP.map(|line| line.replace("FILE", file.to_str().unwrap())) {
        dockerd.good(&words(&line.replace("PORT", "8001")));
        api.good(&words(&line.replace("PORT", "8002")));
    }
    let (theirs, ours) = (answers(&dockerd.socket()), answers(&api.socket()));

    let mut found = BTreeSet::new();
    for (((_, path), theirs), ours) in REQUESTS.iter().zip(theirs).zip(ours) {
        if ours.0 != theirs.0 {
            found.insert(format!("{path}: status {} instead of {}", ours.0, theirs.0));
        }
        found.extend(differences(&theirs.1, &ours.1));
    }
    let unknown: Vec<String> = found.difference(&accepted()).cloned().collect();
    assert!(unknown.is_empty(), "not in differences.txt:\n{}", unknown.join("\n"));
}

/// Status and shape for each of the requests.
fn answers(socket: &Path) -> Vec<(u16, Shape)> {
    let get = |path: &str| request(socket, "GET", &format!("/v1.41{path}"), None);
    let running = || {
        let tasks = get("/tasks").1;
        tasks.as_array()?.iter().find(|task| task["Status"]["State"] == "running").cloned()
    };
    eventually(&format!("a task runs behind {}", socket.display()), PATIENCE, || {
        running().is_some()
    });
    let task = running().unwrap();
    let text = |value: &Value| value.as_str().unwrap().to_owned();
    let container = text(&task["Status"]["ContainerStatus"]["ContainerID"]);
    let exec = json!({ "Cmd": ["/web"], "AttachStdout": true });
    let (_, exec) = request(socket, "POST", &format!("/containers/{container}/exec"), Some(&exec));
    let names = [
        ("TASK", text(&task["ID"])),
        ("NODE", text(&get("/info").1["Swarm"]["NodeID"])),
        ("CONTAINER", container),
        ("EXEC", text(&exec["Id"])),
    ];
    let answer = |(kind, path): &(&str, &str)| {
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs().to_string();
        let path = names.iter().fold(path.replace("NOW", &now), |it, (a, b)| it.replace(a, b));
        let (status, mut body) = get(&path);
        if let ("event", Value::String(lines)) = (*kind, &body) {
            body = lines.lines().map(|line| line.parse::<Value>().unwrap()).collect();
        }
        let mut shape = Shape::new();
        note(&body, kind, &mut shape);
        (status, shape)
    };
    REQUESTS.iter().map(answer).collect()
}

fn note(value: &Value, path: &str, shape: &mut Shape) {
    let kind = match value {
        Value::Null => None,
        Value::Bool(_) => Some("bool"),
        Value::Number(_) => Some("number"),
        Value::String(_) => Some("string"),
        Value::Array(items) => {
            items.iter().for_each(|item| note(item, &format!("{path}[]"), shape));
            Some("list")
        }
        Value::Object(fields) => {
            let is_map = path.rsplit_once('.').is_some_and(|(_, key)| MAPS.contains(&key));
            for (key, field) in fields {
                note(field, &format!("{path}.{}", if is_map { "*" } else { key }), shape);
            }
            Some("object")
        }
    };
    shape.entry(path.to_owned()).or_default().extend(kind);
}

/// `-` we lack it, `+` only we have it, `!` it has another type. Their `null` is the same as leaving it out.
fn differences(theirs: &Shape, ours: &Shape) -> Vec<String> {
    // Only the outermost difference counts, and an empty list or map says nothing about its items.
    let lacks = |shape: &Shape, path: &str| {
        let parent = path.rsplit_once('.').filter(|(_, key)| *key != "*" && !key.ends_with("[]"));
        let has_parent = parent.and_then(|(it, _)| shape.get(it)).is_some_and(|it| !it.is_empty());
        has_parent && !shape.contains_key(path)
    };
    let mut found = Vec::new();
    for (path, types) in theirs.iter().filter(|(_, types)| !types.is_empty()) {
        match ours.get(path) {
            Some(own) if own != types => found.push(format!("!{path}")),
            None if lacks(ours, path) => found.push(format!("-{path}")),
            _ => {}
        }
    }
    found.extend(ours.keys().filter(|path| lacks(theirs, path)).map(|path| format!("+{path}")));
    found.into_iter().map(|difference| difference.replace("[]", "")).collect()
}

/// A line is a sign with a path, and the keys below it.
fn accepted() -> BTreeSet<String> {
    let lines = DIFFERENCES.lines().filter(|line| !line.starts_with('#'));
    let lines = lines.filter_map(|line| line.split_once(": "));
    lines.flat_map(|(path, keys)| keys.split(' ').map(move |key| format!("{path}.{key}"))).collect()
}
