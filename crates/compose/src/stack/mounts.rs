//! `volumes` of a service.

use std::collections::BTreeMap;
use std::path::Path;

use cluster_model::files::FileKind;
use cluster_pb::types::v1 as pb;
use cluster_pb::types::v1::mount::Kind;

use super::beside::Beside;
use super::folders::{hidden_below, reads_alone, volume_of};
use super::objects::{Objects, slug};
use super::part::{Part, unknown};
use super::{Notice, secrets};
use crate::Problem;
use crate::values::amount::bytes;
use crate::values::secrets::kind_number;

const KEYS: [&str; 9] =
    ["type", "source", "target", "read_only", "bind", "volume", "tmpfs", "image", "consistency"];
/// Types that Compose knows and a cluster has not, with the way out.
const OTHER_TYPES: [(&str, &str); 3] = [
    ("image", "let a service with that image copy the files into a volume before"),
    ("cluster", "write `type: volume`: the cluster's own volumes follow their tasks"),
    ("npipe", "there are no workers on Windows"),
];
/// The same on each machine, as far as programs care.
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
/// What a user has there is to get into other machines, and into no cluster.
const OWN_KEYS: [&str; 7] =
    ["~/.aws", "~/.azure", "~/.config", "~/.docker", "~/.gnupg", "~/.kube", "~/.ssh"];
const DOCKER_SOCKETS: [&str; 2] = ["/var/run/docker.sock", "/run/docker.sock"];

pub fn read(
    service: &str,
    part: &Part<'_>,
    container: &mut pb::ContainerSpec,
    objects: &mut Objects<'_>,
    notices: &mut Vec<Notice>,
) -> Result<(), Problem> {
    let items = part.items()?;
    for item in &items {
        let mut mount = pb::Mount::default();
        let mut kind = "volume";
        let mut is_made = true;
        let mut mode_of_memory = None;
        for (key, part) in item.entries()? {
            match key {
                "type" => kind = part.text()?,
                "source" => mount.source = objects.relative(part.text()?),
                "target" => part.text()?.trim_end_matches('/').clone_into(&mut mount.target),
                "read_only" => mount.read_only = part.switch()?,
                "bind" => {
                    part.only(&["propagation", "create_host_path", "selinux", "recursive"])?;
                    if let Some(makes) = part.get("create_host_path") {
                        is_made = makes.switch()?;
                    }
                    let propagation = part.get("propagation").map(|part| (part.text(), part));
                    if let Some((Ok("rslave" | "slave" | "rshared" | "shared"), part)) = propagation
                    {
                        notices.push(part.notice(
                            "not honoured: what a node mounts there later is not seen by containers that run",
                        ));
                    }
                }
                // See the type.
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
                    mode_of_memory =
                        part.get("mode").map(|mode| secrets::mode(&mode)).transpose()?;
                }
                _ => return Err(unknown(&part, &KEYS)),
            }
        }
        if !mount.target.starts_with('/') {
            return Err(item.refuse("needs a target that begins with /, the path in the container"));
        }
        match kind {
            "tmpfs" => match mode_of_memory {
                Some(mode) => {
                    let mut options = vec![format!("mode={mode:o}")];
                    if mount.size_bytes > 0 {
                        options.push(format!("size={}", mount.size_bytes));
                    }
                    let tmpfs = pb::TmpfsMount { target: mount.target, options };
                    container.options.get_or_insert_default().tmpfs.push(tmpfs);
                }
                None => {
                    mount.kind = Kind::Tmpfs.into();
                    container.mounts.push(mount);
                }
            },
            "volume" => {
                mount.kind = Kind::Volume.into();
                (mount.source, mount.volume) = match mount.source.as_str() {
                    "" => {
                        // As no other volume is called.
                        let name = objects.own_name(&format!("{service}..{}", slug(&mount.target)));
                        (name, Some(objects.own_volume()))
                    }
                    key => objects.volume(key, item, notices)?,
                };
                container.mounts.push(mount);
            }
            "bind" if DOCKER_SOCKETS.contains(&mount.source.as_str()) => {
                notices.push(item.notice(
                    "left out: there is no Docker on the nodes to talk to; what reads labels or starts \
                     containers through it finds nothing",
                ));
            }
            "bind" if mount.source.starts_with('/') => {
                mount.kind = Kind::Bind.into();
                mount.make_source =
                    is_made && !is_file(&mount.source) && !is_of_machines(&mount.source);
                container.mounts.push(mount);
            }
            "bind" => {
                let mut hidden = hidden_below(&mount.target, &items);
                // A backup of a folder has the data of those that write into it.
                let mut inner = objects.data_folders_below(&mount.source);
                inner.retain(|(path, _)| !hidden.contains(path));
                hidden.extend(inner.iter().map(|(path, _)| path.clone()));
                // Who mounts the whole project wants its sources.
                if mount.source.trim_matches(['.', '/']).is_empty() {
                    inner.clear();
                }
                let (outer, others) = (mount.clone(), container.mounts.len());
                beside(service, item, &hidden, mount, container, objects, notices)?;
                let is_left_out = container.mounts.len() == others;
                for (path, volume) in inner.into_iter().filter(|_| !is_left_out) {
                    let target = format!("{}/{path}", outer.target);
                    let mount = pb::Mount { target, no_copy: true, ..outer.clone() };
                    put_volume(mount, volume, objects.own_volume(), container);
                }
            }
            other => {
                let way_out = OTHER_TYPES.iter().find(|(known, _)| *known == other);
                return Err(item.refuse(match way_out {
                    Some((_, way_out)) => {
                        format!("type `{other}` cannot be honoured on a cluster; {way_out}")
                    }
                    None => format!("type `{other}` is unknown; use bind, volume or tmpfs"),
                }));
            }
        }
    }
    Ok(())
}

