//! `volumes` of a service: each entry is read, classified, and then handled by the function of its kind.

mod local;

use std::collections::BTreeMap;

use cluster_model::spec::DOCKER_API_LABEL;
use cluster_pb::types::v1 as pb;
use cluster_pb::types::v1::mount::Kind;
use cluster_values::amount::bytes;
use cluster_values::mount::{DOCKER_SOCKETS, slug};

use self::local::LocalMount;
use super::beside::is_file;
use super::objects::Objects;
use super::part::{Part, unknown};
use super::{Notice, secrets};
use crate::Problem;

const KEYS: [&str; 9] =
    ["type", "source", "target", "read_only", "bind", "volume", "tmpfs", "image", "consistency"];
/// Types of Compose that a cluster does not have, each with an alternative.
const OTHER_TYPES: [(&str, &str); 3] = [
    ("image", "let a service with that image copy the files into a volume before"),
    ("cluster", "write `type: volume`: the cluster's own volumes follow their tasks"),
    ("npipe", "there are no workers on Windows"),
];
/// Paths that every machine has, and that are the same for a program's purposes.
const OF_MACHINES: [&str; 9] = [
    "/",
    "/dev",
    "/etc/localtime",
    "/etc/timezone",
    "/lib/modules",
    "/proc",
    "/run/docker.sock",
    "/sys",
    "/var/run/docker.sock",
];

/// One entry of `volumes`, as it is written.
struct Entry<'a> {
    /// The value of `type`.
    type_name: &'a str,
    mount: pb::Mount,
    /// `bind.create_host_path`
    creates_source: bool,
    /// `tmpfs.mode`
    tmpfs_mode: Option<u32>,
}

enum MountKind {
    Memory,
    Volume,
    DockerSocket,
    /// A file or folder of the node that runs the task.
    NodePath,
    /// A file or folder of this machine, named from the Compose file's folder or the user's home.
    LocalPath,
}

pub fn read(
    service: &str,
    part: &Part<'_>,
    container: &mut pb::ContainerSpec,
    objects: &mut Objects<'_>,
    notices: &mut Vec<Notice>,
) -> Result<(), Problem> {
    let items = part.items()?;
    for item in &items {
        let entry = entry(item, objects, notices)?;
        match classify(&entry, item)? {
            MountKind::Memory => add_memory(entry, container),
            MountKind::Volume => {
                container.mounts.push(volume(service, entry.mount, item, objects, notices)?)
            }
            MountKind::DockerSocket => {
                objects.socket_users.insert(service.to_owned());
                notices.push(item.notice(add_socket(service, entry.mount, container, objects)));
            }
            MountKind::NodePath => container.mounts.push(node_path(entry)),
            MountKind::LocalPath => {
                LocalMount { service, item, mount: entry.mount, container, objects, notices }
                    .add(&items)?;
            }
        }
    }
    Ok(())
}

fn entry<'a>(
    item: &Part<'a>,
    objects: &Objects<'_>,
    notices: &mut Vec<Notice>,
) -> Result<Entry<'a>, Problem> {
    let mut entry = Entry {
        type_name: "volume",
        mount: pb::Mount::default(),
        creates_source: true,
        tmpfs_mode: None,
    };
    let mount = &mut entry.mount;
    for (key, part) in item.entries()? {
        match key {
            "type" => entry.type_name = part.text()?,
            "source" => mount.source = objects.relative(part.text()?),
            "target" => part.text()?.trim_end_matches('/').clone_into(&mut mount.target),
            "read_only" => mount.read_only = part.switch()?,
            "bind" => {
                part.only(&["propagation", "create_host_path", "selinux", "recursive"])?;
                if let Some(creates) = part.get("create_host_path") {
                    entry.creates_source = creates.switch()?;
                }
                let propagation = part.get("propagation").map(|part| (part.text(), part));
                if let Some((Ok("rslave" | "slave" | "rshared" | "shared"), part)) = propagation {
                    notices.push(part.notice(
                        "not honoured: what a node mounts there later is not seen by containers that run",
                    ));
                }
            }
            // The first has no effect on Linux; the type of the second is refused.
            "consistency" | "image" => {}
            "volume" => {
                part.only(&["subpath", "nocopy", "labels"])?;
                if let Some(subpath) = part.get("subpath") {
                    mount.subpath = subpath.text()?.trim_matches('/').to_owned();
                }
                if let Some(no_copy) = part.get("nocopy") {
                    mount.no_copy = no_copy.switch()?;
                }
            }
            "tmpfs" => {
                part.only(&["size", "mode"])?;
                if let Some(size) = part.get("size") {
                    mount.size_bytes = size.parse(bytes)?;
                }
                entry.tmpfs_mode = part.get("mode").map(|mode| secrets::mode(&mode)).transpose()?;
            }
            _ => return Err(unknown(&part, &KEYS)),
        }
    }
    if !mount.target.starts_with('/') {
        return Err(item.refuse("needs a target that begins with /, the path in the container"));
    }
    Ok(entry)
}

fn classify(entry: &Entry<'_>, item: &Part<'_>) -> Result<MountKind, Problem> {
    let source = entry.mount.source.as_str();
    match entry.type_name {
        "tmpfs" => Ok(MountKind::Memory),
        "volume" => Ok(MountKind::Volume),
        "bind" if DOCKER_SOCKETS.contains(&source) => Ok(MountKind::DockerSocket),
        "bind" if source.starts_with('/') => Ok(MountKind::NodePath),
        "bind" => Ok(MountKind::LocalPath),
        other => Err(item.refuse(match OTHER_TYPES.iter().find(|(known, _)| *known == other) {
            Some((_, way_out)) => {
                format!("type `{other}` cannot be honoured on a cluster; {way_out}")
            }
            None => format!("type `{other}` is unknown; use bind, volume or tmpfs"),
        })),
    }
}

