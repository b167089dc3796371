//! Devices of the machine that a container gets, by path or through the machine's CDI files.

pub mod filter;

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use super::error::{Context as _, ShimError};
use crate::shim::cdi;

/// What of `/dev` each container has its own of.
const OWN: [&str; 6] = ["console", "fd", "mqueue", "ptmx", "pts", "shm"];
/// More devices than this are a mistake.
const MAX_NODES: usize = 4096;

/// A device node in the container.
#[derive(Clone, Debug, PartialEq)]
pub struct Node {
    /// Where it appears.
    pub path: PathBuf,
    /// It is a block device, not a character device.
    pub block: bool,
    /// What it leads to.
    pub numbers: (u64, u64),
    /// Its mode's permissions.
    pub mode: u32,
    /// Its owner.
    pub owner: (u32, u32),
    /// Of `r`, `w` and `m`, what is allowed.
    pub access: String,
}

/// All that devices bring into a container.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Given {
    /// Their nodes.
    pub nodes: Vec<Node>,
    /// Variables, `NAME=value`.
    pub env: Vec<String>,
    /// Mounts in the runtime spec's form.
    pub mounts: Vec<Value>,
    /// Hooks by the runtime spec's names.
    pub hooks: BTreeMap<String, Vec<Value>>,
    /// Groups of its first process.
    pub groups: Vec<u32>,
}

impl Given {
    /// Nothing.
    pub const fn none() -> Self {
        Self {
            nodes: Vec::new(),
            env: Vec::new(),
            mounts: Vec::new(),
            hooks: BTreeMap::new(),
            groups: Vec::new(),
        }
    }

    /// Finds devices written as `PATH[:PATH_INSIDE[:rwm]]` or as qualified names of CDI devices, for a container of
    /// this user and group.
    pub fn find(
        devices: &[String],
        cdi_folders: &[PathBuf],
        user: (u32, u32),
    ) -> Result<Self, ShimError> {
        let mut given = Self::default();
        let mut names = Vec::new();
        for device in devices {
            match device.starts_with('/') {
                true => given.nodes.extend(by_path(device)?),
                false => names.push(device.as_str()),
            }
        }
        if !names.is_empty() {
            cdi::add(&mut given, &names, cdi_folders, user)?;
        }
        Ok(given)
    }

    /// Every device of the machine.
    pub fn everything() -> Result<Self, ShimError> {
        let mut nodes = Vec::new();
        collect(Path::new("/dev"), Path::new("/dev"), "rwm", &mut nodes)
            .context("list the machine's devices")?;
        Ok(Self { nodes, ..Self::default() })
    }
}

impl Node {
    /// A device of the machine as it appears at `path`.
    pub fn of(source: &Path, path: &Path, access: &str) -> io::Result<Option<Self>> {
        let metadata = fs::metadata(source)?;
        let kind = metadata.file_type();
        if !kind.is_block_device() && !kind.is_char_device() {
            return Ok(None);
        }
        let number = metadata.rdev();
        Ok(Some(Self {
            path: path.to_owned(),
            block: kind.is_block_device(),
            numbers: (nix::sys::stat::major(number), nix::sys::stat::minor(number)),
            mode: metadata.mode() & 0o777,
            owner: (metadata.uid(), metadata.gid()),
            access: access.to_owned(),
        }))
    }

    fn kind(&self) -> &'static str {
        if self.block { "b" } else { "c" }
    }

    /// As the runtime spec lists it.
    pub fn entry(&self) -> Value {
        json!({
            "path": self.path, "type": self.kind(), "major": self.numbers.0, "minor": self.numbers.1,
            "fileMode": self.mode, "uid": self.owner.0, "gid": self.owner.1,
        })
    }

    /// The rule that lets the container use it.
    pub fn rule(&self) -> Value {
        json!({
            "allow": true, "type": self.kind(), "major": self.numbers.0, "minor": self.numbers.1,
            "access": self.access,
        })
    }
}

fn by_path(text: &str) -> Result<Vec<Node>, ShimError> {
    let mut parts = text.split(':');
    let source = Path::new(parts.next().unwrap_or_default());
    let (inside, access) = match (parts.next(), parts.next()) {
        // `PATH:r` is the short form of `PATH:PATH:r`.
        (Some(access), None) if is_access(access) => (None, access),
        (inside, access) => (inside.filter(|path| !path.is_empty()), access.unwrap_or("rwm")),
    };
    let inside = Path::new(inside.unwrap_or_else(|| source.to_str().unwrap_or_default()));
    if parts.next().is_some() || !is_access(access) {
        return Err(ShimError::Refused(format!("device `{text}`: write PATH[:PATH_INSIDE[:rwm]]")));
    }
    if !inside.starts_with("/dev") {
        return Err(ShimError::Refused(format!(
            "device `{text}`: in the container it must lie below /dev"
        )));
    }
    let mut nodes = Vec::new();
    let found = if source.is_dir() {
        collect(source, inside, access, &mut nodes)
    } else {
        Node::of(source, inside, access).map(|node| nodes.extend(node))
    };
    match found {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Err(ShimError::Refused(format!(
            "device {} does not exist on this node",
            source.display()
        ))),
        Err(error) => Err(error).context(format_args!("device {}", source.display())),
        Ok(()) if nodes.is_empty() => {
            Err(ShimError::Refused(format!("{} is not a device", source.display())))
        }
        Ok(()) => Ok(nodes),
    }
}

fn is_access(text: &str) -> bool {
    !text.is_empty() && text.chars().all(|c| matches!(c, 'r' | 'w' | 'm'))
}

/// Every device below a folder, links to devices left out.
fn collect(source: &Path, inside: &Path, access: &str, nodes: &mut Vec<Node>) -> io::Result<()> {
    for entry in fs::read_dir(source)? {
        let entry = entry?;
        let name = entry.file_name();
        let own = source == Path::new("/dev") && OWN.iter().any(|own| name == *own);
        if own || entry.file_type()?.is_symlink() {
            continue;
        }
        let (path, place) = (entry.path(), inside.join(&name));
        if entry.file_type()?.is_dir() {
            collect(&path, &place, access, nodes)?;
        } else {
            nodes.extend(Node::of(&path, &place, access)?);
        }
        if nodes.len() > MAX_NODES {
            return Err(io::Error::other(format!("more than {MAX_NODES} devices")));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_in_all_forms() {
        let one = |text: &str| by_path(text).map(|nodes| nodes.into_iter().next().expect("a node"));
        let null = one("/dev/null").expect("there");
        assert_eq!((null.numbers, null.block, null.access.as_str()), ((1, 3), false, "rwm"));
        let moved = one("/dev/null:/dev/nothing:r").expect("there");
        assert_eq!((moved.path.to_str(), moved.access.as_str()), (Some("/dev/nothing"), "r"));
        assert_eq!(one("/dev/null:rw").expect("there").access, "rw");
        for (wrong, named) in [
            ("/dev/no-such-device", "does not exist on this node"),
            ("/dev/null:/etc/x", "below /dev"),
            ("/dev/null:/dev/x:rq", "PATH[:PATH_INSIDE[:rwm]]"),
            ("/etc/passwd:/dev/x", "is not a device"),
        ] {
            let error = by_path(wrong).expect_err(wrong).to_string();
            assert!(error.contains(named), "{error}");
        }
    }
}
