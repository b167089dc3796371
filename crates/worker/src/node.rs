//! The local node: its data directory, its health, its description, and the [`NodeDrivers`] that run containers.
//!
//! This module does not depend on assignments, tasks or sessions; they all build on it.

pub mod adapters;
pub(crate) mod atomic_file;
pub mod data_dir;
pub mod delays;
pub mod description;
pub mod disk;
pub mod disk_pressure;
mod drivers;
pub mod health;
pub mod host_report;
pub mod panic_notice;
pub mod routed_network;
pub mod runtimes;
pub mod simulated;
pub mod wireguard_key;

use std::collections::BTreeMap;
use std::path::PathBuf;

use cluster_model::runtime::NodeRuntimes;
use cluster_model::{NodeDescription, TaskId};
use cluster_runtime::ContainerId;
use tokio::sync::{Notify, watch};

use data_dir::DataDir;
pub use drivers::{
    ContainerDns, DiscoveryConfig, ImageProvider, LoadBalancers, NetworkAssignment,
    NetworkAttachment, NetworkDriver, NetworkError, NodeDrivers, StoreAccess,
};
use health::NodeHealth;

/// The file that lists the host's DNS servers.
pub(crate) const RESOLV_CONF: &str = "/etc/resolv.conf";

/// The node that this worker runs on.
pub struct Node {
    pub id: String,
    pub name: String,
    /// Number of worker starts with this data directory.
    pub boot_count: u64,
    pub data: DataDir,
    /// Host directories that may be bind-mounted. An empty list allows all directories.
    pub allowed_binds: Vec<PathBuf>,
    /// Whether tasks start with the defaults of 0.2.0 instead of the defaults of later releases.
    pub legacy_defaults: bool,
    /// The bandwidth limit for low-priority backups and backup checks, in KiB per second.
    pub backup_bandwidth_kib: Option<u32>,
    pub drivers: NodeDrivers,
    pub health: NodeHealth,
    pub disk_pressure: disk_pressure::DiskPressure,
    pub delays: delays::WorkerDelays,
    pub advertised: AdvertisedState,
}

/// The mutable fields of the node description. Managers receive them only in the hello, the first message of a session,
/// so a change restarts the session.
pub struct AdvertisedState {
    /// The address at which other nodes reach this node.
    pub address: watch::Sender<String>,
    /// Human-readable warnings about degraded functionality on this host.
    pub notices: watch::Sender<Vec<String>>,
    /// The labels that placement constraints match. They include the host's devices, which a vendor's service may add
    /// at any time.
    pub labels: watch::Sender<BTreeMap<String, String>>,
    /// Notified when this node switches to a new encryption key.
    pub rekeyed: Notify,
    /// The runtimes, or `None` until they have been tested. Unlike the other fields, they have their own message.
    pub runtimes: watch::Sender<Option<NodeRuntimes>>,
    /// This has its own message too.
    pub host: watch::Sender<Option<cluster_pb::dispatcher::v1::HostReport>>,
}

impl AdvertisedState {
    pub(crate) fn new(description: &NodeDescription) -> Self {
        Self {
            address: watch::Sender::new(description.address.clone()),
            notices: watch::Sender::new(description.notices.clone()),
            labels: watch::Sender::new(description.labels.clone()),
            rekeyed: Notify::new(),
            host: watch::Sender::default(),
            runtimes: watch::Sender::default(),
        }
    }
}

/// Returns the id of a task's container, which is the task id.
pub(crate) fn container_id(task: TaskId) -> ContainerId {
    // A task id consists of 13 letters and digits, which is always a valid container id.
    ContainerId::new(task.to_string())
        .unwrap_or_else(|_| unreachable!("task ids are valid container ids"))
}
