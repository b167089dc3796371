//! Options of containers that images ask for, under Docker's names. Most services use none.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::is_default;
use crate::network::DEFAULT;
use crate::secrets::FileUse;

/// What goes beyond image, command, environment and mounts.
///
/// Stored by name (see `spec::stored`): a release may add fields, and never renames or removes one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ContainerOptions {
    /// Digest that the image's tag led to when a user asked for it. All tasks of the revision run
    /// this content. Written by the managers; none: each worker takes what the tag leads to.
    #[serde(skip_serializing_if = "is_default")]
    pub image_digest: Option<String>,
    /// Capabilities beyond Docker's defaults, without `CAP_`; `ALL`.
    #[serde(skip_serializing_if = "is_default")]
    pub cap_add: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub cap_drop: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub ulimits: Vec<Ulimit>,
    /// Kernel settings of the container's own namespaces.
    #[serde(skip_serializing_if = "is_default")]
    pub sysctls: BTreeMap<String, String>,
    /// A small first process that passes signals on and reaps zombies.
    #[serde(skip_serializing_if = "is_default")]
    pub init: bool,
    /// `PATH[:PATH_INSIDE[:rwm]]`, or the qualified name of a CDI device such as
    /// `nvidia.com/gpu=0`.
    #[serde(skip_serializing_if = "is_default")]
    pub devices: Vec<String>,
    /// Addresses of name servers; none: the node's.
    #[serde(skip_serializing_if = "is_default")]
    pub dns: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub dns_search: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub dns_options: Vec<String>,
    /// Networks that the container shares with others; none: `default`. Its main address is the one in the
    /// first.
    #[serde(skip_serializing_if = "is_default")]
    pub networks: Vec<Attachment>,
    /// What the service's name leads to.
    #[serde(skip_serializing_if = "is_default")]
    pub endpoint_mode: EndpointMode,
    /// Lines of `/etc/hosts`.
    #[serde(skip_serializing_if = "is_default")]
    pub hosts: Vec<Host>,
    /// Secrets and configs.
    #[serde(skip_serializing_if = "is_default")]
    pub files: Vec<FileUse>,
    /// How volumes are mounted that are not mounted whole, by their place in the container.
    #[serde(skip_serializing_if = "is_default")]
    pub volume_mounts: BTreeMap<String, VolumeMount>,
    /// Additional groups of the user, by name or number.
    #[serde(skip_serializing_if = "is_default")]
    pub groups: Vec<String>,
    /// The first process has a terminal as its output.
    #[serde(skip_serializing_if = "is_default")]
    pub tty: bool,
    /// Most processes and threads; none: the worker's default, 0: no limit.
    #[serde(skip_serializing_if = "is_default")]
    pub pids_limit: Option<u64>,
    /// -1000 to 1000; the higher, the sooner the kernel kills it when memory is short.
    #[serde(skip_serializing_if = "is_default")]
    pub oom_score_adj: i32,
    /// Size of `/dev/shm`; 0: 64 MiB.
    #[serde(skip_serializing_if = "is_default")]
    pub shm_size_bytes: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub tmpfs: Vec<Tmpfs>,
    /// As Docker's: `no-new-privileges`, `seccomp=unconfined`, `apparmor=PROFILE`, `label=…`.
    #[serde(skip_serializing_if = "is_default")]
    pub security_opts: Vec<String>,
    /// All capabilities and devices. Nodes run it only if their worker allows it.
    #[serde(skip_serializing_if = "is_default")]
    pub privileged: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub log: LogOptions,
    /// Changes of the times of the image's own HEALTHCHECK.
    #[serde(skip_serializing_if = "is_default")]
    pub image_check: CheckTimes,
    /// A task whose health check fails goes on, and connections come to it where no task of the service is healthy.
    #[serde(skip_serializing_if = "is_default")]
    pub keep_unhealthy: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub docker_socket: Option<DockerSocket>,
}

/// A socket on which the cluster answers Docker's API to this task alone.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DockerSocket {
    /// Its path in the container.
    pub target: String,
    /// Nothing can be changed through it, whatever the service was granted.
    pub read_only: bool,
}

