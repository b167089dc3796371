//! The way from Docker's JSON to findings, without Docker.

mod containers;
mod daemons;
mod engine;
mod files;
mod services;

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use cluster_compose::stack::{self, Stack, Surroundings};
use cluster_compose::{Loaded, Node, Outside, Problem, Source, emit, load};
use cluster_pb::types::v1 as pb;
use serde_json::{Value, json};

use crate::{Application, Draft, Finding, Review, Snapshot, applications};

/// The manager `one` of a Swarm with the nodes `two` and `three`.
fn docker() -> Snapshot {
    let node = |id: &str, name: &str| json!({"ID": id, "Description": {"Hostname": name}, "Status": {"Addr": "10.9.0.2"}, "Spec": {"Labels": {"zone": id}}});
    let image = json!({"Id": "sha256:aa", "RepoTags": ["web:1"], "Config": {
        "Env": ["PATH=/bin", "MODE=a"], "Entrypoint": ["/web"], "Cmd": ["run"], "User": "9",
        "Labels": {"maker": "m"}, "ExposedPorts": {"80/tcp": {}},
    }});
    Snapshot {
        info: json!({"Name": "one", "DockerRootDir": "/var/lib/docker", "CgroupVersion": "2", "Swarm": {"NodeID": "n1"}}),
        nodes: vec![node("n1", "one"), node("n2", "two"), node("n3", "three")],
        networks: vec![
            json!({"Id": "w1", "Name": "shop_default", "Driver": "overlay", "Labels": {stack::LABEL: "shop"}}),
            json!({"Id": "w2", "Name": "back", "Driver": "bridge"}),
        ],
        images: [("web:1".to_owned(), image.clone()), ("sha256:aa".to_owned(), image)].into(),
        ..Snapshot::default()
    }
}

fn merged(mut base: Value, more: Value) -> Value {
    match more {
        Value::Object(fields) if base.is_object() => {
            fields
                .into_iter()
                .for_each(|(key, value)| base[&key] = merged(base[&key].take(), value));
            base
        }
        more => more,
    }
}

/// As `docker stack deploy` makes it, with more in its spec.
fn service(stack: &str, key: &str, more: Value) -> Value {
    let spec = json!({
        "Name": format!("{stack}_{key}"), "Labels": {stack::LABEL: stack}, "Mode": {"Replicated": {"Replicas": 1}},
        "TaskTemplate": {"ContainerSpec": {"Image": "web:1"}, "Networks": (stack == "shop").then(|| json!([{"Target": "w1"}]))},
    });
    json!({"ID": format!("{stack}-{key}"), "Spec": merged(spec, more)})
}

/// As `docker run web:1` makes it, with more.
fn container(name: &str, more: Value) -> Value {
    let id = format!("{name:0<64}");
    let plain = json!({
        "Id": id, "Name": format!("/{name}"), "Image": "sha256:aa", "State": {"Running": true},
        "Config": {
            "Hostname": id[..12], "Image": "web:1", "Env": ["PATH=/bin", "MODE=a"], "Entrypoint": ["/web"],
            "Cmd": ["run"], "User": "9", "Labels": {"maker": "m"}, "ExposedPorts": {"80/tcp": {}},
        },
        "HostConfig": {
            "NetworkMode": "default", "RestartPolicy": {"Name": "no", "MaximumRetryCount": 0}, "IpcMode": "private",
            "LogConfig": {"Type": "json-file", "Config": {}}, "CgroupnsMode": "private", "ShmSize": 67_108_864,
            "Runtime": "runc", "ConsoleSize": [0, 0], "MaskedPaths": ["/proc/kcore"], "ReadonlyPaths": ["/proc/sys"],
        },
    });
    merged(plain, more)
}

fn tree_of(files: &[impl AsRef<Path>]) -> Loaded {
    let source = |path: &Path| Source {
        name: path.display().to_string(),
        text: fs::read_to_string(path).unwrap(),
    };
    let sources: Vec<Source> = files.iter().map(|path| source(path.as_ref())).collect();
    load(&sources, &Outside { variables: &|_| None, read: &|_| Err(String::new()) }).unwrap()
}

fn read(application: &Application, root: &Node) -> Result<Stack, Problem> {
    let around = Surroundings {
        name: &application.name,
        folder: application.files[0].parent().unwrap(),
        variables: &|_| None,
        profiles: &application.profiles,
        builds: false,
        volumes: &BTreeSet::new(),
        services: &[],
        prunes: false,
        allows_writable_secrets: true,
    };
    stack::read(root, &around)
}

/// One application, as the command imports it into a folder.
fn import(docker: &Snapshot, name: &str, folder: &Path) -> Application {
    let all = applications(docker, folder);
    let mut application = all.iter().find(|it| it.name == name).unwrap().clone();
    let draft = Draft::of(&mut application, docker);
    let origin = crate::files::provide(&mut application, &draft.root).unwrap();
    let Loaded { root, unset } = tree_of(&application.files);
    Review::choose_profiles(&mut application, &root);
    let named = application.clone();
    let review = Review { docker, all: &all, draft: &draft, origin: &origin, unset: &unset };
    review.judge(&mut application, &root, |root| read(&named, root));
    application
}

/// What `stack deploy` would send for a service.
fn deployed(application: &Application, key: &str) -> (pb::ServiceSpec, pb::ContainerSpec) {
    let stack = read(application, &tree_of(&application.files).root).unwrap();
    let spec = stack.services.into_iter().find(|it| it.key == key).unwrap().spec;
    (spec.clone(), spec.task.unwrap().container.unwrap())
}

/// The one finding with this text, and the line of its file.
#[track_caller]
fn finding<'a>(application: &'a Application, says: &str) -> (&'a Finding, String) {
    let found: Vec<&Finding> =
        application.findings.iter().filter(|it| it.text.contains(says)).collect();
    assert_eq!(found.len(), 1, "{says}: {:#?}", application.findings);
    let text = fs::read_to_string(&found[0].file).unwrap();
    (found[0], text.lines().nth(found[0].line as usize - 1).unwrap().trim().to_owned())
}

/// The fields of `whole` without which the file and the remarks stay the same.
fn without_effect(whole: &Value, with: impl Fn(Value) -> Snapshot) -> Vec<String> {
    fn leaves(path: &str, value: &Value, all: &mut Vec<String>) {
        let below = |key: &str| format!("{path}/{}", key.replace('/', "~1"));
        match value {
            Value::Object(fields) if !fields.is_empty() => {
                fields.iter().for_each(|(key, value)| leaves(&below(key), value, all));
            }
            Value::Array(items) if items.iter().all(Value::is_object) => {
                items
                    .iter()
                    .enumerate()
                    .for_each(|(place, it)| leaves(&below(&place.to_string()), it, all));
            }
            _ => all.push(path.to_owned()),
        }
    }
    let outcome = |json: Value| {
        let docker = with(json);
        let mut application = applications(&docker, Path::new("")).remove(0);
        let draft = Draft::of(&mut application, &docker);
        (
            emit(&draft.root),
            draft.remarks,
            format!("{:?}", (application.secrets, application.configs)),
        )
    };
    let (mut all, full) = (Vec::new(), outcome(whole.clone()));
    leaves("", whole, &mut all);
    all.retain(|path| {
        let mut less = whole.clone();
        let (parent, key) = path.rsplit_once('/').unwrap();
        less.pointer_mut(parent).unwrap().as_object_mut().unwrap().remove(&key.replace("~1", "/"));
        outcome(less) == full
    });
    all.sort();
    all
}
