//! Reports files in a container's writable layer, which a migration does not copy.
//!
//! Compose copies secrets and configs that come from a variable or from `content` into the container instead of
//! mounting them. If the project's Compose files no longer exist, only the writable layer shows that the container had
//! such secrets and configs.

use std::collections::BTreeSet;
use std::path::Path;

use cluster_compose::stack::{Stack, StackService};
use cluster_input::quote::truncate_with_ellipsis;
use serde_json::Value;

use crate::draft::Diagnostic;
use crate::fields::{json_array, json_keys, json_str};
use crate::migration::overrides::container_spec;
use crate::{Application, ApplicationMember, DockerSnapshot, Severity};

const SECRETS_DIR: &str = "/run/secrets";
/// The change kind that Docker reports for a deleted path.
const CHANGE_KIND_DELETED: u64 = 2;
/// Temporary files, and the files that Docker itself puts into a container.
const IGNORED_PATHS: [&str; 17] = [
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
const IGNORED_DIR_NAMES: [&str; 2] = [".cache", "__pycache__"];
const MAX_FILE_LIST_CHARS: usize = 300;

/// Returns the added and modified files of `container`, from the response to `GET /containers/ID/changes`.
pub fn written_files(container: &Value, changes: &Value) -> Vec<String> {
    // Docker also lists each directory that contains a change, and the mount points that it has created.
    let paths = json_array(changes).iter().map(|change| Path::new(json_str(&change["Path"])));
    let parents: BTreeSet<&Path> = paths.filter_map(Path::parent).collect();
    let mount_targets =
        json_array(&container["Mounts"]).iter().map(|mount| json_str(&mount["Destination"]));
    let mut mount_targets: Vec<&str> =
        mount_targets.chain(json_keys(&container["HostConfig"]["Tmpfs"])).collect();
    // In most images, /var/run is a link to /run.
    let run_mounts = mount_targets.iter().copied().filter_map(|mount| mount.strip_prefix("/var"));
    let run_mounts: Vec<&str> = run_mounts.filter(|mount| mount.starts_with("/run/")).collect();
    mount_targets.extend(run_mounts);
    let is_relevant_file = |path: &&str| {
        let path = Path::new(*path);
        !parents.contains(path)
            && path != Path::new(json_str(&container["Config"]["WorkingDir"]))
            && !mount_targets
                .iter()
                .any(|mount| path.starts_with(mount) || Path::new(mount).starts_with(path))
            && (is_secret(path) || !is_ignored(path))
    };
    let existing =
        json_array(changes).iter().filter(|change| change["Kind"] != CHANGE_KIND_DELETED);
    existing
        .map(|change| json_str(&change["Path"]))
        .filter(is_relevant_file)
        .map(str::to_owned)
        .collect()
}

fn is_secret(path: &Path) -> bool {
    path.starts_with(SECRETS_DIR) && path != Path::new(SECRETS_DIR)
}

fn is_ignored(path: &Path) -> bool {
    IGNORED_PATHS.iter().any(|ignored| path.starts_with(ignored))
        || path.iter().any(|name| IGNORED_DIR_NAMES.iter().any(|ignored| name == *ignored))
}

/// Reports the files in the containers' writable layers that the stack would not provide. `uses_project_files` is true
/// if the stack comes from the project's own Compose files, which declare all its secrets and configs.
pub fn report_layer_files(
    application: &Application,
    docker: &DockerSnapshot,
    stack: &Stack,
    uses_project_files: bool,
) -> Vec<Diagnostic> {
    let severity = if uses_project_files { Severity::Note } else { Severity::Difference };
    let mut diagnostics = Vec::new();
    for ApplicationMember { id, name, key, .. } in &application.members {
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
                diagnostics.push(Diagnostic::new(severity, &path, text));
                continue;
            }
        };
        let lost = files.iter().map(String::as_str).filter(|file| !mounts_file_at(service, file));
        let (secrets, others): (Vec<&str>, Vec<&str>) =
            lost.partition(|file| !uses_project_files && is_secret(Path::new(*file)));
        for secret in secrets {
            let text = format!(
                "{secret} was copied into {name} and would be missing here; fetch it with `docker cp {name}:{secret} \
                 FILE` and add it under `secrets` in this file, or delete it in the container"
            );
            diagnostics.push(Diagnostic::blocking(&path, text));
        }
        if !others.is_empty() {
            let text = format!(
                "{name} has files outside its mounts, which do not move: {}; `docker diff {name}` lists all, and \
                 `docker cp` fetches those that the service needs",
                truncate_with_ellipsis(&others.join(", "), MAX_FILE_LIST_CHARS)
            );
            diagnostics.push(Diagnostic::new(severity, &path, text));
        }
    }
    diagnostics
}

/// Whether the service gets a secret or config at this path.
fn mounts_file_at(service: &StackService, path: &str) -> bool {
    let options = container_spec(service).and_then(|container| container.options.as_ref());
    options.is_some_and(|options| options.files.iter().any(|file| file.target == path))
}
