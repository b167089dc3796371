//! Decides which task may receive a new connection. Holds the backends, local tasks, outliers (tasks and nodes that
//! failed recently) and connection counts.
//!
//! The table is plain data behind one lock (see [`MeshCore`](super::core::MeshCore)). It does no I/O and takes the time
//! as an argument. Checking a backend and counting the attempt happen in one critical section, so after
//! [`BackendTable::replace`] every attempt to reach a removed task is either counted or rejected by
//! [`BackendTable::mark_established`].

mod busy_ports;
mod local;
mod outlier_detection;

use std::collections::{HashMap, HashSet};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio_util::sync::CancellationToken;

use super::endpoints::{Backend, Endpoints};
use super::ports::{ClientAddressMode, ProtocolPort};
use local::LocalTask;
pub(super) use outlier_detection::OutlierId;
use outlier_detection::OutlierState;

#[derive(Debug)]
pub(super) struct BackendTable {
    pub version: u64,
    ports: HashMap<ProtocolPort, PortBackends>,
    /// Published target ports per task.
    target_ports: HashMap<String, Vec<ProtocolPort>>,
    /// The backends that ingress, the HTTP proxy, may reach, by task id, with one entry for each port.
    ingress_backends: HashMap<String, Vec<Arc<Backend>>>,
    /// Whether ingress runs on this node.
    serves_routes: bool,
    /// See [`Endpoints::is_partial`].
    is_partial: bool,
    local_tasks: HashMap<String, LocalTask>,
    /// The remote nodes to which this worker has connections.
    node_connections: HashMap<String, NodeConnections>,
    task_connections: HashMap<String, TaskConnections>,
    outliers: HashMap<OutlierId, OutlierState>,
    backoff: Duration,
    stop: CancellationToken,
}

#[derive(Debug)]
struct PortBackends {
    service_id: String,
    service_name: String,
    backends: Vec<Arc<Backend>>,
    cursor: usize,
    address_mode: ClientAddressMode,
    /// The arrival of the last client, for as long as the port counts as busy.
    last_client_at: Option<Instant>,
}

/// Counts of one task's pending and open connections.
#[derive(Debug)]
struct TaskConnections {
    dialing: usize,
    open: usize,
    /// Number of pending or open connections from host ports. These do not depend on the endpoints, so a new snapshot
    /// never cancels them.
    host_port: usize,
    /// The number of open connections on which ingress may have a request in flight.
    with_requests: usize,
    /// Cancels pending attempts when the task is removed.
    stop_dialing: CancellationToken,
}

impl TaskConnections {
    fn new(stop: &CancellationToken) -> Self {
        TaskConnections {
            dialing: 0,
            open: 0,
            host_port: 0,
            with_requests: 0,
            stop_dialing: stop.child_token(),
        }
    }
}

#[derive(Debug)]
struct NodeConnections {
    connections: usize,
    abort: CancellationToken,
}

/// The party on whose behalf a connection is opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ConnectionOrigin {
    /// A client on this published port.
    Published(ProtocolPort),
    /// Another worker, for this target port.
    Peer(ProtocolPort),
    /// Ingress, on this or another node, for this target port of an HTTP route.
    Ingress(u16),
}

/// The cancellation tokens of a connection attempt.
#[derive(Debug, Clone)]
pub(super) struct ConnectionTokens {
    pub stop_dialing: CancellationToken,
    /// Aborts the established connection.
    pub abort: CancellationToken,
}

impl BackendTable {
    pub fn new(backoff: Duration, stop: CancellationToken) -> Self {
        BackendTable {
            version: 0,
            ports: HashMap::new(),
            target_ports: HashMap::new(),
            ingress_backends: HashMap::new(),
            serves_routes: false,
            is_partial: false,
            local_tasks: HashMap::new(),
            node_connections: HashMap::new(),
            task_connections: HashMap::new(),
            outliers: HashMap::new(),
            backoff,
            stop,
        }
    }

    /// Applies a snapshot. Returns false and changes nothing if the snapshot is older than the current version.
    pub fn replace(&mut self, snapshot: &Endpoints) -> bool {
        if snapshot.version < self.version {
            return false;
        }
        let mut old_ports = std::mem::take(&mut self.ports);
        for port in snapshot.all_ports() {
            let mut backends: Vec<_> = port.backends.iter().cloned().map(Arc::new).collect();
            backends.sort_by(|a, b| a.task_id.cmp(&b.task_id));
            backends.dedup_by(|a, b| a.task_id == b.task_id);
            let old = old_ports.remove(&port.port());
            let entry = PortBackends {
                service_id: port.service_id.clone(),
                service_name: port.service_name.clone(),
                backends,
                cursor: old.as_ref().map_or(0, |entry| entry.cursor),
                address_mode: port.source,
                last_client_at: old.and_then(|entry| entry.last_client_at),
            };
            if self.ports.insert(port.port(), entry).is_some() {
                tracing::warn!(port = %port.port(), "a port is published twice");
            }
        }
        self.version = snapshot.version;
        self.target_ports = snapshot.target_ports();
        (self.serves_routes, self.is_partial) = (snapshot.serves_routes, snapshot.is_partial);
        self.ingress_backends.clear();
        for backend in snapshot.routed.iter().flat_map(|port| &port.backends) {
            self.ingress_backends
                .entry(backend.task_id.clone())
                .or_default()
                .push(Arc::new(backend.clone()));
            // `target_ports` also serves as the set of all tasks in the snapshot, so add the task even if it has no
            // published port.
            self.target_ports.entry(backend.task_id.clone()).or_default();
        }
        let nodes = self.backend_per_node();
        self.outliers.retain(|outlier, _| match outlier {
            OutlierId::Node(id) => nodes.contains_key(id),
            OutlierId::Task(id) => self.target_ports.contains_key(id),
        });
        for (task, counts) in &self.task_connections {
            if !self.target_ports.contains_key(task) {
                counts.stop_dialing.cancel();
            }
        }
        true
    }

