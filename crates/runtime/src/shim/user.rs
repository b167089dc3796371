//! Users and paths inside a root filesystem that is not trusted: every lookup stays below the root
//! whatever symbolic links it holds.

use std::fs::File;
use std::io::{self, Read};
use std::os::fd::OwnedFd;
use std::path::{Component, Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat2};
use nix::sys::stat::{Mode, mkdirat};
use nix::unistd::symlinkat;

use super::error::{Context as _, ShimError};

/// Larger passwd and group files are cut.
const MAX_TABLE: u64 = 1 << 20;

/// Who a process in the container is.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Identity {
    /// User.
    pub uid: u32,
    /// Primary group.
    pub gid: u32,
    /// The primary group and, when no group was asked for, those that the group file has the user in.
    pub extra_gids: Vec<u32>,
    /// Home of the user.
    pub home: Option<String>,
}

/// An opened root filesystem.
pub struct Root(OwnedFd);

impl Root {
    /// Opens the merged root.
    pub fn open(path: &Path) -> io::Result<Self> {
        Ok(Self(nix::fcntl::open(
            path,
            OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC,
            Mode::empty(),
        )?))
    }

    fn resolve(&self, path: &Path, flags: OFlag) -> Result<OwnedFd, Errno> {
        let how = OpenHow::new()
            .flags(flags | OFlag::O_CLOEXEC)
            .resolve(ResolveFlag::RESOLVE_IN_ROOT | ResolveFlag::RESOLVE_NO_MAGICLINKS);
        openat2(&self.0, path, how)
    }

    fn read(&self, path: &str) -> io::Result<String> {
        let file = match self.resolve(Path::new(path), OFlag::O_RDONLY | OFlag::O_NONBLOCK) {
            Ok(fd) => File::from(fd),
            Err(Errno::ENOENT) => return Ok(String::new()),
            Err(errno) => return Err(errno.into()),
        };
        if !file.metadata()?.is_file() {
            return Ok(String::new());
        }
        let mut bytes = Vec::new();
        file.take(MAX_TABLE).read_to_end(&mut bytes)?;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }

    /// Makes a folder and its parents, like `mkdir -p` inside the container.
    pub fn make_folders(&self, path: &Path) -> io::Result<()> {
        let mut done = PathBuf::from(".");
        for part in path.components() {
            let Component::Normal(name) = part else { continue };
            let parent = self.resolve(&done, OFlag::O_PATH | OFlag::O_DIRECTORY)?;
            done.push(name);
            match self.resolve(&done, OFlag::O_PATH | OFlag::O_DIRECTORY) {
                Ok(_) => {}
                Err(Errno::ENOENT) => mkdirat(&parent, name, Mode::from_bits_truncate(0o755))?,
                Err(errno) => {
                    return Err(io::Error::new(
                        io::Error::from(errno).kind(),
                        format!("{}: {errno}", done.display()),
                    ));
                }
            }
        }
        Ok(())
    }

    /// Makes `/etc/mtab` lead to the list of mounts unless the image has one, as Docker does: programs such as older
    /// JVMs find no file system without it.
    pub fn make_mtab(&self) -> io::Result<()> {
        let folder = match self.resolve(Path::new("etc"), OFlag::O_PATH | OFlag::O_DIRECTORY) {
            Ok(folder) => folder,
            Err(Errno::ENOENT) => return Ok(()),
            Err(errno) => return Err(errno.into()),
        };
        match symlinkat("/proc/mounts", folder, "mtab") {
            Ok(()) | Err(Errno::EEXIST) => Ok(()),
            Err(errno) => Err(errno.into()),
        }
    }

    /// Opens a folder of the container; none if there is nothing.
    pub fn folder(&self, path: &Path) -> io::Result<Option<OwnedFd>> {
        match self.resolve(path, OFlag::O_RDONLY | OFlag::O_DIRECTORY) {
            Ok(fd) => Ok(Some(fd)),
            Err(Errno::ENOENT) => Ok(None),
            Err(errno) => Err(errno.into()),
        }
    }

    /// Looks up `uid|name[:gid|group]` in the image's own tables.
    /// `groups` are added, by number or name.
    pub fn identify(&self, user: &str, groups: &[String]) -> Result<Identity, ShimError> {
        let passwd = self.read("etc/passwd").context("read the image's /etc/passwd")?;
        let group = self.read("etc/group").context("read the image's /etc/group")?;
        let mut identity = identify(user, &passwd, &group)?;
        for name in groups {
            identity.extra_gids.push(group_number(name, &group)?);
        }
        Ok(identity)
    }
}

