//! Prepares a container that has its own user namespace, in which root is an unprivileged user of the host.
//!
//! *Files* keep their owners on disk. The container sees its image and volumes through *idmapped mounts*, which
//! translate the owners on each access.
//!
//! *The network namespace* stays the property of the host, because the worker creates it and other containers may share
//! it. The container therefore cannot enter it, mount its `/sys` or write its sysctls. This process does all three, and
//! the container inherits the result.
//!
//! Everything here changes the calling process, which must be a helper (a short-lived fork of the shim).

use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _, lchown};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use libcontainer::capabilities::reset_effective;
use libcontainer::syscall::syscall::create_syscall;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::wait::{WaitStatus, waitpid};
use nix::unistd::{Gid, Pid, Uid, setfsgid, setfsuid, setresgid, setresuid};

use super::error::{ErrorContext as _, ShimError};
use crate::process::ProcessId;
use crate::shim::files::ContainerDir;
use crate::shim::{helper, oci, preflight, rootfs};
use crate::spec::{ContainerSpec, Mount};
use crate::sys::{self, MountAttributes};

/// Number of user and group IDs of each container. Its first ID on the host is a multiple of this number.
pub const IDS_PER_CONTAINER: u32 = 65_536;

/// The directory from which the container takes its mounts. The container's root may not enter the worker's directories,
/// so a tmpfs in the shim's own mount namespace covers a directory that every host has and that the shim does not need.
const STAGING_DIR: &str = "/dev/pts";
/// Name of the staged root file system.
const ROOT_DIR: &str = "m";
/// Name of the staged `/sys`, next to the staged root file system.
pub const SYSFS_DIR: &str = "sys";

/// Stages the container's root file system and mounts, rewrites `mounts` to use them, and moves this process into the
/// container's network namespace. Returns the path of the root file system.
pub fn prepare(
    dir: &ContainerDir,
    spec: &ContainerSpec,
    first_host_id: u32,
    mounts: &mut [Mount],
) -> Result<PathBuf, ShimError> {
    let mapping = create_mapping(first_host_id).context("create a user namespace")?;
    let mut sources = Vec::new();
    for (index, entry) in mounts.iter_mut().enumerate() {
        let (Mount::Bind { source, target, ro }
        | Mount::Volume { host_path: source, target, ro, .. }) = entry
        else {
            continue;
        };
        let is_private = spec.options.private_binds.contains(source);
        if is_private {
            shift_owners(source, first_host_id)
                .context(format_args!("chown {}", source.display()))?;
        }
        let attributes = MountAttributes {
            read_only: *ro,
            no_devices: true,
            is_recursive: true,
            id_mapping: (!is_private).then(|| mapping.as_fd()),
        };
        let tree = sys::clone_mount(source, attributes).context(format_args!(
            "mount {}: a user namespace needs idmapped mounts, which the file system of {} must support",
            target.display(),
            source.display()
        ))?;
        *source = Path::new(STAGING_DIR).join(index.to_string());
        sources.push((tree, source.clone()));
    }
    let staging = Path::new(STAGING_DIR);
    let private = create_staging_dir(staging).context("create a directory for the mounts")?;
    for (tree, path) in &sources {
        attach(tree, path).context("stage a mount")?;
    }
    let root = staging.join(ROOT_DIR);
    remount_root(dir, spec, &private, &root, &mapping, first_host_id).context(
        "mount the image with mapped IDs, which needs Linux 5.19 and ext4, XFS or btrfs",
    )?;
    enter_network(spec, &private.join("proc"), &staging.join(SYSFS_DIR))?;
    // Only the host's root can raise a hard limit.
    spec.options.ulimits.iter().try_for_each(preflight::raise_hard_limit)?;
    Ok(root)
}

/// Prepares this process to call an external runtime's `exec`. The runtime enters only the namespaces in the OCI spec, so
/// the exec must inherit the network namespace, as the container did.
pub fn prepare_external_exec(init: &ProcessId) -> Result<(), ShimError> {
    let pidfd = init.open_pidfd().ok_or_else(|| ShimError::refused("the container is gone"))?;
    setns(pidfd, CloneFlags::CLONE_NEWNET).context("enter the network namespace")?;
    let staging = Path::new(STAGING_DIR);
    if !staging.join(ROOT_DIR).exists() {
        // This shim has adopted the container, and lacks its mounts. runc only requires that the root's path exists.
        rootfs::enter_own_mount_namespace().context("create a mount namespace")?;
        create_staging_dir(staging).context("create a directory for the mounts")?;
    }
    Ok(())
}

/// Moves this process into a container's user namespace, and makes it root there. It keeps all capabilities, but they
/// then apply only inside the container.
pub fn enter_as_root(namespace: &File) -> nix::Result<()> {
    setns(namespace, CloneFlags::CLONE_NEWUSER)?;
    let (uid, gid) = (Uid::from_raw(0), Gid::from_raw(0));
    setresgid(gid, gid, gid)?;
    setresuid(uid, uid, uid)
}

