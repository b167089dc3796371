//! Parses a service's `volumes`. Each entry is parsed, classified, and passed to the handler for its kind.

mod local;

use std::collections::BTreeMap;

use cluster_model::spec::DOCKER_API_LABEL;
use cluster_pb::types::v1 as pb;
use cluster_pb::types::v1::mount::Kind;
use cluster_values::amount::bytes;
use cluster_values::mount::{DOCKER_SOCKETS, slug};

use self::local::LocalMount;
use super::field::{YamlField, unknown_key};
use super::local_files::looks_like_file;
use super::objects::StackObjects;
use super::{StackNotice, secrets};
use crate::ComposeError;

const MOUNT_KEYS: [&str; 9] =
    ["type", "source", "target", "read_only", "bind", "volume", "tmpfs", "image", "consistency"];
/// Compose mount types that the cluster does not support, each with an alternative.
const UNSUPPORTED_TYPES: [(&str, &str); 3] = [
    ("image", "let a service with that image copy the files into a volume before"),
    ("cluster", "write `type: volume`: the cluster's own volumes follow their tasks"),
    ("npipe", "there are no workers on Windows"),
];
/// System paths that exist on every host. An application that mounts them can therefore run on any node.
const SYSTEM_PATHS: [&str; 9] = [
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

/// One parsed entry of `volumes`.
struct MountEntry<'a> {
    /// The value of `type`.
    type_name: &'a str,
    mount: pb::Mount,
    /// The value of `bind.create_host_path`.
    creates_source: bool,
    /// The value of `tmpfs.mode`.
    tmpfs_mode: Option<u32>,
}

enum MountKind {
    Tmpfs,
    Volume,
    DockerSocket,
    /// A file or directory on the node that runs the task.
    NodePath,
    /// A file or directory on this host, relative to the Compose file or to the user's home directory.
    LocalPath,
}

pub fn read(
    service: &str,
    field: &YamlField<'_>,
    container: &mut pb::ContainerSpec,
    objects: &mut StackObjects<'_>,
    notices: &mut Vec<StackNotice>,
) -> Result<(), ComposeError> {
    let items = field.items()?;
    for item in &items {
        let entry = parse_entry(item, objects, notices)?;
        match classify(&entry, item)? {
            MountKind::Tmpfs => add_tmpfs(entry, container),
            MountKind::Volume => {
                container.mounts.push(volume_mount(service, entry.mount, item, objects, notices)?)
            }
            MountKind::DockerSocket => {
                objects.docker_socket_users.insert(service.to_owned());
                notices.push(item.notice(add_docker_socket(
                    service,
                    entry.mount,
                    container,
                    objects,
                )));
            }
            MountKind::NodePath => container.mounts.push(bind_mount(entry)),
            MountKind::LocalPath => {
                LocalMount { service, item, mount: entry.mount, container, objects, notices }
                    .add(&items)?;
            }
        }
    }
    Ok(())
}