    pub fn published_ports(&self) -> Vec<ProtocolPort> {
        self.ports.keys().copied().collect()
    }

    /// Returns the mode in which client addresses of this port are passed to containers.
    pub fn client_address_mode(&self, port: ProtocolPort) -> ClientAddressMode {
        self.ports.get(&port).map(|entry| entry.address_mode).unwrap_or_default()
    }

    /// Returns the name of the port's service and the number of its backends.
    pub fn service_summary(&self, port: ProtocolPort) -> Option<(&str, usize)> {
        let entry = self.ports.get(&port)?;
        Some((&entry.service_name, entry.backends.len()))
    }

    /// Returns one backend for each node to which the mesh keeps idle connections. It provides the node's mesh address.
    pub fn backend_per_node(&self) -> HashMap<String, Arc<Backend>> {
        let is_needed = |entry: &&PortBackends| !self.is_partial || entry.last_client_at.is_some();
        let published = self.ports.values().filter(is_needed).flat_map(|entry| &entry.backends);
        let routed = self.ingress_backends.values().flatten().filter(|_| self.serves_routes);
        published.chain(routed).map(|backend| (backend.node_id.clone(), backend.clone())).collect()
    }

    /// Returns the task's backend if a route points to the given port.
    pub fn routed_backend(&self, task_id: &str, port: u16) -> Option<&Arc<Backend>> {
        self.ingress_backends.get(task_id)?.iter().find(|backend| backend.target_port == port)
    }

    /// Returns the next backend in round-robin order from `start`, skipping `tried`. Outliers come last, because trying
    /// them is better than failing.
    pub fn next_backend(
        &self,
        port: ProtocolPort,
        start: usize,
        tried: &HashSet<String>,
        now: Instant,
    ) -> Option<Arc<Backend>> {
        let backends = &self.ports.get(&port)?.backends;
        let round_robin = (0..backends.len()).map(|i| &backends[(start + i) % backends.len()]);
        round_robin
            .filter(|backend| !tried.contains(&backend.task_id))
            .min_by_key(|backend| self.is_outlier(backend, now)) // ties keep round-robin order
            .cloned()
    }

    /// Returns false only if the port has backends and all their nodes are unresponsive.
    pub fn should_retry(&self, port: ProtocolPort, now: Instant) -> bool {
        let Some(entry) = self.ports.get(&port) else { return true };
        let is_unresponsive = |backend: &Arc<Backend>| self.is_unresponsive(&backend.node_id, now);
        entry.backends.is_empty() || !entry.backends.iter().all(is_unresponsive)
    }

    /// Advances the round-robin cursor of `port`, and returns the index of the first backend to try.
    pub fn advance_cursor(&mut self, port: ProtocolPort, now: Instant) -> usize {
        let start = self.ports.get(&port).map_or(0, |entry| entry.cursor);
        let first = self.next_backend(port, start, &HashSet::new(), now);
        let Some(entry) = self.ports.get_mut(&port) else {
            return 0;
        };
        // Advance past the backend that is actually chosen. Otherwise that backend would also receive the connections
        // that the skipped outliers before it would have had.
        let index = first.and_then(|first| entry.backends.iter().position(|b| *b == first));
        let index = index.unwrap_or(0);
        entry.cursor = (index + 1) % entry.backends.len().max(1);
        index
    }

    /// Aborts the connections to a lost node.
    pub fn abort_node_connections(&mut self, node_id: &str) {
        if let Some(node) = self.node_connections.get_mut(node_id) {
            // Later connections get a new token and are unaffected.
            std::mem::replace(&mut node.abort, self.stop.child_token()).cancel();
        }
    }

    pub fn has_node_connections(&self, node_id: &str) -> bool {
        self.node_connections.contains_key(node_id)
    }

