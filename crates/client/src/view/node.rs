//! JSON views of nodes, managers and the cluster.

use std::collections::BTreeMap;

use cluster_model::legacy::messages::NoticeKind;
use cluster_pb::control::v1 as control;
use cluster_pb::types::v1 as pb;
use serde::Serialize;

use super::{DataView, IngressView};

use super::service::ResourcesView;

#[derive(Debug, Serialize)]
pub struct NodeView {
    pub id: String,
    pub name: String,
    /// `worker` or `manager`
    pub role: String,
    /// `unknown`, `ready` or `down`
    pub state: String,
    /// `active`, `pause` or `drain`
    pub availability: String,
    /// `leader`, `follower` or `unreachable`; empty for workers.
    pub manager_status: String,
    pub address: String,
    pub message: String,
    pub state_since_ms: u64,
    pub created_at_ms: u64,
    pub tasks: u32,
    pub labels: BTreeMap<String, String>,
    pub engine_labels: BTreeMap<String, String>,
    pub os: String,
    pub arch: String,
    pub agent_version: String,
    pub runtime: String,
    pub healthy: bool,
    pub notices: Vec<String>,
    pub mesh_port: u32,
    pub capacity: ResourcesView,
    pub reserved: ResourcesView,
    pub generic: Vec<GenericView>,
    /// Deadline of the drain, or null if the node is not draining or the drain has no deadline.
    pub drain_deadline_ms: Option<u64>,
    /// The tasks that still block the drain, each with the reason.
    pub drain_waits: Vec<String>,
    pub version: u64,
}

/// A generic resource of a node, such as GPUs.
#[derive(Debug, Serialize)]
pub struct GenericView {
    pub kind: String,
    pub count: u64,
    /// The names of the individual resources. Empty if all resources of the kind are interchangeable.
    pub names: Vec<String>,
}

impl From<pb::GenericResource> for GenericView {
    fn from(resource: pb::GenericResource) -> Self {
        let count = match resource.names.len() {
            0 => resource.count,
            named => u64::try_from(named).unwrap_or(u64::MAX),
        };
        Self { kind: resource.kind, count, names: resource.names }
    }
}

impl NodeView {
    /// Returns the reason why a ready node accepts no new tasks, if the node is unhealthy.
    pub fn trouble(&self) -> Option<&str> {
        NoticeKind::Unhealthy.find(&self.notices).filter(|_| !self.healthy)
    }

    /// Returns the notice about a panic in one of the node's processes in the last 24 hours.
    pub fn panic(&self) -> Option<&str> {
        let is_panic =
            |notice: &&String| NoticeKind::Panic.find(std::slice::from_ref(notice)).is_some();
        self.notices.iter().find(is_panic).map(String::as_str)
    }
}

impl From<pb::Node> for NodeView {
    fn from(node: pb::Node) -> Self {
        let description = node.description.unwrap_or_default();
        Self {
            id: node.id,
            name: node.name,
            role: node.role,
            state: node.state,
            availability: node.availability,
            manager_status: node.manager_status,
            address: description.address,
            message: node.message,
            state_since_ms: node.state_since_ms,
            created_at_ms: node.created_at_ms,
            tasks: node.tasks,
            labels: node.labels,
            engine_labels: description.labels,
            os: description.os,
            arch: description.arch,
            agent_version: description.agent_version,
            runtime: description.runtime,
            healthy: description.healthy,
            notices: description.notices,
            mesh_port: description.mesh_port,
            capacity: description.capacity.unwrap_or_default().into(),
            reserved: node.reserved.unwrap_or_default().into(),
            generic: description.generic.into_iter().map(GenericView::from).collect(),
            drain_deadline_ms: (node.drain_deadline_ms != 0).then_some(node.drain_deadline_ms),
            drain_waits: node.drain_waits,
            version: node.version,
        }
    }
}