fn parse_entry<'a>(
    item: &YamlField<'a>,
    objects: &StackObjects<'_>,
    notices: &mut Vec<StackNotice>,
) -> Result<MountEntry<'a>, ComposeError> {
    let mut entry = MountEntry {
        type_name: "volume",
        mount: pb::Mount::default(),
        creates_source: true,
        tmpfs_mode: None,
    };
    let mount = &mut entry.mount;
    for (key, field) in item.entries()? {
        match key {
            "type" => entry.type_name = field.text()?,
            "source" => mount.source = objects.relative_path(field.text()?),
            "target" => field.text()?.trim_end_matches('/').clone_into(&mut mount.target),
            "read_only" => mount.read_only = field.parse_bool()?,
            "bind" => {
                field.check_keys(&["propagation", "create_host_path", "selinux", "recursive"])?;
                if let Some(creates) = field.get("create_host_path") {
                    entry.creates_source = creates.parse_bool()?;
                }
                notices.extend(ignored_bind_option_notices(item, &field));
            }
            // `consistency` has no effect on Linux, and `classify` rejects mounts of type `image`.
            "consistency" | "image" => {}
            "volume" => {
                field.check_keys(&["subpath", "nocopy", "labels"])?;
                if let Some(subpath) = field.get("subpath") {
                    mount.subpath = subpath.text()?.trim_matches('/').to_owned();
                }
                if let Some(no_copy) = field.get("nocopy") {
                    mount.no_copy = no_copy.parse_bool()?;
                }
            }
            "tmpfs" => {
                field.check_keys(&["size", "mode"])?;
                if let Some(size) = field.get("size") {
                    mount.size_bytes = size.parse(bytes)?;
                }
                entry.tmpfs_mode =
                    field.get("mode").map(|mode| secrets::parse_mode(&mode)).transpose()?;
            }
            _ => return Err(unknown_key(&field, &MOUNT_KEYS)),
        }
    }
    if !mount.target.starts_with('/') {
        return Err(item.error("needs a target that begins with /, the path in the container"));
    }
    Ok(entry)
}

/// Returns a notice for each option below `bind` that changes the container's access in Docker, but not here.
fn ignored_bind_option_notices(item: &YamlField<'_>, bind: &YamlField<'_>) -> Vec<StackNotice> {
    // Other sources are uploaded or become volumes, so they have neither submounts nor labels of the node.
    let is_node_path = item
        .get("source")
        .is_some_and(|source| source.text().is_ok_and(|path| path.starts_with('/')));
    let notice = |(key, field): (&str, YamlField<'_>)| {
        let consequence = match (key, field.text().ok()?) {
            ("propagation", "rslave" | "slave" | "rshared" | "shared") => {
                "running containers do not see later mounts on the node"
            }
            (_, "") | ("recursive", "enabled") => return None,
            ("recursive", _) if is_node_path => {
                "the mount includes the file systems below its source"
            }
            ("selinux", _) if is_node_path => "the files keep their SELinux labels",
            _ => return None,
        };
        Some(field.notice(format!("not honoured: {consequence}")))
    };
    bind.entries().unwrap_or_default().into_iter().filter_map(notice).collect()
}

fn classify(entry: &MountEntry<'_>, item: &YamlField<'_>) -> Result<MountKind, ComposeError> {
    let source = entry.mount.source.as_str();
    match entry.type_name {
        "tmpfs" => Ok(MountKind::Tmpfs),
        "volume" => Ok(MountKind::Volume),
        "bind" if DOCKER_SOCKETS.contains(&source) => Ok(MountKind::DockerSocket),
        "bind" if source.starts_with('/') => Ok(MountKind::NodePath),
        "bind" => Ok(MountKind::LocalPath),
        other => Err(item.error(match UNSUPPORTED_TYPES.iter().find(|(name, _)| *name == other) {
            Some((_, alternative)) => {
                format!("type `{other}` cannot be honoured on a cluster; {alternative}")
            }
            None => format!("type `{other}` is unknown; use bind, volume or tmpfs"),
        })),
    }
}

/// Adds a Docker socket to the container if possible, and returns the notice for the user.
fn add_docker_socket(
    service: &str,
    pb::Mount { target, read_only, .. }: pb::Mount,
    container: &mut pb::ContainerSpec,
    objects: &StackObjects<'_>,
) -> String {
    if objects.omits_docker_socket(service) {
        return format!(
            "left out, because the service already runs without a Docker socket; to give it one, add \
             `{DOCKER_API_LABEL}: discover` to its `deploy.labels`, deploy once with CLUSTERCTL_COMPAT=0.3, or run \
             `clusterctl service update --docker-api discover {}`",
            objects.service_name(service)
        );
    }
    let socket = &mut container.options.get_or_insert_default().docker_socket;
    if let Some(existing) = socket {
        return format!(
            "left out: a task has one Docker socket, and that is at {}",
            existing.target
        );
    }
    *socket = Some(pb::DockerSocket { target, read_only });
    let scopes = if read_only { "view" } else { "view|manage" };
    format!(
        "leads to the cluster, and only lists what runs unless more is granted: `clusterctl service update \
         --docker-api {scopes} {}`",
        objects.service_name(service)
    )
}

