//! Where a project's containers differ from its own files, which may have been edited since, or read with other
//! variables. Both sides are compared as the cluster would run them.

use std::collections::{BTreeMap, BTreeSet};

use cluster_compose::Node;
use cluster_compose::stack::{Stack, StackService};
use cluster_pb::types::v1 as pb;
use serde_json::Value;

use crate::draft::Remark;
use crate::fields::{items, keys, text, texts};
use crate::neighbours::SOCKETS;
use crate::tree::{entries, find};
use crate::{Application, Member, Snapshot, Topic, Weight};

/// A tree, and what it asks of a cluster.
#[derive(Clone, Copy)]
pub struct Side<'a> {
    pub root: &'a Node,
    pub stack: &'a Stack,
}

/// Keys that no spec holds, and that `docker update` can set.
const OF_UPDATES: [&str; 5] = ["cpu_period", "cpu_quota", "cpu_shares", "cpuset", "memswap_limit"];

/// Also gives the application's volumes and images the names that they have in the files.
pub fn remarks(
    application: &mut Application,
    docker: &Snapshot,
    running: Side<'_>,
    files: Side<'_>,
) -> Vec<Remark> {
    let mut remarks = Vec::new();
    let members = application.members.clone();
    for replicas in members.chunk_by(|a, b| a.key == b.key) {
        let member = replicas.iter().find(|it| !it.is_stopped()).unwrap_or(&replicas[0]);
        let path = ["services", member.key.as_str()];
        if find(files.root, &path).is_none() {
            let text =
                format!("container {} is in no file any more, and would not run here", member.name);
            remarks.push(match member.is_stopped() {
                true => Remark::new(Weight::Note, &path, text),
                false => Remark::blocking(&path, text + "; add it again, or stop it"),
            });
        }
        let Some((is, wanted)) = running.service(&member.key).zip(files.service(&member.key))
        else {
            continue;
        };
        let image = docker.image_of(&member.json);
        let mut keys = differences(&Effective::of(is, image), &Effective::of(wanted, image));
        let has =
            |side: Side<'_>, key: &str| find(side.root, &["services", &member.key, key]).is_some();
        keys.extend(
            OF_UPDATES
                .into_iter()
                .filter(|key| has(running, key) && !has(files, key))
                .map(str::to_owned),
        );
        remarks.extend(image_of(application, member, wanted, has(files, "image"), &mut keys));
        remarks.extend(mounts(application, member, wanted, files.root, &mut keys));
        if !keys.is_empty() {
            let text = format!(
                "container {} differs from the file in {}; the file counts",
                member.name,
                keys.join(", ")
            );
            remarks.push(Remark::new(Weight::Difference, &path, text).about(Topic::Drift));
        }
        remarks.extend(replicas.iter().filter_map(|it| name_in_use(it, wanted, docker)));
    }
    for wanted in
        files.stack.services.iter().filter(|it| members.iter().all(|member| member.key != it.key))
    {
        let text = "has no container on Docker, and would start here";
        remarks.push(Remark::new(Weight::Difference, &["services", &wanted.key], text));
    }
    remarks
}

impl<'a> Side<'a> {
    fn service(self, key: &str) -> Option<&'a StackService> {
        self.stack.services.iter().find(|it| it.key == key)
    }
}

/// A service with its image's settings filled in, since a file may repeat those.
struct Effective {
    spec: pb::ServiceSpec,
    task: pb::TaskSpec,
    container: pb::ContainerSpec,
    options: pb::ContainerOptions,
    variables: BTreeMap<String, String>,
}

impl Effective {
    fn of(service: &StackService, image: &Value) -> Self {
        let image = &image["Config"];
        let task = service.spec.task.clone().unwrap_or_default();
        let mut container = task.container.clone().unwrap_or_default();
        if container.entrypoint.is_empty() {
            container.entrypoint = texts(&image["Entrypoint"]);
            if container.args.is_empty() {
                container.args = texts(&image["Cmd"]);
            }
        }
        container.user.get_or_insert_with(|| text(&image["User"]).to_owned());
        container.workdir.get_or_insert_with(|| text(&image["WorkingDir"]).to_owned());
        for key in keys(&image["Labels"]) {
            container
                .labels
                .entry(key.to_owned())
                .or_insert_with(|| text(&image["Labels"][key]).to_owned());
        }
        let pairs = texts(&image["Env"]).into_iter().chain(container.env.clone());
        let variables = pairs
            .filter_map(|it| it.split_once('=').map(|(a, b)| (a.to_owned(), b.to_owned())))
            .collect();
        let options = *container.options.clone().unwrap_or_default();
        Self { spec: service.spec.clone(), task, container, options, variables }
    }
}