#[derive(Debug, Serialize)]
pub struct ClusterView {
    pub id: String,
    pub name: String,
    pub version: String,
    pub created_at_ms: u64,
    pub term: u64,
    pub index: u64,
    pub heartbeat_period_ms: u64,
    /// Time for which an unresponsive worker still counts as alive.
    pub lease_ms: u64,
    pub services: u32,
    pub tasks: u32,
    pub workers: u32,
    pub workers_ready: u32,
    /// `spread` or `bin-pack`
    pub strategy: String,
    /// The reason why tasks of unresponsive nodes are currently not being replaced (a "storm"); normally empty.
    pub storm: String,
    pub managers: Vec<ManagerView>,
    /// SHA-256 of the state at `index`.
    pub state_hash: String,
    /// Time after which an unreachable voter is replaced by a spare (a non-voting manager); 0 disables the replacement.
    pub replace_dead_managers_after_ms: u64,
    /// Interval of scheduled snapshots; 0 disables them.
    pub snapshot_every_ms: u64,
    /// Number of scheduled snapshots that are retained.
    pub snapshot_keep: u32,
    /// The settings for all routes.
    pub ingress: IngressView,
    /// The settings for all volumes.
    pub data: DataView,
    pub warnings: Vec<String>,
}

#[derive(Debug, Serialize)]
pub struct ManagerView {
    pub id: String,
    pub name: String,
    pub address: String,
    pub leader: bool,
    pub voter: bool,
    /// The highest Raft log index known to be replicated to this manager, or 0 if unknown.
    pub matched: u64,
    /// Whether this is the manager that responded to the request.
    pub answering: bool,
    /// `leader`, `voter`, `spare` or `leaving`
    pub role: String,
    /// Whether the manager is reachable from the leader or, if there is no leader, from the responding manager.
    pub heard: bool,
    /// Time for which the manager has been unreachable.
    pub silent_ms: u64,
    /// Number of log entries that the manager is behind, or null if unknown.
    pub lag: Option<u64>,
    pub version: String,
    /// Time of the last scheduled snapshot, or 0 if none is known.
    pub snapshot_at_ms: u64,
    pub snapshot_failure: String,
    /// Whether the manager was overloaded within the last few seconds.
    pub busy: bool,
}

impl From<control::ManagerStatus> for ManagerView {
    fn from(manager: control::ManagerStatus) -> Self {
        Self {
            id: manager.id,
            name: manager.name,
            address: manager.address,
            leader: manager.leader,
            voter: manager.voter,
            matched: manager.matched,
            answering: manager.answering,
            role: manager.role,
            heard: manager.heard,
            silent_ms: manager.silent_ms,
            lag: manager.lag,
            version: manager.version,
            snapshot_at_ms: manager.snapshot_at_ms,
            snapshot_failure: manager.snapshot_failure,
            busy: manager.busy,
        }
    }
}

impl From<control::GetClusterResponse> for ClusterView {
    fn from(cluster: control::GetClusterResponse) -> Self {
        Self {
            id: cluster.id,
            name: cluster.name,
            version: cluster.version,
            created_at_ms: cluster.created_at_ms,
            term: cluster.term,
            index: cluster.index,
            heartbeat_period_ms: cluster.heartbeat_period_ms,
            lease_ms: cluster.lease_ms,
            services: cluster.services,
            tasks: cluster.tasks,
            workers: cluster.workers,
            workers_ready: cluster.workers_ready,
            strategy: cluster.strategy,
            storm: cluster.storm,
            managers: cluster.managers.into_iter().map(ManagerView::from).collect(),
            state_hash: cluster.state_hash,
            replace_dead_managers_after_ms: cluster.replace_dead_managers_after_ms,
            snapshot_every_ms: cluster.snapshot_every_ms,
            ingress: IngressView::default(),
            data: DataView::default(),
            snapshot_keep: cluster.snapshot_keep,
            warnings: cluster.warnings,
        }
    }
}
