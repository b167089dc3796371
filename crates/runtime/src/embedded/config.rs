//! Per-node configuration of the embedded runtime.

use std::path::{Path, PathBuf};

use crate::shim::OciBackend;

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
    /// OCI runtime that the shim uses to run containers.
    pub backend: OciBackend,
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
    /// Returns the default configuration, with state in `base_dir/containers` and sockets in `base_dir/run`.
    pub fn with_base_dir(base_dir: &Path, cgroup_parent: impl Into<PathBuf>) -> Self {
        Self {
            state_dir: base_dir.join("containers"),
            run_dir: base_dir.join("run"),
            cgroup_parent: cgroup_parent.into(),
            shim_path: None,
            backend: OciBackend::default(),
            max_concurrent_creates: 8,
            allow_privileged: false,
            no_new_privileges: false,
            cdi_dirs: default_cdi_dirs(),
        }
    }
}