/// Returns a user namespace without processes that has the same mapping as the container's will have.
fn create_mapping(first_host_id: u32) -> io::Result<File> {
    let (mut own_end, mut child_end) = UnixStream::pair()?;
    let child = sys::fork_and_run(|| {
        sys::close_all_except(&[child_end.as_raw_fd()]);
        if let Err(errno) = unshare(CloneFlags::CLONE_NEWUSER) {
            return errno as i32;
        }
        // The child exits when the parent closes its end.
        let _ = child_end.write_all(b"1").and_then(|()| child_end.read_exact(&mut [0]));
        0
    })?;
    drop(child_end);
    let namespace = own_end.read_exact(&mut [0]).and_then(|()| {
        for map in ["uid_map", "gid_map"] {
            fs::write(
                format!("/proc/{child}/{map}"),
                format!("0 {first_host_id} {IDS_PER_CONTAINER}"),
            )?;
        }
        File::open(format!("/proc/{child}/ns/user"))
    });
    drop(own_end);
    match waitpid(Pid::from_raw(child), None)? {
        WaitStatus::Exited(_, libc::ENOSPC) => {
            Err(io::Error::other("the sysctl user.max_user_namespaces allows no further one"))
        }
        WaitStatus::Exited(_, errno @ 1..) => Err(io::Error::from_raw_os_error(errno)),
        _ => namespace,
    }
}

/// Gives a file, or a directory with its contents, to the container's users. This replaces an idmapped mount for secrets,
/// because ramfs has no such mounts, and tmpfs only since Linux 6.3. It may be repeated with another `first_host_id`.
fn shift_owners(path: &Path, first_host_id: u32) -> io::Result<()> {
    let metadata = fs::symlink_metadata(path)?;
    let shift = |id: u32| Some(first_host_id + id % IDS_PER_CONTAINER);
    lchown(path, shift(metadata.uid()), shift(metadata.gid()))?;
    if metadata.is_dir() {
        fs::read_dir(path)?.try_for_each(|entry| shift_owners(&entry?.path(), first_host_id))
    } else if metadata.is_file() {
        // Changing the owner has cleared the setuid and setgid bits.
        fs::set_permissions(path, fs::Permissions::from_mode(metadata.mode() & 0o7777))
    } else {
        Ok(())
    }
}

/// Mounts the staging directory, and returns a subdirectory that only the host's root may enter.
fn create_staging_dir(staging: &Path) -> io::Result<PathBuf> {
    mount(Some("tmpfs"), staging, Some("tmpfs"), MsFlags::empty(), Some("mode=0755,size=4k"))?;
    for name in [ROOT_DIR, SYSFS_DIR, rootfs::EMPTY_DIR] {
        fs::create_dir(staging.join(name))?;
    }
    let private = staging.join("private");
    fs::DirBuilder::new().mode(0o700).create(&private)?;
    Ok(private)
}

fn attach(tree: &OwnedFd, path: &Path) -> io::Result<()> {
    if File::from(tree.try_clone()?).metadata()?.is_dir() {
        fs::create_dir_all(path)?;
    } else {
        File::create_new(path)?;
    }
    sys::attach_mount(tree.as_fd(), path)
}

/// Replaces the container's overlay, in which the shim has prepared files with unmapped IDs, by an overlay of idmapped
/// mounts of the same directories.
fn remount_root(
    dir: &ContainerDir,
    spec: &ContainerSpec,
    private: &Path,
    root: &Path,
    mapping: &File,
    first_host_id: u32,
) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    umount2(&dir.join("m"), MntFlags::MNT_DETACH)?;
    let attributes =
        MountAttributes { id_mapping: Some(mapping.as_fd()), ..MountAttributes::default() };
    let layers = rootfs::dedup_layers(&spec.image.layers);
    for (index, layer) in layers.iter().enumerate() {
        attach(&sys::clone_mount(layer, attributes)?, &private.join(format!("l/{index}")))?;
    }
    attach(&sys::clone_mount(dir.path(), attributes)?, &private.join("rw"))?;
    // overlayfs writes to its upper layer as the user who mounted it, so that user must be within the mapping.
    Ok(helper::run(&[], || {
        setfsgid(Gid::from_raw(first_host_id));
        setfsuid(Uid::from_raw(first_host_id));
        reset_effective(&*create_syscall()).context("keep capabilities")?;
        rootfs::mount_layers(private, layers.len(), "rw", root).map_err(ShimError::forwarded)
    })?)
}

/// Enters the container's network namespace, writes its sysctls, and mounts its `/sys` at `sysfs`.
fn enter_network(spec: &ContainerSpec, proc: &Path, sysfs: &Path) -> Result<(), ShimError> {
    let entered = match &spec.netns {
        Some(path) => {
            File::open(path).and_then(|netns| Ok(setns(netns, CloneFlags::CLONE_NEWNET)?))
        }
        None => unshare(CloneFlags::CLONE_NEWNET)
            .map_err(io::Error::from)
            .and_then(|()| sys::bring_up_loopback(std::process::id())),
    };
    entered.context("enter the network namespace")?;
    let (restricted, none) =
        (MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC, None::<&str>);
    // The kernel lets a user namespace mount `/proc` only if one that nothing covers is mounted already.
    fs::create_dir(proc).context("mount /proc")?;
    mount(Some("proc"), proc, Some("proc"), restricted, none).context("mount /proc")?;
    mount(Some("sysfs"), sysfs, Some("sysfs"), restricted | MsFlags::MS_RDONLY, none)
        .context("mount /sys")?;
    for (name, value) in oci::sysctls(spec).into_iter().filter(|(name, _)| is_network_sysctl(name))
    {
        let path = proc.join("sys").join(name.replace('.', "/"));
        fs::write(path, value).context(format_args!("set the sysctl {name}"))?;
    }
    Ok(())
}

/// Returns whether a sysctl belongs to the network namespace, in which case [`prepare`] writes it.
pub fn is_network_sysctl(name: &str) -> bool {
    name.starts_with("net.")
}
