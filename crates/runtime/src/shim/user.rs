//! Resolves users and paths inside an untrusted root filesystem. Every lookup stays below the root, regardless of the
//! symlinks in it.

use std::fs::File;
use std::io::{self, Read};
use std::os::fd::OwnedFd;
use std::path::{Component, Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat2};
use nix::sys::stat::{Mode, mkdirat};
use nix::unistd::{fchown, symlinkat};

use super::error::{ErrorContext as _, ShimError};
use crate::spec::Mount;

/// Maximum number of bytes read from a passwd or group file. The rest is ignored.
const MAX_FILE_BYTES: u64 = 1 << 20;

/// The user and groups that a process in the container runs as.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UserIdentity {
    /// User ID.
    pub uid: u32,
    /// Primary group ID.
    pub gid: u32,
    /// Supplementary groups: the primary group and, unless a group was requested, the user's groups from `/etc/group`.
    pub extra_gids: Vec<u32>,
    /// The user's home directory.
    pub home: Option<String>,
}

/// A handle to a container's root filesystem.
pub struct RootFs(OwnedFd);

impl RootFs {
    /// Opens the root filesystem that is mounted at `path`.
    pub fn open(path: &Path) -> io::Result<Self> {
        Ok(Self(nix::fcntl::open(
            path,
            OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC,
            Mode::empty(),
        )?))
    }

    fn open_in_root(&self, path: &Path, flags: OFlag) -> Result<OwnedFd, Errno> {
        let how = OpenHow::new()
            .flags(flags | OFlag::O_CLOEXEC)
            .resolve(ResolveFlag::RESOLVE_IN_ROOT | ResolveFlag::RESOLVE_NO_MAGICLINKS);
        openat2(&self.0, path, how)
    }

    fn read(&self, path: &str) -> io::Result<String> {
        let file = match self.open_in_root(Path::new(path), OFlag::O_RDONLY | OFlag::O_NONBLOCK) {
            Ok(fd) => File::from(fd),
            Err(Errno::ENOENT) => return Ok(String::new()),
            Err(errno) => return Err(errno.into()),
        };
        if !file.metadata()?.is_file() {
            return Ok(String::new());
        }
        let mut bytes = Vec::new();
        file.take(MAX_FILE_BYTES).read_to_end(&mut bytes)?;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }

    /// Creates a directory and its parents, like `mkdir -p` inside the container. `owner` has the user and group
    /// IDs of the new directories.
    pub fn create_dir_all(&self, path: &Path, owner: Option<(u32, u32)>) -> io::Result<()> {
        let mut current = PathBuf::from(".");
        for component in path.components() {
            let Component::Normal(name) = component else { continue };
            let parent = self.open_in_root(&current, OFlag::O_PATH | OFlag::O_DIRECTORY)?;
            current.push(name);
            match self.open_in_root(&current, OFlag::O_PATH | OFlag::O_DIRECTORY) {
                Ok(_) => {}
                Err(Errno::ENOENT) => {
                    // Another task that shares a volume may create the directory at the same time.
                    match mkdirat(&parent, name, Mode::from_bits_truncate(0o755)) {
                        Err(Errno::EEXIST) if owner.is_some() => continue,
                        result => result?,
                    }
                    if let Some((uid, gid)) = owner {
                        let dir = self.open_in_root(
                            &current,
                            OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW,
                        )?;
                        fchown(dir, Some(uid.into()), Some(gid.into()))?;
                    }
                }
                Err(errno) => {
                    return Err(io::Error::new(
                        io::Error::from(errno).kind(),
                        format!("{}: {errno}", current.display()),
                    ));
                }
            }
        }
        Ok(())
    }

    /// Creates a directory with an owner, in this root or in the volume among `mounts` that contains it. Other mounts
    /// are left unchanged. The symlinks in all paths must be resolved.
    pub fn create_owned_dir(
        &self,
        path: &Path,
        owner: (u32, u32),
        mounts: &[Mount],
    ) -> io::Result<()> {
        let enclosing = mounts
            .iter()
            .filter_map(|mount| Some((mount, path.strip_prefix(mount.target()).ok()?)));
        match enclosing.max_by_key(|(mount, _)| mount.target().components().count()) {
            None => self.create_dir_all(path, Some(owner)),
            Some((Mount::Volume { host_path, ro: false, .. }, relative)) => {
                Self::open(host_path)?.create_dir_all(relative, Some(owner))
            }
            Some(_) => Ok(()),
        }
    }

    /// Links `/etc/mtab` to `/proc/mounts` unless the image has that file, as Docker does. Some programs, such as older
    /// JVMs, find no file systems without it.
    pub fn create_mtab(&self) -> io::Result<()> {
        let etc_dir = match self.open_in_root(Path::new("etc"), OFlag::O_PATH | OFlag::O_DIRECTORY)
        {
            Ok(etc_dir) => etc_dir,
            Err(Errno::ENOENT) => return Ok(()),
            Err(errno) => return Err(errno.into()),
        };
        match symlinkat("/proc/mounts", etc_dir, "mtab") {
            Ok(()) | Err(Errno::EEXIST) => Ok(()),
            Err(errno) => Err(errno.into()),
        }
    }

    /// Opens a directory in the container. Returns `None` if it does not exist.
    pub fn open_dir(&self, path: &Path) -> io::Result<Option<OwnedFd>> {
        match self.open_in_root(path, OFlag::O_RDONLY | OFlag::O_DIRECTORY) {
            Ok(fd) => Ok(Some(fd)),
            Err(Errno::ENOENT) => Ok(None),
            Err(errno) => Err(errno.into()),
        }
    }

