//! The cluster state: its tables, their indexes, and read access. Only `apply` writes to it.
//!
//! The tables are persistent maps, so a clone is a cheap, consistent view. All iteration is in key order.

mod auto_traits;
mod data_settings;
mod ingress;
mod monitoring;
mod networks;
mod pages;
mod plain_volumes;
mod queue;
mod references;
mod roles;
mod secrets;
mod tasks;
mod users;
mod volumes;

use std::ops::Bound;
use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use serde::{Deserialize, Serialize};

use crate::cluster::Cluster;
use crate::event::AuditTrail;
use crate::fit::node_state_obstacle;
use crate::format::rows;
use crate::id::{NodeId, ServiceId, TaskId};
use crate::network::NetworkTable;
use crate::node::{Node, NodeState};
use crate::proposal::ProposalTable;
use crate::queue::QueuedChange;
use crate::registry::StoredLogin;
use crate::secrets::{FileKind, StoredFile};
use crate::security::SecuritySettings;
use crate::service::Service;
use crate::spec::{NodePort, Resources};
use crate::task::Task;
use crate::version::ClusterVersion;
use crate::volume::protection::DataSettings;
use crate::volume::{PartCopy, PlainPart, Volume};

use ingress::IngressTables;
pub(crate) use monitoring::MonitoringTables;
pub(crate) use pages::{EntryDiff, PagedTable};
use references::ReferenceIndex;
use tasks::{NodeTaskEntry, NodeUsageEntry, SlotEntry};
pub(crate) use users::UserTables;

/// The replicated state that all managers agree on.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct State {
    pub(crate) tables: Tables,
    // The remaining fields are indexes. They are derived from the tables, and rebuilt when a snapshot is loaded.
    slots: PagedTable<SlotEntry>,
    node_tasks: PagedTable<NodeTaskEntry>,
    /// The non-terminal tasks that have no node.
    unassigned: PagedTable<TaskId>,
    service_names: OrdMap<String, ServiceId>,
    ports: OrdMap<NodePort, ServiceId>,
    /// The ports that services bind on the nodes of their tasks.
    host_ports: OrdSet<(NodePort, ServiceId)>,
    /// Maps a host and path to the service and to the route's index in the service's list.
    route_owners: OrdMap<(String, String), (ServiceId, usize)>,
    /// Pairs of a scheduled service and a job that it launched, including removed jobs that are still terminating.
    children: OrdSet<(ServiceId, ServiceId)>,
    node_names: OrdMap<String, NodeId>,
    /// The nodes that are down. The set is usually empty, so checking it for every task is cheap.
    down: OrdSet<NodeId>,
    usage: PagedTable<NodeUsageEntry>,
    /// The schedulable nodes, ordered by the number of tasks that hold resources on them. With this index, the
    /// scheduler can place a task without scanning all nodes.
    by_load: PagedTable<(u32, NodeId)>,
    /// The disk space that fixed-size volumes reserve on each node, including incoming transfers. The sum cannot
    /// overflow a `u128`.
    volume_bytes: OrdMap<NodeId, u128>,
    references: Arc<ReferenceIndex>,
}

