//! Host devices that are passed into a container, by path or through the host's CDI (Container Device Interface) files.

pub mod filter;

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use super::error::{ErrorContext as _, ShimError};
use crate::shim::cdi;

/// Entries of `/dev` that are created separately for each container, and are therefore never copied from the host.
const PER_CONTAINER_ENTRIES: [&str; 6] = ["console", "fd", "mqueue", "ptmx", "pts", "shm"];
/// Maximum number of device nodes. A larger number indicates a mistake.
const MAX_DEVICE_NODES: usize = 4096;

/// A device node in the container.
#[derive(Clone, Debug, PartialEq)]
pub struct DeviceNode {
    /// Path of the node in the container.
    pub path: PathBuf,
    /// Whether this is a block device rather than a character device.
    pub is_block: bool,
    /// Major and minor device numbers.
    pub major_minor: (u64, u64),
    /// Permission bits of the node.
    pub mode: u32,
    /// UID and GID of the node's owner.
    pub owner: (u32, u32),
    /// Access that the device cgroup allows: a subset of `r` (read), `w` (write) and `m` (mknod).
    pub access: String,
}

/// Everything that the requested devices add to a container's OCI spec.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ContainerDevices {
    /// Device nodes to create.
    pub nodes: Vec<DeviceNode>,
    /// Environment variables, as `NAME=value`.
    pub env: Vec<String>,
    /// Mounts in OCI runtime spec format.
    pub mounts: Vec<Value>,
    /// Hooks, keyed by their OCI hook name.
    pub hooks: BTreeMap<String, Vec<Value>>,
    /// Supplementary groups of the container's init process.
    pub groups: Vec<u32>,
}

impl ContainerDevices {
    /// Returns the empty set.
    pub const fn empty() -> Self {
        Self {
            nodes: Vec::new(),
            env: Vec::new(),
            mounts: Vec::new(),
            hooks: BTreeMap::new(),
            groups: Vec::new(),
        }
    }

    /// Resolves devices given as `PATH[:PATH_INSIDE[:rwm]]` or as qualified CDI names. `uid_gid` identifies the
    /// container's user.
    pub fn resolve(
        devices: &[String],
        cdi_dirs: &[PathBuf],
        uid_gid: (u32, u32),
    ) -> Result<Self, ShimError> {
        let mut resolved = Self::default();
        let mut cdi_names = Vec::new();
        for device in devices {
            if device.starts_with('/') {
                resolved.nodes.extend(resolve_path_spec(device)?)
            } else {
                cdi_names.push(device.as_str())
            }
        }
        if !cdi_names.is_empty() {
            cdi::add_devices(&mut resolved, &cdi_names, cdi_dirs, uid_gid)?;
        }
        Ok(resolved)
    }

    /// Returns all devices of the host.
    pub fn all_host_devices() -> Result<Self, ShimError> {
        let mut nodes = Vec::new();
        collect_nodes(Path::new("/dev"), Path::new("/dev"), "rwm", &mut nodes)
            .context("list the host's devices")?;
        Ok(Self { nodes, ..Self::default() })
    }
}

impl DeviceNode {
    /// Describes the host device `source` as a node at `path` in the container. Returns `None` if `source` is not a
    /// device.
    pub fn from_host_path(source: &Path, path: &Path, access: &str) -> io::Result<Option<Self>> {
        let metadata = fs::metadata(source)?;
        let kind = metadata.file_type();
        if !kind.is_block_device() && !kind.is_char_device() {
            return Ok(None);
        }
        let rdev = metadata.rdev();
        Ok(Some(Self {
            path: path.to_owned(),
            is_block: kind.is_block_device(),
            major_minor: (nix::sys::stat::major(rdev), nix::sys::stat::minor(rdev)),
            mode: metadata.mode() & 0o777,
            owner: (metadata.uid(), metadata.gid()),
            access: access.to_owned(),
        }))
    }

