//! Files in a container's writable layer, which a move leaves behind.
//!
//! Compose copies secrets and configs that come from a variable or from `content` into the container instead of mounting
//! them. Once the project's files are gone, only the layer shows them.

use std::collections::BTreeSet;
use std::path::Path;

use cluster_compose::stack::{Stack, StackService};
use cluster_input::quote::shortened;
use serde_json::Value;

use crate::draft::Remark;
use crate::fields::{items, keys, text};
use crate::moving::additions::container;
use crate::{Application, Member, Snapshot, Weight};

const SECRETS: &str = "/run/secrets";
/// The `Kind` of a deleted path.
const DELETED: u64 = 2;
/// Temporary files, and the files that Docker itself puts into a container.
const IGNORED: [&str; 17] = [
    "/.dockerenv",
    "/dev",
    "/etc/hostname",
    "/etc/hosts",
    "/etc/mtab",
    "/etc/resolv.conf",
    "/proc",
    "/run",
    "/sbin/docker-init",
    "/sys",
    "/tmp",
    "/usr/sbin/docker-init",
    "/var/cache",
    "/var/lock",
    "/var/log",
    "/var/run",
    "/var/tmp",
];
const IGNORED_FOLDER_NAMES: [&str; 2] = [".cache", "__pycache__"];
const LIST_CHARS_MAX: usize = 300;

/// Returns the added and modified files of `container`, from the answer to `GET /containers/ID/changes`.
pub fn written_files(container: &Value, changes: &Value) -> Vec<String> {
    // Docker also lists each folder that contains a change, and the mount points that it has created.
    let paths = items(changes).iter().map(|change| Path::new(text(&change["Path"])));
    let parents: BTreeSet<&Path> = paths.filter_map(Path::parent).collect();
    let mounts = items(&container["Mounts"]).iter().map(|mount| text(&mount["Destination"]));
    let mut mounts: Vec<&str> = mounts.chain(keys(&container["HostConfig"]["Tmpfs"])).collect();
    // In most images, /var/run is a link to /run.
    let linked = mounts.iter().copied().filter_map(|mount| mount.strip_prefix("/var"));
    let linked: Vec<&str> = linked.filter(|mount| mount.starts_with("/run/")).collect();
    mounts.extend(linked);
    let is_file = |path: &&str| {
        let path = Path::new(*path);
        !parents.contains(path)
            && path != Path::new(text(&container["Config"]["WorkingDir"]))
            && !mounts
                .iter()
                .any(|mount| path.starts_with(mount) || Path::new(mount).starts_with(path))
            && (is_secret(path) || !is_ignored(path))
    };
    let existing = items(changes).iter().filter(|change| change["Kind"] != DELETED);
    existing.map(|change| text(&change["Path"])).filter(is_file).map(str::to_owned).collect()
}

fn is_secret(path: &Path) -> bool {
    path.starts_with(SECRETS) && path != Path::new(SECRETS)
}

fn is_ignored(path: &Path) -> bool {
    IGNORED.iter().any(|ignored| path.starts_with(ignored))
        || path.iter().any(|name| IGNORED_FOLDER_NAMES.iter().any(|ignored| name == *ignored))
}

/// Reports the files that the stack does not provide. `has_own_files` is true if the stack comes from the project's own
/// Compose files, which declare all its secrets and configs.
pub fn remarks(
    application: &Application,
    docker: &Snapshot,
    stack: &Stack,
    has_own_files: bool,
) -> Vec<Remark> {
    let weight = if has_own_files { Weight::Note } else { Weight::Difference };
    let mut remarks = Vec::new();
    for Member { id, name, key, .. } in &application.members {
        let Some(service) = stack.services.iter().find(|service| service.key == *key) else {
            continue;
        };
        let path = ["services", key.as_str()];
        let files = match docker.layer_files.get(id) {
            None => continue,
            Some(Ok(files)) => files,
            Some(Err(error)) => {
                let text = format!(
                    "Docker did not list the files that {name} has outside its mounts, which do not move; check them \
                     with `docker diff {name}` ({error})"
                );
                remarks.push(Remark::new(weight, &path, text));
                continue;
            }
        };
        let lost = files.iter().map(String::as_str).filter(|file| !provides(service, file));
        let (secrets, others): (Vec<&str>, Vec<&str>) =
            lost.partition(|file| !has_own_files && is_secret(Path::new(*file)));
        for secret in secrets {
            let text = format!(
                "{secret} was copied into {name} and would be missing here; fetch it with `docker cp {name}:{secret} \
                 FILE` and add it under `secrets` in this file, or delete it in the container"
            );
            remarks.push(Remark::blocking(&path, text));
        }
        if !others.is_empty() {
            let text = format!(
                "{name} has files outside its mounts, which do not move: {}; `docker diff {name}` lists all, and \
                 `docker cp` fetches those that the service needs",
                shortened(&others.join(", "), LIST_CHARS_MAX)
            );
            remarks.push(Remark::new(weight, &path, text));
        }
    }
    remarks
}

/// Whether the service gets a secret or config at this path.
fn provides(service: &StackService, path: &str) -> bool {
    let options = container(service).and_then(|container| container.options.as_ref());
    options.is_some_and(|options| options.files.iter().any(|file| file.target == path))
}