/// Adds a tmpfs. A mount has no mode field, so a tmpfs with a mode becomes the container option `tmpfs` instead.
fn add_tmpfs(entry: MountEntry<'_>, container: &mut pb::ContainerSpec) {
    let MountEntry { mount, tmpfs_mode, .. } = entry;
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

fn volume_mount(
    service: &str,
    mount: pb::Mount,
    item: &YamlField<'_>,
    objects: &mut StackObjects<'_>,
    notices: &mut Vec<StackNotice>,
) -> Result<pb::Mount, ComposeError> {
    let (source, volume) = match mount.source.as_str() {
        "" => {
            // An anonymous volume is named `STACK_SERVICE..TARGET`. The two dots prevent a collision with other volume
            // names.
            let name = objects.scoped_name(&format!("{service}..{}", slug(&mount.target)));
            (name, Some(objects.default_volume_spec()))
        }
        key => objects.register_volume(key, item, notices)?,
    };
    Ok(pb::Mount { kind: Kind::Volume.into(), source, volume, ..mount })
}

fn bind_mount(entry: MountEntry<'_>) -> pb::Mount {
    let MountEntry { mount, creates_source, .. } = entry;
    let make_source =
        creates_source && !looks_like_file(&mount.source) && !is_system_path(&mount.source);
    pb::Mount { kind: Kind::Bind.into(), make_source, ..mount }
}

fn is_system_path(source: &str) -> bool {
    SYSTEM_PATHS.contains(&source)
}

/// Returns whether a container is a database server. The command is checked as well as the image, because database
/// clients use the same image.
///
/// The caller warns if such a container has no volume: Docker preserves the image's anonymous volumes when it restarts
/// a container, but in the cluster each new task starts with an empty database.
pub fn is_database_server(container: &pb::ContainerSpec) -> bool {
    const SERVER_BINARIES: [&str; 4] = ["mariadbd", "mongod", "mysqld", "postgres"];
    const DATABASE_IMAGES: [&str; 14] = [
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
    program.is_none_or(|first| first.starts_with('-') || SERVER_BINARIES.contains(&first.as_str()))
        && DATABASE_IMAGES.contains(&name.split([':', '@']).next().unwrap_or_default())
}

/// Returns notices for node directories that several services mount. The services see the same files only if they run
/// on the same node.
pub fn shared_bind_notices(services: &[(&str, YamlField<'_>)]) -> Vec<StackNotice> {
    let mut dirs: BTreeMap<String, Vec<(&str, YamlField<'_>)>> = BTreeMap::new();
    for (key, service) in services {
        let mounts = service.get("volumes").and_then(|volumes| volumes.items().ok());
        for mount in mounts.unwrap_or_default() {
            let text = |key| mount.get(key)?.text().ok();
            let is_shared = |source: &&str| source.starts_with('/') && !is_system_path(source);
            let source = text("source").filter(|_| text("type") == Some("bind")).filter(is_shared);
            let Some(source) = source.map(str::to_owned) else { continue };
            let users = dirs.entry(source).or_default();
            if users.iter().all(|(other, _)| other != key) {
                users.push((key, mount));
            }
        }
    }
    let shared = dirs.into_iter().filter(|(_, users)| users.len() > 1);
    let notice = |(dir, users): (String, Vec<(&str, YamlField<'_>)>)| {
        let names: Vec<&str> = users.iter().map(|(key, _)| *key).collect();
        users[0].1.notice(format!(
            "{dir} is a directory of each node: {} see the same files only on one node, where \
             `placement: {{constraints: [node.hostname == NAME]}}` under `deploy` keeps them",
            names.join(" and ")
        ))
    };
    shared.map(notice).collect()
}
