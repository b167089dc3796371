//! Secrets and configs as files in memory, below the folder that a reboot empties, and the mounts that show them
//! to a container.

use std::fs::{self, OpenOptions, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _, PermissionsExt as _, chown};
use std::path::{Path, PathBuf};

use cluster_model::TaskId;
use cluster_model::secrets::FileUse;
use cluster_model::spec::{ContainerSpec, Mount as WantedMount, MountKind};
use cluster_runtime::Mount;
use nix::mount::{MsFlags, mount as mount_at};
use nix::sys::statfs::statfs;
use nix::sys::statvfs::FsFlags;

use super::{Missing, Secrets};
use crate::assignments::Assignment;
use crate::node::data_dir::DataDir;
use crate::node::durable::{self, at};

/// Most that a container may write into a folder of its files, unless the service sets another size.
const FOLDER_BYTES: u64 = 64 << 20;
/// The kernel's magic number for ramfs.
const RAMFS: i64 = 0x8584_58f6;

/// How a container gets to see its secrets and configs.
#[derive(Debug, Default)]
pub struct ContainerFiles {
    pub mounts: Vec<Mount>,
    /// Names, and the files that have their values.
    pub variables: Vec<(String, PathBuf)>,
}

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Missing(#[from] Missing),
    #[error(transparent)]
    File(#[from] durable::Error),
}

/// Writes the files of a task's container. Blocking.
pub fn write(
    secrets: &Secrets,
    data: &DataDir,
    assignment: &Assignment,
) -> Result<ContainerFiles, Error> {
    let mut given = ContainerFiles::default();
    let used = &assignment.spec.container.options.files;
    if used.is_empty() {
        return Ok(given);
    }
    keep_from_swap(data);
    let folder = data.task_files(assignment.task);
    let mut builder = fs::DirBuilder::new();
    builder.recursive(true).mode(0o700).create(&folder).map_err(at("creating", &folder))?;
    for (place, using) in used.iter().enumerate() {
        if enclosing_mount(&assignment.spec.container, using).is_some() {
            continue;
        }
        let content = secrets.content(assignment.task, using)?;
        let source = folder.join(place.to_string());
        put(&source, content.expose(), using)?;
        if !using.variable.is_empty() {
            given.variables.push((using.variable.clone(), source));
            continue;
        }
        let target = PathBuf::from(&using.target);
        given.mounts.push(Mount::Bind { source, target, ro: !using.writable });
    }
    Ok(given)
}

/// Mounts a tmpfs and writes the files that lie in it; `None` if there are no such files. Blocking.
pub fn tmpfs_folder(
    secrets: &Secrets,
    data: &DataDir,
    assignment: &Assignment,
    mount: &WantedMount,
) -> Result<Option<PathBuf>, Error> {
    let container = &assignment.spec.container;
    let used = container.options.files.iter();
    let own =
        |using: &&FileUse| enclosing_mount(container, using).is_some_and(|around| around == mount);
    let own: Vec<&FileUse> = used.filter(own).collect();
    if own.is_empty() {
        return Ok(None);
    }
    let place = container.mounts.iter().position(|other| other == mount).unwrap_or(0);
    // Names of volumes have no colon.
    let folder = data.volumes().mounts(assignment.task).join(format!(":{place}"));
    fs::create_dir_all(&folder).map_err(at("creating", &folder))?;
    let MountKind::Tmpfs { size_bytes } = mount.kind else { return Ok(None) };
    let size = if size_bytes == 0 { FOLDER_BYTES } else { size_bytes };
    let options = format!("mode=1777,size={size}");
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
    let mounted = mount_at(Some("tmpfs"), &folder, Some("tmpfs"), flags, Some(options.as_str()));
    mounted.map_err(io::Error::from).map_err(at("mounting", &folder))?;
    let inside = |target: &str| {
        let rest = Path::new(target).strip_prefix(&mount.target).unwrap_or(Path::new(""));
        folder.join(rest)
    };
    for using in own {
        let file = inside(&using.target);
        if let Some(parent) = file.parent() {
            fs::create_dir_all(parent).map_err(at("creating", parent))?;
        }
        put(&file, secrets.content(assignment.task, using)?.expose(), using)?;
    }
    // Inner mounts need their mount points, even if this one is read-only.
    for other in &container.mounts {
        if is_within(Path::new(&other.target), &mount.target) {
            let place = inside(&other.target);
            fs::create_dir_all(&place).map_err(at("creating", &place))?;
        }
    }
    for using in &container.options.files {
        let place = inside(&using.target);
        if is_within(Path::new(&using.target), &mount.target) && !place.exists() {
            if let Some(parent) = place.parent() {
                fs::create_dir_all(parent).map_err(at("creating", parent))?;
            }
            fs::write(&place, "").map_err(at("creating", &place))?;
        }
    }
    Ok(Some(folder))
}

/// Removes the files of a task whose container has ended. Blocking.
pub fn discard(data: &DataDir, task: TaskId) {
    let folder = data.task_files(task);
    match fs::remove_dir_all(&folder) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            tracing::warn!(%error, folder = %folder.display(), "secrets of a task stay behind");
        }
        _ => {}
    }
}

/// The volume or tmpfs in which a writable file lies; `None` if the file is mounted by itself.
pub(super) fn enclosing_mount<'a>(
    container: &'a ContainerSpec,
    using: &FileUse,
) -> Option<&'a WantedMount> {
    let target = Path::new(&using.target);
    let has_it = |mount: &&WantedMount| using.writable && is_within(target, &mount.target);
    let innermost = container.mounts.iter().filter(has_it).max_by_key(|mount| mount.target.len());
    innermost.filter(|mount| !matches!(mount.kind, MountKind::Bind { .. }))
}

fn is_within(path: &Path, folder: &str) -> bool {
    path.starts_with(folder) && path != Path::new(folder)
}

fn put(place: &Path, content: &[u8], using: &FileUse) -> Result<(), Error> {
    let opened = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(place);
    let mut file = opened.map_err(at("creating", place))?;
    file.write_all(content).map_err(at("writing", place))?;
    if !using.variable.is_empty() {
        return Ok(());
    }
    chown(place, Some(using.uid), Some(using.gid)).map_err(at("giving away", place))?;
    // Last: changing the owner clears some bits of the mode.
    fs::set_permissions(place, Permissions::from_mode(using.mode))
        .map_err(at("setting the mode of", place))?;
    Ok(())
}

/// What is in a tmpfs may be swapped to a disk; a ramfs never is. Without ramfs the folder stays as it is.
fn keep_from_swap(data: &DataDir) {
    let folder = data.all_task_files();
    // Scripts come as configs, too, so only the mode decides what may be executed.
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
    if let Ok(system) = statfs(&folder)
        && system.filesystem_type().0 == RAMFS
    {
        // An earlier release mounted it.
        if system.flags().contains(FsFlags::ST_NOEXEC) {
            let again = flags | MsFlags::MS_REMOUNT | MsFlags::MS_BIND;
            if let Err(error) = mount_at(None::<&str>, &folder, None::<&str>, again, None::<&str>) {
                tracing::warn!(folder = %folder.display(), %error, "scripts that come as configs cannot be executed");
            }
        }
        return;
    }
    let mounted = fs::create_dir_all(&folder).map_err(nix::Error::try_from).is_ok()
        && mount_at(None::<&str>, &folder, Some("ramfs"), flags, Some("mode=700")).is_ok();
    if !mounted {
        tracing::debug!(folder = %folder.display(), "secrets are in memory that may be swapped out");
    }
}
