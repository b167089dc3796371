//! Optional container settings that some images need, under Docker's names. Most services use none of them.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::is_default;
use crate::network::DEFAULT_NETWORK;
use crate::secrets::FileReference;

/// The container settings other than the image, command, environment and mounts.
///
/// They are stored by field name, so a release may add fields, but must never remove one or change its stored name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ContainerOptions {
    /// The digest that the image's tag resolved to at the time of the user's request. All tasks of the revision run
    /// this image. The managers write it. If it is `None`, each worker resolves the tag itself.
    #[serde(skip_serializing_if = "is_default")]
    pub image_digest: Option<String>,
    /// Capabilities in addition to Docker's defaults, without the prefix `CAP_`, or `ALL`.
    #[serde(skip_serializing_if = "is_default")]
    pub cap_add: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub cap_drop: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub ulimits: Vec<Ulimit>,
    /// Kernel parameters of the container's own namespaces.
    #[serde(skip_serializing_if = "is_default")]
    pub sysctls: BTreeMap<String, String>,
    /// Runs a minimal init process that forwards signals and reaps zombies.
    #[serde(skip_serializing_if = "is_default")]
    pub init: bool,
    /// `PATH[:PATH_INSIDE[:rwm]]`, or the qualified name of a CDI device such as
    /// `nvidia.com/gpu=0`.
    #[serde(skip_serializing_if = "is_default")]
    pub devices: Vec<String>,
    /// The addresses of DNS servers. If the list is empty, the node's servers are used.
    #[serde(skip_serializing_if = "is_default")]
    pub dns: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub dns_search: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub dns_options: Vec<String>,
    /// The networks that the container is attached to. An empty list means the network `default`. The container's
    /// primary address is in the first network.
    #[serde(skip_serializing_if = "is_default")]
    pub networks: Vec<AttachmentSpec>,
    /// Selects the addresses that the service's name resolves to.
    #[serde(skip_serializing_if = "is_default")]
    pub endpoint_mode: EndpointMode,
    /// Additional entries for `/etc/hosts`.
    #[serde(skip_serializing_if = "is_default")]
    pub hosts: Vec<ExtraHost>,
    /// Secrets and configs.
    #[serde(skip_serializing_if = "is_default")]
    pub files: Vec<FileReference>,
    /// Additional mount settings, such as a subpath, by the mount's target path in the container.
    #[serde(skip_serializing_if = "is_default")]
    pub volume_mounts: BTreeMap<String, VolumeMount>,
    /// Additional groups of the user, by name or number.
    #[serde(skip_serializing_if = "is_default")]
    pub groups: Vec<String>,
    /// Attaches the output of the main process to a terminal.
    #[serde(skip_serializing_if = "is_default")]
    pub tty: bool,
    /// Maximum number of processes and threads. `None` means the worker's default, and 0 means no limit.
    #[serde(skip_serializing_if = "is_default")]
    pub pids_limit: Option<u64>,
    /// A value from -1000 to 1000. The higher it is, the sooner the OOM killer selects the container.
    #[serde(skip_serializing_if = "is_default")]
    pub oom_score_adj: i32,
    /// The size of `/dev/shm`. 0 means 64 MiB.
    #[serde(skip_serializing_if = "is_default")]
    pub shm_size_bytes: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub tmpfs: Vec<TmpfsSpec>,
    /// Security options in Docker's syntax: `no-new-privileges`, `seccomp=unconfined`, `apparmor=PROFILE`, `label=…`.
    #[serde(skip_serializing_if = "is_default")]
    pub security_opts: Vec<String>,
    /// Grants all capabilities and devices. A node runs such a container only if its worker allows it.
    #[serde(skip_serializing_if = "is_default")]
    pub privileged: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub log: LogOptions,
    /// Overrides for the timing of the image's HEALTHCHECK.
    #[serde(skip_serializing_if = "is_default")]
    pub image_check: HealthCheckOverrides,
    /// Keeps a task running when its health check fails. The task receives connections if the service has no healthy
    /// task.
    #[serde(skip_serializing_if = "is_default")]
    pub keep_unhealthy: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub docker_socket: Option<DockerSocket>,
    /// The name of the OCI runtime that runs the container. `None` means the built-in runtime.
    #[serde(skip_serializing_if = "is_default")]
    pub runtime: Option<String>,
    /// Gives each task its own user namespace, in which root is not the node's root.
    #[serde(skip_serializing_if = "is_default")]
    pub user_namespace: bool,
}

/// A socket on which the cluster serves the Docker API to this task only.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DockerSocket {
    /// The socket's path in the container.
    pub target: String,
    /// Rejects all mutating requests on the socket, regardless of the access level in the service's Docker API label.
    pub read_only: bool,
}

impl DockerSocket {
    /// The path at which Docker clients expect the socket.
    pub const DEFAULT_TARGET: &str = "/var/run/docker.sock";
}

