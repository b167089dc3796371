//! Per-node configuration of the embedded runtime.

use std::ops::Range;
use std::path::{Path, PathBuf};

use crate::shim::external::OciCommand;

/// The host's IDs that user namespaces get by default, enough for 2,048 containers. They are above the ranges from which
/// `useradd`, LXD and systemd allocate.
pub const DEFAULT_USERNS_RANGE: Range<u32> = 0x7000_0000..0x7800_0000;

/// Paths and settings of the embedded runtime.
#[derive(Clone, Debug)]
pub struct EmbeddedConfig {
    /// Directory with one subdirectory per container. Its file system must be usable as an overlayfs upper layer.
    pub state_dir: PathBuf,
    /// Directory of the shims' control sockets. The path must be at most 88 bytes long.
    pub run_dir: PathBuf,
    /// Absolute path of the cgroup below which each container gets its own cgroup, such as `/cluster/node-1`.
    pub cgroup_parent: PathBuf,
    /// Path of the shim binary. If `None`, the binary next to the current executable is used.
    pub shim_path: Option<PathBuf>,
    /// The external runtimes that containers may request by name.
    pub oci_runtimes: Vec<OciCommand>,
    /// The runtime of containers that name none. If it is `None`, they use the built-in runtime.
    pub default_runtime: Option<String>,
    /// Whether all containers get a user namespace, and not only those that request one.
    pub maps_all_users: bool,
    /// The host's user and group IDs that are divided among the containers with a user namespace.
    pub userns_range: Range<u32>,
    /// Maximum number of containers that are created concurrently.
    pub max_concurrent_creates: usize,
    /// Whether privileged containers are allowed. They have full root access to the host.
    pub allow_privileged: bool,
    /// Whether to set `no_new_privs` for all containers, which disables setuid binaries and file capabilities.
    pub no_new_privileges: bool,
    /// Directories with the host's Container Device Interface (CDI) files. Later directories take precedence.
    pub cdi_dirs: Vec<PathBuf>,
}

/// Returns the standard directories in which vendors install CDI files.
pub fn default_cdi_dirs() -> Vec<PathBuf> {
    vec!["/etc/cdi".into(), "/var/run/cdi".into()]
}

impl EmbeddedConfig {
    pub(super) fn oci_runtime(&self, name: &str) -> Option<&OciCommand> {
        self.oci_runtimes.iter().find(|command| command.name == name)
    }

    /// Returns the default configuration, with state in `base_dir/containers` and sockets in `base_dir/run`.
    pub fn with_base_dir(base_dir: &Path, cgroup_parent: impl Into<PathBuf>) -> Self {
        Self {
            state_dir: base_dir.join("containers"),
            run_dir: base_dir.join("run"),
            cgroup_parent: cgroup_parent.into(),
            shim_path: None,
            oci_runtimes: Vec::new(),
            default_runtime: None,
            maps_all_users: false,
            userns_range: DEFAULT_USERNS_RANGE,
            max_concurrent_creates: 8,
            allow_privileged: false,
            no_new_privileges: false,
            cdi_dirs: default_cdi_dirs(),
        }
    }
}
