//! Mounts the volumes of a task before its container starts, and unmounts them afterwards.

use std::fs;
use std::path::PathBuf;

use cluster_model::TaskId;
use cluster_model::spec::{ContainerSpec, Mount as WantedMount};
use cluster_model::volume::PartName;
use cluster_runtime::Mount;

use crate::dirs::VolumeDirs;
use crate::error::MountError;
use crate::orders::GivenVolume;
use crate::storage::mount_refs::Claim;
use crate::storage::{external, image_files, remove_empty, seed_files, subpath, unmount_at};
use crate::volumes::Volumes;

/// A task, and the volumes that the managers gave it.
#[derive(Clone, Copy)]
pub struct TaskVolumes<'a> {
    pub id: TaskId,
    pub container: &'a ContainerSpec,
    pub given: &'a [GivenVolume],
}

/// Where a volume is on this node.
enum Location {
    /// Made with what the image has, if it is not there.
    Folder(PathBuf),
    /// Mounted for this task alone.
    Mounted(PathBuf),
}

/// The mount of a volume that a task names. Blocking.
pub fn mount(
    volumes: &Volumes,
    task: TaskVolumes<'_>,
    name: &str,
    wanted: &WantedMount,
) -> Result<Mount, MountError> {
    let (target, ro) = (PathBuf::from(&wanted.target), wanted.read_only);
    let options = &task.container.options;
    let how = options.volume_mounts.get(&wanted.target).cloned().unwrap_or_default();
    let place = place(volumes, task, name)?;
    if !how.subpath.is_empty() {
        let (Location::Folder(volume) | Location::Mounted(volume)) = &place;
        let mounts = &task.container.mounts;
        let number = mounts.iter().position(|mount| mount.target == wanted.target).unwrap_or(0);
        // Names of volumes have no colon.
        let at = volumes.node.data.mounts(task.id).join(format!("{name}:{number}"));
        let mounted = match how.file_mode {
            0 => {
                let user = task.container.user.as_deref();
                subpath::mount(volume, &how.subpath, user, &at)
            }
            mode => seed_files::mount_file(volume, &how.subpath, mode, &at),
        };
        mounted.map_err(|source| MountError::Subpath {
            name: name.to_owned(),
            subpath: how.subpath,
            source,
        })?;
        return Ok(Mount::Bind { source: at, target, ro });
    }
    Ok(match place {
        Location::Folder(host_path) => {
            Mount::Volume { host_path, target, ro, no_copy: how.no_copy }
        }
        Location::Mounted(source) => Mount::Bind { source, target, ro },
    })
}

fn place(volumes: &Volumes, task: TaskVolumes<'_>, name: &str) -> Result<Location, MountError> {
    let Some(given) = task.given.iter().find(|given| given.name == name) else {
        return Ok(Location::Folder(volumes.node.data.volume(name)));
    };
    let Some(copy) = &given.copy else {
        return Ok(Location::Mounted(external::mount(&volumes.node, task.id, given)?));
    };
    let folder = volumes.node.data.part(copy);
    let kept = image_files::kept(&folder, given.size_bytes);
    let missing = |folder: PathBuf| {
        let part = match copy.part {
            PartName::Node(_) => volumes.node.name.clone(),
            part => part.to_string(),
        };
        MountError::Missing { part: format!("{name}/{part}"), folder }
    };
    if given.written && !kept.exists() {
        return Err(missing(kept));
    }
    let claim = volumes.claims.claim(folder.clone(), task.id.0);
    let host_path = image_files::open(&volumes.node.file_systems, &claim, given.form());
    let host_path =
        host_path.map_err(|source| MountError::Folder { name: name.to_owned(), source })?;
    if given.written && !host_path.exists() {
        return Err(missing(host_path));
    }
    Ok(Location::Folder(host_path))
}

/// Where the data of a volume is that was prepared for a task.
pub fn folder(volumes: &Volumes, task: TaskVolumes<'_>, name: &str) -> Result<PathBuf, MountError> {
    let is_it = |given: &&GivenVolume| given.name == name && given.copy.is_none();
    match task.given.iter().find(is_it) {
        Some(given) => Ok(external::folder(&volumes.node.data, task.id, given)),
        None => match place(volumes, task, name)? {
            Location::Folder(folder) | Location::Mounted(folder) => Ok(folder),
        },
    }
}

/// The task's container has ended, and what it claimed is free. Never removes what is in a folder: it may still be
/// mounted. Blocking.
pub fn unmount(data: &VolumeDirs, task: TaskId, claims: Vec<Claim>) {
    let folder = data.mounts(task);
    for mounted in fs::read_dir(&folder).into_iter().flatten().flatten() {
        unmount_at(&mounted.path());
    }
    remove_empty(&folder);
    for claim in claims {
        external::release(data, &claim);
    }
}
