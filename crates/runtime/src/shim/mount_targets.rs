//! Resolves mount targets by following the symlinks in the image.
//!
//! For example, some images have `/etc/resolv.conf` as a symlink to a file that systemd-resolved would write.
//! libcontainer cannot mount over such a dangling symlink, because it does not create the symlink's target. The shim
//! therefore passes the resolved path, which libcontainer does create.
//!
//! *Guarantees*: this module creates no files, and no symlink can make a resolved path escape the root.

use std::ffi::OsString;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Component, Path, PathBuf};

use nix::sys::statfs::{PROC_SUPER_MAGIC, statfs};

use super::error::{ErrorContext as _, ShimError};
use crate::spec::Mount;

/// Maximum number of symlinks in one path, the same as in the kernel.
const MAX_SYMLINKS: u32 = 40;

/// Files in `/proc` that may be mounted over, as in runc. Programs such as lxcfs replace them to show a container its
/// own resource limits and usage. Any other mount would redirect operations on `/proc` to the image's files, which
/// breaks many programs and the container's own confinement.
const ALLOWED_PROC_TARGETS: [&str; 10] = [
    "cpuinfo",
    "diskstats",
    "loadavg",
    "meminfo",
    "slabinfo",
    "stat",
    "swaps",
    "uptime",
    "sys/kernel/ns_last_pid",
    "sys/crypto/fips_enabled",
];

const PROC_MOUNT_ERROR: &str =
    "only the kernel's own files can be in /proc; no image with a VOLUME there runs";

/// Temporary mount point for a mount in the spec whose target is `/dev`. libcontainer creates device nodes and our
/// default mounts below `/dev`, which must not change the user's mount. The mount is therefore moved to `/dev` only
/// after the setup.
pub const DEV_STAGING_PATH: &str = "/dev/.given";

/// If a mount targets `/dev`, redirects it and the mounts below it to [`DEV_STAGING_PATH`]. Returns whether there was
/// such a mount.
pub fn stage_custom_dev(mounts: &mut [Mount]) -> bool {
    let dev = Path::new("/dev");
    let has_custom_dev = mounts.iter().any(|mount| mount.target() == dev);
    for mount in mounts.iter_mut().filter(|_| has_custom_dev) {
        if let Ok(relative) = mount.target().strip_prefix(dev) {
            let staged =
                Path::new(DEV_STAGING_PATH).components().chain(relative.components()).collect();
            *mount.target_mut() = staged;
        }
    }
    has_custom_dev
}

/// Resolves container paths against the mount tree that the container will have, before anything is mounted.
pub struct MountResolver {
    /// Each mount point with its source on the host. The source is `None` for file systems without symlinks to follow.
    mounts: Vec<(PathBuf, Option<PathBuf>)>,
}

impl MountResolver {
    /// Creates a resolver for the merged root filesystem at `root`.
    pub fn new(root: &Path) -> Self {
        let mut mounts = vec![(PathBuf::from("/"), Some(root.to_owned()))];
        mounts.extend(["/dev", "/proc", "/sys"].map(|path| (path.into(), None)));
        Self { mounts }
    }

    /// Resolves the target of `mount` in place and records the mount. Parent mounts must be resolved first.
    pub fn resolve_mount(&mut self, mount: &mut Mount) -> Result<(), ShimError> {
        let resolved = self.resolve_path(mount.target());
        let checked = resolved.and_then(|resolved| {
            if is_allowed_target(mount, &resolved) {
                Ok(resolved)
            } else {
                Err(ShimError::refused(PROC_MOUNT_ERROR))
            }
        });
        let resolved = checked.context(format_args!("mount {}", mount.target().display()))?;
        let source = match mount {
            Mount::Bind { source, .. } | Mount::Volume { host_path: source, .. } => {
                Some(source.clone())
            }
            Mount::Tmpfs { mode, .. } => {
                // As in runc, a tmpfs inherits the mode of the image's directory by default.
                *mode = mode.or_else(|| self.dir_mode(&resolved));
                None
            }
        };
        mount.target_mut().clone_from(&resolved);
        self.mounts.push((resolved, source));
        Ok(())
    }

