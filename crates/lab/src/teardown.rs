//! Removes a lab in any state.
//!
//! Teardown relies on naming conventions more than on the saved state, so it also removes a lab whose `up` was killed
//! or whose directory was deleted. Every step tolerates missing resources.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::mount::{MntFlags, umount2};

use crate::error::{LabError, Result};
use crate::lab::Lab;
use crate::mount_table::mounts_below;
use crate::netns::CLIENT;
use crate::state::LabState;
use crate::{loop_devices, netns};

const LOCK_TIMEOUT: Duration = Duration::from_secs(5);

/// Removes the lab's processes, cgroups, namespaces, mounts and directory.
pub(crate) fn remove(lab: &Lab) -> Result<()> {
    let lock = if lab.dir().exists() { lab.paths().lock_with_timeout(LOCK_TIMEOUT)? } else { None };
    let state = lab.paths().load().unwrap_or_default();
    stop_processes_and_network(lab, state.as_ref())?;
    unmount_below(lab.dir())?;
    match fs::remove_dir_all(lab.dir()) {
        Err(source) if source.kind() != io::ErrorKind::NotFound => {
            return Err(LabError::file("removing", lab.dir(), source));
        }
        _ => {}
    }
    drop(lock);
    Ok(())
}

/// Kills all processes of the lab and removes its network. The directories are kept.
pub(crate) fn stop_processes_and_network(lab: &Lab, state: Option<&LabState>) -> Result<()> {
    for process in state.iter().flat_map(|state| &state.forwarders) {
        process.kill()?;
    }
    for init in state.iter().flat_map(|state| &state.nodes).filter_map(|node| node.init) {
        init.kill()?;
    }
    // Also kill processes that are not in the state, such as commands left running by `lab exec`.
    lab.cgroups().destroy(lab.name(), None)?;
    for node_dir in fs::read_dir(lab.dir()).into_iter().flatten().flatten() {
        loop_devices::detach(&lab.data_path(&node_dir.file_name().to_string_lossy()));
    }
    namespaces(lab.name()).iter().try_for_each(|name| netns::remove(name))
}

/// Lists the resources that remain after a lab's removal, normally none. The demo and the tests use this.
pub(crate) fn list_leftovers(lab: &str, dir: &Path, cgroups: Vec<PathBuf>) -> Vec<String> {
    let mut remaining: Vec<String> =
        cgroups.iter().map(|path| format!("cgroup {}", path.display())).collect();
    remaining.extend(namespaces(lab).into_iter().map(|name| format!("network namespace {name}")));
    remaining.extend(mounts_below(dir).into_iter().map(|path| format!("mount {}", path.display())));
    if dir.exists() {
        remaining.push(format!("directory {}", dir.display()));
    }
    remaining
}

/// Returns the lab's namespaces, excluding namespaces of other labs whose names share the prefix.
fn namespaces(lab: &str) -> Vec<String> {
    let prefix = format!("{lab}-");
    let is_lab_endpoint = |endpoint: &str| {
        let is_node = |role: &str| {
            endpoint
                .strip_prefix(role)
                .is_some_and(|n| !n.is_empty() && n.bytes().all(|b| b.is_ascii_digit()))
        };
        endpoint == "switch" || endpoint == CLIENT || is_node("manager-") || is_node("worker-")
    };
    let names = netns::names(&prefix);
    names
        .into_iter()
        .filter(|name| name.strip_prefix(&prefix).is_some_and(is_lab_endpoint))
        .collect()
}

pub(crate) fn unmount_below(dir: &Path) -> Result<()> {
    for mount_point in mounts_below(dir).into_iter().rev() {
        match umount2(&mount_point, MntFlags::MNT_DETACH) {
            Ok(()) | Err(nix::Error::EINVAL | nix::Error::ENOENT) => {}
            Err(errno) => return Err(LabError::file("unmounting", mount_point, errno.into())),
        }
    }
    Ok(())
}
