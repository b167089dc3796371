//! Tests of the conversion from Docker's JSON to Compose files and findings (the entries of the import report). They
//! need no Docker daemon.

mod containers;
mod daemons;
mod engine;
mod files;
mod services;

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use cluster_compose::stack::{self, Stack, StackContext};
use cluster_compose::{
    ComposeError, ComposeSource, LoadContext, LoadedProject, YamlNode, emit, load,
};
use cluster_pb::types::v1 as pb;
use serde_json::{Value, json};

use crate::{
    Application, ComposeDraft, ComposeReview, DockerSnapshot, Finding, group_applications,
};

/// Returns a snapshot of the Swarm manager `one`, whose Swarm also has the nodes `two` and `three`.
fn base_snapshot() -> DockerSnapshot {
    let node = |id: &str, name: &str| json!({"ID": id, "Description": {"Hostname": name}, "Status": {"Addr": "10.9.0.2"}, "Spec": {"Labels": {"zone": id}}});
    let image = json!({"Id": "sha256:aa", "RepoTags": ["web:1"], "Config": {
        "Env": ["PATH=/bin", "MODE=a"], "Entrypoint": ["/web"], "Cmd": ["run"], "User": "9",
        "Labels": {"maker": "m"}, "ExposedPorts": {"80/tcp": {}},
    }});
    DockerSnapshot {
        info: json!({"Name": "one", "DockerRootDir": "/var/lib/docker", "CgroupVersion": "2", "Swarm": {"NodeID": "n1"}}),
        nodes: vec![node("n1", "one"), node("n2", "two"), node("n3", "three")],
        networks: vec![
            json!({"Id": "w1", "Name": "shop_default", "Driver": "overlay", "Labels": {stack::STACK_LABEL: "shop"}}),
            json!({"Id": "w2", "Name": "back", "Driver": "bridge"}),
        ],
        images: [("web:1".to_owned(), image.clone()), ("sha256:aa".to_owned(), image)].into(),
        ..DockerSnapshot::default()
    }
}

fn merged(mut base: Value, overrides: Value) -> Value {
    match overrides {
        Value::Object(fields) if base.is_object() => {
            fields
                .into_iter()
                .for_each(|(key, value)| base[&key] = merged(base[&key].take(), value));
            base
        }
        overrides => overrides,
    }
}

/// Returns a service as `docker stack deploy` creates it, with `overrides` merged into its spec.
fn service(stack: &str, key: &str, overrides: Value) -> Value {
    let spec = json!({
        "Name": format!("{stack}_{key}"), "Labels": {stack::STACK_LABEL: stack}, "Mode": {"Replicated": {"Replicas": 1}},
        "TaskTemplate": {"ContainerSpec": {"Image": "web:1"}, "Networks": (stack == "shop").then(|| json!([{"Target": "w1"}]))},
    });
    json!({"ID": format!("{stack}-{key}"), "Spec": merged(spec, overrides)})
}

/// Returns a container as `docker run web:1` creates it, with `overrides` merged in.
fn container(name: &str, overrides: Value) -> Value {
    let id = format!("{name:0<64}");
    let defaults = json!({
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
    merged(defaults, overrides)
}

fn load_files(files: &[impl AsRef<Path>]) -> LoadedProject {
    let source = |path: &Path| ComposeSource {
        name: path.display().to_string(),
        text: fs::read_to_string(path).unwrap(),
    };
    let sources: Vec<ComposeSource> = files.iter().map(|path| source(path.as_ref())).collect();
    load(&sources, &LoadContext { lookup_variable: &|_| None, read_file: &|_| Err(String::new()) })
        .unwrap()
}

fn parse_stack(application: &Application, root: &YamlNode) -> Result<Stack, ComposeError> {
    let context = StackContext {
        name: &application.name,
        dir: application.files[0].parent().unwrap(),
        lookup_variable: &|_| None,
        profiles: &application.profiles,
        builds_images: false,
        existing_volumes: &BTreeSet::new(),
        deployed_services: &[],
        prunes_services: false,
        allows_writable_secrets: true,
        has_dns_hook: false,
    };
    stack::read(root, &context)
}

/// Imports one application into `dir`, as `import docker` does.
fn import(docker: &DockerSnapshot, name: &str, dir: &Path) -> Application {
    let all_applications = group_applications(docker, dir);
    let mut application = all_applications.iter().find(|app| app.name == name).unwrap().clone();
    let draft = ComposeDraft::from_application(&mut application, docker);
    let origin = crate::files::prepare_files(&mut application, &draft.root).unwrap();
    let LoadedProject { root, unset_variables, .. } = load_files(&application.files);
    ComposeReview::choose_profiles(&mut application, &root);
    let unreviewed = application.clone();
    let review = ComposeReview {
        docker,
        all_applications: &all_applications,
        draft: &draft,
        origin: &origin,
        unset_variables: &unset_variables,
    };
    review.collect_findings(&mut application, &root, |root| parse_stack(&unreviewed, root));
    application
}

/// Returns the specs that `stack deploy` would send for a service.
fn deployed_spec(application: &Application, key: &str) -> (pb::ServiceSpec, pb::ContainerSpec) {
    let stack = parse_stack(application, &load_files(&application.files).root).unwrap();
    let spec = stack.services.into_iter().find(|service| service.key == key).unwrap().spec;
    (spec.clone(), spec.task.unwrap().container.unwrap())
}

/// Returns the only finding that contains `needle`, and the text of the line that it points to.
#[track_caller]
fn finding<'a>(application: &'a Application, needle: &str) -> (&'a Finding, String) {
    let matching: Vec<&Finding> =
        application.findings.iter().filter(|candidate| candidate.text.contains(needle)).collect();
    assert_eq!(matching.len(), 1, "{needle}: {:#?}", application.findings);
    let text = fs::read_to_string(&matching[0].file).unwrap();
    (matching[0], text.lines().nth(matching[0].line as usize - 1).unwrap().trim().to_owned())
}

/// Returns the paths of the fields in `sample` whose removal changes neither the generated file nor the diagnostics.
fn ignored_fields(sample: &Value, build_snapshot: impl Fn(Value) -> DockerSnapshot) -> Vec<String> {
    fn collect_leaves(path: &str, value: &Value, paths: &mut Vec<String>) {
        let child_path = |key: &str| format!("{path}/{}", key.replace('/', "~1"));
        match value {
            Value::Object(fields) if !fields.is_empty() => {
                fields
                    .iter()
                    .for_each(|(key, value)| collect_leaves(&child_path(key), value, paths));
            }
            Value::Array(items) if items.iter().all(Value::is_object) => {
                items.iter().enumerate().for_each(|(index, item)| {
                    collect_leaves(&child_path(&index.to_string()), item, paths)
                });
            }
            _ => paths.push(path.to_owned()),
        }
    }
    let convert = |json: Value| {
        let docker = build_snapshot(json);
        let mut application = group_applications(&docker, Path::new("")).remove(0);
        let draft = ComposeDraft::from_application(&mut application, &docker);
        (
            emit(&draft.root),
            draft.diagnostics,
            format!("{:?}", (application.secrets, application.configs)),
        )
    };
    let (mut paths, baseline) = (Vec::new(), convert(sample.clone()));
    collect_leaves("", sample, &mut paths);
    paths.retain(|path| {
        let mut reduced = sample.clone();
        let (parent, key) = path.rsplit_once('/').unwrap();
        reduced
            .pointer_mut(parent)
            .unwrap()
            .as_object_mut()
            .unwrap()
            .remove(&key.replace("~1", "/"));
        convert(reduced) == baseline
    });
    paths.sort();
    paths
}