/// The same for all, so that it is said once.
const KEPT: &str = "the cluster keeps the data in volumes; `clusterctl volume ls` shows them";

/// Files beside the Compose file are sent along. What is not there yet, or may be written, is a place for data.
fn beside(
    service: &str,
    item: &Part<'_>,
    hidden: &[String],
    mut mount: pb::Mount,
    container: &mut pb::ContainerSpec,
    objects: &mut Objects<'_>,
    notices: &mut Vec<Notice>,
) -> Result<(), Problem> {
    let path = mount.source.trim_end_matches('/').to_owned();
    let is_own = |own: &&str| Path::new(&path).starts_with(own);
    if OWN_KEYS.iter().any(is_own)
        && matches!(objects.look(&path, item), Ok(Beside::Folder(_)) | Err(_))
    {
        return Err(item.refuse(format!(
            "{path} is your own on this machine; put what the service needs into a folder beside this file"
        )));
    }
    let kept = objects.data_folder(&path);
    let found = match objects.look_without(&path, hidden, item) {
        // A file of its own is none of the data, wherever it lies.
        found @ Ok(Beside::File(_)) => found?,
        Err(_) if kept.as_ref().is_some_and(|kept| kept.is_there) => {
            notices.push(
                item.notice("too much to send along; the stack goes on with the data that it has"),
            );
            Beside::Nothing
        }
        // Developers mount their sources over those in the image, to try changes at once.
        Err(_) if objects.is_built_from(service, &path) => {
            notices.push(item.notice(format!(
                "left out: {path} is too much to send along, and the image is built from it"
            )));
            return Ok(());
        }
        found => found?,
    };
    // Nobody else has a part in the folder.
    let is_apart = kept.is_none();
    let files = match found {
        Beside::File(file) => {
            let volume = volume_of(&path, objects);
            let is_data =
                !mount.read_only && file.content.is_empty() && !reads_alone(&mount.target);
            // A program is to fill it, as Traefik does its store of certificates.
            if is_data || objects.has_volume(&volume) {
                if !objects.has_volume(&volume) {
                    notices.push(item.notice(KEPT));
                }
                mount.subpath = path.rsplit('/').next().unwrap_or_default().to_owned();
                // Any user of the container may fill what was open to others here.
                mount.file_mode = if file.mode & 0o044 == 0 { 0o600 } else { 0o666 };
                put_volume(mount, volume, objects.own_volume(), container);
                return Ok(());
            }
            if !mount.read_only && !is_settings(&path) && !reads_alone(&mount.target) {
                notices.push(item.notice(
                    "the container has a copy of this file, which ends with it; for data, mount the folder around it",
                ));
            }
            vec![file]
        }
        Beside::Folder(files) => {
            match kept {
                Some(kept) => {
                    if !kept.is_there && !mount.read_only {
                        notices.push(item.notice(
                            "a volume that begins with these files; if the program only reads them, end the mount \
                             with :ro, and the service may run on any node",
                        ));
                    }
                    let spec = objects.own_volume();
                    mount.no_copy = true;
                    mount.subpath = kept.subpath;
                    put_volume(mount.clone(), kept.volume, spec, container);
                }
                None => {
                    // As a mount does, it hides what the image has there.
                    let (kind, source) = (Kind::Tmpfs.into(), String::new());
                    container.mounts.push(pb::Mount { kind, source, ..mount.clone() });
                }
            }
            files
        }
        // Docker would make a folder of that name, with which no program can begin.
        Beside::Nothing if is_file(&path) => {
            objects.misses(item.refuse(format!("there is no file {path}")));
            return Ok(());
        }
        Beside::Nothing => {
            let Some(kept) = kept else {
                if hidden.is_empty() {
                    notices.push(item.notice(format!("{path} is empty here, and so it is there")));
                }
                let (kind, source) = (Kind::Tmpfs.into(), String::new());
                container.mounts.push(pb::Mount { kind, source, ..mount });
                return Ok(());
            };
            if !kept.is_there {
                notices.push(item.notice(KEPT));
            }
            // As a folder that Docker makes, it hides what the image has there.
            mount.no_copy = true;
            mount.subpath = kept.subpath;
            put_volume(mount, kept.volume, objects.own_volume(), container);
            return Ok(());
        }
    };
    for file in files {
        let (from, target) = match file.path.as_str() {
            "" => (path.clone(), mount.target.clone()),
            below => (format!("{path}/{below}"), format!("{}/{below}", mount.target)),
        };
        // In a folder of its own it lies as it does here, and whoever may not write the folder cannot change it.
        let is_private =
            mount.read_only && file.mode & 0o044 == 0 && FileKind::Secret.takes(&file.content);
        let writable = !(mount.read_only && (file.path.is_empty() || is_private && is_apart));
        let mode = if writable { Some(file.mode) } else { file.mode_to_read() };
        let (uid, gid) = file.owner;
        // What only its owner may read here nobody gets to see there.
        let kind = if is_private && !writable { FileKind::Secret } else { FileKind::Config };
        let name = objects.send(&from, kind, file.content, item.node);
        let kind = kind_number(kind);
        let using =
            pb::FileUse { kind, name, target, mode, uid, gid, writable, ..Default::default() };
        container.options.get_or_insert_default().files.push(using);
    }
    Ok(())
}