    fn oci_type(&self) -> &'static str {
        if self.is_block { "b" } else { "c" }
    }

    /// Returns the node's entry for `linux.devices` in the OCI spec.
    pub fn to_oci_device(&self) -> Value {
        json!({
            "path": self.path, "type": self.oci_type(), "major": self.major_minor.0, "minor": self.major_minor.1,
            "fileMode": self.mode, "uid": self.owner.0, "gid": self.owner.1,
        })
    }

    /// Returns the device cgroup rule that allows the container to use the node.
    pub fn to_cgroup_rule(&self) -> Value {
        json!({
            "allow": true, "type": self.oci_type(), "major": self.major_minor.0, "minor": self.major_minor.1,
            "access": self.access,
        })
    }
}

fn resolve_path_spec(text: &str) -> Result<Vec<DeviceNode>, ShimError> {
    let mut parts = text.split(':');
    let source = Path::new(parts.next().unwrap_or_default());
    let (target, access) = match (parts.next(), parts.next()) {
        // `PATH:r` is the short form of `PATH:PATH:r`.
        (Some(access), None) if is_access_mode(access) => (None, access),
        (target, access) => (target.filter(|path| !path.is_empty()), access.unwrap_or("rwm")),
    };
    let target = Path::new(target.unwrap_or_else(|| source.to_str().unwrap_or_default()));
    if parts.next().is_some() || !is_access_mode(access) {
        return Err(ShimError::Refused(format!("device `{text}`: write PATH[:PATH_INSIDE[:rwm]]")));
    }
    if !target.starts_with("/dev") {
        return Err(ShimError::Refused(format!(
            "device `{text}`: in the container it must lie below /dev"
        )));
    }
    let mut nodes = Vec::new();
    let result = if source.is_dir() {
        collect_nodes(source, target, access, &mut nodes)
    } else {
        DeviceNode::from_host_path(source, target, access).map(|node| nodes.extend(node))
    };
    match result {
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

fn is_access_mode(text: &str) -> bool {
    !text.is_empty() && text.chars().all(|c| matches!(c, 'r' | 'w' | 'm'))
}

/// Recursively collects the devices below the directory `source`, skipping symlinks.
fn collect_nodes(
    source: &Path,
    target: &Path,
    access: &str,
    nodes: &mut Vec<DeviceNode>,
) -> io::Result<()> {
    for entry in fs::read_dir(source)? {
        let entry = entry?;
        let name = entry.file_name();
        let is_per_container = source == Path::new("/dev")
            && PER_CONTAINER_ENTRIES.iter().any(|excluded| name == *excluded);
        if is_per_container || entry.file_type()?.is_symlink() {
            continue;
        }
        let (path, node_path) = (entry.path(), target.join(&name));
        if entry.file_type()?.is_dir() {
            collect_nodes(&path, &node_path, access, nodes)?;
        } else {
            nodes.extend(DeviceNode::from_host_path(&path, &node_path, access)?);
        }
        if nodes.len() > MAX_DEVICE_NODES {
            return Err(io::Error::other(format!("more than {MAX_DEVICE_NODES} devices")));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn device_paths_are_parsed_and_validated() {
        let first_node = |text: &str| {
            resolve_path_spec(text).map(|nodes| nodes.into_iter().next().expect("a node"))
        };
        let null = first_node("/dev/null").expect("the device exists");
        assert_eq!((null.major_minor, null.is_block, null.access.as_str()), ((1, 3), false, "rwm"));
        let renamed = first_node("/dev/null:/dev/nothing:r").expect("the device exists");
        assert_eq!((renamed.path.to_str(), renamed.access.as_str()), (Some("/dev/nothing"), "r"));
        assert_eq!(first_node("/dev/null:rw").expect("the device exists").access, "rw");
        for (invalid, expected) in [
            ("/dev/no-such-device", "does not exist on this node"),
            ("/dev/null:/etc/x", "below /dev"),
            ("/dev/null:/dev/x:rq", "PATH[:PATH_INSIDE[:rwm]]"),
            ("/etc/passwd:/dev/x", "is not a device"),
        ] {
            let error = resolve_path_spec(invalid).expect_err(invalid).to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
