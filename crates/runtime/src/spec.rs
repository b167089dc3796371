//! The specification of a container that a caller wants to create.
//!
//! The types are plain data, and serialisable because the shim reads them from disk. Checks that need no access to the
//! host are in [`ContainerSpec::validate`].

pub(crate) mod capabilities;
mod options;
mod signal;
mod validate;

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Component, Path, PathBuf};
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use options::unset;
pub use options::{OwnedDir, RuntimeOptions, Ulimit};
pub use signal::Signal;

/// Maximum length of a container ID. The ID is part of a socket path in the run directory, which must stay well below
/// the length limit of Unix socket paths.
pub const MAX_ID_LEN: usize = 64;

/// Minimum memory limit. With less, the kernel kills the container during its setup.
pub const MIN_MEMORY_BYTES: u64 = 4 << 20;

/// Identifies a container on this node. The caller chooses it (the task ID), which makes every call idempotent. It
/// consists of letters, digits, `_`, `-` and `.`, and starts with a letter or digit.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct ContainerId(String);

impl ContainerId {
    /// Validates `text` as a container ID.
    pub fn new(text: impl Into<String>) -> Result<Self, InvalidSpec> {
        let text = text.into();
        let valid_start = text.starts_with(|c: char| c.is_ascii_alphanumeric());
        let is_valid_char = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '-' | '.');
        if text.len() > MAX_ID_LEN || !valid_start || !text.chars().all(is_valid_char) {
            return Err(InvalidSpec::new(
                "id",
                format!("`{text}` is not 1-{MAX_ID_LEN} letters, digits, `_`, `-`, `.`"),
            ));
        }
        Ok(Self(text))
    }

    /// Returns the ID as a string.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for ContainerId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl FromStr for ContainerId {
    type Err = InvalidSpec;

    fn from_str(text: &str) -> Result<Self, InvalidSpec> {
        Self::new(text)
    }
}

impl TryFrom<String> for ContainerId {
    type Error = InvalidSpec;

    fn try_from(text: String) -> Result<Self, InvalidSpec> {
        Self::new(text)
    }
}

impl From<ContainerId> for String {
    fn from(id: ContainerId) -> Self {
        id.0
    }
}

/// A validation error for one field of a spec.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{field}: {reason}")]
pub struct InvalidSpec {
    /// Path of the field, such as `mounts[1].target`.
    pub field: String,
    /// Describes the problem and the valid values.
    pub reason: String,
}

impl InvalidSpec {
    pub(crate) fn new(field: impl Into<String>, reason: impl Into<String>) -> Self {
        Self { field: field.into(), reason: reason.into() }
    }
}

/// An unpacked image: its overlay layers and the defaults from its config.
///
/// The caller must keep the layer directories for as long as the container exists.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageRoot {
    /// Display name of the image. The runtime does not interpret it.
    pub name: String,
    /// Directories of the unpacked layers, lowest first. There must be at least one.
    pub layers: Vec<PathBuf>,
    /// `Entrypoint` of the image config.
    pub entrypoint: Vec<String>,
    /// `Cmd` of the image config.
    pub cmd: Vec<String>,
    /// `Env` of the image config, each `NAME=value`.
    pub env: Vec<String>,
    /// `WorkingDir` of the image config.
    pub workdir: Option<PathBuf>,
    /// `User` of the image config.
    pub user: Option<String>,
    /// `StopSignal` of the image config.
    pub stop_signal: Option<Signal>,
    /// `Volumes` of the image config. Unless another mount covers the path, each becomes an anonymous volume: a
    /// writable directory that is populated like a new volume and removed with the container.
    #[serde(default, skip_serializing_if = "unset")]
    pub volumes: Vec<PathBuf>,
}

impl From<&cluster_image::Image> for ImageRoot {
    /// The caller must not drop `image` while the container exists, because `image` holds a lease that protects its
    /// layers from garbage collection.
    fn from(image: &cluster_image::Image) -> Self {
        let config = &image.config;
        let non_empty =
            |non_empty: &String| Some(non_empty.clone()).filter(|non_empty| !non_empty.is_empty());
        Self {
            name: image.reference.to_string(),
            layers: image.layers.clone(),
            entrypoint: config.entrypoint.clone(),
            cmd: config.cmd.clone(),
            env: config.env.clone(),
            workdir: non_empty(&config.working_dir).map(PathBuf::from),
            user: non_empty(&config.user),
            // An unknown stop signal is ignored, so the default applies.
            stop_signal: config.stop_signal.as_deref().and_then(|name| name.parse().ok()),
            volumes: config.volumes.iter().map(PathBuf::from).collect(),
        }
    }
}

