//! Runs `docker stack deploy` on third-party Compose files, and compares the result with recordings of the requests
//! that the Docker CLI sends for them.
//!
//! The files are not part of this repository. The lab has no worker, so no image is looked up.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use cluster_tests::{Cluster, CommandOutput, until};
use serde_json::{Value, json};

use crate::docker::api::{DockerApi, request};
use crate::machine::WAIT_TIMEOUT;

/// Samples whose deployment must fail, with a substring of the error message.
const EXPECTED_FAILURES: &[(&str, &str)] = &[
    ("elk-swarm", "`rexray/dobs` is a plugin"),
    ("ghost-mysql-swarm", "`rexray/dobs` is a plugin"),
    ("harbor-swarm", "`glusterfs` is a plugin"),
    // The error is about a plugin or about a placeholder in a volume name, whichever the CLI sends first.
    ("vault-swarm", "ContainerSpec.Mounts[0]"),
    // A real swarm rejects these too. The recording was made without a swarm.
    ("conf-typed-variables", "MaxFailureRatio: is not 0 to 1"),
    ("conf-named-resources", "`volume1` is not an absolute path"),
    // The CLI cannot find the file of a secret.
    ("elk-monitoring-swarm", "no such file"),
];
/// Differences from the recording that do not change the meaning.
const ACCEPTED_DIFFERENCES: &[(&str, &str)] = &[
    // A task's spec omits the default value.
    ("conf-healthcheck", "StartInterval: null instead of 5000000000"),
    // The recording lost the parts of a password hash that start with `$`.
    ("traefik-v3-swarm", "basicauth.users"),
];
/// Number of samples that Debian's CLI can parse and the cluster accepts. Newer CLIs parse more.
const MIN_DEPLOYED: usize = 30;
const OBJECT_KINDS: [&str; 4] = ["networks", "secrets", "configs", "services"];
const HOME: &str = "/nonexistent";

#[test]
fn third_party_stacks_deploy_as_sent_and_idempotently() {
    let samples = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../shared/compose/files");
    let Ok(entries) = fs::read_dir(&samples) else {
        eprintln!("SKIPPED: the samples are not here");
        return;
    };
    let files = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let mut names: Vec<String> =
        files.filter_map(|file| Some(file.strip_suffix(".yaml")?.to_owned())).collect();
    names.sort();
    let cluster = Cluster::without_images("docker-samples", 1, 0, |_| {});
    let api = DockerApi::start(&cluster);
    let (mut deployed, mut failures) = (0, Vec::new());
    for name in &names {
        let Some(sample) = SampleStack::prepare(&samples, name, &api) else { continue };
        let output = sample.deploy();
        let expected_error = EXPECTED_FAILURES
            .iter()
            .find(|(sample_name, _)| sample_name == name)
            .map(|(_, message)| message);
        let problems = match expected_error {
            // The CLI itself cannot read the file.
            _ if output.code != 0
                && !output.stdout.contains("Creating")
                && !output.stderr.contains("daemon") =>
            {
                Vec::new()
            }
            Some(message) if output.stderr.contains(message) => Vec::new(),
            None if output.code == 0 => {
                deployed += 1;
                sample.check()
            }
            _ => vec![format!("exit {}: {}", output.code, output.stderr)],
        };
        let is_accepted = |problem: &String| {
            ACCEPTED_DIFFERENCES
                .iter()
                .any(|(sample_name, part)| sample_name == name && problem.contains(part))
        };
        let problems = problems.iter().filter(|problem| !is_accepted(problem));
        failures.extend(problems.map(|problem| format!("{name}: {problem}")));
        sample.remove();
    }
    eprintln!("{deployed} stacks were deployed");
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    assert!(deployed >= MIN_DEPLOYED, "only {deployed} were deployed");
}

struct SampleStack<'a> {
    name: &'a str,
    api: &'a DockerApi,
    dir: tempfile::TempDir,
    /// The requests that Docker 28 sent for this sample.
    expected: Value,
}

