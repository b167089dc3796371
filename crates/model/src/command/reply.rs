//! The results of `apply`.

use serde::{Deserialize, Serialize};

use crate::id::{NodeId, ServiceId};
use crate::validate::ValidationError;

/// The result of an accepted command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ApplyReply {
    Done,
    /// Id and version of the object that was written.
    Service {
        id: ServiceId,
        version: u64,
    },
    Node {
        id: NodeId,
        version: u64,
    },
    /// The number of plan steps or reports that were accepted (`taken`), and the number that were refused as stale.
    Counted {
        taken: u32,
        refused: u32,
    },
}

/// The reason why `apply` refused a command. The state is unchanged.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum ApplyError {
    #[error("this cluster has no such {kind}: `{id}`")]
    NotFound { kind: String, id: String },
    #[error("{kind} name `{name}` is already taken")]
    NameTaken { kind: String, name: String },
    #[error("id `{0}` is already in use")]
    IdTaken(String),
    #[error("port {port} is already published by service `{service}`")]
    PortTaken { port: u16, service: String },
    #[error("no free port is left in 30000-32767")]
    NoFreePort,
    /// An optimistic concurrency conflict.
    #[error(
        "the {kind} changed since it was read (version {read}, now {current}); read it again and \
         repeat the change"
    )]
    VersionMoved { kind: String, read: u64, current: u64 },
    #[error("field `{field}` cannot be changed after creation")]
    Immutable { field: String },
    #[error("{0}")]
    Invalid(ValidationError),
    #[error("node `{name}` is ready; drain or stop it first, or force its removal")]
    NodeReady { name: String },
    /// A precondition is not met in the current state.
    #[error("{0}")]
    NotNow(String),
    #[error("the cluster is already bootstrapped")]
    AlreadyBootstrapped,
    #[error("the cluster is not bootstrapped")]
    NotBootstrapped,
    /// A precondition of a CA rotation is not met.
    #[error("{0}")]
    CaNotNow(String),
    #[error("network `{name}` is used by {by}")]
    NetworkInUse { name: String, by: String },
    #[error("{kind} `{name}` is used by {by}")]
    FileInUse { kind: String, name: String, by: String },
    #[error("volume `{name}` is used by {by}")]
    VolumeInUse { name: String, by: String },
    #[error("node `{name}` has the only copy of {parts}")]
    HasData { name: String, parts: String },
    #[error("route `{route}` already leads to service `{service}`")]
    RouteTaken { route: String, service: String },
    #[error("routes need port {port} on every worker, but service `{service}` publishes it")]
    RoutesNeedPort { port: u16, service: String },
    #[error("port {port} serves routes, such as `{route}` of service `{service}`")]
    PortServesRoutes { port: u16, route: String, service: String },
}
