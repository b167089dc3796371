//! The cluster state: tables, their indexes and read access. Writing is `apply`'s alone.
//!
//! Tables are persistent maps, so a clone is a consistent view that costs next to nothing, and all
//! iteration is in key order.

mod auto_traits;
mod data;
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
use crate::fit::unusable;
use crate::format::rows;
use crate::id::{NodeId, ServiceId, TaskId};
use crate::network::Networks;
use crate::node::{Node, NodeState};
use crate::queue::QueuedChange;
use crate::registry::Login;
use crate::secrets::{FileKind, StoredFile};
use crate::security::Security;
use crate::service::Service;
use crate::spec::{Port, Resources};
use crate::task::Task;
use crate::version::ClusterVersion;
use crate::volume::protection::DataSettings;
use crate::volume::{PartCopy, PlainPart, Volume};

use ingress::IngressTables;
pub(crate) use monitoring::MonitoringTables;
pub(crate) use pages::{Difference, Pages};
use references::References;
use tasks::{InSlot, OfNode, OnNode};
pub(crate) use users::UserTables;

/// Everything the managers agree on.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct State {
    pub(crate) tables: Tables,
    // Derived from the tables, rebuilt when a snapshot is read.
    slots: Pages<InSlot>,
    node_tasks: Pages<OnNode>,
    /// Tasks without a node that are not over.
    unassigned: Pages<TaskId>,
    service_names: OrdMap<String, ServiceId>,
    ports: OrdMap<Port, ServiceId>,
    /// Ports that services open on the nodes of their tasks.
    host_ports: OrdSet<(Port, ServiceId)>,
    /// By host and path: the service, and the route's place in its list.
    route_owners: OrdMap<(String, String), (ServiceId, usize)>,
    /// Jobs by the scheduled service that launched them, removed ones that still end included.
    children: OrdSet<(ServiceId, ServiceId)>,
    node_names: OrdMap<String, NodeId>,
    /// Nodes that are down: mostly none, so that to ask it for every task costs nothing.
    down: OrdSet<NodeId>,
    usage: Pages<OfNode>,
    /// The nodes that take tasks, by the number of tasks that hold resources on them: who places one
    /// task does not look at all nodes.
    by_load: Pages<(u32, NodeId)>,
    /// What volumes with a size take on each node, those on their way there included. Wide enough for any sum.
    volume_bytes: OrdMap<NodeId, u128>,
    references: Arc<References>,
}

/// The stored part of the state. A new table is a new field here, whose name is its name in snapshots.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Tables {
    /// The highest version of any applied entry, or the default before 0.4.0; see [`State::version`].
    pub version: ClusterVersion,
    pub cluster: Option<Arc<Cluster>>,
    pub security: Option<Arc<Security>>,
    pub users: Arc<UserTables>,
    #[serde(with = "rows")]
    pub nodes: OrdMap<NodeId, Arc<Node>>,
    #[serde(with = "rows")]
    pub services: OrdMap<ServiceId, Arc<Service>>,
    /// Tasks are stored by position, after the other tables.
    #[serde(skip)]
    pub tasks: Pages<Task>,
    /// Changes that wait for their dependencies, by the name of the service.
    #[serde(with = "rows")]
    pub queue: OrdMap<String, Arc<QueuedChange>>,
    /// The log index of the last change to any endpoint.
    pub endpoints_version: u64,
    /// `None` until the first network is created, which also sets the address pool.
    pub networks: Option<Arc<Networks>>,
    pub ingress: Arc<IngressTables>,
    /// Registry credentials by scope: a registry, optionally with the beginning of a repository's name.
    #[serde(with = "rows")]
    pub logins: OrdMap<String, Arc<Login>>,
    /// Secrets and configs.
    #[serde(with = "rows")]
    pub files: OrdMap<(FileKind, String), Arc<StoredFile>>,
    #[serde(with = "rows")]
    pub volumes: OrdMap<String, Arc<Volume>>,
    /// The nodes that have the data of plain volumes, which are not in `volumes`.
    #[serde(with = "rows")]
    pub volume_homes: OrdMap<PlainPart, NodeId>,
    /// The copies that nodes must delete, with the time of the order.
    #[serde(with = "rows")]
    pub discards: OrdMap<(NodeId, PartCopy), u64>,
    /// Set forever by the first write to the volumes. As in 0.3.0, whose states must stay equal to ours, a write to the
    /// users, the queue, the ingress or the data settings also sets it.
    pub has_had_volumes: bool,
    /// `None` until a volume has a second copy, snapshots or backups, or the settings for these are changed.
    pub data_settings: Option<Arc<DataSettings>>,
    /// `None` until the leader has started the event history.
    pub monitoring: Option<MonitoringTables>,
}

