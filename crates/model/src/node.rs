//! Node objects: the hosts that run workers.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::format::since;
use crate::id::NodeId;
use crate::legacy::messages::NoticeKind;
use crate::node_instance::NodeInstance;
use crate::pause_allowance::PauseAllowance;
use crate::runtime::NodeRuntimes;
use crate::scrape::WORKER_PORT;
use crate::spec::{Resources, TaskSpec};
use crate::version::ClusterVersion;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Node {
    pub id: NodeId,
    /// The log index of the last change.
    pub version: u64,
    pub created_at_ms: u64,
    /// The host name that the node joined with. It is unique among nodes.
    pub name: String,
    /// Written by users.
    pub spec: NodeSpec,
    /// Reported by the worker in its hello message.
    #[serde(with = "crate::legacy::node")]
    pub description: NodeDescription,
    /// Set by the managers, depending on whether the worker's heartbeats arrive before its lease expires.
    pub state: NodeState,
    /// A human-readable reason for the node's state.
    pub message: Arc<str>,
    /// The time at which the node entered its state.
    pub state_since_ms: u64,
    /// The time at which the node was last marked down, or 0 if it never was.
    pub last_down_ms: u64,
    /// The log index at which the node was last marked down.
    pub down_index: u64,
    /// A log index since which the spec is unchanged, or 0 if none is known before `version`. An update that has read a
    /// version since then is no conflict, although the worker has reported meanwhile.
    #[serde(default, skip_serializing_if = "crate::is_default", with = "since::v0_5")]
    pub spec_version: u64,
    /// Written by the manager of the worker's session.
    #[serde(default, skip_serializing_if = "crate::is_default", with = "since::v0_5")]
    pub pause_allowance: PauseAllowance,
    /// Written by the managers of the sessions that use this node's identity.
    #[serde(default, skip_serializing_if = "crate::is_default", with = "since::v0_5")]
    pub instance: NodeInstance,
    /// Reported by the worker during its session.
    #[serde(default, skip_serializing_if = "crate::is_default", with = "since::v0_5")]
    pub host: HostReport,
    /// Whether a manager runs on the same host. This is derived from their addresses, and is not stored.
    #[serde(skip)]
    pub is_manager_host: bool,
}

impl Node {
    /// Whether the node's worker has at least this version.
    pub fn supports(&self, version: ClusterVersion) -> bool {
        self.description.worker.version >= version
    }

    /// Whether the node's worker was, at its last session, too old to connect to managers of this release. A node that has
    /// never connected has no known version.
    pub fn is_outdated(&self) -> bool {
        self.description.boot > 0 && !self.supports(ClusterVersion::PREVIOUS)
    }

    /// Whether the node's worker supports every field of the spec.
    #[inline]
    pub fn supports_spec(&self, spec: &TaskSpec) -> bool {
        // This runs for each candidate node. Nearly all nodes run the current release, so that cheap check comes first.
        self.supports(ClusterVersion::CURRENT) || self.supports(spec.min_worker_version())
    }

    /// Whether the worker has a router, the component that forwards packets between tasks on different nodes. Only a
    /// worker with a router reports an MTU.
    pub fn has_router(&self) -> bool {
        self.description.worker.mtu.is_some()
    }

    /// Returns the addresses at which visitors reach the node.
    pub fn public_addresses(&self) -> Vec<IpAddr> {
        let known = [&self.spec.public_addresses, &self.host.public_addresses]
            .into_iter()
            .find(|list| !list.is_empty());
        // Workers before 0.5.0 report only their advertised address.
        known.cloned().unwrap_or_else(|| {
            Vec::from_iter(self.description.address.parse().ok().filter(is_public_address))
        })
    }

    /// Whether a drain moves the node's volumes and second copies.
    pub fn drains_volumes(&self) -> bool {
        self.spec.availability == NodeAvailability::Drain && !self.spec.drain.keeps_volumes
    }

