//! Writes secrets and configs as memory-backed files under the run directory, which a reboot clears, and builds the
//! mounts that expose them to a container.

use std::fs::{self, OpenOptions, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _, PermissionsExt as _, chown};
use std::path::{Path, PathBuf};

use cluster_model::TaskId;
use cluster_model::secrets::{FileKind, FileReference};
use cluster_model::spec::{ContainerSpec, Mount as SpecMount, MountKind};
use cluster_runtime::{Mount, OwnedDir};
use nix::mount::{MsFlags, mount as mount_at};
use nix::sys::statfs::statfs;
use nix::sys::statvfs::FsFlags;

use super::{MissingFileError, SecretStore};
use crate::assignments::Assignment;
use crate::node::atomic_file::{self, io_context};
use crate::node::data_dir::DataDir;

/// Size limit of a tmpfs that contains secrets or configs, unless the service sets another size.
const DEFAULT_TMPFS_BYTES: u64 = 64 << 20;
/// The kernel's magic number for ramfs.
const RAMFS_MAGIC: i64 = 0x8584_58f6;

/// The mounts and environment variables through which a container receives its secrets and configs.
#[derive(Debug, Default)]
pub struct ContainerFiles {
    pub mounts: Vec<Mount>,
    /// Environment variable names, each with the file that contains its value.
    pub variables: Vec<(String, PathBuf)>,
    /// The directories of configs that have an owner, who may want to write beside them.
    pub owned_dirs: Vec<OwnedDir>,
}

#[derive(Debug, thiserror::Error)]
pub enum SecretMountError {
    #[error(transparent)]
    Missing(#[from] MissingFileError),
    #[error(transparent)]
    File(#[from] atomic_file::FileError),
}

/// Writes the files of a task's container. Blocking.
pub fn write(
    secrets: &SecretStore,
    data: &DataDir,
    assignment: &Assignment,
) -> Result<ContainerFiles, SecretMountError> {
    let mut files = ContainerFiles::default();
    let file_refs = &assignment.spec.container.options.files;
    if file_refs.is_empty() {
        return Ok(files);
    }
    ensure_ramfs(data);
    let dir = data.task_files_dir(assignment.task);
    let mut builder = fs::DirBuilder::new();
    builder.recursive(true).mode(0o700).create(&dir).map_err(io_context("creating", &dir))?;
    for (index, file_ref) in file_refs.iter().enumerate() {
        if enclosing_mount(&assignment.spec.container, file_ref).is_some() {
            continue;
        }
        let content = secrets.content(assignment.task, file_ref)?;
        let source = dir.join(index.to_string());
        write_file(&source, content.expose(), file_ref)?;
        if !file_ref.variable.is_empty() {
            files.variables.push((file_ref.variable.clone(), source));
            continue;
        }
        let target = PathBuf::from(&file_ref.target);
        if file_ref.kind == FileKind::Config && file_ref.uid != 0 {
            let owner = (file_ref.uid, file_ref.gid);
            files
                .owned_dirs
                .extend(target.parent().map(|path| OwnedDir { path: path.to_owned(), owner }));
        }
        files.mounts.push(Mount::Bind { source, target, ro: !file_ref.writable });
    }
    Ok(files)
}

/// Mounts the tmpfs `mount` on the host, writes the secrets and configs whose targets are inside it, and returns its
/// host path. Returns `None` if there are no such files. Blocking.
pub fn prepare_tmpfs(
    secrets: &SecretStore,
    data: &DataDir,
    assignment: &Assignment,
    mount: &SpecMount,
) -> Result<Option<PathBuf>, SecretMountError> {
    let container = &assignment.spec.container;
    let file_refs = container.options.files.iter();
    let is_enclosed = |file_ref: &&FileReference| {
        enclosing_mount(container, file_ref).is_some_and(|enclosing| enclosing == mount)
    };
    let enclosed: Vec<&FileReference> = file_refs.filter(is_enclosed).collect();
    if enclosed.is_empty() {
        return Ok(None);
    }
    let index = container.mounts.iter().position(|other| other == mount).unwrap_or(0);
    // Volume names cannot contain a colon, so this name cannot collide with a volume's directory.
    let dir = data.volumes().task_mounts_dir(assignment.task).join(format!(":{index}"));
    fs::create_dir_all(&dir).map_err(io_context("creating", &dir))?;
    let MountKind::Tmpfs { size_bytes } = mount.kind else { return Ok(None) };
    let size = if size_bytes == 0 { DEFAULT_TMPFS_BYTES } else { size_bytes };
    let options = format!("mode=1777,size={size}");
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
    let mounted = mount_at(Some("tmpfs"), &dir, Some("tmpfs"), flags, Some(options.as_str()));
    mounted.map_err(io::Error::from).map_err(io_context("mounting", &dir))?;
    let host_path = |target: &str| {
        let relative = Path::new(target).strip_prefix(&mount.target).unwrap_or(Path::new(""));
        dir.join(relative)
    };
    for file_ref in enclosed {
        let file = host_path(&file_ref.target);
        if let Some(parent) = file.parent() {
            fs::create_dir_all(parent).map_err(io_context("creating", parent))?;
        }
        write_file(&file, secrets.content(assignment.task, file_ref)?.expose(), file_ref)?;
    }
    // Nested mounts need their mount points to exist, even if this mount is read-only.
    for other in &container.mounts {
        if is_within(Path::new(&other.target), &mount.target) {
            let path = host_path(&other.target);
            fs::create_dir_all(&path).map_err(io_context("creating", &path))?;
        }
    }
    for file_ref in &container.options.files {
        let path = host_path(&file_ref.target);
        if is_within(Path::new(&file_ref.target), &mount.target) && !path.exists() {
            if let Some(parent) = path.parent() {
                fs::create_dir_all(parent).map_err(io_context("creating", parent))?;
            }
            fs::write(&path, "").map_err(io_context("creating", &path))?;
        }
    }
    Ok(Some(dir))
}

/// Removes the files of a task whose container has exited. Blocking.
pub fn remove_files(data: &DataDir, task: TaskId) {
    let dir = data.task_files_dir(task);
    match fs::remove_dir_all(&dir) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            tracing::warn!(%error, folder = %dir.display(), "failed to remove the task's secrets");
        }
        _ => {}
    }
}