impl DockerSocket {
    /// Where Docker's programs look for it.
    pub const USUAL_TARGET: &str = "/var/run/docker.sock";
}

/// What a container gets of a volume, or of a folder of the node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct VolumeMount {
    /// A folder of the volume, made if it is not there; empty: all of it.
    #[serde(skip_serializing_if = "is_default")]
    pub subpath: String,
    /// A new volume begins without what the image has at its place.
    #[serde(skip_serializing_if = "is_default")]
    pub no_copy: bool,
    /// The subpath is a file, made empty and with this mode if it is not there; 0: it is a folder.
    #[serde(skip_serializing_if = "is_default")]
    pub file_mode: u32,
    /// Of a bind: a folder is made on the node if nothing is there, and the node is the only one.
    #[serde(skip_serializing_if = "is_default")]
    pub make_source: bool,
}

/// A place in a network.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Attachment {
    pub network: String,
    /// Other names that the service has there.
    #[serde(skip_serializing_if = "is_default")]
    pub aliases: Vec<String>,
}

/// What a service's name leads to, under Docker's names.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum EndpointMode {
    /// One address, which leads to all tasks that take connections.
    #[default]
    Vip,
    /// The addresses of those tasks.
    Dnsrr,
}

/// In place of a network: the container has its loopback alone.
pub const NO_NETWORK: &str = "none";
/// In place of a network: the container uses the devices and addresses of its node.
pub const HOST_NETWORK: &str = "host";

/// Begins what stands in place of a network: the container uses that of another service's container on its node.
const OF_SERVICE: &str = "service:";

/// The service whose containers' network it stands for.
pub fn service_with_network(name: &str) -> Option<&str> {
    name.strip_prefix(OF_SERVICE)
}

impl ContainerOptions {
    /// The names of its networks, with the aliases there.
    pub fn attachments(&self) -> impl Iterator<Item = (&str, &[String])> {
        let none: Option<(&str, &[String])> = self.networks.is_empty().then_some((DEFAULT, &[]));
        let named = self.networks.iter().filter(|_| !self.shares_no_network());
        named.map(|one| (one.network.as_str(), one.aliases.as_slice())).chain(none)
    }

    /// It has no address of its own in the cluster: it stands alone, or uses its node's or another container's.
    pub fn shares_no_network(&self) -> bool {
        self.has_no_network() || self.uses_host_network() || self.network_owner().is_some()
    }

    /// The service whose container's network it uses, on the same node.
    pub fn network_owner(&self) -> Option<&str> {
        service_with_network(&self.networks.first()?.network)
    }

    pub fn has_no_network(&self) -> bool {
        self.networks.first().is_some_and(|one| one.network == NO_NETWORK)
    }

    pub fn uses_host_network(&self) -> bool {
        self.networks.first().is_some_and(|one| one.network == HOST_NETWORK)
    }
}

/// A limit of each process, as `setrlimit` knows it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Ulimit {
    /// Such as `nofile`.
    pub name: String,
    /// None: no limit.
    pub soft: Option<u64>,
    pub hard: Option<u64>,
}

/// A name that the container finds in its `/etc/hosts`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Host {
    pub name: String,
    /// An address, or `host-gateway` for the node's.
    pub address: String,
}

/// Memory mounted as a folder, with mount options as Docker's `--tmpfs` takes them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Tmpfs {
    pub target: String,
    /// Such as `size=64m`, `mode=1777`, `exec`.
    pub options: Vec<String>,
}

/// How much of its log a container keeps; 0: the worker's default.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct LogOptions {
    /// Size at which a new file begins.
    pub max_size_bytes: u64,
    pub max_files: u32,
    /// Its lines stay on its node unless a user asks for them.
    #[serde(skip_serializing_if = "is_default")]
    pub keep_off: bool,
}

/// Times of a check; what is none stays as the image says. Durations are milliseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct CheckTimes {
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
    /// Nothing of it is used.
    pub fn is_empty(&self) -> bool {
        is_default(self)
    }
}
