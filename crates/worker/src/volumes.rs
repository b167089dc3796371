//! Volumes on this node: what tasks get of them, and what is done for them beside running tasks.
//!
//! Each copy of a part has a folder of its own, named by its epoch, so an older copy is never opened by mistake. What
//! is sent, taken in and thrown away the managers say ([`work`]); nothing here ends data by itself.

mod age;
pub mod backup;
pub mod btrfs;
pub mod claims;
pub mod copies;
mod elsewhere;
pub mod enclosed;
pub mod file_systems;
mod frames;
mod freezing;
mod holding;
pub mod holds;
pub mod isolation;
pub mod laid;
pub mod lease;
pub mod measuring;
pub mod pipe;
mod propagation;
pub mod receiving;
mod reverting;
pub mod rounds;
pub mod sending;
mod shipping;
pub mod sized;
pub mod snapshots;
mod subpath;
pub mod subvolumes;
mod unwind;
pub mod work;

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use cluster_model::TaskId;
use cluster_model::spec::Mount as WantedMount;
use cluster_model::volume::PartName;
use cluster_runtime::Mount;
use nix::mount::{MntFlags, umount2};

use self::claims::Claim;
pub use self::work::Volumes;
use crate::assignments::{Assignment, GivenVolume};
use crate::node::data_dir::DataDir;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(
        "the data of {part} is missing on this node: put it back into {}, or begin anew with `clusterctl volume \
         reset {part}`",
        folder.display()
    )]
    Missing { part: String, folder: PathBuf },
    #[error("volume {name}: preparing its folder")]
    Folder {
        name: String,
        #[source]
        source: io::Error,
    },
    #[error("volume {name}: mounting {subpath} of it")]
    Subpath {
        name: String,
        subpath: String,
        #[source]
        source: io::Error,
    },
    #[error("volume {name}: finding the address of {host}")]
    Address {
        name: String,
        host: String,
        #[source]
        source: io::Error,
    },
    #[error("volume {name} cannot be mounted: {problem}")]
    Mount { name: String, problem: String },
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
    assignment: &Assignment,
    name: &str,
    wanted: &WantedMount,
) -> Result<Mount, Error> {
    let (target, ro) = (PathBuf::from(&wanted.target), wanted.read_only);
    let options = &assignment.spec.container.options;
    let how = options.volume_mounts.get(&wanted.target).cloned().unwrap_or_default();
    let place = place(volumes, assignment, name)?;
    if !how.subpath.is_empty() {
        let (Location::Folder(volume) | Location::Mounted(volume)) = &place;
        let mounts = &assignment.spec.container.mounts;
        let number = mounts.iter().position(|mount| mount.target == wanted.target).unwrap_or(0);
        // Names of volumes have no colon.
        let at = volumes.node.data.mounts(assignment.task).join(format!("{name}:{number}"));
        let mounted = match how.file_mode {
            0 => {
                let user = assignment.spec.container.user.as_deref();
                subpath::mount(volume, &how.subpath, user, &at)
            }
            mode => laid::mount_file(volume, &how.subpath, mode, &at),
        };
        mounted.map_err(|source| Error::Subpath {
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

fn place(volumes: &Volumes, assignment: &Assignment, name: &str) -> Result<Location, Error> {
    let Some(given) = assignment.volumes.iter().find(|given| given.name == name) else {
        return Ok(Location::Folder(volumes.node.data.volume(name)));
    };
    let Some(copy) = &given.copy else {
        return Ok(Location::Mounted(elsewhere::mount(&volumes.node, assignment.task, given)?));
    };
    let folder = volumes.node.data.part(copy);
    let kept = sized::kept(&folder, given.size_bytes);
    let missing = |folder: PathBuf| {
        let part = match copy.part {
            PartName::Node(_) => volumes.node.name.clone(),
            part => part.to_string(),
        };
        Error::Missing { part: format!("{name}/{part}"), folder }
    };
    if given.written && !kept.exists() {
        return Err(missing(kept));
    }
    let claim = volumes.claims.claim(folder.clone(), assignment.task.0);
    let host_path = sized::open(&volumes.node.parts.file_systems, &claim, given.form());
    let host_path = host_path.map_err(|source| Error::Folder { name: name.to_owned(), source })?;
    if given.written && !host_path.exists() {
        return Err(missing(host_path));
    }
    Ok(Location::Folder(host_path))
}

/// Where the data of a volume is that was prepared for a task.
pub fn folder(volumes: &Volumes, assignment: &Assignment, name: &str) -> Result<PathBuf, Error> {
    let is_it = |given: &&GivenVolume| given.name == name && given.copy.is_none();
    match assignment.volumes.iter().find(is_it) {
        Some(given) => Ok(elsewhere::folder(&volumes.node.data, assignment.task, given)),
        None => match place(volumes, assignment, name)? {
            Location::Folder(folder) | Location::Mounted(folder) => Ok(folder),
        },
    }
}

/// The task's container has ended, and what it claimed is free. Never removes what is in a folder: it may still be
/// mounted. Blocking.
pub fn unmount(data: &DataDir, task: TaskId, claims: Vec<Claim>) {
    let folder = data.mounts(task);
    for mounted in fs::read_dir(&folder).into_iter().flatten().flatten() {
        unmount_at(&mounted.path());
    }
    remove_empty(&folder);
    for claim in claims {
        elsewhere::release(data, &claim);
    }
}

fn unmount_at(folder: &Path) {
    // A container may have a volume at several places.
    while umount2(folder, MntFlags::MNT_DETACH).is_ok() {}
    remove_empty(folder);
}

/// Another file system begins there.
fn is_mounted(folder: &Path) -> io::Result<bool> {
    let above = folder.parent().unwrap_or(folder);
    match (fs::metadata(folder), fs::metadata(above)) {
        (Ok(folder), Ok(above)) => Ok(folder.dev() != above.dev()),
        (Err(error), _) | (_, Err(error)) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        (Err(error), _) | (_, Err(error)) => Err(error),
    }
}

fn remove_empty(folder: &Path) {
    // Files are mounted over files.
    let removed = match folder.is_file() {
        true => fs::remove_file(folder),
        false => fs::remove_dir(folder),
    };
    match removed {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            tracing::warn!(%error, folder = %folder.display(), "a mount of a volume stays behind");
        }
        _ => {}
    }
}
