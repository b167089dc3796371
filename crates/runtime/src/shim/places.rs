//! Where a container's mounts go: their targets, with the links of the image followed.
//!
//! Images have `/etc/resolv.conf` as a link to what systemd-resolved would write, for example. Behind a link that
//! leads nowhere libcontainer makes nothing, so it gets the place itself, and makes that when it mounts there.
//!
//! *Guarantees*: nothing is made here, and no place is outside the root, whatever links say.

use std::ffi::OsString;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Component, Path, PathBuf};

use nix::sys::statfs::{PROC_SUPER_MAGIC, statfs};

use super::error::{Context as _, ShimError};
use crate::spec::Mount;

/// As many as the kernel follows.
const MAX_LINKS: u32 = 40;

/// What may be mounted in `/proc`, as with runc: programs such as lxcfs tell containers there what they have of the
/// machine. With anything else, what is done through `/proc` would be done to the image's files, which half of all
/// programs and the container's own confinement do not survive.
const IN_PROC: [&str; 10] = [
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

const NOT_IN_PROC: &str =
    "only the kernel's own files can be in /proc; no image with a VOLUME there runs";

/// Where a `/dev` of the caller's waits: libcontainer fills whatever is at `/dev`, and the machine's own would break
/// that off. It is moved when all is set up.
pub const GIVEN_DEV: &str = "/dev/.given";

/// Has a `/dev` among the mounts, and what is mounted in it, wait at [`GIVEN_DEV`]; whether there is one.
pub fn set_dev_aside(mounts: &mut [Mount]) -> bool {
    let dev = Path::new("/dev");
    let is_given = mounts.iter().any(|mount| mount.target() == dev);
    for mount in mounts.iter_mut().filter(|_| is_given) {
        if let Ok(below) = mount.target().strip_prefix(dev) {
            let aside = Path::new(GIVEN_DEV).components().chain(below.components()).collect();
            *mount.target_mut() = aside;
        }
    }
    is_given
}

/// What is seen where, before it is mounted.
pub struct Places {
    /// A place in the container, and what of this machine is there; none where nothing has a link.
    seen: Vec<(PathBuf, Option<PathBuf>)>,
}

impl Places {
    /// Those of a merged root.
    pub fn of(root: &Path) -> Self {
        let mut seen = vec![(PathBuf::from("/"), Some(root.to_owned()))];
        seen.extend(["/dev", "/proc", "/sys"].map(|own| (own.into(), None)));
        Self { seen }
    }

    /// Gives a mount its place. Those that it may lie in come before it.
    pub fn settle(&mut self, mount: &mut Mount) -> Result<(), ShimError> {
        let place = self.follow(mount.target());
        let allowed = place.and_then(|place| match may_be_at(mount, &place) {
            true => Ok(place),
            false => Err(ShimError::refused(NOT_IN_PROC)),
        });
        let place = allowed.context(format_args!("mount {}", mount.target().display()))?;
        let source = match mount {
            Mount::Bind { source, .. } | Mount::Volume { host_path: source, .. } => {
                Some(source.clone())
            }
            Mount::Tmpfs { mode, .. } => {
                // The image's folder says who may write there, as with runc.
                *mode = mode.or_else(|| self.mode(&place));
                None
            }
        };
        mount.target_mut().clone_from(&place);
        self.seen.push((place, source));
        Ok(())
    }

    /// Where a path of the container leads.
    pub fn follow(&self, path: &Path) -> Result<PathBuf, ShimError> {
        let mut place = PathBuf::from("/");
        let mut left = parts(path);
        let mut links = 0;
        while let Some(part) = left.pop() {
            if part == ".." {
                // Above the root is the root.
                place.pop();
                continue;
            }
            place.push(part);
            let link = self.on_machine(&place).and_then(|path| fs::read_link(path).ok());
            let Some(link) = link else { continue };
            links += 1;
            if links > MAX_LINKS {
                return Err(ShimError::refused("links of the image lead round in a circle"));
            }
            place.pop();
            if link.is_absolute() {
                place = PathBuf::from("/");
            }
            left.extend(parts(&link));
        }
        match place.to_str() {
            Some(_) => Ok(place),
            None => Err(ShimError::refused("a link of the image leads to a name that is no text")),
        }
    }

    fn mode(&self, place: &Path) -> Option<u32> {
        let folder = fs::symlink_metadata(self.on_machine(place)?).ok()?;
        folder.is_dir().then(|| folder.permissions().mode() & 0o7777)
    }

    /// What of this machine is at a place whose parents are no links.
    fn on_machine(&self, place: &Path) -> Option<PathBuf> {
        let around = self.seen.iter().filter(|(outer, _)| place.starts_with(outer));
        // The innermost; of two at one place the later one is seen.
        let (outer, source) = around.max_by_key(|(outer, _)| outer.components().count())?;
        let inner = place.strip_prefix(outer).ok()?;
        Some(source.as_ref()?.join(inner))
    }
}

fn may_be_at(mount: &Mount, place: &Path) -> bool {
    let Ok(within) = place.strip_prefix("/proc") else { return true };
    match mount {
        Mount::Bind { source, .. } if within.as_os_str().is_empty() => {
            statfs(source).is_ok_and(|found| found.filesystem_type() == PROC_SUPER_MAGIC)
        }
        Mount::Bind { .. } => IN_PROC.iter().any(|name| within == Path::new(name)),
        Mount::Volume { .. } | Mount::Tmpfs { .. } => false,
    }
}

/// The last one first.
fn parts(path: &Path) -> Vec<OsString> {
    let part = |part: Component<'_>| match part {
        Component::Normal(name) => Some(name.to_owned()),
        Component::ParentDir => Some("..".into()),
        Component::CurDir | Component::RootDir | Component::Prefix(_) => None,
    };
    path.components().rev().filter_map(part).collect()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    fn tmpfs(target: &str) -> Mount {
        Mount::Tmpfs { target: target.into(), size: None, mode: None, options: Vec::new() }
    }

    #[test]
    fn links_are_followed_within_the_root() {
        let root = tempfile::tempdir().unwrap();
        for folder in ["etc", "usr/lib", "data"] {
            fs::create_dir_all(root.path().join(folder)).unwrap();
        }
        for (link, leads_to) in [
            ("etc/resolv.conf", "../run/systemd/resolve/stub-resolv.conf"),
            ("etc/hosts", "/../../../../nowhere/./hosts"),
            ("lib", "usr/lib"),
            ("var", "/lib/var"),
            ("round", "round/and/round"),
        ] {
            symlink(leads_to, root.path().join(link)).unwrap();
        }
        let places = Places::of(root.path());
        let led = |path: &str| places.follow(Path::new(path)).unwrap();
        assert_eq!(led("/etc/resolv.conf"), Path::new("/run/systemd/resolve/stub-resolv.conf"));
        assert_eq!(led("/etc/hosts"), Path::new("/nowhere/hosts"));
        assert_eq!(led("/var/log"), Path::new("/usr/lib/var/log"));
        assert_eq!(led("/new/folder"), Path::new("/new/folder"));
        assert_eq!(led("/dev/shm"), Path::new("/dev/shm"));
        assert!(places.follow(Path::new("/round")).unwrap_err().to_string().contains("circle"));
    }

    #[test]
    fn what_is_mounted_before_is_what_is_seen() {
        let (root, volume) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        for (folder, leads_to) in [(&root, "image"), (&volume, "volume")] {
            fs::create_dir(folder.path().join("data")).unwrap();
            symlink(leads_to, folder.path().join("data/link")).unwrap();
        }
        let place = |mounts: &mut [Mount]| {
            let mut places = Places::of(root.path());
            mounts.iter_mut().for_each(|mount| places.settle(mount).unwrap());
            mounts.last().unwrap().target().to_owned()
        };
        assert_eq!(place(&mut [tmpfs("/data/link")]), Path::new("/data/image"));
        assert_eq!(place(&mut [tmpfs("/data"), tmpfs("/data/link")]), Path::new("/data/link"));
        let source = volume.path().join("data");
        let bind = Mount::Bind { source, target: "/data".into(), ro: false };
        assert_eq!(place(&mut [bind, tmpfs("/data/link")]), Path::new("/data/volume"));
    }

    /// runc's `checkProcMount`.
    #[test]
    fn proc_stays_the_kernel_s() {
        let root = tempfile::tempdir().unwrap();
        symlink("proc", root.path().join("data")).unwrap();
        let bind = |source: &str, target: &str| {
            let mut mount = Mount::Bind { source: source.into(), target: target.into(), ro: true };
            Places::of(root.path()).settle(&mut mount)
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
        assert!(Places::of(root.path()).settle(&mut tmpfs("/proc")).is_err());
    }

    #[test]
    fn a_given_dev_waits_with_what_is_in_it() {
        let mut mounts = ["/data", "/dev", "/dev/shm", "/device"].map(tmpfs);
        assert!(set_dev_aside(&mut mounts));
        let places = mounts.map(|mount| mount.target().display().to_string());
        assert_eq!(places, ["/data", "/dev/.given", "/dev/.given/shm", "/device"]);
        let mut mounts = ["/dev/shm"].map(tmpfs);
        assert!(!set_dev_aside(&mut mounts));
        assert_eq!(mounts[0].target(), Path::new("/dev/shm"));
    }

    /// runc: the mode of the folder that is there, unless the mount names one.
    #[test]
    fn memory_has_the_mode_of_the_image_s_folder() {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir(root.path().join("run")).unwrap();
        fs::set_permissions(root.path().join("run"), fs::Permissions::from_mode(0o750)).unwrap();
        let mode = |mut mount: Mount| {
            Places::of(root.path()).settle(&mut mount).unwrap();
            let Mount::Tmpfs { mode, .. } = mount else { panic!("{mount:?}") };
            mode
        };
        assert_eq!(mode(tmpfs("/run")), Some(0o750));
        assert_eq!(mode(tmpfs("/new")), None);
        let own = Mount::Tmpfs {
            target: "/run".into(),
            size: None,
            mode: Some(0o700),
            options: Vec::new(),
        };
        assert_eq!(mode(own), Some(0o700));
    }
}
