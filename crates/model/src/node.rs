//! Nodes: machines that run workers, as objects in the state.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::id::NodeId;
use crate::legacy::messages::NoticeKind;
use crate::scraping::WORKER_PORT;
use crate::spec::{Resources, TaskSpec};
use crate::version::ClusterVersion;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Node {
    pub id: NodeId,
    /// Log index of the last change.
    pub version: u64,
    pub created_at_ms: u64,
    /// Host name given at join; unique among nodes.
    pub name: String,
    /// Written by users.
    pub spec: NodeSpec,
    /// Written from the worker's hello.
    #[serde(with = "crate::legacy::node")]
    pub description: NodeDescription,
    /// Written by the managers from the leases.
    pub state: NodeState,
    /// Why the node is in its state, for people.
    pub message: Arc<str>,
    /// When the state was entered.
    pub state_since_ms: u64,
    /// When it was last declared down; 0: never.
    pub last_down_ms: u64,
    /// Log index of that.
    pub down_index: u64,
    /// A manager runs on the same machine. The state derives it from their addresses.
    #[serde(skip)]
    pub is_beside_manager: bool,
}

impl Node {
    /// Whether the node's worker has at least this version.
    pub fn supports(&self, version: ClusterVersion) -> bool {
        self.description.worker.version >= version
    }

    /// Whether the node's worker knows every field of the spec.
    #[inline]
    pub fn supports_spec(&self, spec: &TaskSpec) -> bool {
        // This is evaluated for each candidate node, and nearly all of them run this release.
        self.supports(ClusterVersion::CURRENT) || self.supports(spec.min_worker_version())
    }

    /// Whether the node's tasks can share networks with those of other nodes.
    pub fn has_router(&self) -> bool {
        self.description.worker.mtu.is_some()
    }

    /// Whether new tasks may be placed here.
    pub fn accepts_tasks(&self) -> bool {
        self.state == NodeState::Ready && self.spec.availability == Availability::Active
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeSpec {
    pub availability: Availability,
    pub labels: BTreeMap<String, String>,
    /// How a drain goes; means nothing for other availabilities.
    pub drain: DrainPolicy,
}

/// Bounds of a drain.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DrainPolicy {
    /// At this moment of cluster time what is left goes at once; none: never.
    pub deadline_at_ms: Option<u64>,
    /// Everything goes at once.
    pub force: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Availability {
    /// Keeps its tasks and takes new ones.
    #[default]
    Active,
    /// Keeps its tasks, takes no new ones.
    Pause,
    /// Gives its tasks away.
    Drain,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NodeState {
    /// Joined but has sent no heartbeat yet.
    Unknown,
    Ready,
    /// The lease ended.
    Down,
}

/// What a worker says of its machine.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeDescription {
    /// Address at which other workers reach this one.
    pub address: String,
    pub mesh_port: u16,
    pub os: String,
    pub arch: String,
    /// Counts starts of the worker on this data folder; a smaller one is stale.
    pub boot: u64,
    pub capacity: Resources,
    pub labels: BTreeMap<String, String>,
    pub agent_version: String,
    pub runtime: String,
    /// What the worker cannot do or finds wrong; empty when all is well.
    pub notices: Vec<String>,
    /// False when the runtime does not answer or the disk is full.
    pub healthy: bool,
    /// Generic resources by kind.
    pub generic: BTreeMap<String, Generic>,
    #[serde(default, skip_serializing_if = "crate::is_default", with = "crate::legacy::added")]
    pub worker: WorkerCapabilities,
}

/// The version of a worker, and the features that its host offers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct WorkerCapabilities {
    pub version: ClusterVersion,
    /// The largest packet that the host sends to other nodes, or `None` if the worker has no router for its tasks.
    pub mtu: Option<u32>,
    /// The disk space for volumes with a size, if the worker reports it.
    pub volume_capacity_bytes: Option<u64>,
    /// The configured port for metrics. `None` means the default port, and 0 disables it.
    pub metrics_port: Option<u16>,
    /// `None` if the worker cannot join encrypted networks.
    pub encryption: Option<Encryption>,
    /// The worker cannot create or mount btrfs. Workers before 0.4.0 do not report this. `apply` must not depend on it,
    /// because managers of 0.3.0 ignore it.
    pub lacks_btrfs: bool,
}

impl WorkerCapabilities {
    /// Returns the port on which the worker serves metrics once the cluster has a token for them.
    pub fn effective_metrics_port(&self) -> Option<u16> {
        let port = self.metrics_port.unwrap_or(WORKER_PORT);
        (port != 0 && self.version >= ClusterVersion::V0_3).then_some(port)
    }
}

/// The WireGuard tunnel that encrypts the traffic of a node's tasks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Encryption {
    /// The tunnel's public key, as 64 hexadecimal digits.
    pub public_key: String,
    /// The kernel encrypts. A userspace implementation needs several times the CPU.
    pub by_kernel: bool,
}

impl NodeDescription {
    /// Why the node is not healthy.
    pub fn trouble(&self) -> Option<&str> {
        NoticeKind::Unhealthy.find(&self.notices).filter(|_| !self.healthy)
    }
}

/// What a node has of one kind of generic resource.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Generic {
    Count(u64),
    /// Each can be held by one task.
    Named(Vec<String>),
}

impl Generic {
    pub fn count(&self) -> u64 {
        match self {
            Generic::Count(count) => *count,
            Generic::Named(names) => names.len() as u64,
        }
    }
}