/// The stored part of the state. To add a table, add a field here; snapshots store it under the field's name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Tables {
    /// The highest [`ClusterVersion`] of any applied log entry. It keeps its default value until the cluster is at
    /// 0.4.0; see [`State::version`].
    pub version: ClusterVersion,
    pub cluster: Option<Arc<Cluster>>,
    pub security: Option<Arc<SecuritySettings>>,
    pub users: Arc<UserTables>,
    #[serde(with = "rows")]
    pub nodes: OrdMap<NodeId, Arc<Node>>,
    #[serde(with = "rows")]
    pub services: OrdMap<ServiceId, Arc<Service>>,
    /// Serde skips this table, because snapshots store the tasks separately, in a compact layout after the other
    /// tables.
    #[serde(skip)]
    pub tasks: PagedTable<Task>,
    /// Changes that wait for their dependencies, by the name of the service.
    #[serde(with = "rows")]
    pub queue: OrdMap<String, Arc<QueuedChange>>,
    /// The log index of the last change to any endpoint.
    pub endpoints_version: u64,
    /// `None` until the first network is created, which also sets the address pool.
    pub networks: Option<Arc<NetworkTable>>,
    pub ingress: Arc<IngressTables>,
    /// Registry credentials by scope: a registry host with an optional repository prefix.
    #[serde(with = "rows")]
    pub logins: OrdMap<String, Arc<StoredLogin>>,
    /// Secrets and configs.
    #[serde(with = "rows")]
    pub files: OrdMap<(FileKind, String), Arc<StoredFile>>,
    #[serde(with = "rows")]
    pub volumes: OrdMap<String, Arc<Volume>>,
    /// The nodes that have the data of plain volumes. These are volumes of older releases, which have no entry in
    /// `volumes`.
    #[serde(with = "rows")]
    pub volume_homes: OrdMap<PlainPart, NodeId>,
    /// The volume copies that nodes must delete, with the time at which each deletion was requested.
    #[serde(with = "rows")]
    pub discards: OrdMap<(NodeId, PartCopy), u64>,
    /// Set permanently by the first write to the volumes. A write to the users, the queue, the ingress or the data
    /// settings also sets it, because release 0.3.0 does the same, and managers of both releases must compute equal
    /// states.
    pub has_had_volumes: bool,
    /// `None` until a volume has a second copy (a replica), snapshots or backups, or the settings for these are
    /// changed.
    pub data_settings: Option<Arc<DataSettings>>,
    /// `None` until the leader has started the event history.
    pub monitoring: Option<MonitoringTables>,
    #[serde(skip_serializing_if = "crate::is_default")]
    pub audit: AuditTrail,
    #[serde(skip_serializing_if = "crate::is_default")]
    pub proposals: ProposalTable,
    #[serde(
        default,
        skip_serializing_if = "crate::is_default",
        with = "crate::format::since::v0_5"
    )]
    pub maintenance: Option<Arc<crate::maintenance::MaintenanceRecord>>,
    #[serde(
        default,
        skip_serializing_if = "crate::is_default",
        with = "crate::format::since::v0_5"
    )]
    pub stacks: crate::stack::StackTables,
}

/// The resources that the non-terminal tasks of a node hold.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReservedUsage {
    pub reserved: Resources,
    pub tasks: u32,
    /// The share of `reserved` and `tasks` that belongs to tasks that are being stopped.
    pub stopping: Resources,
    pub stopping_tasks: u32,
}

impl ReservedUsage {
    fn add(&mut self, resources: Resources, stopping: bool) {
        self.tasks += 1;
        self.reserved.cpu_nanos += resources.cpu_nanos;
        self.reserved.memory_bytes += resources.memory_bytes;
        if stopping {
            self.stopping_tasks += 1;
            self.stopping.cpu_nanos += resources.cpu_nanos;
            self.stopping.memory_bytes += resources.memory_bytes;
        }
    }

    fn subtract(&mut self, resources: Resources, stopping: bool) {
        let decrease = |total: &mut Resources| {
            total.cpu_nanos = total.cpu_nanos.saturating_sub(resources.cpu_nanos);
            total.memory_bytes = total.memory_bytes.saturating_sub(resources.memory_bytes);
        };
        self.tasks = self.tasks.saturating_sub(1);
        decrease(&mut self.reserved);
        if stopping {
            self.stopping_tasks = self.stopping_tasks.saturating_sub(1);
            decrease(&mut self.stopping);
        }
    }
}

impl From<Tables> for State {
    fn from(tables: Tables) -> Self {
        let mut state = State { tables, ..State::default() };
        // The tables are cloned so that they can be iterated while `state` is written. The clone is cheap, and indexing
        // does not change the shared values.
        let stored = state.tables.clone();
        for service in stored.services.values() {
            state.index_service(service);
            state.update_routing_index(service.id, service.routed.as_ref());
        }
        state.index_manager_routes();
        state.index_all_tasks();
        // Nodes are indexed after tasks, because `by_load` depends on their usage.
        for node in stored.nodes.values() {
            state.index_node(node);
        }
        state.index_volumes();
        state.index_all_files();
        state.update_manager_colocation();
        state
    }
}

