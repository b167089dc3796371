//! Files of other projects, beside what Docker Compose makes of them. They are no part of this repository: the test
//! reads them where they are, and says so where they are not.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use cluster_pb::types::v1 as pb;
use cluster_pb::types::v1::probe::Check;
use serde_json::Value;

use crate::stack::{Stack, StackService, Surroundings, read};
use crate::{Node, Outside, Source, keep_services, load, read_env_file};

/// Files that are refused, with a part of what is said.
const REFUSED: &[(&str, &str)] = &[
    // Mistakes, which Docker refuses, too.
    ("conf-full-example", "compose.yaml:285: services.foo.volumes[0]: names `datavolume`"),
    ("conf-named-resources", "compose.yaml:7: services.web.volumes[0]: needs a target"),
    (
        "conf-typed-variables",
        "compose.yaml:18: services.web.deploy.update_config.max_failure_ratio",
    ),
    ("conf-unsupported", "compose.yaml:8: services.web.links[0]: there is no service `bar`"),
    ("pihole-swarm", "compose.yaml:67: services.pihole1.extra_hosts[4]"),
    // Volumes of Docker's plugins.
    ("elk-swarm", "compose.yaml:89: volumes.elasticsearch.driver"),
    ("elk-monitoring-swarm", "compose.yaml:213: volumes.gitlab_data.driver"),
    ("ghost-mysql-swarm", "compose.yaml:77: volumes.db.driver"),
    ("harbor-swarm", "compose.yaml:28: volumes.registry-data.driver"),
    ("vault-swarm", "compose.yaml:5: volumes.transit.driver"),
];
/// Parts that mean something else here, and why.
const OTHERWISE: &[(&str, &str, &str)] = &[(
    "pihole-cloudflared",
    "environment",
    "a name stands for an address that the cluster does not give",
)];

pub fn is_refused(name: &str) -> bool {
    REFUSED.iter().any(|(known, _)| *known == name)
}

pub fn folder() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../shared/compose/files")
}

/// What the file asks for, and the part of it that is printed.
fn stack(folder: &Path, name: &str) -> Result<(Stack, Node), String> {
    stack_of_text(folder, name, |text| text)
}

/// The same after a change of the file's text.
pub fn stack_of_text(
    folder: &Path,
    name: &str,
    change: impl Fn(String) -> String,
) -> Result<(Stack, Node), String> {
    let beside = folder.join(name);
    let text = |path: &Path| {
        let file = fs::File::open(path).map_err(|error| error.to_string())?;
        cluster_input::text::read(file, 1 << 24).map_err(|error| error.to_string())
    };
    let none = |_: &str| None;
    let env = text(&beside.join(".env")).unwrap_or_default();
    let env =
        read_env_file(&env, &none).map_err(|(line, problem)| format!(".env:{line}: {problem}"))?;
    let env: BTreeMap<String, Option<String>> = env.pairs.into_iter().collect();
    let variables = |name: &str| match name {
        "HOME" => Some("/nonexistent".to_owned()),
        name => env.get(name).cloned().flatten(),
    };
    let read_file = |path: &str| text(&beside.join(path));
    let source = Source {
        name: "compose.yaml".into(),
        text: change(text(&folder.join(format!("{name}.yaml")))?),
    };
    let outside = Outside { variables: &variables, read: &read_file };
    let loaded = load(&[source], &outside).map_err(|problem| problem.to_string())?;
    let profiles = variables("COMPOSE_PROFILES").unwrap_or_default();
    let profiles: Vec<String> = profiles.split(',').map(str::to_owned).collect();
    let around = Surroundings {
        name,
        variables: &variables,
        profiles: &profiles,
        ..super::surroundings(&beside)
    };
    let stack = read(&loaded.root, &around).map_err(|problem| problem.to_string())?;
    let mut root = loaded.root;
    keep_services(&mut root, |key| stack.has(key));
    Ok((stack, root))
}

/// Names in a section. Compose writes down the network that it gives to services without one.
fn sorted<'a>(keys: impl Iterator<Item = &'a str>) -> Vec<&'a str> {
    let names: BTreeSet<&str> = keys.filter(|key| *key != "default").collect();
    names.into_iter().collect()
}

