//! Detects drift between a Compose project's containers and its files. The files may have been edited since the
//! containers were created, or interpolated with other variables. Containers and files are both converted to the specs
//! that the cluster would run, and these specs are compared.
//!
//! A *member* is one container of the project.

use std::collections::{BTreeMap, BTreeSet};

use cluster_compose::YamlNode;
use cluster_compose::stack::{Stack, StackService};
use cluster_pb::types::v1 as pb;
use serde_json::Value;

use crate::draft::Diagnostic;
use crate::external_deps::DOCKER_SOCKETS;
use crate::fields::{json_array, json_keys, json_str, json_strings};
use crate::tree::{find_node, map_entries};
use crate::{Application, ApplicationMember, DockerSnapshot, FindingTopic, Severity};

/// A Compose tree, and the stack that it is converted to.
#[derive(Clone, Copy)]
pub struct ParsedStack<'a> {
    pub root: &'a YamlNode,
    pub stack: &'a Stack,
}

/// Compose keys whose settings `docker update` can change on a running container. A service spec has no field for them,
/// so they are compared in the Compose trees instead.
const DOCKER_UPDATE_KEYS: [&str; 5] =
    ["cpu_period", "cpu_quota", "cpu_shares", "cpuset", "memswap_limit"];

/// Reports how the containers differ from the files. Also renames the application's volumes and images to the names in
/// the files.
pub fn report_drift(
    application: &mut Application,
    docker: &DockerSnapshot,
    running: ParsedStack<'_>,
    files: ParsedStack<'_>,
) -> Vec<Diagnostic> {
    let mut diagnostics = Vec::new();
    let members = application.members.clone();
    for replicas in members.chunk_by(|a, b| a.key == b.key) {
        let member = replicas.iter().find(|replica| !replica.is_stopped()).unwrap_or(&replicas[0]);
        let path = ["services", member.key.as_str()];
        if find_node(files.root, &path).is_none() {
            let text =
                format!("container {} is in no file any more, and would not run here", member.name);
            diagnostics.push(if member.is_stopped() {
                Diagnostic::new(Severity::Note, &path, text)
            } else {
                Diagnostic::blocking(&path, text + "; add it again, or stop it")
            });
        }
        let Some((actual, desired)) = running.service(&member.key).zip(files.service(&member.key))
        else {
            continue;
        };
        let image = docker.container_image(&member.json);
        let mut drifted_keys =
            differing_keys(&EffectiveSpec::new(actual, image), &EffectiveSpec::new(desired, image));
        let has_key = |parsed: ParsedStack<'_>, key: &str| {
            find_node(parsed.root, &["services", &member.key, key]).is_some()
        };
        drifted_keys.extend(
            DOCKER_UPDATE_KEYS
                .into_iter()
                .filter(|key| has_key(running, key) && !has_key(files, key))
                .map(str::to_owned),
        );
        diagnostics.extend(compare_image(
            application,
            member,
            desired,
            has_key(files, "image"),
            &mut drifted_keys,
        ));
        diagnostics.extend(compare_mounts(
            application,
            member,
            desired,
            files.root,
            &mut drifted_keys,
        ));
        if !drifted_keys.is_empty() {
            let text = format!(
                "container {} differs from the file in {}; the file counts",
                member.name,
                drifted_keys.join(", ")
            );
            diagnostics.push(
                Diagnostic::new(Severity::Difference, &path, text).with_topic(FindingTopic::Drift),
            );
        }
        diagnostics.extend(
            replicas.iter().filter_map(|replica| check_name_references(replica, desired, docker)),
        );
    }
    for desired in files
        .stack
        .services
        .iter()
        .filter(|service| members.iter().all(|member| member.key != service.key))
    {
        let text = "has no container on Docker, and would start here";
        diagnostics.push(Diagnostic::new(Severity::Difference, &["services", &desired.key], text));
    }
    diagnostics
}

impl<'a> ParsedStack<'a> {
    fn service(self, key: &str) -> Option<&'a StackService> {
        self.stack.services.iter().find(|service| service.key == key)
    }
}

/// A service spec with the image's defaults filled in, because a file may repeat these defaults explicitly.
struct EffectiveSpec {
    spec: pb::ServiceSpec,
    task: pb::TaskSpec,
    container: pb::ContainerSpec,
    options: pb::ContainerOptions,
    variables: BTreeMap<String, String>,
}