/// By the keys of a file. Values are never named: they may be passwords.
fn differences(is: &Effective, wanted: &Effective) -> Vec<String> {
    fn set<T: std::fmt::Debug>(items: impl IntoIterator<Item = T>) -> BTreeSet<String> {
        items.into_iter().map(|item| format!("{item:?}")).collect()
    }
    type Part = fn(&Effective) -> BTreeSet<String>;
    let parts: [(&str, Part); 21] = [
        ("command", |it| set(it.container.entrypoint.iter().chain(&it.container.args).enumerate())),
        ("user", |it| set(&it.container.user)),
        ("working_dir", |it| set(&it.container.workdir)),
        ("hostname", |it| set(&it.container.hostname)),
        ("labels", |it| set(&it.container.labels)),
        ("read_only", |it| set([it.container.read_only])),
        ("ports", |it| {
            set(it.spec.ports.iter().map(|port| (port.published, port.target, port.protocol)))
        }),
        ("scale", |it| set([it.spec.replicas])),
        ("cpus", |it| set([it.task.limits.unwrap_or_default().cpu_nanos])),
        ("mem_limit", |it| set([it.task.limits.unwrap_or_default().memory_bytes])),
        ("restart", |it| {
            let is_always =
                |it: &pb::RestartPolicy| it.condition() == pb::restart_policy::Condition::Any;
            set(it.task.restart.filter(is_always).map(drop))
        }),
        ("networks", |it| set(it.options.networks.iter().map(|it| &it.network))),
        ("privileged", |it| set([it.options.privileged])),
        ("init", |it| set([it.options.init])),
        ("cap_add", |it| set(&it.options.cap_add)),
        ("cap_drop", |it| set(&it.options.cap_drop)),
        ("devices", |it| set(it.options.devices.iter().map(|it| it.split(':').next()))),
        ("dns", |it| set(&it.options.dns)),
        ("extra_hosts", |it| set(&it.options.hosts)),
        ("sysctls", |it| set(&it.options.sysctls)),
        ("ulimits", |it| set(&it.options.ulimits)),
    ];
    let differing = parts.into_iter().filter(|(_, part)| part(is) != part(wanted));
    let mut keys: Vec<String> = differing.map(|(key, _)| key.to_owned()).collect();
    let check = |it: &Effective| it.task.health.clone()?.liveness?.check;
    // Without one of its own, either has the image's.
    if check(is).is_some() && check(is) != check(wanted) && wanted.options.image_check.is_none() {
        keys.push("healthcheck".to_owned());
    }
    let names: BTreeSet<&String> = is.variables.keys().chain(wanted.variables.keys()).collect();
    let names =
        names.into_iter().filter(|name| is.variables.get(*name) != wanted.variables.get(*name));
    let names: Vec<&str> = names.map(String::as_str).collect();
    if !names.is_empty() {
        keys.push(format!("environment ({})", names.join(", ")));
    }
    keys
}

fn image_of(
    application: &mut Application,
    member: &Member,
    wanted: &StackService,
    is_named: bool,
    keys: &mut Vec<String>,
) -> Option<Remark> {
    let name = text(&member.json["Config"]["Image"]);
    let in_file = &wanted.spec.task.as_ref()?.container.as_ref()?.image;
    if !is_named {
        let text = format!(
            "Docker built it as {name}; write `image: {name}` beside `build`, and it is loaded from there"
        );
        return Some(Remark::new(Weight::Note, &["services", &member.key, "build"], text));
    }
    if in_file != name {
        keys.push("image".to_owned());
        return None;
    }
    let image = application.images.iter_mut().find(|it| it.name.split('@').next() == Some(name))?;
    let exact = std::mem::replace(&mut image.name, name.to_owned());
    let is_latest = name.ends_with(":latest") || !name.rsplit('/').next()?.contains(':');
    (is_latest && exact != name).then(|| {
        let text = format!("its registry may have a later one by now; the container runs {exact}");
        Remark::new(Weight::Difference, &["services", &member.key, "image"], text)
    })
}