/// Compose doubles dollars, so that its output can be read again.
fn text(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.replace("$$", "$"),
        other => other.to_string(),
    }
}

fn texts(value: &Value) -> Vec<String> {
    match value {
        Value::Array(items) => items.iter().map(text).collect(),
        Value::Null => Vec::new(),
        other => vec![text(other)],
    }
}

/// What a part means to both, if that differs.
fn compare(member: &StackService, wanted: &Value) -> Vec<(&'static str, String, String)> {
    let task = member.spec.task.clone().unwrap_or_default();
    let container = task.container.clone().unwrap_or_default();
    let options = container.options.clone().unwrap_or_default();
    let mut differences = Vec::new();
    let mut same = |part, ours: String, theirs: String| {
        if ours != theirs {
            differences.push((part, ours, theirs));
        }
    };
    if !wanted["image"].is_null() {
        same("image", container.image.clone(), text(&wanted["image"]));
    }
    same("command", format!("{:?}", container.args), format!("{:?}", texts(&wanted["command"])));
    same(
        "entrypoint",
        format!("{:?}", container.entrypoint),
        format!("{:?}", texts(&wanted["entrypoint"])),
    );
    same("user", container.user.clone().unwrap_or_default(), text(&wanted["user"]));
    same(
        "working_dir",
        container.workdir.clone().unwrap_or_default(),
        text(&wanted["working_dir"]),
    );
    same("hostname", container.hostname.clone().unwrap_or_default(), text(&wanted["hostname"]));
    let of_tasks = options.files.iter().filter(|using| !using.variable.is_empty());
    let of_tasks: Vec<&str> = of_tasks.map(|using| using.variable.as_str()).collect();
    let env: BTreeSet<String> = container.env.iter().cloned().collect();
    let theirs = wanted["environment"].as_object().into_iter().flatten();
    let theirs =
        theirs.filter(|(key, value)| !value.is_null() && !of_tasks.contains(&key.as_str()));
    let theirs: BTreeSet<String> =
        theirs.map(|(key, value)| format!("{key}={}", text(value))).collect();
    let only = |one: &BTreeSet<String>, other: &BTreeSet<String>| {
        format!("{:?}", one.difference(other).collect::<Vec<_>>())
    };
    same("environment", only(&env, &theirs), only(&theirs, &env));
    let port = |port: &pb::PortSpec| {
        let protocol = if port.protocol() == pb::port_spec::Protocol::Udp { "udp" } else { "tcp" };
        let published =
            if port.published == 0 { String::new() } else { port.published.to_string() };
        format!("{published}:{}/{protocol}", port.target)
    };
    let ours: BTreeSet<String> = member.spec.ports.iter().map(port).collect();
    let theirs = wanted["ports"].as_array().into_iter().flatten();
    let theirs = theirs.filter(|port| !text(&port["host_ip"]).starts_with("127."));
    let theirs = theirs.map(|port| {
        let (published, target) = (text(&port["published"]), text(&port["target"]));
        format!("{published}:{target}/{}", text(&port["protocol"]))
    });
    same("ports", format!("{ours:?}"), format!("{:?}", theirs.collect::<BTreeSet<_>>()));
    let mounted: Vec<&str> = container.mounts.iter().map(|mount| mount.target.as_str()).collect();
    let files: Vec<&str> = options.files.iter().map(|using| using.target.as_str()).collect();
    let missing = wanted["volumes"].as_array().into_iter().flatten().filter_map(|volume| {
        let target = text(&volume["target"]).trim_end_matches('/').to_owned();
        let is_there = mounted.contains(&target.as_str())
            || files.iter().any(|file| file.starts_with(&target))
            || options.docker_socket.as_ref().is_some_and(|socket| socket.target == target);
        (!is_there).then_some(target)
    });
    same("volumes", String::new(), missing.collect::<Vec<_>>().join(", "));
    let attached = options
        .networks
        .iter()
        .filter(|one| one.network != "host" && one.network != "none")
        .count();
    let theirs = wanted["networks"].as_object().map_or(0, serde_json::Map::len);
    same("networks", attached.to_string(), theirs.to_string());
    if let Some(test) = wanted["healthcheck"]["test"].as_array() {
        let health = task.health.clone().unwrap_or_default();
        let ours = match health.liveness.and_then(|probe| probe.check) {
            Some(Check::Exec(exec)) => exec.command,
            _ => Vec::new(),
        };
        let theirs: Vec<String> = test.iter().map(text).collect();
        let theirs = match theirs.split_first() {
            Some((first, rest)) if first == "CMD-SHELL" => {
                vec!["/bin/sh".to_owned(), "-c".to_owned(), rest.join(" ")]
            }
            Some((first, rest)) if first == "CMD" => rest.to_vec(),
            _ => Vec::new(),
        };
        same("healthcheck", format!("{ours:?}"), format!("{theirs:?}"));
    }
    let limits = &wanted["deploy"]["resources"]["limits"];
    let ours = task.limits.unwrap_or_default().memory_bytes;
    let theirs = text(&limits["memory"]);
    if !theirs.is_empty() {
        same("memory", ours.to_string(), theirs);
    }
    let replicas = text(&wanted["deploy"]["replicas"]);
    if !replicas.is_empty() && !member.is_job() {
        same("replicas", member.spec.replicas.to_string(), replicas);
    }
    differences
}