/// By its ending, whether a file is one that people write and programs only read.
fn is_settings(path: &str) -> bool {
    const ENDINGS: [&str; 15] = [
        "cfg", "cnf", "conf", "crt", "css", "html", "js", "key", "pem", "py", "sh", "sql", "toml",
        "yaml", "yml",
    ];
    path.rsplit_once('.').is_some_and(|(_, ending)| ENDINGS.contains(&ending))
}

fn is_of_machines(source: &str) -> bool {
    OF_MACHINES.contains(&source)
}

/// Whether a container is a database, by the names of image and program: others use the image as a client. Docker keeps
/// what is in the image's own volumes when it starts a container again.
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

/// Folders of nodes that several services mount: they see the same files on the same node alone.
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

fn put_volume(
    mut mount: pb::Mount,
    name: String,
    spec: pb::VolumeSpec,
    container: &mut pb::ContainerSpec,
) {
    mount.source = name;
    mount.kind = Kind::Volume.into();
    mount.volume = Some(spec);
    container.mounts.push(mount);
}

/// Whether a path that leads nowhere was hardly meant as a folder: it has an ending, and not that of `conf.d`.
pub fn is_file(path: &str) -> bool {
    let name = path.rsplit('/').next().unwrap_or_default().trim_start_matches('.');
    let ending = name.rsplit_once('.').map_or("", |(_, ending)| ending);
    // Folders are called after sites.
    const DOMAINS: [&str; 6] = ["com", "io", "lan", "local", "net", "org"];
    ending.len() > 1
        && ending.chars().all(|c| c.is_ascii_alphabetic())
        && !DOMAINS.contains(&ending)
}