    /// Counts a connection attempt to `task_id`. Returns `None` if the attempt is not allowed.
    pub fn begin_dial(
        &mut self,
        origin: ConnectionOrigin,
        task_id: &str,
        remote_node: Option<&str>,
    ) -> Option<ConnectionTokens> {
        if !self.is_listed(origin, task_id) {
            return None;
        }
        let stop = &self.stop;
        let abort = match remote_node {
            Some(id) => {
                let node = self.node_connections.entry(id.to_owned()).or_insert_with(|| {
                    NodeConnections { connections: 0, abort: stop.child_token() }
                });
                node.connections += 1;
                node.abort.clone()
            }
            None => self.local_tasks.get(task_id)?.abort.clone(),
        };
        let counts = self
            .task_connections
            .entry(task_id.to_owned())
            .or_insert_with(|| TaskConnections::new(stop));
        if counts.stop_dialing.is_cancelled() {
            // The task was removed and added again while its old connections were draining.
            counts.stop_dialing = stop.child_token();
        }
        counts.dialing += 1;
        let stop_dialing = counts.stop_dialing.clone();
        Some(ConnectionTokens { stop_dialing, abort })
    }

    /// Turns an attempt into an open connection. Returns false if the task was removed in the meantime; the caller must
    /// then still end the attempt.
    pub fn mark_established(&mut self, origin: ConnectionOrigin, task_id: &str) -> bool {
        let listed = self.is_listed(origin, task_id);
        if let Some(counts) = self.task_connections.get_mut(task_id).filter(|_| listed) {
            counts.dialing -= 1;
            counts.open += 1;
            counts.with_requests += usize::from(matches!(origin, ConnectionOrigin::Ingress(_)));
        }
        listed
    }

    pub fn end_dial(&mut self, task_id: &str, remote_node: Option<&str>) {
        self.release(task_id, remote_node, |counts| counts.dialing -= 1);
    }

    pub fn end_connection(&mut self, task_id: &str, remote_node: Option<&str>) {
        self.release(task_id, remote_node, |counts| counts.open -= 1);
    }

    /// Records that ingress has no more requests on a connection, which may stay open for a while.
    pub fn end_requests(&mut self, task_id: &str) {
        self.release(task_id, None, |counts| counts.with_requests -= 1);
    }

    pub fn has_requests(&self, task_id: &str) -> bool {
        self.task_connections.get(task_id).is_some_and(|counts| counts.with_requests > 0)
    }

    fn release(
        &mut self,
        task_id: &str,
        remote_node: Option<&str>,
        decrement: impl FnOnce(&mut TaskConnections),
    ) {
        if let Some(counts) = self.task_connections.get_mut(task_id) {
            decrement(counts);
            if counts.dialing == 0 && counts.open == 0 && counts.host_port == 0 {
                self.task_connections.remove(task_id);
            }
        }
        if let Some((id, node)) =
            remote_node.and_then(|id| Some((id, self.node_connections.get_mut(id)?)))
        {
            node.connections -= 1;
            if node.connections == 0 {
                self.node_connections.remove(id);
            }
        }
    }

    /// Counts a connection from a host port to a local task. Returns `None` if the task is not running here.
    pub fn begin_host_connection(
        &mut self,
        task_id: &str,
    ) -> Option<(Ipv4Addr, CancellationToken)> {
        let LocalTask { ip, abort, .. } = self.local_tasks.get(task_id)?.clone();
        let stop = &self.stop;
        let counts = self
            .task_connections
            .entry(task_id.to_owned())
            .or_insert_with(|| TaskConnections::new(stop));
        counts.host_port += 1;
        Some((ip, abort))
    }

    pub fn end_host_connection(&mut self, task_id: &str) {
        self.release(task_id, None, |counts| counts.host_port -= 1);
    }

    pub fn open_connections(&self, task_id: &str) -> usize {
        self.task_connections.get(task_id).map_or(0, |counts| counts.open + counts.host_port)
    }

    /// Returns the number of open connections of all tasks.
    pub fn total_open_connections(&self) -> usize {
        self.task_connections.values().map(|counts| counts.open + counts.host_port).sum()
    }

    pub fn is_idle(&self, task_id: &str) -> bool {
        !self.task_connections.contains_key(task_id)
    }

    /// Returns whether a connection attempt to a removed task is still pending.
    pub fn has_stale_dials(&self) -> bool {
        let mut tasks = self.task_connections.iter();
        tasks.any(|(task, counts)| counts.dialing > 0 && !self.target_ports.contains_key(task))
    }

    /// Returns whether the current snapshot lists the task as a backend for `origin`.
    pub fn is_listed(&self, origin: ConnectionOrigin, task_id: &str) -> bool {
        match origin {
            ConnectionOrigin::Published(port) => self
                .ports
                .get(&port)
                .is_some_and(|entry| entry.backends.iter().any(|b| b.task_id == task_id)),
            ConnectionOrigin::Peer(target) => {
                self.target_ports.get(task_id).is_some_and(|ports| ports.contains(&target))
            }
            ConnectionOrigin::Ingress(port) => self.routed_backend(task_id, port).is_some(),
        }
    }
}

#[cfg(test)]
mod tests;