#[test]
fn files_of_others_mean_what_they_mean_to_compose() {
    let folder = folder();
    let Ok(entries) = fs::read_dir(&folder) else {
        eprintln!("SKIPPED: {} is not here", folder.display());
        return;
    };
    let names = entries.filter_map(|entry| {
        let name = entry.ok()?.file_name().into_string().ok()?;
        name.strip_suffix(".yaml").map(str::to_owned)
    });
    let names: BTreeSet<String> = names.collect();
    assert!(names.len() >= 87, "{names:?}");
    let mut wrong = Vec::new();
    for name in names {
        let stack = stack(&folder, &name);
        let refused = REFUSED.iter().find(|(known, _)| *known == name).map(|(_, said)| *said);
        let (stack, printed) = match (stack, refused) {
            (Ok(stack), None) => stack,
            (Err(said), Some(part)) if said.contains(part) => continue,
            (Ok(_), Some(_)) => {
                wrong.push(format!("{name}: is taken"));
                continue;
            }
            (Err(said), _) => {
                wrong.push(format!("{name}: {said}"));
                continue;
            }
        };
        let expected = fs::read_to_string(folder.join(format!("{name}.expected.json"))).unwrap();
        let expected: Value = serde_json::from_str(&expected).unwrap();
        let model = &expected["docker_compose_config"]["model"];
        let Some(services) = model["services"].as_object() else { continue };
        for kind in ["services", "networks", "volumes", "secrets", "configs"] {
            let ours = printed.map().and_then(|root| root.get(kind)?.map());
            let ours = sorted(ours.into_iter().flat_map(|map| map.iter()).map(|(key, _)| key));
            let theirs = model[kind].as_object().into_iter().flat_map(|map| map.keys());
            let theirs = sorted(theirs.map(String::as_str));
            if ours != theirs {
                wrong.push(format!("{name}: prints {kind} {ours:?}, not {theirs:?}"));
            }
        }
        for member in &stack.services {
            let Some(wanted) = services.get(&member.key) else {
                wrong.push(format!("{name}: {} is not wanted", member.key));
                continue;
            };
            // Scripts are not among the samples.
            let volumes = format!("services.{}.volumes[", member.key);
            let is_told = stack.missing.iter().any(|missing| missing.problem.starts_with(&volumes))
                || stack.notices.iter().any(|notice| notice.at.contains(&volumes));
            for (part, ours, theirs) in compare(member, wanted) {
                let is_known =
                    OTHERWISE.iter().any(|known| (known.0, known.1) == (name.as_str(), part))
                        || (part == "volumes" && is_told);
                if !is_known {
                    wrong.push(format!("{name}: {}.{part}: {ours}, not {theirs}", member.key));
                }
            }
        }
        for key in services.keys().filter(|key| !stack.has(key)) {
            wrong.push(format!("{name}: {key} is missing"));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}