/// Read access.
impl State {
    /// Returns the version in whose format the managers write. The version never decreases, and a manager of an older
    /// version cannot be a member of the cluster.
    pub fn version(&self) -> ClusterVersion {
        self.tables.version.max(ClusterVersion::V0_3)
    }

    pub fn cluster(&self) -> Option<&Cluster> {
        self.tables.cluster.as_deref()
    }

    pub fn node(&self, id: NodeId) -> Option<&Node> {
        self.tables.nodes.get(&id).map(Arc::as_ref)
    }

    pub fn nodes(&self) -> impl DoubleEndedIterator<Item = &Node> {
        self.tables.nodes.values().map(Arc::as_ref)
    }

    /// Returns all nodes with their usage, in a single pass over both tables.
    pub fn nodes_with_usage(&self) -> impl Iterator<Item = (&Node, ReservedUsage)> {
        let mut usage = self.usage.iter().peekable();
        self.nodes().map(move |node| {
            while usage.next_if(|entry| entry.node < node.id).is_some() {}
            let found = usage.next_if(|entry| entry.node == node.id);
            (node, found.map(|entry| entry.usage).unwrap_or_default())
        })
    }

    /// Returns the schedulable nodes with the number of tasks that hold resources on them, ordered by that number and
    /// then by id.
    pub fn nodes_by_load(&self) -> impl Iterator<Item = (&Node, u32)> {
        self.by_load.iter().filter_map(|(tasks, id)| Some((self.node(*id)?, *tasks)))
    }

    /// Whether no node is unreachable, drained, paused or unhealthy.
    pub fn all_nodes_schedulable(&self) -> bool {
        self.by_load.len() == self.tables.nodes.len()
    }

    pub fn node_count(&self) -> usize {
        self.tables.nodes.len()
    }

    pub fn node_named(&self, name: &str) -> Option<NodeId> {
        self.node_names.get(name).copied()
    }

    pub fn service(&self, id: ServiceId) -> Option<&Service> {
        self.tables.services.get(&id).map(Arc::as_ref)
    }

    /// Returns all services, including removed services whose tasks are still terminating.
    pub fn services(&self) -> impl DoubleEndedIterator<Item = &Service> {
        self.tables.services.values().map(Arc::as_ref)
    }

    pub fn service_named(&self, name: &str) -> Option<ServiceId> {
        self.service_names.get(name).copied()
    }

    /// Returns the services whose names sort after `name`, in order. Removed services are excluded.
    pub fn services_after_name(&self, name: &str) -> impl Iterator<Item = &Service> {
        let after = (Bound::Excluded(name), Bound::Unbounded);
        let ids = self.service_names.range::<_, str>(after).map(|(_, id)| *id);
        ids.filter_map(|id| self.service(id))
    }

    pub fn is_node_down(&self, id: NodeId) -> bool {
        !self.down.is_empty() && self.down.contains(&id)
    }

    /// Returns the service that publishes a port.
    pub fn port_owner(&self, port: impl Into<NodePort>) -> Option<ServiceId> {
        self.ports.get(&port.into()).copied()
    }

    /// Returns a service other than `except` that binds the port on the nodes of its tasks.
    pub fn host_port_owner(&self, port: NodePort, except: ServiceId) -> Option<&Service> {
        let owners = self.host_ports.range((port, ServiceId(0))..=(port, ServiceId(u64::MAX)));
        let other = owners.map(|(_, id)| *id).find(|id| *id != except)?;
        self.service(other)
    }

    pub fn any_host_port_owner(&self, port: NodePort) -> Option<&Service> {
        let mut owners = self.host_ports.range((port, ServiceId(0))..=(port, ServiceId(u64::MAX)));
        self.service(owners.next()?.1)
    }