impl EffectiveSpec {
    fn new(service: &StackService, image: &Value) -> Self {
        let image = &image["Config"];
        let task = service.spec.task.clone().unwrap_or_default();
        let mut container = task.container.clone().unwrap_or_default();
        if container.entrypoint.is_empty() {
            container.entrypoint = json_strings(&image["Entrypoint"]);
            if container.args.is_empty() {
                container.args = json_strings(&image["Cmd"]);
            }
        }
        container.user.get_or_insert_with(|| json_str(&image["User"]).to_owned());
        container.workdir.get_or_insert_with(|| json_str(&image["WorkingDir"]).to_owned());
        for key in json_keys(&image["Labels"]) {
            container
                .labels
                .entry(key.to_owned())
                .or_insert_with(|| json_str(&image["Labels"][key]).to_owned());
        }
        let pairs = json_strings(&image["Env"]).into_iter().chain(container.env.clone());
        let variables = pairs
            .filter_map(|pair| pair.split_once('=').map(|(a, b)| (a.to_owned(), b.to_owned())))
            .collect();
        let options = *container.options.clone().unwrap_or_default();
        Self { spec: service.spec.clone(), task, container, options, variables }
    }
}

/// Returns the Compose keys whose values differ. The values are never reported, because they may be passwords.
fn differing_keys(actual: &EffectiveSpec, desired: &EffectiveSpec) -> Vec<String> {
    fn debug_set<T: std::fmt::Debug>(items: impl IntoIterator<Item = T>) -> BTreeSet<String> {
        items.into_iter().map(|item| format!("{item:?}")).collect()
    }
    type Extractor = fn(&EffectiveSpec) -> BTreeSet<String>;
    let extractors: [(&str, Extractor); 21] = [
        ("command", |effective| {
            debug_set(
                effective.container.entrypoint.iter().chain(&effective.container.args).enumerate(),
            )
        }),
        ("user", |effective| debug_set(&effective.container.user)),
        ("working_dir", |effective| debug_set(&effective.container.workdir)),
        ("hostname", |effective| debug_set(&effective.container.hostname)),
        ("labels", |effective| debug_set(&effective.container.labels)),
        ("read_only", |effective| debug_set([effective.container.read_only])),
        ("ports", |effective| {
            debug_set(
                effective
                    .spec
                    .ports
                    .iter()
                    .map(|port| (port.published, port.target, port.protocol)),
            )
        }),
        ("scale", |effective| debug_set([effective.spec.replicas])),
        ("cpus", |effective| debug_set([effective.task.limits.unwrap_or_default().cpu_nanos])),
        ("mem_limit", |effective| {
            debug_set([effective.task.limits.unwrap_or_default().memory_bytes])
        }),
        ("restart", |effective| {
            let is_always = |policy: &pb::RestartPolicy| {
                policy.condition() == pb::restart_policy::Condition::Any
            };
            debug_set(effective.task.restart.filter(is_always).map(drop))
        }),
        ("networks", |effective| {
            debug_set(effective.options.networks.iter().map(|attachment| &attachment.network))
        }),
        ("privileged", |effective| debug_set([effective.options.privileged])),
        ("init", |effective| debug_set([effective.options.init])),
        ("cap_add", |effective| debug_set(&effective.options.cap_add)),
        ("cap_drop", |effective| debug_set(&effective.options.cap_drop)),
        ("devices", |effective| {
            debug_set(effective.options.devices.iter().map(|device| device.split(':').next()))
        }),
        ("dns", |effective| debug_set(&effective.options.dns)),
        ("extra_hosts", |effective| debug_set(&effective.options.hosts)),
        ("sysctls", |effective| debug_set(&effective.options.sysctls)),
        ("ulimits", |effective| debug_set(&effective.options.ulimits)),
    ];
    let differing =
        extractors.into_iter().filter(|(_, extract)| extract(actual) != extract(desired));
    let mut keys: Vec<String> = differing.map(|(key, _)| key.to_owned()).collect();
    let liveness_check = |effective: &EffectiveSpec| effective.task.health.clone()?.liveness?.check;
    // A spec without its own health check inherits the image's check.
    if liveness_check(actual).is_some()
        && liveness_check(actual) != liveness_check(desired)
        && desired.options.image_check.is_none()
    {
        keys.push("healthcheck".to_owned());
    }
    let names: BTreeSet<&String> =
        actual.variables.keys().chain(desired.variables.keys()).collect();
    let names = names
        .into_iter()
        .filter(|name| actual.variables.get(*name) != desired.variables.get(*name));
    let names: Vec<&str> = names.map(String::as_str).collect();
    if !names.is_empty() {
        keys.push(format!("environment ({})", names.join(", ")));
    }
    keys
}

fn compare_image(
    application: &mut Application,
    member: &ApplicationMember,
    desired: &StackService,
    file_has_image: bool,
    drifted_keys: &mut Vec<String>,
) -> Option<Diagnostic> {
    let name = json_str(&member.json["Config"]["Image"]);
    let file_image = &desired.spec.task.as_ref()?.container.as_ref()?.image;
    if !file_has_image {
        let text = format!(
            "Docker built it as {name}; write `image: {name}` beside `build`, and it is loaded from there"
        );
        return Some(Diagnostic::new(Severity::Note, &["services", &member.key, "build"], text));
    }
    if file_image != name {
        drifted_keys.push("image".to_owned());
        return None;
    }
    let image =
        application.images.iter_mut().find(|known| known.name.split('@').next() == Some(name))?;
    let pinned = std::mem::replace(&mut image.name, name.to_owned());
    let is_latest = name.ends_with(":latest") || !name.rsplit('/').next()?.contains(':');
    (is_latest && pinned != name).then(|| {
        let text = format!("its registry may have a later one by now; the container runs {pinned}");
        Diagnostic::new(Severity::Difference, &["services", &member.key, "image"], text)
    })
}