/// Returns what to say about it.
fn add_socket(
    service: &str,
    pb::Mount { target, read_only, .. }: pb::Mount,
    container: &mut pb::ContainerSpec,
    objects: &Objects<'_>,
) -> String {
    if objects.stays_without_socket(service) {
        return format!(
            "left out, because the service already runs without a Docker socket; to give it one, add \
             `{DOCKER_API_LABEL}: discover` to its `deploy.labels`, or run `clusterctl service update --docker-api \
             discover {}`",
            objects.service_name(service)
        );
    }
    let socket = &mut container.options.get_or_insert_default().docker_socket;
    if let Some(first) = socket {
        return format!("left out: a task has one Docker socket, and that is at {}", first.target);
    }
    *socket = Some(pb::DockerSocket { target, read_only });
    let more = if read_only { "view" } else { "view|manage" };
    format!(
        "leads to the cluster, and only lists what runs unless more is granted: `clusterctl service update \
         --docker-api {more} {}`",
        objects.service_name(service)
    )
}

/// A mount has no field for a mode, so memory with a mode becomes the option `tmpfs`.
fn add_memory(entry: Entry<'_>, container: &mut pb::ContainerSpec) {
    let Entry { mount, tmpfs_mode, .. } = entry;
    let Some(mode) = tmpfs_mode else {
        return container.mounts.push(pb::Mount { kind: Kind::Tmpfs.into(), ..mount });
    };
    let mut options = vec![format!("mode={mode:o}")];
    if mount.size_bytes > 0 {
        options.push(format!("size={}", mount.size_bytes));
    }
    let tmpfs = pb::TmpfsMount { target: mount.target, options };
    container.options.get_or_insert_default().tmpfs.push(tmpfs);
}

fn volume(
    service: &str,
    mount: pb::Mount,
    item: &Part<'_>,
    objects: &mut Objects<'_>,
    notices: &mut Vec<Notice>,
) -> Result<pb::Mount, Problem> {
    let (source, volume) = match mount.source.as_str() {
        "" => {
            // An anonymous volume: the two dots keep its name apart from all others.
            let name = objects.own_name(&format!("{service}..{}", slug(&mount.target)));
            (name, Some(objects.own_volume()))
        }
        key => objects.volume(key, item, notices)?,
    };
    Ok(pb::Mount { kind: Kind::Volume.into(), source, volume, ..mount })
}

fn node_path(entry: Entry<'_>) -> pb::Mount {
    let Entry { mount, creates_source, .. } = entry;
    let make_source = creates_source && !is_file(&mount.source) && !is_of_machines(&mount.source);
    pb::Mount { kind: Kind::Bind.into(), make_source, ..mount }
}

fn is_of_machines(source: &str) -> bool {
    OF_MACHINES.contains(&source)
}

/// Whether a container is a database server, judged by image and program; other containers use the same image as a
/// client. Docker keeps the contents of an image's own volumes when it restarts a container.
pub fn keeps_data(container: &pb::ContainerSpec) -> bool {
    const SERVERS: [&str; 4] = ["mariadbd", "mongod", "mysqld", "postgres"];
    const DATABASES: [&str; 14] = [
        "cassandra",
        "clickhouse-server",
        "couchdb",
        "elasticsearch",
        "influxdb",
        "mariadb",
        "mongo",
        "mysql",
        "neo4j",
        "percona",
        "pgvector",
        "postgis",
        "postgres",
        "timescaledb",
    ];
    let name = container.image.rsplit('/').next().unwrap_or_default();
    let program = container.entrypoint.iter().chain(&container.args).next();
    program.is_none_or(|first| first.starts_with('-') || SERVERS.contains(&first.as_str()))
        && DATABASES.contains(&name.split([':', '@']).next().unwrap_or_default())
}

/// Notices for folders of nodes that several services mount: they see the same files only on the same node.
pub fn of_several(services: &[(&str, Part<'_>)]) -> Vec<Notice> {
    let mut folders: BTreeMap<String, Vec<(&str, Part<'_>)>> = BTreeMap::new();
    for (key, service) in services {
        let mounts = service.get("volumes").and_then(|volumes| volumes.items().ok());
        for mount in mounts.unwrap_or_default() {
            let text = |key| mount.get(key)?.text().ok();
            let is_shared = |source: &&str| source.starts_with('/') && !is_of_machines(source);
            let source = text("source").filter(|_| text("type") == Some("bind")).filter(is_shared);
            let Some(source) = source.map(str::to_owned) else { continue };
            let users = folders.entry(source).or_default();
            if users.iter().all(|(other, _)| other != key) {
                users.push((key, mount));
            }
        }
    }
    let shared = folders.into_iter().filter(|(_, users)| users.len() > 1);
    let notice = |(folder, users): (String, Vec<(&str, Part<'_>)>)| {
        let names: Vec<&str> = users.iter().map(|(key, _)| *key).collect();
        users[0].1.notice(format!(
            "{folder} is a folder of each node: {} see the same files only on one node, where \
             `placement: {{constraints: [node.hostname == NAME]}}` under `deploy` keeps them",
            names.join(" and ")
        ))
    };
    shared.map(notice).collect()
}