    /// Resolves all symlinks in a container path.
    pub fn resolve_path(&self, path: &Path) -> Result<PathBuf, ShimError> {
        let mut resolved = PathBuf::from("/");
        let mut pending = reversed_components(path);
        let mut link_count = 0;
        while let Some(component) = pending.pop() {
            if component == ".." {
                // The parent of the root is the root itself.
                resolved.pop();
                continue;
            }
            resolved.push(component);
            let link = self.to_host_path(&resolved).and_then(|path| fs::read_link(path).ok());
            let Some(link) = link else { continue };
            link_count += 1;
            if link_count > MAX_SYMLINKS {
                return Err(ShimError::refused("the image has a symlink loop"));
            }
            resolved.pop();
            if link.is_absolute() {
                resolved = PathBuf::from("/");
            }
            pending.extend(reversed_components(&link));
        }
        match resolved.to_str() {
            Some(_) => Ok(resolved),
            None => Err(ShimError::refused("a symlink in the image has a non-UTF-8 target")),
        }
    }

    fn dir_mode(&self, resolved: &Path) -> Option<u32> {
        let metadata = fs::symlink_metadata(self.to_host_path(resolved)?).ok()?;
        metadata.is_dir().then(|| metadata.permissions().mode() & 0o7777)
    }

    /// Maps a container path, whose parents must not be symlinks, to its path on the host.
    fn to_host_path(&self, resolved: &Path) -> Option<PathBuf> {
        let parents =
            self.mounts.iter().filter(|(mount_point, _)| resolved.starts_with(mount_point));
        // Use the innermost mount. If two have the same target, the later one is visible.
        let (mount_point, source) =
            parents.max_by_key(|(mount_point, _)| mount_point.components().count())?;
        let relative = resolved.strip_prefix(mount_point).ok()?;
        Some(source.as_ref()?.join(relative))
    }
}

fn is_allowed_target(mount: &Mount, resolved: &Path) -> bool {
    let Ok(relative) = resolved.strip_prefix("/proc") else { return true };
    match mount {
        Mount::Bind { source, .. } if relative.as_os_str().is_empty() => {
            statfs(source).is_ok_and(|stat| stat.filesystem_type() == PROC_SUPER_MAGIC)
        }
        Mount::Bind { .. } => ALLOWED_PROC_TARGETS.iter().any(|name| relative == Path::new(name)),
        Mount::Volume { .. } | Mount::Tmpfs { .. } => false,
    }
}

