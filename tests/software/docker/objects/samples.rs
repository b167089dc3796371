//! `docker stack deploy` of other projects' Compose files, against what Docker's CLI is known to send for them.
//!
//! The files are not part of this repository. The lab has no worker, so no image is looked up.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use cluster_tests::{Cluster, Ran, until};
use serde_json::{Value, json};

use crate::docker::api::{Api, request};
use crate::machine::PATIENCE;

/// Deploys that fail, with a part of what is said.
const REFUSED: &[(&str, &str)] = &[
    ("elk-swarm", "`rexray/dobs` is a plugin"),
    ("ghost-mysql-swarm", "`rexray/dobs` is a plugin"),
    ("harbor-swarm", "`glusterfs` is a plugin"),
    // A plugin or a placeholder in a volume's name, whichever the CLI sends first.
    ("vault-swarm", "ContainerSpec.Mounts[0]"),
    // A swarm refuses these too; the record was made without one.
    ("conf-typed-variables", "MaxFailureRatio: is not 0 to 1"),
    ("conf-named-resources", "`volume1` is not an absolute path"),
    // The CLI lacks a secret's file.
    ("elk-monitoring-swarm", "no such file"),
];
/// Differences from the record that are none of meaning.
const OTHERWISE: &[(&str, &str)] = &[
    // A task's spec leaves out the default.
    ("conf-healthcheck", "StartInterval: null instead of 5000000000"),
    // The record lost the `$` words of a password's hash.
    ("traefik-v3-swarm", "basicauth.users"),
];
/// So many Debian's CLI reads and we take; later ones read more.
const DEPLOYED_MIN: usize = 30;
const LISTS: [&str; 4] = ["networks", "secrets", "configs", "services"];
const HOME: &str = "/nonexistent";

#[test]
fn stacks_of_others_are_deployed_as_sent_and_a_second_deploy_changes_nothing() {
    let samples = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../shared/compose/files");
    let Ok(entries) = fs::read_dir(&samples) else {
        eprintln!("SKIPPED: the samples are not here");
        return;
    };
    let files = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let mut names: Vec<String> =
        files.filter_map(|file| Some(file.strip_suffix(".yaml")?.to_owned())).collect();
    names.sort();
    let cluster = Cluster::bare("docker-samples", 1, 0, |_| {});
    let api = Api::of(&cluster);
    let (mut deployed, mut wrong) = (0, Vec::new());
    for name in &names {
        let Some(sample) = Sample::of(&samples, name, &api) else { continue };
        let ran = sample.deploy();
        let refusal = REFUSED.iter().find(|(known, _)| known == name).map(|(_, says)| says);
        let problems = match refusal {
            // The CLI itself cannot read the file.
            _ if ran.code != 0
                && !ran.stdout.contains("Creating")
                && !ran.stderr.contains("daemon") =>
            {
                Vec::new()
            }
            Some(says) if ran.stderr.contains(says) => Vec::new(),
            None if ran.code == 0 => {
                deployed += 1;
                sample.check()
            }
            _ => vec![format!("exit {}: {}", ran.code, ran.stderr)],
        };
        let is_known = |problem: &String| {
            OTHERWISE.iter().any(|(known, part)| known == name && problem.contains(part))
        };
        let problems = problems.iter().filter(|problem| !is_known(problem));
        wrong.extend(problems.map(|problem| format!("{name}: {problem}")));
        sample.remove();
    }
    eprintln!("{deployed} stacks were deployed");
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    assert!(deployed >= DEPLOYED_MIN, "only {deployed} were deployed");
}

struct Sample<'a> {
    name: &'a str,
    api: &'a Api,
    folder: tempfile::TempDir,
    /// What Docker 28 sent for it.
    expected: Value,
}