fn compare_mounts(
    application: &mut Application,
    member: &ApplicationMember,
    desired: &StackService,
    root: &YamlNode,
    drifted_keys: &mut Vec<String>,
) -> Vec<Diagnostic> {
    let container = desired.spec.task.clone().and_then(|task| task.container).unwrap_or_default();
    let secret_mounts = container.options.unwrap_or_default().files;
    let actual_mounts = json_array(&member.json["Mounts"]);
    let (mut diagnostics, mut drifted_targets) = (Vec::new(), Vec::new());
    for mount in actual_mounts.iter().filter(|mount| mount["Type"] != "tmpfs") {
        let target = json_str(&mount["Destination"]);
        let file_mount = container.mounts.iter().find(|entry| entry.target == target);
        let volume =
            application.volumes.iter_mut().find(|known| mount["Name"] == known.docker_name);
        match (volume, file_mount) {
            (Some(volume), Some(entry)) if entry.kind() == pb::mount::Kind::Volume => {
                entry.source.clone_into(&mut volume.name)
            }
            (Some(_), _) => {
                let text = format!(
                    "has a volume at {target} that the file does not name; `--go` mounts it, too"
                );
                diagnostics.push(Diagnostic::new(
                    Severity::Note,
                    &["services", &member.key, "volumes"],
                    text,
                ));
            }
            (None, Some(entry))
                if entry.kind() == pb::mount::Kind::Bind
                    && mount["Source"] != entry.source.trim_end_matches('/')
                    && entry.source != "/" =>
            {
                drifted_targets.push(target);
            }
            (None, Some(_)) => {}
            (None, None) => {
                let is_declared =
                    find_node(root, &["services", &member.key, "volumes", target]).is_some();
                if !is_declared
                    && !DOCKER_SOCKETS.contains(&json_str(&mount["Source"]))
                    && secret_mounts.iter().all(|entry| entry.target != target)
                {
                    drifted_targets.push(target);
                }
            }
        }
    }
    let declared = find_node(root, &["services", &member.key, "volumes"])
        .and_then(YamlNode::list)
        .unwrap_or_default();
    let declared = declared
        .iter()
        .filter_map(YamlNode::map)
        .filter(|entry| entry.text("type") != Some("tmpfs"));
    let declared = declared.filter_map(|entry| entry.text("target"));
    drifted_targets.extend(declared.filter(|target| {
        actual_mounts.iter().all(|entry| entry["Destination"] != target.trim_end_matches('/'))
    }));
    if !drifted_targets.is_empty() {
        drifted_keys.push(format!("volumes ({})", drifted_targets.join(", ")));
    }
    diagnostics
}

/// Reports a container that refers to `member` by its Compose-generated name, such as `blog-db-1`, which does not
/// resolve in the cluster.
fn check_name_references(
    member: &ApplicationMember,
    desired: &StackService,
    docker: &DockerSnapshot,
) -> Option<Diagnostic> {
    let networks = &desired.spec.task.as_ref()?.container.as_ref()?.options.as_ref()?.networks;
    let mentions_member = |other: &&Value| {
        let mut words = ["Env", "Cmd", "Entrypoint"]
            .into_iter()
            .flat_map(|field| json_array(&other["Config"][field]));
        words.any(|word| json_str(word).contains(&member.name))
    };
    let referrer = docker.containers.iter().find(mentions_member)?;
    networks.iter().all(|network| !network.aliases.contains(&member.name)).then(|| {
        let (referrer, name) = (json_str(&referrer["Name"]).trim_start_matches('/'), &member.name);
        let text = format!(
            "{referrer} names {name}, which leads nowhere here; add it to the `aliases` of its network"
        );
        Diagnostic::new(Severity::ActionRequired, &["services", &member.key], text)
    })
}

/// Returns the profiles that must be active for the files to include all services that have containers.
pub fn required_profiles(application: &Application, root: &YamlNode) -> Vec<String> {
    let keys = application.service_keys();
    let services =
        map_entries(find_node(root, &["services"])).filter(|(key, _)| keys.contains(key));
    let mut profiles: Vec<String> = Vec::new();
    for (_, service) in services {
        let service_profiles =
            find_node(service, &["profiles"]).and_then(YamlNode::list).unwrap_or_default();
        let service_profiles: Vec<&str> =
            service_profiles.iter().filter_map(YamlNode::text).collect();
        if !profiles.iter().any(|known| service_profiles.contains(&known.as_str())) {
            profiles.extend(service_profiles.first().map(|first| (*first).to_owned()));
        }
    }
    profiles
}