/// Returns the components of `path` in reverse order, for use as a stack.
fn reversed_components(path: &Path) -> Vec<OsString> {
    let component = |component: Component<'_>| match component {
        Component::Normal(name) => Some(name.to_owned()),
        Component::ParentDir => Some("..".into()),
        Component::CurDir | Component::RootDir | Component::Prefix(_) => None,
    };
    path.components().rev().filter_map(component).collect()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    fn tmpfs(target: &str) -> Mount {
        Mount::Tmpfs { target: target.into(), size: None, mode: None, options: Vec::new() }
    }

    #[test]
    fn symlinks_are_resolved_inside_the_root() {
        let root = tempfile::tempdir().unwrap();
        for dir in ["etc", "usr/lib", "data"] {
            fs::create_dir_all(root.path().join(dir)).unwrap();
        }
        for (link, link_target) in [
            ("etc/resolv.conf", "../run/systemd/resolve/stub-resolv.conf"),
            ("etc/hosts", "/../../../../nowhere/./hosts"),
            ("lib", "usr/lib"),
            ("var", "/lib/var"),
            ("round", "round/and/round"),
        ] {
            symlink(link_target, root.path().join(link)).unwrap();
        }
        let resolver = MountResolver::new(root.path());
        let resolve = |path: &str| resolver.resolve_path(Path::new(path)).unwrap();
        assert_eq!(resolve("/etc/resolv.conf"), Path::new("/run/systemd/resolve/stub-resolv.conf"));
        assert_eq!(resolve("/etc/hosts"), Path::new("/nowhere/hosts"));
        assert_eq!(resolve("/var/log"), Path::new("/usr/lib/var/log"));
        assert_eq!(resolve("/new/folder"), Path::new("/new/folder"));
        assert_eq!(resolve("/dev/shm"), Path::new("/dev/shm"));
        assert!(
            resolver.resolve_path(Path::new("/round")).unwrap_err().to_string().contains("loop")
        );
    }

    #[test]
    fn earlier_mounts_shadow_image_symlinks() {
        let (root, volume) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        for (dir, link_target) in [(&root, "image"), (&volume, "volume")] {
            fs::create_dir(dir.path().join("data")).unwrap();
            symlink(link_target, dir.path().join("data/link")).unwrap();
        }
        let last_target = |mounts: &mut [Mount]| {
            let mut resolver = MountResolver::new(root.path());
            mounts.iter_mut().for_each(|mount| resolver.resolve_mount(mount).unwrap());
            mounts.last().unwrap().target().to_owned()
        };
        assert_eq!(last_target(&mut [tmpfs("/data/link")]), Path::new("/data/image"));
        assert_eq!(
            last_target(&mut [tmpfs("/data"), tmpfs("/data/link")]),
            Path::new("/data/link")
        );
        let source = volume.path().join("data");
        let bind = Mount::Bind { source, target: "/data".into(), ro: false };
        assert_eq!(last_target(&mut [bind, tmpfs("/data/link")]), Path::new("/data/volume"));
    }

    /// Mirrors runc's `checkProcMount`.
    #[test]
    fn mounts_in_proc_are_limited_to_the_allowlist() {
        let root = tempfile::tempdir().unwrap();
        symlink("proc", root.path().join("data")).unwrap();
        let bind = |source: &str, target: &str| {
            let mut mount = Mount::Bind { source: source.into(), target: target.into(), ro: true };
            MountResolver::new(root.path()).resolve_mount(&mut mount)
        };
        for (source, target) in
            [("/proc", "/proc"), ("/etc/passwd", "/proc/uptime"), ("/etc", "/process")]
        {
            bind(source, target).expect(target);
        }
        for (source, target) in
            [("/etc", "/proc"), ("/etc/passwd", "/proc/self/status"), ("/etc", "/data")]
        {
            assert!(
                bind(source, target).unwrap_err().to_string().contains("only the kernel's own"),
                "{target}"
            );
        }
        assert!(MountResolver::new(root.path()).resolve_mount(&mut tmpfs("/proc")).is_err());
    }

    #[test]
    fn custom_dev_is_staged_with_its_submounts() {
        let mut mounts = ["/data", "/dev", "/dev/shm", "/device"].map(tmpfs);
        assert!(stage_custom_dev(&mut mounts));
        let targets = mounts.map(|mount| mount.target().display().to_string());
        assert_eq!(targets, ["/data", "/dev/.given", "/dev/.given/shm", "/device"]);
        let mut mounts = ["/dev/shm"].map(tmpfs);
        assert!(!stage_custom_dev(&mut mounts));
        assert_eq!(mounts[0].target(), Path::new("/dev/shm"));
    }

    /// As in runc, a tmpfs gets the mode of the existing directory unless the mount specifies a mode.
    #[test]
    fn tmpfs_inherits_the_mode_of_the_image_directory() {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir(root.path().join("run")).unwrap();
        fs::set_permissions(root.path().join("run"), fs::Permissions::from_mode(0o750)).unwrap();
        let resolved_mode = |mut mount: Mount| {
            MountResolver::new(root.path()).resolve_mount(&mut mount).unwrap();
            let Mount::Tmpfs { mode, .. } = mount else { panic!("{mount:?}") };
            mode
        };
        assert_eq!(resolved_mode(tmpfs("/run")), Some(0o750));
        assert_eq!(resolved_mode(tmpfs("/new")), None);
        let explicit_mode = Mount::Tmpfs {
            target: "/run".into(),
            size: None,
            mode: Some(0o700),
            options: Vec::new(),
        };
        assert_eq!(resolved_mode(explicit_mode), Some(0o700));
    }
}