impl<'a> Sample<'a> {
    /// None: it is no file for a Swarm.
    fn of(samples: &Path, name: &'a str, api: &'a Api) -> Option<Self> {
        let folder = tempfile::tempdir().unwrap();
        let text = fs::read_to_string(samples.join(format!("{name}.expected.json"))).unwrap();
        let text = text.replace("<DIR>/..", folder.path().parent()?.to_str().unwrap());
        let text = text.replace("<DIR>", folder.path().to_str().unwrap()).replace("<HOME>", HOME);
        let mut expected = text.parse::<Value>().unwrap()["docker_stack_deploy"].take();
        if expected["result"] != "deployed" {
            return None;
        }
        // A variable without a value sets nothing, and is not kept.
        for service in expected["services"].as_object_mut().unwrap().values_mut() {
            if let Some(Value::Array(env)) = service.pointer_mut("/TaskTemplate/ContainerSpec/Env")
            {
                env.retain(|variable| variable.as_str().unwrap().contains('='));
            }
        }
        copy(&samples.join(name), folder.path());
        fs::copy(samples.join(format!("{name}.yaml")), folder.path().join("compose.yaml")).unwrap();
        for (list, name) in external(&expected) {
            let body = json!({ "Name": name, "Data": "eA==" });
            let (status, said) =
                request(&api.socket(), "POST", &format!("/{list}/create"), Some(&body));
            assert_eq!(status, 201, "{said}");
        }
        Some(Self { name, api, folder, expected })
    }

    fn remove(&self) {
        let left = || LISTS.into_iter().flat_map(|list| self.own(list).into_keys());
        if left().next().is_some() {
            self.api.good(&["stack", "rm", self.name]);
        }
        assert_eq!(left().next(), None, "is left of {}", self.name);
        for (list, name) in external(&self.expected) {
            let (status, said) =
                request(&self.api.socket(), "DELETE", &format!("/{list}/{name}"), None);
            assert_eq!(status, 204, "{said}");
        }
    }

    fn deploy(&self) -> Ran {
        let line = ["stack", "deploy", "--resolve-image=never", "-c", "compose.yaml", self.name];
        let text = fs::read_to_string(self.folder.path().join(".env")).unwrap_or_default();
        let pairs = text.lines().filter(|line| !line.starts_with('#'));
        let pairs = pairs.filter_map(|line| line.split(" #").next()?.split_once('='));
        let mut command = self.api.command(&line);
        // The files read variables such as USER and TZ.
        command.env_clear().env("HOME", HOME).env("PATH", "/usr/bin:/bin");
        command.envs(pairs.map(|(key, value)| (key, value.trim_matches(['"', '\'']))));
        command.current_dir(self.folder.path()).output().unwrap().into()
    }

    /// The stack's objects of one kind, by name.
    fn own(&self, list: &str) -> BTreeMap<String, Value> {
        let label = format!("%22com.docker.stack.namespace={}%22", self.name);
        let all = self.api.get(&format!("/{list}?filters=%7B%22label%22:%5B{label}%5D%7D"));
        let named = |object: &Value| {
            let name = object.get("Spec").unwrap_or(object)["Name"].as_str().unwrap();
            (name.to_owned(), object.clone())
        };
        all.as_array().unwrap().iter().map(named).collect()
    }

    fn check(&self) -> Vec<String> {
        let mut wrong = Vec::new();
        let networks = self.api.get("/networks");
        let services = self.own("services");
        let (tasks, _) = until("replicated services have tasks", PATIENCE, || {
            let tasks = self.api.get("/tasks");
            let has_task = |it: &&Value| {
                tasks.as_array().unwrap().iter().any(|task| task["ServiceID"] == it["ID"])
            };
            let mut wanting = services
                .values()
                .filter(|it| it["Spec"]["Mode"]["Replicated"]["Replicas"].as_u64() > Some(0));
            match wanting.find(|it| !has_task(it)) {
                Some(service) => Err(service.to_string()),
                None => Ok(tasks),
            }
        });
        let mut compare = |path: &str, expected: &Value, own: &Value| {
            // A swarm answers with the ids of networks that were sent by name.
            let own = networks.as_array().unwrap().iter().fold(own.to_string(), |text, it| {
                text.replace(&it["Id"].to_string(), &it["Name"].to_string())
            });
            wrong.extend(missing(path, expected, &own.parse().unwrap()));
        };
        for list in LISTS {
            let own = self.own(list);
            let expected = self.expected[list].as_object().cloned().unwrap_or_default();
            assert!(own.keys().all(|it| expected.contains_key(it)), "{}: {own:?}", self.name);
            for (name, expected) in &expected {
                let own = own.get(name).unwrap_or(&Value::Null);
                compare(name, expected, own.get("Spec").unwrap_or(own));
                // A service comes back as it was sent; its tasks show what the cluster has made of that.
                let mut tasks = tasks.as_array().unwrap().iter();
                if let Some(task) = tasks.find(|task| task["ServiceID"] == own["ID"]) {
                    compare(
                        &format!("task of {name}"),
                        &as_kept(expected["TaskTemplate"].clone()),
                        &task["Spec"],
                    );
                }
            }
        }
        let before = self.state();
        let again = self.deploy();
        if again.code != 0 || self.state() != before {
            wrong.push(format!("a second deploy changes it: {again:?}"));
        }
        wrong
    }