fn mounts(
    application: &mut Application,
    member: &Member,
    wanted: &StackService,
    root: &Node,
    keys: &mut Vec<String>,
) -> Vec<Remark> {
    let container = wanted.spec.task.clone().and_then(|task| task.container).unwrap_or_default();
    let files = container.options.unwrap_or_default().files;
    let actual = items(&member.json["Mounts"]);
    let (mut remarks, mut targets) = (Vec::new(), Vec::new());
    for mount in actual.iter().filter(|mount| mount["Type"] != "tmpfs") {
        let target = text(&mount["Destination"]);
        let in_file = container.mounts.iter().find(|it| it.target == target);
        let volume = application.volumes.iter_mut().find(|it| mount["Name"] == it.docker_name);
        match (volume, in_file) {
            (Some(volume), Some(it)) if it.kind() == pb::mount::Kind::Volume => {
                it.source.clone_into(&mut volume.name)
            }
            (Some(_), _) => {
                let text = format!(
                    "has a volume at {target} that the file does not name; `--go` mounts it, too"
                );
                remarks.push(Remark::new(
                    Weight::Note,
                    &["services", &member.key, "volumes"],
                    text,
                ));
            }
            (None, Some(it))
                if it.kind() == pb::mount::Kind::Bind
                    && mount["Source"] != it.source.trim_end_matches('/')
                    && it.source != "/" =>
            {
                targets.push(target);
            }
            (None, Some(_)) => {}
            (None, None) => {
                let is_named = find(root, &["services", &member.key, "volumes", target]).is_some();
                if !is_named
                    && !SOCKETS.contains(&text(&mount["Source"]))
                    && files.iter().all(|it| it.target != target)
                {
                    targets.push(target);
                }
            }
        }
    }
    let named =
        find(root, &["services", &member.key, "volumes"]).and_then(Node::list).unwrap_or_default();
    let named = named.iter().filter_map(Node::map).filter(|it| it.text("type") != Some("tmpfs"));
    let named = named.filter_map(|it| it.text("target"));
    targets.extend(named.filter(|target| {
        actual.iter().all(|it| it["Destination"] != target.trim_end_matches('/'))
    }));
    if !targets.is_empty() {
        keys.push(format!("volumes ({})", targets.join(", ")));
    }
    remarks
}

/// Compose's own names of containers, such as `blog-db-1`, lead nowhere here.
fn name_in_use(member: &Member, wanted: &StackService, docker: &Snapshot) -> Option<Remark> {
    let networks = &wanted.spec.task.as_ref()?.container.as_ref()?.options.as_ref()?.networks;
    let names_it = |other: &&Value| {
        let mut words = ["Env", "Cmd", "Entrypoint"]
            .into_iter()
            .flat_map(|field| items(&other["Config"][field]));
        words.any(|word| text(word).contains(&member.name))
    };
    let user = docker.containers.iter().find(names_it)?;
    networks.iter().all(|network| !network.aliases.contains(&member.name)).then(|| {
        let (user, name) = (text(&user["Name"]).trim_start_matches('/'), &member.name);
        let text = format!(
            "{user} names {name}, which leads nowhere here; add it to the `aliases` of its network"
        );
        Remark::new(Weight::NeedsYou, &["services", &member.key], text)
    })
}

/// The profiles without which the files would leave out services that have containers.
pub fn profiles(application: &Application, root: &Node) -> Vec<String> {
    let keys = application.keys();
    let services = entries(find(root, &["services"])).filter(|(key, _)| keys.contains(key));
    let mut chosen: Vec<String> = Vec::new();
    for (_, service) in services {
        let own = find(service, &["profiles"]).and_then(Node::list).unwrap_or_default();
        let own: Vec<&str> = own.iter().filter_map(Node::text).collect();
        if !chosen.iter().any(|known| own.contains(&known.as_str())) {
            chosen.extend(own.first().map(|first| (*first).to_owned()));
        }
    }
    chosen
}
