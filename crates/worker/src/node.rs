//! This machine: its data folder, its health, what it reports about itself, and the [`Parts`] that run containers.
//!
//! Nothing here knows of assignments, tasks or sessions; they all build on this.

pub mod data_dir;
pub mod describe;
pub mod disk;
pub(crate) mod durable;
pub mod health;
pub mod host;
pub mod key;
pub mod panic_notice;
mod parts;
pub mod routed;
pub mod simulated;

use std::collections::BTreeMap;
use std::path::PathBuf;

use cluster_model::TaskId;
use cluster_runtime::ContainerId;
use tokio::sync::{Notify, watch};

use data_dir::DataDir;
use health::Health;
pub use parts::{
    Attached, Balancers, Images, Names, Neighbourhood, Network, NetworkError, Parts, Place,
    StoreAccess,
};

/// The file that names the machine's resolvers.
pub(crate) const RESOLV_CONF: &str = "/etc/resolv.conf";

/// The machine that this worker runs on.
pub struct Node {
    pub id: String,
    pub name: String,
    /// Counts starts of the worker on its data folder.
    pub boot: u64,
    pub data: DataDir,
    /// Folders of the machine that binds may come from; anything when empty.
    pub allowed_binds: Vec<PathBuf>,
    /// Whether tasks start with the defaults of 0.2.0 where later releases have others.
    pub legacy_defaults: bool,
    /// The limit for backups and checks with low priority, in KiB per second.
    pub backup_bandwidth_kib: Option<u32>,
    pub parts: Parts,
    pub health: Health,
    pub announced: Announced,
}

/// What may change of a node's description. Managers receive it only in a hello, so a change ends the session.
pub struct Announced {
    /// Where other nodes reach this one.
    pub address: watch::Sender<String>,
    /// What works less well than it should on this machine, for people.
    pub notices: watch::Sender<Vec<String>>,
    /// What constraints are matched against. Vendors' services may add devices at any time.
    pub labels: watch::Sender<BTreeMap<String, String>>,
    /// This node encrypts with another key.
    pub rekeyed: Notify,
}

/// The container of a task: ids of tasks are ids of containers.
pub(crate) fn container_id(task: TaskId) -> ContainerId {
    // 13 letters and digits are always an id.
    ContainerId::new(task.to_string()).unwrap_or_else(|_| unreachable!("task ids name containers"))
}
