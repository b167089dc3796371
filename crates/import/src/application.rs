//! One application as it runs on Docker.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use serde_json::Value;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Application {
    /// Also the name of its stack here.
    pub name: String,
    pub kind: Kind,
    pub members: Vec<Member>,
    pub networks: Vec<Object>,
    pub secrets: Vec<Object>,
    /// Their bytes are in `Spec.Data`, as base64.
    pub configs: Vec<Object>,
    pub volumes: Vec<Volume>,
    pub images: Vec<Image>,
    /// Its own folder below that of the import.
    pub folder: PathBuf,
    /// What `stack deploy NAME -c …` is given, in this order: the written file, or those of a Compose project.
    pub files: Vec<PathBuf>,
    /// What it is given as `--env-file` and `--profile`.
    pub env_files: Vec<PathBuf>,
    pub profiles: Vec<String>,
    pub findings: Vec<Finding>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    /// Services of a Swarm with one namespace.
    Stack,
    /// A service of a Swarm that belongs to no stack.
    Service,
    /// Containers that Compose made.
    Project,
    /// A container that belongs to nothing.
    Container,
}

/// A service of a Swarm, or a container.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Member {
    pub id: String,
    /// As Docker has it, without the slash of a container.
    pub name: String,
    /// Its service in the Compose file. The replicas of a Compose project share one.
    pub key: String,
    /// All of `GET /services/ID` or `GET /containers/ID/json`.
    pub json: Value,
    /// Of a service: all its tasks, also the ended ones.
    pub tasks: Vec<Value>,
}

/// A network, a secret or a config. A written file names it as Docker does; secrets and configs are `external` there.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Object {
    pub id: String,
    pub name: String,
    /// The file expects it to exist.
    pub is_external: bool,
    pub json: Value,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Volume {
    /// As the file names it: like Docker, unless that name is none here.
    pub name: String,
    pub docker_name: String,
    pub driver: String,
    /// Those of the driver, such as `type` and `device`. With any, the data is not in Docker's folder.
    pub options: Vec<(String, String)>,
    /// The machines that are known to have a folder of this name.
    pub holders: Vec<Holder>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Holder {
    /// Its id in the Swarm; empty outside one.
    pub node_id: String,
    pub hostname: String,
    /// Its address in the Swarm; empty outside one.
    pub address: String,
    /// It is the machine behind the socket. Of the others only tasks tell, and `folder` is where this one would have it.
    pub is_local: bool,
    pub folder: PathBuf,
    /// A task or a container uses it now.
    pub is_in_use: bool,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Image {
    /// As the file names it.
    pub name: String,
    /// `sha256:…`, if the machine behind the socket has it.
    pub id: Option<String>,
    /// Docker knows a digest of it, so it may have come from a registry or gone to one.
    pub is_in_registry: bool,
}

/// One line of the report.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finding {
    pub weight: Weight,
    /// The application cannot move until the user has acted.
    pub blocks: bool,
    /// The service in the file; `None` if it is about all.
    pub service: Option<String>,
    pub file: String,
    pub line: u32,
    pub text: String,
    #[serde(skip)]
    pub topic: Topic,
}

/// The subject of a finding, for the decisions that depend on it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Topic {
    /// The source of the named volume's data, which `--data-from` or `--use-existing` selects.
    VolumeData(String),
    /// A container differs from the project's files.
    Drift,
    DockerSocket,
    #[default]
    Other,
}

impl Finding {
    /// Whether the user's choices of data, by the names of volumes, resolve this finding.
    pub fn is_settled_by(&self, choices: &BTreeMap<String, String>) -> bool {
        matches!(&self.topic, Topic::VolumeData(name) if choices.contains_key(name))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Weight {
    /// Worth knowing; nothing differs.
    Note,
    /// It runs, but not quite as on Docker.
    Difference,
    /// The user has to decide or do something.
    NeedsYou,
}

impl Kind {
    /// Its members are services, not containers.
    pub fn is_of_swarm(self) -> bool {
        matches!(self, Self::Stack | Self::Service)
    }
}