/// What the unfinished tasks of a node hold.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    pub reserved: Resources,
    pub tasks: u32,
    /// The part of `reserved` and `tasks` whose tasks are being stopped.
    pub leaving: Resources,
    pub leaving_tasks: u32,
}

impl Usage {
    fn add(&mut self, held: Resources, leaving: bool) {
        self.tasks += 1;
        self.reserved.cpu_nanos += held.cpu_nanos;
        self.reserved.memory_bytes += held.memory_bytes;
        if leaving {
            self.leaving_tasks += 1;
            self.leaving.cpu_nanos += held.cpu_nanos;
            self.leaving.memory_bytes += held.memory_bytes;
        }
    }

    fn subtract(&mut self, held: Resources, leaving: bool) {
        let less = |from: &mut Resources| {
            from.cpu_nanos = from.cpu_nanos.saturating_sub(held.cpu_nanos);
            from.memory_bytes = from.memory_bytes.saturating_sub(held.memory_bytes);
        };
        self.tasks = self.tasks.saturating_sub(1);
        less(&mut self.reserved);
        if leaving {
            self.leaving_tasks = self.leaving_tasks.saturating_sub(1);
            less(&mut self.leaving);
        }
    }
}

impl From<Tables> for State {
    fn from(tables: Tables) -> Self {
        let mut state = State { tables, ..State::default() };
        // Shares the values with the state's own; nothing below changes them.
        let known = state.tables.clone();
        for service in known.services.values() {
            state.index_service(service);
            state.index_routed(service.id, service.routed.as_ref());
        }
        state.index_all_tasks();
        // After the tasks: nodes are known by what they hold.
        for node in known.nodes.values() {
            state.index_node(node);
        }
        state.index_volumes();
        state.index_files();
        state.derive_roles();
        state
    }
}

/// Reading.
impl State {
    /// Returns the version in whose format the managers write. It only rises, and a manager below it cannot take part.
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

    /// All nodes with what their tasks hold, in one walk over both.
    pub fn nodes_in_use(&self) -> impl Iterator<Item = (&Node, Usage)> {
        let mut usage = self.usage.iter().peekable();
        self.nodes().map(move |node| {
            while usage.next_if(|of| of.node < node.id).is_some() {}
            let held = usage.next_if(|of| of.node == node.id);
            (node, held.map(|of| of.usage).unwrap_or_default())
        })
    }

    /// The nodes that take tasks, with the number of tasks that hold resources on them, the emptiest
    /// first; then in the order of ids.
    pub fn nodes_by_load(&self) -> impl Iterator<Item = (&Node, u32)> {
        self.by_load.iter().filter_map(|(tasks, id)| Some((self.node(*id)?, *tasks)))
    }