/// A mount in the container. Targets are absolute paths inside the container.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Mount {
    /// A bind mount of an existing host file or directory. Also used for `/etc/hosts`, `/etc/resolv.conf` and
    /// `/etc/hostname`.
    Bind {
        /// Absolute path on the host.
        source: PathBuf,
        /// Absolute path in the container; created when absent.
        target: PathBuf,
        /// Whether the mount is read-only.
        ro: bool,
    },
    /// A directory that the caller manages as a volume. A missing directory is created and populated from the image's
    /// contents at `target`, as in Docker. An existing directory is left unchanged.
    Volume {
        /// Absolute path on the host.
        host_path: PathBuf,
        /// Absolute path in the container; created when absent.
        target: PathBuf,
        /// Whether the mount is read-only.
        ro: bool,
        /// If set, a new volume gets the owner and mode of the image's directory but not its files.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        no_copy: bool,
    },
    /// An in-memory file system that is discarded with the container.
    Tmpfs {
        /// Absolute path in the container; created when absent.
        target: PathBuf,
        /// Maximum size in bytes; the kernel's default (half of the memory) when `None`.
        size: Option<u64>,
        /// Mode of the mount's root directory. Defaults to the mode of the image's directory at `target`, or to
        /// `0o1777` if there is no such directory.
        mode: Option<u32>,
        /// Additional mount options, such as `noexec`. Later options override earlier ones.
        #[serde(default, skip_serializing_if = "unset")]
        options: Vec<String>,
    },
}

impl Mount {
    /// Returns the mount's path in the container.
    pub fn target(&self) -> &Path {
        match self {
            Self::Bind { target, .. }
            | Self::Volume { target, .. }
            | Self::Tmpfs { target, .. } => target,
        }
    }

    pub(crate) fn target_mut(&mut self) -> &mut PathBuf {
        match self {
            Self::Bind { target, .. }
            | Self::Volume { target, .. }
            | Self::Tmpfs { target, .. } => target,
        }
    }
}

/// Resource limits of a container. `None` means unlimited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerLimits {
    /// CPU limit in billionths of a core: 500_000_000 is half a core.
    pub cpu_nanos: Option<u64>,
    /// Memory limit in bytes, without swap. Must be at least [`MIN_MEMORY_BYTES`].
    pub memory_bytes: Option<u64>,
    /// Maximum number of processes and threads.
    pub pids: Option<u64>,
}

/// Rotation settings for a container's log files.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogRotation {
    /// Size at which a log file is rotated.
    pub max_bytes: u64,
    /// Number of log files to keep, including the current file. Must be at least 1.
    pub max_files: u32,
}

impl Default for LogRotation {
    fn default() -> Self {
        Self { max_bytes: 10 << 20, max_files: 3 }
    }
}

/// The specification of one container. The `Debug` output shows the names of environment variables, never their values.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub struct ContainerSpec {
    /// The ID that the caller chose, which identifies the container in all later calls.
    pub id: ContainerId,
    /// The image that the container runs.
    pub image: ImageRoot,
    /// Replaces the image's entrypoint; the image's `Cmd` is then dropped, as Docker does.
    pub entrypoint: Option<Vec<String>>,
    /// Replaces the image's `Cmd`.
    pub args: Option<Vec<String>>,
    /// Variables that are added to the image's environment. Later entries override earlier ones.
    pub env: Vec<(String, String)>,
    /// Replaces the image's working directory; created when absent.
    pub workdir: Option<PathBuf>,
    /// The user as `uid|name[:gid|group]`. Names are looked up in the image's passwd and group files.
    pub user: Option<String>,
    /// The host name. Defaults to the container ID.
    pub hostname: Option<String>,
    /// Mounts, in the order in which they are applied.
    pub mounts: Vec<Mount>,
    /// Resource limits.
    pub limits: ContainerLimits,
    /// Whether the root filesystem is read-only, so that only mounts are writable.
    pub read_only_root: bool,
    /// Labels that are stored with the container and returned by `inspect` and `list`.
    pub labels: BTreeMap<String, String>,
    /// Network namespace to join. `None` creates a new namespace with only a loopback interface, and [`HOST_NETNS`]
    /// selects the host's namespace.
    pub netns: Option<PathBuf>,
    /// Signal that callers of `stop` should send. Defaults to the image's stop signal, and then to SIGTERM.
    pub stop_signal: Option<Signal>,
    /// Log rotation settings.
    pub log: LogRotation,
    /// Less common options.
    #[serde(default, skip_serializing_if = "unset")]
    pub options: RuntimeOptions,
}