    /// All but the versions of services, which a swarm raises too.
    fn state(&self) -> Value {
        let services = self.own("services").into_values();
        let services = services.map(|it| json!([it["ID"], it["Spec"], it["UpdateStatus"]]));
        let others = ["networks", "secrets", "configs"].map(|list| self.own(list));
        json!([services.collect::<Value>(), others])
    }
}

/// What the stack uses and does not create, as list and name.
fn external(expected: &Value) -> BTreeSet<(&'static str, &str)> {
    fn items(list: &Value) -> impl Iterator<Item = &Value> {
        list.as_array().into_iter().flatten()
    }
    let mut used: Vec<_> =
        items(&expected["external_networks"]).map(|it| ("networks", it)).collect();
    for service in expected["services"].as_object().unwrap().values() {
        let container = &service["TaskTemplate"]["ContainerSpec"];
        used.extend(items(&container["Secrets"]).map(|it| ("secrets", &it["SecretName"])));
        used.extend(items(&container["Configs"]).map(|it| ("configs", &it["ConfigName"])));
    }
    let used = used.into_iter().map(|(list, name)| (list, name.as_str().unwrap()));
    used.filter(|(list, name)| expected[list].get(name).is_none()).collect()
}

/// A task template in the cluster's spelling, without what no task keeps.
fn as_kept(mut template: Value) -> Value {
    let remove = |object: &mut Value, key: &str| drop(object.as_object_mut().unwrap().remove(key));
    // Workers keep the logs, whatever the driver.
    remove(&mut template, "LogDriver");
    if template["RestartPolicy"]["Condition"] == "any" {
        remove(&mut template["RestartPolicy"], "Condition");
    }
    // The first belong to the volume; no bind mount has a propagation.
    let mounts = template.pointer_mut("/ContainerSpec/Mounts").and_then(Value::as_array_mut);
    for mount in mounts.into_iter().flatten() {
        remove(mount, "VolumeOptions");
        remove(mount, "BindOptions");
    }
    for (list, folder, as_shown) in [("Configs", "/", "/"), ("Secrets", "/run/secrets/", "")] {
        let files = template["ContainerSpec"].get_mut(list).and_then(Value::as_array_mut);
        for name in files.into_iter().flatten().map(|file| &mut file["File"]["Name"]) {
            let path = name.as_str().unwrap();
            let below = path.strip_prefix(folder).unwrap_or(path);
            *name = format!("{as_shown}{below}").into();
        }
    }
    if let Some(placement) = template.get_mut("Placement") {
        let text = placement.to_string().replace(" == ", "==").replace(" != ", "!=");
        *placement = text.replace("\"node.id\"", "\"node.hostname\"").parse().unwrap();
    }
    template
}

/// What is expected and not there. Lists may have any order: CLIs differ in it.
fn missing(path: &str, expected: &Value, own: &Value) -> Vec<String> {
    match (expected, own) {
        (Value::Object(fields), _) => {
            let known = fields
                .iter()
                .filter(|(key, _)| !["SecretID", "ConfigID", "bytes"].contains(&key.as_str()));
            known.flat_map(|(key, it)| missing(&format!("{path}.{key}"), it, &own[key])).collect()
        }
        (Value::Array(items), Value::Array(all)) if items.len() == all.len() => {
            let is_there = |item| all.iter().any(|own| missing(path, item, own).is_empty());
            let lacking = items.iter().filter(|item| !is_there(item));
            lacking.map(|item| format!("{path}: {item} is not in {own}")).collect()
        }
        (Value::Number(a), Value::Number(b)) if a.as_f64() == b.as_f64() => Vec::new(),
        (Value::Array(items), Value::Null) if items.is_empty() => Vec::new(),
        _ if expected == own => Vec::new(),
        _ => vec![format!("{path}: {own} instead of {expected}")],
    }
}

fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).into_iter().flatten().flatten() {
        let to = to.join(entry.file_name());
        match entry.path().is_dir() {
            true => copy(&entry.path(), &to),
            false => fs::copy(entry.path(), to).map(drop).unwrap(),
        }
    }
}