/// Additional settings of a volume mount or bind mount.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct VolumeMount {
    /// A directory in the volume, which is created if it is missing. If it is empty, the whole volume is mounted.
    #[serde(skip_serializing_if = "is_default")]
    pub subpath: String,
    /// Does not populate a new volume with the image's files at the mount target.
    #[serde(skip_serializing_if = "is_default")]
    pub no_copy: bool,
    /// If this is not 0, the subpath is a file instead of a directory. A missing file is created empty, with this mode.
    #[serde(skip_serializing_if = "is_default")]
    pub file_mode: u32,
    /// For a bind mount: creates a missing source directory on the node, provided that the cluster has only one node
    /// for tasks.
    #[serde(skip_serializing_if = "is_default")]
    pub make_source: bool,
}

/// A container's attachment to a network.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct AttachmentSpec {
    pub network: String,
    /// Additional DNS names of the service in this network.
    #[serde(skip_serializing_if = "is_default")]
    pub aliases: Vec<String>,
}

/// The way in which a service's name is resolved. The variants have Docker's names.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum EndpointMode {
    /// The name resolves to one virtual IP, which balances connections across all ready tasks.
    #[default]
    Vip,
    /// DNS round robin: the name resolves to the addresses of all ready tasks.
    Dnsrr,
}

/// The network mode in which the container has only a loopback interface.
pub const NO_NETWORK: &str = "none";
/// The network mode in which the container uses the interfaces and addresses of its node.
pub const HOST_NETWORK: &str = "host";

/// Prefix of the network mode in which the container shares the network of another service's container on the same
/// node.
const SERVICE_MODE_PREFIX: &str = "service:";

/// Returns the service's name if `name` is the network mode `service:NAME`.
pub fn parse_service_network(name: &str) -> Option<&str> {
    name.strip_prefix(SERVICE_MODE_PREFIX)
}

impl ContainerOptions {
    /// Returns the name of each attached network, with the service's aliases in it.
    pub fn attachments(&self) -> impl Iterator<Item = (&str, &[String])> {
        let fallback: Option<(&str, &[String])> =
            self.networks.is_empty().then_some((DEFAULT_NETWORK, &[]));
        let explicit = self.networks.iter().filter(|_| !self.lacks_cluster_network());
        explicit
            .map(|attachment| (attachment.network.as_str(), attachment.aliases.as_slice()))
            .chain(fallback)
    }

    /// Whether the container has no cluster address of its own, because it has no network, or uses the network of its
    /// node or of another container.
    pub fn lacks_cluster_network(&self) -> bool {
        self.has_no_network() || self.uses_host_network() || self.network_owner().is_some()
    }

    /// Returns `NAME` if the network mode is `service:NAME`. This container then uses the network namespace of a
    /// container of that service on the same node.
    pub fn network_owner(&self) -> Option<&str> {
        parse_service_network(&self.networks.first()?.network)
    }

    pub fn has_no_network(&self) -> bool {
        self.networks.first().is_some_and(|attachment| attachment.network == NO_NETWORK)
    }

    pub fn uses_host_network(&self) -> bool {
        self.networks.first().is_some_and(|attachment| attachment.network == HOST_NETWORK)
    }
}

/// A per-process resource limit, as in `setrlimit`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Ulimit {
    /// The name of the resource, such as `nofile`.
    pub name: String,
    /// The soft limit. For both limits, `None` means unlimited.
    pub soft: Option<u64>,
    pub hard: Option<u64>,
}

/// An additional entry in the container's `/etc/hosts`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ExtraHost {
    pub name: String,
    /// An IP address, or `host-gateway` for the node's address.
    pub address: String,
}

/// A tmpfs mount with options, as in Docker's `--tmpfs`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TmpfsSpec {
    pub target: String,
    /// Mount options, such as `size=64m`, `mode=1777` or `exec`.
    pub options: Vec<String>,
}

/// The log rotation settings of a container. 0 means the worker's default.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct LogOptions {
    /// The size at which the log file is rotated.
    pub max_size_bytes: u64,
    pub max_files: u32,
    /// The log option `keep=off`: the container's log lines leave its node only when a user requests them.
    #[serde(skip_serializing_if = "is_default")]
    pub keep_off: bool,
}

/// Overrides for the timing of a health check. A field that is `None` keeps the image's value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct HealthCheckOverrides {
    #[serde(skip_serializing_if = "is_default")]
    pub interval_ms: Option<u64>,
    #[serde(skip_serializing_if = "is_default")]
    pub timeout_ms: Option<u64>,
    #[serde(skip_serializing_if = "is_default")]
    pub retries: Option<u32>,
    #[serde(skip_serializing_if = "is_default")]
    pub start_period_ms: Option<u64>,
    #[serde(skip_serializing_if = "is_default")]
    pub start_interval_ms: Option<u64>,
}

impl ContainerOptions {
    /// Whether all options have their default values.
    pub fn is_empty(&self) -> bool {
        is_default(self)
    }
}