    /// Whether new tasks may be placed here.
    pub fn accepts_tasks(&self) -> bool {
        self.state == NodeState::Ready && self.spec.availability == NodeAvailability::Active
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeSpec {
    pub availability: NodeAvailability,
    pub labels: BTreeMap<String, String>,
    /// The drain settings. They are ignored unless the availability is `Drain`.
    pub drain: DrainPolicy,
    /// Replaces the public addresses that the worker reports, as behind NAT.
    #[serde(default, skip_serializing_if = "crate::is_default", with = "since::v0_5")]
    pub public_addresses: Vec<IpAddr>,
}

/// The properties of a host that change while its worker runs, and that placement does not depend on.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct HostReport {
    /// At most one address of each family.
    pub public_addresses: Vec<IpAddr>,
    /// Whether a system update takes effect only after a reboot.
    pub needs_reboot: bool,
}

/// Whether an address can be reached from the internet, which excludes the private and shared ranges.
pub fn is_public_address(address: &IpAddr) -> bool {
    match address {
        IpAddr::V4(v4) => {
            let is_reserved = matches!(
                v4.octets(),
                [0 | 224.., ..] | [100, 64..=127, ..] | [192, 0, 0, _] | [198, 18 | 19, ..]
            );
            !(v4.is_private() || v4.is_loopback() || v4.is_link_local() || is_reserved)
        }
        // All global unicast addresses are in 2000::/3.
        IpAddr::V6(v6) => v6.segments()[0] >> 13 == 1,
    }
}

/// The settings that limit how long a drain waits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DrainPolicy {
    /// The cluster time at which all remaining tasks are evicted at once. `None` means no deadline.
    pub deadline_at_ms: Option<u64>,
    /// Evicts all tasks immediately.
    pub force: bool,
    /// The node will return soon. Its volumes and second copies stay, and so do the tasks that cannot move without them.
    #[serde(default, skip_serializing_if = "crate::is_default", with = "since::v0_5")]
    pub keeps_volumes: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum NodeAvailability {
    /// The node keeps its tasks and accepts new tasks.
    #[default]
    Active,
    /// The node keeps its tasks but accepts no new tasks.
    Pause,
    /// The node's tasks are moved to other nodes.
    Drain,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NodeState {
    /// The node has joined but has not sent a heartbeat yet.
    Unknown,
    Ready,
    /// The node's heartbeat lease has expired.
    Down,
}

/// The properties of a host, as its worker reports them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeDescription {
    /// The address at which other workers reach this worker.
    pub address: String,
    pub mesh_port: u16,
    pub os: String,
    pub arch: String,
    /// The number of times that the worker has started with this data directory. A description with a lower number is
    /// stale.
    pub boot: u64,
    pub capacity: Resources,
    pub labels: BTreeMap<String, String>,
    pub agent_version: String,
    pub runtime: String,
    /// Missing capabilities and problems that the worker reports. The list is empty if there are none.
    pub notices: Vec<String>,
    /// `false` if the container runtime does not respond or the disk is full.
    pub healthy: bool,
    /// Generic resources by kind.
    pub generic: BTreeMap<String, GenericCapacity>,
    #[serde(default, skip_serializing_if = "crate::is_default", with = "since::v0_4")]
    pub worker: WorkerCapabilities,
}

/// The version of a worker, and the features that its host offers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct WorkerCapabilities {
    pub version: ClusterVersion,
    /// The largest packet that the host sends to other nodes, or `None` if the worker has no router for its tasks.
    pub mtu: Option<u32>,
    /// The disk space that is available for fixed-size volumes, if the worker reports it.
    pub volume_capacity_bytes: Option<u64>,
    /// The configured port for metrics. `None` means the default port, and 0 disables it.
    pub metrics_port: Option<u16>,
    /// `None` if the worker cannot join encrypted networks.
    pub encryption: Option<NodeEncryption>,
    /// The worker cannot create or mount btrfs. Workers before 0.4.0 do not report this. `apply` must not depend on
    /// this field, because managers of 0.3.0 ignore it and would compute a different state.
    pub lacks_btrfs: bool,
    /// It stays empty until all managers run 0.4.0, because the format of 0.3.0 does not store it.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub runtimes: NodeRuntimes,
}

impl WorkerCapabilities {
    /// Returns the port on which the worker serves metrics, if any. Metrics are served only once the cluster has a
    /// scrape token.
    pub fn effective_metrics_port(&self) -> Option<u16> {
        let port = self.metrics_port.unwrap_or(WORKER_PORT);
        (port != 0 && self.version >= ClusterVersion::V0_3).then_some(port)
    }
}

/// The WireGuard tunnel that encrypts the traffic of a node's tasks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeEncryption {
    /// The tunnel's public key, as 64 hexadecimal digits.
    pub public_key: String,
    /// Whether the kernel does the encryption. A userspace implementation needs several times the CPU.
    pub by_kernel: bool,
}

impl NodeDescription {
    /// Returns the reason why the node is unhealthy.
    pub fn unhealthy_reason(&self) -> Option<&str> {
        NoticeKind::Unhealthy.find(&self.notices).filter(|_| !self.healthy)
    }
}

/// A node's capacity of one kind of generic resource, such as GPUs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum GenericCapacity {
    Count(u64),
    /// Named instances, each of which can be assigned to one task.
    Named(Vec<String>),
}

impl GenericCapacity {
    pub fn count(&self) -> u64 {
        match self {
            GenericCapacity::Count(count) => *count,
            GenericCapacity::Named(names) => names.len() as u64,
        }
    }
}