/// Value of `ContainerSpec::netns` that selects the host's network namespace. `/proc/self` refers to the process that
/// opens the path, and the process that starts containers runs in the host's namespace.
pub const HOST_NETNS: &str = "/proc/self/ns/net";

impl ContainerSpec {
    /// Returns whether the container shares the host's network interfaces and addresses.
    pub fn uses_host_network(&self) -> bool {
        self.netns.as_deref().is_some_and(|path| path == Path::new(HOST_NETNS))
    }

    /// Creates a spec that runs `image` with the defaults from its config and without limits.
    pub fn new(id: ContainerId, image: ImageRoot) -> Self {
        Self {
            id,
            image,
            entrypoint: None,
            args: None,
            env: Vec::new(),
            workdir: None,
            user: None,
            hostname: None,
            mounts: Vec::new(),
            limits: ContainerLimits::default(),
            read_only_root: false,
            labels: BTreeMap::new(),
            netns: None,
            stop_signal: None,
            log: LogRotation::default(),
            options: RuntimeOptions::default(),
        }
    }

    /// Returns the command line after applying the spec's overrides.
    pub fn command(&self) -> Vec<String> {
        let (entrypoint, default_args) = match &self.entrypoint {
            Some(overridden) => (overridden, &[][..]),
            None => (&self.image.entrypoint, &self.image.cmd[..]),
        };
        let args = self.args.as_deref().unwrap_or(default_args);
        entrypoint.iter().chain(args).cloned().collect()
    }

    /// Returns whether creating the container also creates volumes, which may take a long time.
    pub(crate) fn creates_volumes(&self) -> bool {
        let is_missing_volume =
            |mount: &Mount| matches!(mount, Mount::Volume { host_path, .. } if !host_path.exists());
        self.mounts.iter().any(is_missing_volume) || !self.image.volumes.is_empty()
    }

    /// Returns all mounts, parents before nested mounts. This includes the volumes declared by the image, which are
    /// stored below `image_volumes_dir`.
    pub(crate) fn all_mounts(&self, image_volumes_dir: &Path) -> Vec<Mount> {
        let mut mounts = self.mounts.clone();
        for (index, path) in self.image.volumes.iter().enumerate() {
            // Remove `..` and repeated slashes, which image configs may contain.
            let mut target = PathBuf::from("/");
            target.extend(path.components().filter(|part| matches!(part, Component::Normal(_))));
            let already_mounted = mounts.iter().any(|mount| mount.target() == target);
            if !already_mounted && target != Path::new("/") {
                let host_path = image_volumes_dir.join(index.to_string());
                mounts.push(Mount::Volume { host_path, target, ro: false, no_copy: false });
            }
        }
        mounts.sort_by_key(|mount| mount.target().components().count());
        mounts
    }

    /// Returns the signal that stops this container gracefully.
    pub fn effective_stop_signal(&self) -> Signal {
        self.stop_signal.or(self.image.stop_signal).unwrap_or(Signal::TERM)
    }
}

impl fmt::Debug for ContainerSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let env_names: Vec<&str> = self.env.iter().map(|(name, _)| name.as_str()).collect();
        f.debug_struct("ContainerSpec")
            .field("id", &self.id)
            .field("image", &self.image.name)
            .field("env", &env_names)
            .field("mounts", &self.mounts)
            .field("limits", &self.limits)
            .field("labels", &self.labels)
            .finish_non_exhaustive()
    }
}
