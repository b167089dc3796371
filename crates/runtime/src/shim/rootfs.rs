//! The container's root filesystem: an overlay of the image's layers, mounted in the shim's own mount namespace.
//!
//! No other process sees the mount, so it disappears with the shim and the container, however they exit. A stale mount
//! is therefore impossible.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, unshare};

use crate::shim::files::ContainerDir;

/// Maximum number of layers. More do not fit into the kernel's one page of mount options, even with short names.
const MAX_LAYERS: usize = 500;

/// Name of a directory next to the merged root that always stays empty.
pub const EMPTY_DIR: &str = "e";

/// Moves this process into its own mount namespace, which still receives mount events from the host.
pub fn enter_own_mount_namespace() -> io::Result<()> {
    unshare(CloneFlags::CLONE_NEWNS)?;
    mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_SLAVE, None::<&str>)?;
    Ok(())
}

/// Replaces the directory of pinned network namespaces with one that has only `netns`, in this process's own mount
/// namespace. Does nothing unless the directory is a mount point.
///
/// Each task adds a mount there. libcontainer parses the whole mount table several times for each container, and the
/// kernel would copy every later mount into the namespace of every shim.
pub fn hide_other_netns(netns: &Path) -> io::Result<()> {
    let Some(dir) = netns.parent() else { return Ok(()) };
    let (namespace, none) = (File::open(netns)?, None::<&str>);
    match umount2(dir, MntFlags::MNT_DETACH) {
        Err(Errno::EINVAL) => return Ok(()),
        result => result?,
    }
    mount(Some("tmpfs"), dir, Some("tmpfs"), MsFlags::empty(), Some("mode=0700,size=4k"))?;
    File::create_new(netns)?;
    let source = format!("/proc/self/fd/{}", namespace.as_raw_fd());
    Ok(mount(Some(source.as_str()), netns, none, MsFlags::MS_BIND, none)?)
}

/// Mounts the root filesystem and returns its path.
pub fn mount_overlay(dir: &ContainerDir, layers: &[PathBuf]) -> io::Result<PathBuf> {
    let layers = dedup_layers(layers);
    if layers.len() > MAX_LAYERS {
        return Err(io::Error::other(format!(
            "an image of {} layers; at most {MAX_LAYERS} fit",
            layers.len()
        )));
    }
    // The merged root, overlayfs's upper and work directories, and a directory of short symlinks to the layers.
    for name in ["m", "up", "wk", "l", EMPTY_DIR] {
        fs::create_dir(dir.join(name))?;
    }
    // The mode of the upper directory becomes the mode of `/` in the container.
    fs::set_permissions(dir.join("up"), fs::Permissions::from_mode(0o755))?;
    for (index, layer) in layers.iter().enumerate() {
        if !layer.is_dir() {
            return Err(io::Error::new(
                io::ErrorKind::NotFound,
                format!("image layer {} is not a directory", layer.display()),
            ));
        }
        symlink(layer, dir.join(&format!("l/{index}")))?;
    }
    mount_layers(dir.path(), layers.len(), ".", &dir.join("m"))?;
    Ok(dir.join("m"))
}

/// Mounts an overlay at `target`. Its layers are `l/0`, `l/1` and so on, and `writable` holds its upper and work
/// directories. Both are relative to `base`.
///
/// The process temporarily changes into `base`, because the kernel accepts at most one page of mount options and
/// relative paths are short.
pub fn mount_layers(
    base: &Path,
    layer_count: usize,
    writable: &str,
    target: &Path,
) -> io::Result<()> {
    // overlayfs expects the topmost layer first.
    let lower: Vec<String> = (0..layer_count).rev().map(|index| format!("l/{index}")).collect();
    let options = format!(
        "lowerdir={},upperdir={writable}/up,workdir={writable}/wk,xino=off",
        lower.join(":")
    );
    nix::unistd::chdir(base)?;
    let mounted =
        mount(Some("overlay"), target, Some("overlay"), MsFlags::empty(), Some(options.as_str()));
    nix::unistd::chdir(Path::new("/"))?;
    Ok(mounted?)
}

/// Removes duplicate layers, because overlayfs rejects a repeated directory. Duplicates are common: every Dockerfile
/// step that changes nothing produces the same empty layer. The topmost occurrence is kept, since it hides the lower
/// ones anyway.
pub fn dedup_layers(layers: &[PathBuf]) -> Vec<&PathBuf> {
    let above = |index: usize| layers.get(index + 1..).unwrap_or_default();
    let unique = layers.iter().enumerate().filter(|(index, layer)| !above(*index).contains(layer));
    unique.map(|(_, layer)| layer).collect()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt as _;

    use super::*;

    /// Requires root. The mounts disappear with the thread's namespace.
    #[test]
    fn other_namespaces_are_hidden_only_below_a_mount_point() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().to_owned();
        let thread = std::thread::spawn(move || {
            enter_own_mount_namespace().unwrap();
            let none = None::<&str>;
            let pin = |name: &str| {
                unshare(CloneFlags::CLONE_NEWNET).unwrap();
                let (source, target) = (Some("/proc/thread-self/ns/net"), path.join(name));
                File::create(&target).unwrap();
                mount(source, &target, none, MsFlags::MS_BIND, none).unwrap();
                target
            };
            for is_mount_point in [false, true] {
                if is_mount_point {
                    mount(Some("tmpfs"), &path, Some("tmpfs"), MsFlags::empty(), none).unwrap();
                }
                let (own, other) = (pin("own"), pin("other"));
                let inode = own.metadata().unwrap().ino();
                hide_other_netns(&own).unwrap();
                assert_eq!(own.metadata().unwrap().ino(), inode);
                assert_eq!(other.exists(), !is_mount_point);
            }
        });
        thread.join().unwrap();
    }

    #[test]
    fn duplicate_layers_keep_only_the_topmost() {
        let layers = ["a", "empty", "b", "a", "empty"].map(PathBuf::from);
        let unique: Vec<_> =
            dedup_layers(&layers).into_iter().map(|layer| layer.display()).collect();
        assert_eq!(unique.iter().map(ToString::to_string).collect::<Vec<_>>(), ["b", "a", "empty"]);
    }
}