    /// No node is silent, drained, paused or ill.
    pub fn all_nodes_take_tasks(&self) -> bool {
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

    /// All services, removed ones whose tasks still end included.
    pub fn services(&self) -> impl DoubleEndedIterator<Item = &Service> {
        self.tables.services.values().map(Arc::as_ref)
    }

    pub fn service_named(&self, name: &str) -> Option<ServiceId> {
        self.service_names.get(name).copied()
    }

    /// Services by name, from the first after a name on; without removed ones.
    pub fn services_named_after(&self, name: &str) -> impl Iterator<Item = &Service> {
        let after = (Bound::Excluded(name), Bound::Unbounded);
        let ids = self.service_names.range::<_, str>(after).map(|(_, id)| *id);
        ids.filter_map(|id| self.service(id))
    }

    pub fn is_down(&self, id: NodeId) -> bool {
        !self.down.is_empty() && self.down.contains(&id)
    }

    /// The service that publishes a port.
    pub fn port_owner(&self, port: impl Into<Port>) -> Option<ServiceId> {
        self.ports.get(&port.into()).copied()
    }

    /// A service other than this one that opens the port on the nodes of its tasks.
    pub fn host_port_owner(&self, port: Port, except: ServiceId) -> Option<&Service> {
        let owners = self.host_ports.range((port, ServiceId(0))..=(port, ServiceId(u64::MAX)));
        let other = owners.map(|(_, id)| *id).find(|id| *id != except)?;
        self.service(other)
    }

    pub fn any_host_port_owner(&self, port: Port) -> Option<&Service> {
        let mut owners = self.host_ports.range((port, ServiceId(0))..=(port, ServiceId(u64::MAX)));
        self.service(owners.next()?.1)
    }

    /// The jobs that a scheduled service launched, removed ones whose tasks still end included.
    pub fn children(&self, parent: ServiceId) -> impl Iterator<Item = &Service> {
        let children = (parent, ServiceId(0))..=(parent, ServiceId(u64::MAX));
        self.children.range(children).filter_map(|(_, id)| self.service(*id))
    }

    /// The slot of a task has to move for the service's present revision.
    pub fn is_outdated(&self, service: &Service, task: &Task) -> bool {
        // Mostly it runs the present revision, whatever its node is.
        task.revision != service.revision
            && service.is_outdated(task.revision, task.node.and_then(|node| self.node(node)))
    }

    pub fn usage(&self, id: NodeId) -> Usage {
        self.usage.get(id).map(|of| of.usage).unwrap_or_default()
    }

    pub fn endpoints_version(&self) -> u64 {
        self.tables.endpoints_version
    }
}

/// Writing, for `apply`: each call keeps table and indexes in step.
impl State {
    pub(crate) fn put_node(&mut self, mut node: Node) {
        node.is_beside_manager = self.has_manager_at(&node);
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
        let load = (self.usage(node.id).tasks, node.id);
        if unusable(node).is_none() {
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
        self.by_load.remove((self.usage(id).tasks, id));
        self.usage.remove(id);
    }

    pub(crate) fn put_service(&mut self, service: Arc<Service>) {
        self.unindex_service(service.id);
        self.index_service(&service);
        self.index_routed(service.id, service.routed.as_ref());
        self.tables.services.insert(service.id, service);
    }

    fn index_service(&mut self, service: &Service) {
        self.index_references(service, true);
        self.children.extend(service.parent.map(|parent| (parent, service.id)));
        if service.removed {
            return;
        }
        let host_ports = service.spec.task.host_ports.iter();
        self.host_ports.extend(host_ports.map(|port| (port.port(), service.id)));
        self.service_names.insert(service.spec.name.clone(), service.id);
        for port in &service.ports {
            self.ports.insert(port.port(), service.id);
        }
        for (place, route) in service.routes().iter().enumerate() {
            self.route_owners.insert((route.host.clone(), route.path.clone()), (service.id, place));
        }
    }

    pub(crate) fn remove_service(&mut self, id: ServiceId) {
        self.unindex_service(id);
        self.index_routed(id, None);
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
            self.host_ports.remove(&(port.port(), id));
        }
        self.service_names.remove(&old.spec.name);
        for port in &old.ports {
            self.ports.remove(&port.port());
        }
        for route in old.routes() {
            self.route_owners.remove(&(route.host.clone(), route.path.clone()));
        }
    }
}
