//! The model of an application that runs on Docker, and the findings of its import report.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The unit of import: a Swarm stack, a Compose project, or a standalone service or container.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Application {
    /// The application's name, which is also its stack name in the cluster.
    pub name: String,
    pub kind: ApplicationKind,
    /// The application's Swarm services or containers.
    pub members: Vec<ApplicationMember>,
    pub networks: Vec<DockerObject>,
    pub secrets: Vec<DockerObject>,
    /// Each config's content is in `Spec.Data`, encoded as base64.
    pub configs: Vec<DockerObject>,
    pub volumes: Vec<DockerVolume>,
    pub images: Vec<DockerImage>,
    /// The application's subdirectory of the import directory (`--dir`), which holds its generated files.
    pub folder: PathBuf,
    /// The Compose files to pass to `stack deploy NAME -c …`, in order: the generated file, or a Compose project's own
    /// files.
    pub files: Vec<PathBuf>,
    /// The files to pass to `stack deploy` as `--env-file`.
    pub env_files: Vec<PathBuf>,
    /// The profiles to pass to `stack deploy` as `--profile`.
    pub profiles: Vec<String>,
    pub findings: Vec<Finding>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ApplicationKind {
    /// Swarm services that share a stack namespace.
    Stack,
    /// A Swarm service that belongs to no stack.
    Service,
    /// Containers that Compose created.
    Project,
    /// A standalone container.
    Container,
}

/// A Swarm service or a container that belongs to an application.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ApplicationMember {
    pub id: String,
    /// The name on Docker, without a container's leading slash.
    pub name: String,
    /// The member's service key in the Compose file. Replicas in a Compose project share a key.
    pub key: String,
    /// The full response to `GET /services/ID` or `GET /containers/ID/json`.
    pub json: Value,
    /// All tasks of a Swarm service, including terminated ones. Empty for a container.
    pub tasks: Vec<Value>,
}

/// A network, secret or config. A generated Compose file keeps its Docker name, and declares secrets and configs as
/// `external`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct DockerObject {
    pub id: String,
    pub name: String,
    /// Whether the Compose file expects the object to exist already.
    pub is_external: bool,
    pub json: Value,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct DockerVolume {
    /// The name in the Compose file. It equals `docker_name`, unless that name is invalid in the cluster.
    pub name: String,
    pub docker_name: String,
    pub driver: String,
    /// Driver options, such as `type` and `device`. They can put the data outside Docker's volume directory.
    pub options: Vec<(String, String)>,
    /// The hosts that are known to have a data directory for this volume.
    #[serde(rename = "holders")]
    pub locations: Vec<VolumeLocation>,
}

/// A host that stores data of a volume, and the directory with that data.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct VolumeLocation {
    /// The host's Swarm node ID; empty outside a Swarm.
    pub node_id: String,
    pub hostname: String,
    /// The host's Swarm address; empty outside a Swarm.
    pub address: String,
    /// Whether this is the host of the connected Docker daemon. Other hosts are known only from their tasks, so their
    /// `folder` is inferred from the connected daemon's data root (`DockerRootDir`).
    pub is_local: bool,
    pub folder: PathBuf,
    /// Whether a running task or container uses the volume on this host.
    pub is_in_use: bool,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct DockerImage {
    /// The image reference in the Compose file.
    pub name: String,
    /// The image ID (`sha256:…`), if the connected Docker daemon has the image.
    pub id: Option<String>,
    /// Whether Docker knows a repository digest, so that the image may have been pulled from or pushed to a registry.
    pub is_in_registry: bool,
}

/// One line of the import report.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finding {
    #[serde(rename = "weight")]
    pub severity: Severity,
    /// Whether the finding blocks the migration until the user resolves it.
    pub blocks: bool,
    /// The service key in the Compose file; `None` if the finding concerns the whole application.
    pub service: Option<String>,
    pub file: String,
    pub line: u32,
    pub text: String,
    #[serde(skip)]
    pub topic: FindingTopic,
}

/// The subject of a finding, for code that treats some findings specially.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum FindingTopic {
    /// The origin of the named volume's data, which the user selects with `--data-from` or `--use-existing`.
    VolumeData(String),
    /// A container differs from the project's files.
    Drift,
    DockerSocket,
    #[default]
    Other,
}

impl Finding {
    /// Whether the user's data source choices, keyed by volume name, resolve this finding.
    pub fn is_resolved_by(&self, choices: &BTreeMap<String, String>) -> bool {
        matches!(&self.topic, FindingTopic::VolumeData(name) if choices.contains_key(name))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Severity {
    /// Informational: behaviour does not change.
    Note,
    /// The application runs, but behaves differently than on Docker.
    Difference,
    /// The user must make a decision or take action.
    #[serde(rename = "needs-you")]
    ActionRequired,
}

impl ApplicationKind {
    /// Whether the members are Swarm services rather than containers.
    pub fn is_swarm(self) -> bool {
        matches!(self, Self::Stack | Self::Service)
    }
}
