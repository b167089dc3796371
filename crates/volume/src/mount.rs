//! Mounts the volumes of a task before its container starts, and unmounts them afterwards.

use std::fs;
use std::path::PathBuf;

use cluster_model::TaskId;
use cluster_model::spec::{ContainerSpec, Mount as MountSpec};
use cluster_model::volume::PartName;
use cluster_runtime::Mount;

use crate::dirs::VolumeDirs;
use crate::error::MountError;
use crate::orders::AssignedVolume;
use crate::storage::mount_refs::MountRef;
use crate::storage::{external, image_files, remove_mount_point, seed_files, subpath, unmount_at};
use crate::volumes::LocalVolumes;

/// A task, and the volumes that the managers assigned to it.
#[derive(Clone, Copy)]
pub struct TaskVolumes<'a> {
    pub id: TaskId,
    pub container: &'a ContainerSpec,
    pub assigned: &'a [AssignedVolume],
}

/// The location of a volume's data on this node.
enum VolumeLocation {
    /// A directory that is created from the container image's contents if it is missing.
    Directory(PathBuf),
    /// The mount point of an external volume.
    Mounted(PathBuf),
}

/// Prepares one volume mount of a task, and returns it for the container runtime. Blocking.
pub fn mount(
    volumes: &LocalVolumes,
    task: TaskVolumes<'_>,
    name: &str,
    spec: &MountSpec,
) -> Result<Mount, MountError> {
    let (target, ro) = (PathBuf::from(&spec.target), spec.read_only);
    let options = &task.container.options;
    let mount_options = options.volume_mounts.get(&spec.target).cloned().unwrap_or_default();
    let location = locate(volumes, task, name)?;
    if !mount_options.subpath.is_empty() {
        let (VolumeLocation::Directory(volume_dir) | VolumeLocation::Mounted(volume_dir)) =
            &location;
        let mounts = &task.container.mounts;
        let index = mounts.iter().position(|mount| mount.target == spec.target).unwrap_or(0);
        // Volume names contain no colon, so this name cannot collide with one.
        let mount_point =
            volumes.node.dirs.task_mounts_dir(task.id).join(format!("{name}:{index}"));
        // A non-zero `file_mode` means that the subpath is a file. If it is missing, it is created with that mode.
        let mounted = match mount_options.file_mode {
            0 => {
                let user = task.container.user.as_deref();
                subpath::mount(volume_dir, &mount_options.subpath, user, &mount_point)
            }
            mode => seed_files::mount_file(volume_dir, &mount_options.subpath, mode, &mount_point),
        };
        mounted.map_err(|source| MountError::Subpath {
            name: name.to_owned(),
            subpath: mount_options.subpath,
            source,
        })?;
        return Ok(Mount::Bind { source: mount_point, target, ro });
    }
    Ok(match location {
        VolumeLocation::Directory(host_path) => {
            Mount::Volume { host_path, target, ro, no_copy: mount_options.no_copy }
        }
        VolumeLocation::Mounted(source) => Mount::Bind { source, target, ro },
    })
}

fn locate(
    volumes: &LocalVolumes,
    task: TaskVolumes<'_>,
    name: &str,
) -> Result<VolumeLocation, MountError> {
    let Some(assigned) = task.assigned.iter().find(|assigned| assigned.name == name) else {
        return Ok(VolumeLocation::Directory(volumes.node.dirs.local_volume(name)));
    };
    // `copy` is the volume's data on this node. An external volume has none.
    let Some(copy) = &assigned.copy else {
        return Ok(VolumeLocation::Mounted(external::mount(&volumes.node, task.id, assigned)?));
    };
    let dir = volumes.node.dirs.copy_dir(copy);
    let backing_path = image_files::backing_path(&dir, assigned.size_bytes);
    let missing = |dir: PathBuf| {
        let part = match copy.part {
            PartName::Node(_) => volumes.node.name.clone(),
            part => part.to_string(),
        };
        MountError::PartDataMissing { part: format!("{name}/{part}"), dir }
    };
    // `written` means that earlier tasks may have stored data, so missing data is an error, and no empty volume is
    // created.
    if assigned.written && !backing_path.exists() {
        return Err(missing(backing_path));
    }
    let mount_ref = volumes.mount_refs.acquire(dir.clone(), task.id.0);
    let host_path =
        image_files::open(&volumes.node.file_systems, &mount_ref, assigned.storage_format());
    let host_path = host_path
        .map_err(|source| MountError::PrepareDirectory { name: name.to_owned(), source })?;
    if assigned.written && !host_path.exists() {
        return Err(missing(host_path));
    }
    Ok(VolumeLocation::Directory(host_path))
}

/// Returns the data directory of a volume that was prepared for a task.
pub fn data_dir(
    volumes: &LocalVolumes,
    task: TaskVolumes<'_>,
    name: &str,
) -> Result<PathBuf, MountError> {
    let is_external = |assigned: &&AssignedVolume| assigned.name == name && assigned.copy.is_none();
    match task.assigned.iter().find(is_external) {
        Some(assigned) => Ok(external::mount_point(&volumes.node.dirs, task.id, assigned)),
        None => match locate(volumes, task, name)? {
            VolumeLocation::Directory(dir) | VolumeLocation::Mounted(dir) => Ok(dir),
        },
    }
}

/// Unmounts a task's volumes after its container has exited, and releases the task's mount references. The contents of
/// a mount point are never removed, because a volume may still be mounted there. Blocking.
pub fn unmount(dirs: &VolumeDirs, task: TaskId, mount_refs: Vec<MountRef>) {
    let dir = dirs.task_mounts_dir(task);
    for entry in fs::read_dir(&dir).into_iter().flatten().flatten() {
        unmount_at(&entry.path());
    }
    remove_mount_point(&dir);
    for mount_ref in mount_refs {
        external::unmount_if_last_user(dirs, &mount_ref);
    }
}