    /// Copies the passwd and group files below `dir`, which can then serve as a root for [`Self::resolve_user`].
    pub fn copy_user_files(&self, dir: &Path) -> io::Result<()> {
        std::fs::create_dir_all(dir.join("etc"))?;
        ["etc/passwd", "etc/group"]
            .into_iter()
            .try_for_each(|name| std::fs::write(dir.join(name), self.read(name)?))
    }

    /// Looks up `uid|name[:gid|group]` in the image's passwd and group files. `groups` lists supplementary groups by
    /// GID or name.
    pub fn resolve_user(&self, user: &str, groups: &[String]) -> Result<UserIdentity, ShimError> {
        let passwd_file = self.read("etc/passwd").context("read the image's /etc/passwd")?;
        let group_file = self.read("etc/group").context("read the image's /etc/group")?;
        let mut identity = resolve_user(user, &passwd_file, &group_file)?;
        for name in groups {
            identity.extra_gids.push(resolve_gid(name, &group_file)?);
        }
        Ok(identity)
    }
}

pub(super) fn resolve_user(
    user_spec: &str,
    passwd_file: &str,
    group_file: &str,
) -> Result<UserIdentity, ShimError> {
    let (user, requested_group) = match user_spec.split_once(':') {
        Some((user, group)) => (user, Some(group).filter(|group| !group.is_empty())),
        None => (user_spec, None),
    };
    let user = if user.is_empty() { "0" } else { user };
    // The format is name:password:uid:gid:comment:home:shell. Hand-written entries may omit trailing fields.
    let entry = entries(passwd_file).find(|fields| field(fields, 0) == user).or_else(|| {
        let uid: u32 = user.parse().ok()?;
        entries(passwd_file).find(|fields| field(fields, 2).parse() == Ok(uid))
    });
    let mut identity = UserIdentity::default();
    match (&entry, user.parse()) {
        (Some(fields), _) => {
            let malformed = |_| {
                ShimError::Refused(format!(
                    "user `{user}` has a malformed entry in the image's /etc/passwd"
                ))
            };
            identity.uid = field(fields, 2).parse().map_err(malformed)?;
            identity.gid = field(fields, 3).parse().map_err(malformed)?;
            identity.home = Some(field(fields, 5).to_owned()).filter(|home| !home.is_empty());
        }
        (None, Ok(uid)) => identity.uid = uid,
        (None, Err(_)) => {
            return Err(ShimError::Refused(format!(
                "user `{user}` is not in the image's /etc/passwd"
            )));
        }
    }
    match requested_group {
        Some(name) => identity.gid = resolve_gid(name, group_file)?,
        None => {
            let name = entry.as_ref().map_or(user, |fields| field(fields, 0));
            identity.extra_gids = entries(group_file)
                .filter(|fields| field(fields, 3).split(',').any(|member| member == name))
                .filter_map(|fields| field(&fields, 2).parse().ok())
                .filter(|gid| *gid != identity.gid)
                .collect();
        }
    }
    // Add the primary group to the supplementary groups, so that a process stays a member even if it switches its
    // primary group. Otherwise it could bypass file permissions that deny access to this group.
    identity.extra_gids.insert(0, identity.gid);
    Ok(identity)
}

/// Resolves a group name or number to a GID.
fn resolve_gid(name: &str, group_file: &str) -> Result<u32, ShimError> {
    // name:password:gid:members
    let found = entries(group_file)
        .find(|fields| field(fields, 0) == name)
        .and_then(|fields| field(&fields, 2).parse().ok());
    found.or_else(|| name.parse().ok()).ok_or_else(|| {
        ShimError::Refused(format!("group `{name}` is not in the image's /etc/group"))
    })
}

fn entries(file_content: &str) -> impl Iterator<Item = Vec<&str>> {
    file_content.lines().map(|line| line.split(':').collect())
}

fn field<'a>(entry: &[&'a str], index: usize) -> &'a str {
    entry.get(index).copied().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    const PASSWD: &str =
        "root:x:0:0:root:/root:/bin/sh\nweb:x:33:34:www:/var/www:/bin/false\nbroken:x:y:z:::\n";
    const GROUP: &str = "root:x:0:\nweb:x:34:\nlogs:x:4:web,other\nshort\n";

    #[test]
    fn users_and_groups_resolve_by_name_or_number() {
        let web = resolve_user("web", PASSWD, GROUP).expect("known");
        assert_eq!((web.uid, web.gid, web.extra_gids.as_slice()), (33, 34, &[34, 4][..]));
        assert_eq!(web.home.as_deref(), Some("/var/www"));
        assert_eq!(resolve_user("33", PASSWD, GROUP).expect("number"), web);
        let pair = resolve_user("web:logs", PASSWD, GROUP).expect("pair");
        assert_eq!((pair.gid, pair.extra_gids.as_slice()), (4, &[4][..]));
        let numbers = resolve_user("1000:1001", PASSWD, GROUP).expect("numbers");
        assert_eq!((numbers.uid, numbers.gid), (1000, 1001));
        assert_eq!(resolve_user("", PASSWD, GROUP).expect("default").uid, 0);
        let no_group = resolve_user("web:", PASSWD, GROUP).expect("an empty group");
        assert_eq!(no_group.gid, 34);
        let short = resolve_user("app", "app:x:1000:1001", GROUP).expect("a short entry");
        assert_eq!((short.uid, short.gid, short.home), (1000, 1001, None));
    }

    #[test]
    fn unknown_user_or_group_is_named_in_the_error() {
        assert!(
            resolve_user("nobody", PASSWD, GROUP)
                .expect_err("user")
                .to_string()
                .contains("`nobody`")
        );
        assert!(
            resolve_user("web:none", PASSWD, GROUP)
                .expect_err("group")
                .to_string()
                .contains("`none`")
        );
        assert!(resolve_user("broken", PASSWD, GROUP).is_err());
    }
}