/// Returns the volume or tmpfs mount that contains a writable file, or `None` if the file gets its own bind mount.
pub(super) fn enclosing_mount<'a>(
    container: &'a ContainerSpec,
    file_ref: &FileReference,
) -> Option<&'a SpecMount> {
    let target = Path::new(&file_ref.target);
    let contains_target =
        |mount: &&SpecMount| file_ref.writable && is_within(target, &mount.target);
    let innermost =
        container.mounts.iter().filter(contains_target).max_by_key(|mount| mount.target.len());
    innermost.filter(|mount| !matches!(mount.kind, MountKind::Bind { .. }))
}

fn is_within(path: &Path, dir: &str) -> bool {
    path.starts_with(dir) && path != Path::new(dir)
}

fn write_file(
    path: &Path,
    content: &[u8],
    file_ref: &FileReference,
) -> Result<(), SecretMountError> {
    let opened = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(path);
    let mut file = opened.map_err(io_context("creating", path))?;
    file.write_all(content).map_err(io_context("writing", path))?;
    if !file_ref.variable.is_empty() {
        return Ok(());
    }
    chown(path, Some(file_ref.uid), Some(file_ref.gid)).map_err(io_context("giving away", path))?;
    // Set the mode last, because changing the owner clears some mode bits.
    fs::set_permissions(path, Permissions::from_mode(file_ref.mode))
        .map_err(io_context("setting the mode of", path))?;
    Ok(())
}

/// Mounts a ramfs on the directory for task files: unlike a tmpfs, a ramfs is never swapped to disk. If ramfs is
/// unavailable, the directory is left unchanged.
fn ensure_ramfs(data: &DataDir) {
    let dir = data.task_files_root();
    // No `noexec`: configs may be scripts, so only a file's mode decides whether it is executable.
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
    if let Ok(fs_stats) = statfs(&dir)
        && fs_stats.filesystem_type().0 == RAMFS_MAGIC
    {
        // An earlier release mounted the ramfs with `noexec`.
        if fs_stats.flags().contains(FsFlags::ST_NOEXEC) {
            let remount = flags | MsFlags::MS_REMOUNT | MsFlags::MS_BIND;
            if let Err(error) = mount_at(None::<&str>, &dir, None::<&str>, remount, None::<&str>) {
                tracing::warn!(folder = %dir.display(), %error, "failed to clear noexec; scripts in configs cannot be executed");
            }
        }
        return;
    }
    let mounted = fs::create_dir_all(&dir).map_err(nix::Error::try_from).is_ok()
        && mount_at(None::<&str>, &dir, Some("ramfs"), flags, Some("mode=700")).is_ok();
    if !mounted {
        tracing::debug!(folder = %dir.display(), "failed to mount a ramfs; secrets may be swapped to disk");
    }
}
