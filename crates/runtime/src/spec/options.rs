//! Container options other than image, command, environment and mounts. The names follow Docker's.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::lease::Lease;
use crate::spec::InvalidSpec;

/// Optional container settings, which most containers leave unset. New releases may add fields, but data from older
/// releases must keep its meaning.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RuntimeOptions {
    /// Capabilities to add to the defaults, such as `NET_ADMIN` or `ALL`.
    #[serde(skip_serializing_if = "unset")]
    pub cap_add: Vec<String>,
    /// Capabilities to drop.
    #[serde(skip_serializing_if = "unset")]
    pub cap_drop: Vec<String>,
    /// Resource limits of each process.
    #[serde(skip_serializing_if = "unset")]
    pub ulimits: Vec<Ulimit>,
    /// Kernel parameters for the container's own namespaces, such as `net.core.somaxconn`.
    #[serde(skip_serializing_if = "unset")]
    pub sysctls: BTreeMap<String, String>,
    /// Runs a built-in init as PID 1, which reaps zombies and forwards signals to the command.
    #[serde(skip_serializing_if = "unset")]
    pub init: bool,
    /// Host devices, each as `PATH[:PATH_INSIDE[:rwm]]` or as a qualified name from the host's CDI files.
    #[serde(skip_serializing_if = "unset")]
    pub devices: Vec<String>,
    /// Supplementary groups of the container's user, as GIDs or as names from the image's `/etc/group`.
    #[serde(skip_serializing_if = "unset")]
    pub groups: Vec<String>,
    /// Runs the command in a terminal, whose output becomes the container's log.
    #[serde(skip_serializing_if = "unset")]
    pub tty: bool,
    /// Keeps stdin open without sending data, so that a program that exits on EOF keeps running.
    #[serde(skip_serializing_if = "unset")]
    pub open_stdin: bool,
    /// OOM score adjustment from -1000 to 1000. The OOM killer prefers processes with higher values.
    #[serde(skip_serializing_if = "unset")]
    pub oom_score_adj: i32,
    /// Size of `/dev/shm`; 64 MiB when `None`.
    #[serde(skip_serializing_if = "unset")]
    pub shm_size_bytes: Option<u64>,
    /// Prevents setuid programs and file capabilities from granting privileges.
    #[serde(skip_serializing_if = "unset")]
    pub no_new_privileges: bool,
    /// Disables the seccomp filter.
    #[serde(skip_serializing_if = "unset")]
    pub seccomp_unconfined: bool,
    /// Disables the masked and read-only paths in `/proc` and `/sys`.
    #[serde(skip_serializing_if = "unset")]
    pub system_paths_unconfined: bool,
    /// The name of an AppArmor profile that is loaded on this host, or `unconfined`.
    #[serde(skip_serializing_if = "unset")]
    pub apparmor: Option<String>,
    /// Grants all capabilities and devices, and disables the seccomp filter. The runtime must be configured to allow
    /// this.
    #[serde(skip_serializing_if = "unset")]
    pub privileged: bool,
    /// Makes this an attached container: its command is started by an exec without arguments and uses that exec's
    /// streams. The container exits with the command's status, or after a timeout if no client attaches.
    #[serde(skip_serializing_if = "unset")]
    #[serde(rename = "attended")]
    pub waits_for_attach: bool,
    /// Indicates that the directory of `netns` holds only pinned namespaces. If that directory is a mount point, the
    /// shim leaves the other namespaces out of its mount table.
    #[serde(skip_serializing_if = "unset")]
    pub hides_other_netns: bool,
    /// Indicates that files are added to the volumes after the container is created and before it starts, so its
    /// executable may not exist yet when it is created.
    #[serde(skip_serializing_if = "unset")]
    pub filled_later: bool,
    /// Indicates that the container gets little CPU time while other containers need it. It needs a CPU limit.
    #[serde(skip_serializing_if = "unset")]
    pub has_low_cpu_weight: bool,
    /// Environment variables whose values are read from host files when the container starts, and are never persisted.
    #[serde(skip_serializing_if = "unset")]
    pub secret_env: Vec<(String, PathBuf)>,
    /// Directories that are created with an owner if they are missing, in the root file system or in a writable volume.
    #[serde(skip_serializing_if = "unset")]
    pub owned_dirs: Vec<OwnedDir>,
    /// Bind sources that were already validated. The mount fails if a component of such a path has become a symlink.
    #[serde(skip_serializing_if = "unset")]
    pub checked_binds: Vec<PathBuf>,
    /// Host PID of a process in another container, whose PID, network and IPC namespaces this container joins instead
    /// of creating its own. Set for toolboxes (debug containers).
    #[serde(skip_serializing_if = "unset")]
    #[serde(rename = "beside")]
    pub join_namespaces_of: Option<u32>,
    /// A time-limited permission to run. When it expires, the container is killed, together with its execs and all
    /// containers that joined its namespaces.
    #[serde(skip_serializing_if = "unset")]
    pub lease: Option<Lease>,
    /// The name of the external runtime that runs the container. `None` selects the built-in runtime.
    #[serde(skip_serializing_if = "unset")]
    pub runtime: Option<String>,
    /// Gives the container its own user namespace, in which root is an unprivileged user of the host.
    #[serde(skip_serializing_if = "unset")]
    pub user_namespace: bool,
    /// Bind sources that only this container uses. With `user_namespace`, the owners of their files are changed, so their
    /// file system needs no idmapped mounts.
    #[serde(skip_serializing_if = "unset")]
    pub private_binds: Vec<PathBuf>,
}

/// A directory in the container, and the owner of the components of its path that must be created.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnedDir {
    /// Absolute path in the container.
    pub path: PathBuf,
    /// The user ID and the group ID.
    pub owner: (u32, u32),
}

/// A resource limit for `setrlimit`. `None` means unlimited.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ulimit {
    /// The resource name, such as `nofile`.
    pub name: String,
    /// The limit that a process starts with.
    pub soft: Option<u64>,
    /// The ceiling to which a process may raise its soft limit.
    pub hard: Option<u64>,
}

/// Returns whether `value` is its type's default, in which case the field is not serialised.
pub(super) fn unset<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

impl RuntimeOptions {
    pub(super) fn validate(&self) -> Result<(), InvalidSpec> {
        if !(-1000..=1000).contains(&self.oom_score_adj) {
            return Err(InvalidSpec::new("options.oom_score_adj", "must be -1000 to 1000"));
        }
        if self.lease.iter().flat_map(|lease| &lease.files).any(|file| !file.is_absolute()) {
            return Err(InvalidSpec::new("options.lease.files", "must be absolute paths"));
        }
        for name in self.cap_add.iter().chain(&self.cap_drop) {
            if name != "ALL" && super::capabilities::canonical_name(name).is_none() {
                return Err(InvalidSpec::new(
                    "options.cap_add",
                    format!("`{name}` is not a capability; write for example NET_ADMIN"),
                ));
            }
        }
        Ok(())
    }
}