    /// Returns the jobs that a scheduled service has launched, including removed jobs whose tasks are still
    /// terminating.
    pub fn launched_jobs(&self, parent: ServiceId) -> impl Iterator<Item = &Service> {
        let range = (parent, ServiceId(0))..=(parent, ServiceId(u64::MAX));
        self.children.range(range).filter_map(|(_, id)| self.service(*id))
    }

    /// Whether the task must be replaced by a task of the service's current revision.
    pub fn is_outdated(&self, service: &Service, task: &Task) -> bool {
        // Most tasks run the current revision, so their node does not need to be looked up.
        task.revision != service.revision
            && service.is_outdated(task.revision, task.node.and_then(|node| self.node(node)))
    }

    pub fn node_usage(&self, id: NodeId) -> ReservedUsage {
        self.usage.get(id).map(|entry| entry.usage).unwrap_or_default()
    }

    pub fn endpoints_version(&self) -> u64 {
        self.tables.endpoints_version
    }
}

/// Write access for `apply`. Each method keeps the tables and indexes consistent.
impl State {
    pub(crate) fn put_node(&mut self, mut node: Node) {
        node.is_manager_host = self.shares_host_with_manager(&node);
        if let Some(old) = self.tables.nodes.get(&node.id) {
            self.node_names.remove(&old.name);
        }
        self.index_node(&node);
        self.tables.nodes.insert(node.id, Arc::new(node));
    }

    fn index_node(&mut self, node: &Node) {
        self.node_names.insert(node.name.clone(), node.id);
        if node.state == NodeState::Down {
            self.down.insert(node.id);
        } else if !self.down.is_empty() {
            self.down.remove(&node.id);
        }
        let load = (self.node_usage(node.id).tasks, node.id);
        if node_state_obstacle(node).is_none() {
            self.by_load.insert(load);
        } else {
            self.by_load.remove(load);
        }
    }

    pub(crate) fn remove_node(&mut self, id: NodeId) {
        if let Some(old) = self.tables.nodes.remove(&id) {
            self.node_names.remove(&old.name);
        }
        self.down.remove(&id);
        self.by_load.remove((self.node_usage(id).tasks, id));
        self.usage.remove(id);
    }

    pub(crate) fn put_service(&mut self, service: Arc<Service>) {
        self.unindex_service(service.id);
        self.index_service(&service);
        self.update_routing_index(service.id, service.routed.as_ref());
        self.tables.services.insert(service.id, service);
    }

    fn index_service(&mut self, service: &Service) {
        self.index_references(service, true);
        self.children.extend(service.parent.map(|parent| (parent, service.id)));
        if service.removed {
            return;
        }
        let host_ports = service.spec.task.host_ports.iter();
        self.host_ports.extend(host_ports.map(|port| (port.node_port(), service.id)));
        self.service_names.insert(service.spec.name.clone(), service.id);
        for port in &service.ports {
            self.ports.insert(port.node_port(), service.id);
        }
        for (index, route) in service.routes().iter().enumerate() {
            self.route_owners.insert((route.host.clone(), route.path.clone()), (service.id, index));
        }
    }

    pub(crate) fn remove_service(&mut self, id: ServiceId) {
        self.unindex_service(id);
        self.update_routing_index(id, None);
        self.tables.services.remove(&id);
    }

    fn unindex_service(&mut self, id: ServiceId) {
        let Some(old) = self.tables.services.get(&id).cloned() else { return };
        self.index_references(&old, false);
        if let Some(parent) = old.parent {
            self.children.remove(&(parent, id));
        }
        if old.removed {
            return;
        }
        for port in &old.spec.task.host_ports {
            self.host_ports.remove(&(port.node_port(), id));
        }
        self.service_names.remove(&old.spec.name);
        for port in &old.ports {
            self.ports.remove(&port.node_port());
        }
        for route in old.routes() {
            self.route_owners.remove(&(route.host.clone(), route.path.clone()));
        }
    }
}