pub(super) fn identify(text: &str, passwd: &str, group: &str) -> Result<Identity, ShimError> {
    let (user, wanted_group) = match text.split_once(':') {
        Some((user, group)) => (user, Some(group).filter(|group| !group.is_empty())),
        None => (text, None),
    };
    let user = if user.is_empty() { "0" } else { user };
    // name:password:uid:gid:comment:home:shell, of which hand-made ones leave out the end.
    let known = entries(passwd).find(|fields| field(fields, 0) == user).or_else(|| {
        let number: u32 = user.parse().ok()?;
        entries(passwd).find(|fields| field(fields, 2).parse() == Ok(number))
    });
    let mut identity = Identity::default();
    match (&known, user.parse()) {
        (Some(fields), _) => {
            let bad = |_| {
                ShimError::Refused(format!(
                    "user `{user}` has a malformed entry in the image's /etc/passwd"
                ))
            };
            identity.uid = field(fields, 2).parse().map_err(bad)?;
            identity.gid = field(fields, 3).parse().map_err(bad)?;
            identity.home = Some(field(fields, 5).to_owned()).filter(|home| !home.is_empty());
        }
        (None, Ok(uid)) => identity.uid = uid,
        (None, Err(_)) => {
            return Err(ShimError::Refused(format!(
                "user `{user}` is not in the image's /etc/passwd"
            )));
        }
    }
    match wanted_group {
        Some(name) => identity.gid = group_number(name, group)?,
        None => {
            let name = known.as_ref().map_or(user, |fields| field(fields, 0));
            identity.extra_gids = entries(group)
                .filter(|fields| field(fields, 3).split(',').any(|member| member == name))
                .filter_map(|fields| field(&fields, 2).parse().ok())
                .filter(|gid| *gid != identity.gid)
                .collect();
        }
    }
    // Among the others, too: a process that gives up its primary group for another one must not get
    // past what files deny to that group.
    identity.extra_gids.insert(0, identity.gid);
    Ok(identity)
}

/// A group by name or number.
fn group_number(name: &str, group: &str) -> Result<u32, ShimError> {
    // name:password:gid:members
    let found = entries(group)
        .find(|fields| field(fields, 0) == name)
        .and_then(|fields| field(&fields, 2).parse().ok());
    found.or_else(|| name.parse().ok()).ok_or_else(|| {
        ShimError::Refused(format!("group `{name}` is not in the image's /etc/group"))
    })
}

fn entries(table: &str) -> impl Iterator<Item = Vec<&str>> {
    table.lines().map(|line| line.split(':').collect())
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
    fn names_and_numbers_are_found() {
        let web = identify("web", PASSWD, GROUP).expect("known");
        assert_eq!((web.uid, web.gid, web.extra_gids.as_slice()), (33, 34, &[34, 4][..]));
        assert_eq!(web.home.as_deref(), Some("/var/www"));
        assert_eq!(identify("33", PASSWD, GROUP).expect("number"), web);
        let pair = identify("web:logs", PASSWD, GROUP).expect("pair");
        assert_eq!((pair.gid, pair.extra_gids.as_slice()), (4, &[4][..]));
        let numbers = identify("1000:1001", PASSWD, GROUP).expect("numbers");
        assert_eq!((numbers.uid, numbers.gid), (1000, 1001));
        assert_eq!(identify("", PASSWD, GROUP).expect("default").uid, 0);
        let no_group = identify("web:", PASSWD, GROUP).expect("an empty group");
        assert_eq!(no_group.gid, 34);
        let short = identify("app", "app:x:1000:1001", GROUP).expect("a short entry");
        assert_eq!((short.uid, short.gid, short.home), (1000, 1001, None));
    }

    #[test]
    fn what_is_not_there_is_named() {
        assert!(
            identify("nobody", PASSWD, GROUP).expect_err("user").to_string().contains("`nobody`")
        );
        assert!(
            identify("web:none", PASSWD, GROUP).expect_err("group").to_string().contains("`none`")
        );
        assert!(identify("broken", PASSWD, GROUP).is_err());
    }
}