impl<'a> SampleStack<'a> {
    /// Copies the sample's files, and creates its external objects. Returns `None` if the sample is not a valid stack
    /// file.
    fn prepare(samples: &Path, name: &'a str, api: &'a DockerApi) -> Option<Self> {
        let dir = tempfile::tempdir().unwrap();
        let text = fs::read_to_string(samples.join(format!("{name}.expected.json"))).unwrap();
        let text = text.replace("<DIR>/..", dir.path().parent()?.to_str().unwrap());
        let text = text.replace("<DIR>", dir.path().to_str().unwrap()).replace("<HOME>", HOME);
        let mut expected = text.parse::<Value>().unwrap()["docker_stack_deploy"].take();
        if expected["result"] != "deployed" {
            return None;
        }
        // A variable without a value has no effect, and is not stored.
        for service in expected["services"].as_object_mut().unwrap().values_mut() {
            if let Some(Value::Array(env)) = service.pointer_mut("/TaskTemplate/ContainerSpec/Env")
            {
                env.retain(|variable| variable.as_str().unwrap().contains('='));
            }
        }
        copy_dir(&samples.join(name), dir.path());
        fs::copy(samples.join(format!("{name}.yaml")), dir.path().join("compose.yaml")).unwrap();
        for (list, name) in external_objects(&expected) {
            let body = json!({ "Name": name, "Data": "eA==" });
            let (status, response) =
                request(&api.socket(), "POST", &format!("/{list}/create"), Some(&body));
            assert_eq!(status, 201, "{response}");
        }
        Some(Self { name, api, dir, expected })
    }

    fn remove(&self) {
        let remaining = || OBJECT_KINDS.into_iter().flat_map(|list| self.objects(list).into_keys());
        if remaining().next().is_some() {
            self.api.docker_ok(&["stack", "rm", self.name]);
        }
        assert_eq!(
            remaining().next(),
            None,
            "an object remains after the removal of {}",
            self.name
        );
        for (list, name) in external_objects(&self.expected) {
            let (status, response) =
                request(&self.api.socket(), "DELETE", &format!("/{list}/{name}"), None);
            assert_eq!(status, 204, "{response}");
        }
    }

    fn deploy(&self) -> CommandOutput {
        let line = ["stack", "deploy", "--resolve-image=never", "-c", "compose.yaml", self.name];
        let text = fs::read_to_string(self.dir.path().join(".env")).unwrap_or_default();
        let pairs = text.lines().filter(|line| !line.starts_with('#'));
        let pairs = pairs.filter_map(|line| line.split(" #").next()?.split_once('='));
        let mut command = self.api.command(&line);
        // The files read variables such as USER and TZ.
        command.env_clear().env("HOME", HOME).env("PATH", "/usr/bin:/bin");
        command.envs(pairs.map(|(key, value)| (key, value.trim_matches(['"', '\'']))));
        command.current_dir(self.dir.path()).output().unwrap().into()
    }

    /// Returns the stack's objects of one kind, by name.
    fn objects(&self, list: &str) -> BTreeMap<String, Value> {
        let label = format!("%22com.docker.stack.namespace={}%22", self.name);
        let all = self.api.get(&format!("/{list}?filters=%7B%22label%22:%5B{label}%5D%7D"));
        let with_name = |object: &Value| {
            let name = object.get("Spec").unwrap_or(object)["Name"].as_str().unwrap();
            (name.to_owned(), object.clone())
        };
        all.as_array().unwrap().iter().map(with_name).collect()
    }

    fn check(&self) -> Vec<String> {
        let mut failures = Vec::new();
        let networks = self.api.get("/networks");
        let services = self.objects("services");
        let (tasks, _) = until("replicated services have tasks", WAIT_TIMEOUT, || {
            let tasks = self.api.get("/tasks");
            let has_task = |item: &&Value| {
                tasks.as_array().unwrap().iter().any(|task| task["ServiceID"] == item["ID"])
            };
            let mut replicated = services
                .values()
                .filter(|item| item["Spec"]["Mode"]["Replicated"]["Replicas"].as_u64() > Some(0));
            match replicated.find(|item| !has_task(item)) {
                Some(service) => Err(service.to_string()),
                None => Ok(tasks),
            }
        });
        let mut compare = |path: &str, expected: &Value, actual: &Value| {
            // A swarm returns the IDs of networks that the request gave by name.
            let actual =
                networks.as_array().unwrap().iter().fold(actual.to_string(), |text, item| {
                    text.replace(&item["Id"].to_string(), &item["Name"].to_string())
                });
            failures.extend(find_mismatches(path, expected, &actual.parse().unwrap()));
        };
        for list in OBJECT_KINDS {
            let actual = self.objects(list);
            let expected = self.expected[list].as_object().cloned().unwrap_or_default();
            assert!(
                actual.keys().all(|item| expected.contains_key(item)),
                "{}: {actual:?}",
                self.name
            );
            for (name, expected) in &expected {
                let actual = actual.get(name).unwrap_or(&Value::Null);
                compare(name, expected, actual.get("Spec").unwrap_or(actual));
                // A service is returned as it was sent. Its tasks show how the cluster interpreted the spec.
                let mut tasks = tasks.as_array().unwrap().iter();
                if let Some(task) = tasks.find(|task| task["ServiceID"] == actual["ID"]) {
                    compare(
                        &format!("task of {name}"),
                        &normalize_template(expected["TaskTemplate"].clone()),
                        &task["Spec"],
                    );
                }
            }
        }
        let before = self.snapshot();
        let redeploy = self.deploy();
        if redeploy.code != 0 || self.snapshot() != before {
            failures.push(format!("a second deploy changes the stack: {redeploy:?}"));
        }
        failures
    }

    /// Returns the stack's objects without the versions of services, which a real swarm also increments on a redeploy.
    fn snapshot(&self) -> Value {
        let services = self.objects("services").into_values();
        let services = services.map(|item| json!([item["ID"], item["Spec"], item["UpdateStatus"]]));
        let others = ["networks", "secrets", "configs"].map(|list| self.objects(list));
        json!([services.collect::<Value>(), others])
    }
}

/// Returns the kind and the name of each object that the stack uses but does not create.
fn external_objects(expected: &Value) -> BTreeSet<(&'static str, &str)> {
    fn items(list: &Value) -> impl Iterator<Item = &Value> {
        list.as_array().into_iter().flatten()
    }
    let mut used: Vec<_> =
        items(&expected["external_networks"]).map(|item| ("networks", item)).collect();
    for service in expected["services"].as_object().unwrap().values() {
        let container = &service["TaskTemplate"]["ContainerSpec"];
        used.extend(items(&container["Secrets"]).map(|item| ("secrets", &item["SecretName"])));
        used.extend(items(&container["Configs"]).map(|item| ("configs", &item["ConfigName"])));
    }
    let used = used.into_iter().map(|(list, name)| (list, name.as_str().unwrap()));
    used.filter(|(list, name)| expected[list].get(name).is_none()).collect()
}

/// Converts a task template to the form that the cluster returns, without the settings that tasks do not store.
fn normalize_template(mut template: Value) -> Value {
    let remove = |object: &mut Value, key: &str| drop(object.as_object_mut().unwrap().remove(key));
    // Workers store the logs regardless of the log driver.
    remove(&mut template, "LogDriver");
    if template["RestartPolicy"]["Condition"] == "any" {
        remove(&mut template["RestartPolicy"], "Condition");
    }
    // Volume options are stored with the volume, and bind mounts have no propagation setting.
    let mounts = template.pointer_mut("/ContainerSpec/Mounts").and_then(Value::as_array_mut);
    for mount in mounts.into_iter().flatten() {
        remove(mount, "VolumeOptions");
        remove(mount, "BindOptions");
    }
    for (list, dir, prefix) in [("Configs", "/", "/"), ("Secrets", "/run/secrets/", "")] {
        let files = template["ContainerSpec"].get_mut(list).and_then(Value::as_array_mut);
        for name in files.into_iter().flatten().map(|file| &mut file["File"]["Name"]) {
            let path = name.as_str().unwrap();
            let relative = path.strip_prefix(dir).unwrap_or(path);
            *name = format!("{prefix}{relative}").into();
        }
    }
    if let Some(placement) = template.get_mut("Placement") {
        let text = placement.to_string().replace(" == ", "==").replace(" != ", "!=");
        *placement = text.replace("\"node.id\"", "\"node.hostname\"").parse().unwrap();
    }
    template
}

/// Lists the expected values that `actual` lacks. Lists are compared in any order, because the order differs between
/// CLI versions.
fn find_mismatches(path: &str, expected: &Value, actual: &Value) -> Vec<String> {
    match (expected, actual) {
        (Value::Object(fields), _) => {
            let compared = fields
                .iter()
                .filter(|(key, _)| !["SecretID", "ConfigID", "bytes"].contains(&key.as_str()));
            compared
                .flat_map(|(key, item)| {
                    find_mismatches(&format!("{path}.{key}"), item, &actual[key])
                })
                .collect()
        }
        (Value::Array(items), Value::Array(all)) if items.len() == all.len() => {
            let has_match =
                |item| all.iter().any(|actual| find_mismatches(path, item, actual).is_empty());
            let unmatched = items.iter().filter(|item| !has_match(item));
            unmatched.map(|item| format!("{path}: {item} is not in {actual}")).collect()
        }
        (Value::Number(a), Value::Number(b)) if a.as_f64() == b.as_f64() => Vec::new(),
        (Value::Array(items), Value::Null) if items.is_empty() => Vec::new(),
        _ if expected == actual => Vec::new(),
        _ => vec![format!("{path}: {actual} instead of {expected}")],
    }
}

fn copy_dir(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).into_iter().flatten().flatten() {
        let to = to.join(entry.file_name());
        if entry.path().is_dir() {
            copy_dir(&entry.path(), &to)
        } else {
            fs::copy(entry.path(), to).map(drop).unwrap()
        }
    }
}
