//! The routing mesh: every worker accepts connections on every published port and proxies them to a task on any node.
//!
//! The mesh runs entirely in user space and needs no privileges beyond binding the ports. It dials local containers
//! directly, and remote containers over mutual TLS through their worker's *mesh port*, on which each worker listens for
//! other workers. Its configuration arrives as complete snapshots ([`Mesh::apply`]), and local containers are
//! registered with [`Mesh::register_container`]. Health, placement and the order in which tasks are removed are decided
//! elsewhere.
//!
//! Ingress is the HTTP proxy that serves *routes*, which map host names to services. It selects tasks itself and
//! reaches them through a Unix socket ([`TaskStream`]). Where a task's network allows it, ingress reaches a remote
//! task without the relay (`bypass.rs`).
//!
//! Guarantees: once [`Mesh::apply`] has returned, no new connection from a client or another worker goes to a backend
//! that is missing from the snapshot. Established connections continue until they close, their container is removed
//! ([`Mesh::unregister_container`]) or their node is lost.

mod bypass;
mod client_info;
mod config;
mod core;
mod counters;
mod dial;
mod endpoints;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod handshake_limit;
mod host_port;
mod ingress;
mod listener;
mod peer;
mod pool;
mod ports;
mod preamble;
mod relay;
mod socket;
mod table;
mod task_stream;
mod tls;
mod udp;
mod udp_listener;
mod udp_tunnel;
mod volume_data;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use cluster_daemon::lock;
use tokio_util::sync::DropGuard;

pub use config::{
    HostPortError, IngressSocket, MeshConfig, MeshError, MeshLimits, MeshStatus, PortStatus,
    runtime_threads,
};
pub use counters::MeshCounters;
pub use endpoints::{Backend, Endpoints, PublishedPort, RoutedPort};
pub use host_port::HostPort;
pub use ports::{ClientAddressMode, PortProtocol, ProtocolPort};
pub use socket::{is_bound_to, listen};
pub use task_stream::TaskStream;
pub use tls::{BoxStream, HandshakeFuture, IdentityTls, MeshStream, MeshTls};
pub use volume_data::connect_for_volume_data;

use self::core::MeshCore;
use self::listener::PortListener;
use self::ports::PortDestination;
use crate::metrics;

/// Interval between checks for ports that are no longer busy.
const BUSY_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Handle to a running mesh, shared by its clones. Dropping the last clone stops the mesh and closes its connections.
#[derive(Clone)]
pub struct Mesh(Arc<MeshInner>);

struct MeshInner {
    core: Arc<MeshCore>,
    mesh_addr: SocketAddr,
    listeners: Mutex<BTreeMap<ProtocolPort, PortListener>>,
    /// Host ports, which forward to one local task without load balancing, by the id of that task.
    host_ports: Mutex<HashMap<String, HostPorts>>,
    /// Keeps the ingress socket open while this node serves routes.
    ingress: Mutex<Option<DropGuard>>,
    /// Serialises calls to `apply`.
    apply_lock: tokio::sync::Mutex<()>,
    _stop: DropGuard,
}

/// The host ports of one task, with their listeners.
struct HostPorts {
    ports: Vec<HostPort>,
    listeners: Vec<PortListener>,
}

impl Mesh {
    /// Opens the mesh port in the network namespace of the calling thread.
    pub async fn start(config: MeshConfig, tls: Arc<dyn MeshTls>) -> Result<Self, MeshError> {
        Self::start_with_sockets(config, tls, None).await
    }

    /// Like [`Mesh::start`], but can run alongside another mesh that [shares](Mesh::set_port_sharing) its ports. If
    /// `inherited` holds that mesh's [listening sockets](Mesh::listening_sockets), they are used instead of new
    /// sockets.
    pub async fn start_with_sockets(
        config: MeshConfig,
        tls: Arc<dyn MeshTls>,
        inherited: Option<Vec<TcpListener>>,
    ) -> Result<Self, MeshError> {
        let addr = config.mesh_addr;
        let core = MeshCore::new(config, tls, inherited);
        let listener = core.listen(addr).map_err(|source| MeshError::Bind { addr, source })?;
        let bound = listener.local_addr();
        let mesh_addr = bound.map_err(|source| MeshError::Bind { addr, source })?;
        // Use a weak reference to avoid a cycle, because the core owns the metrics registry.
        let weak_core = Arc::downgrade(&core);
        core.config.metrics.gauge(metrics::CONNECTIONS, &[], move || {
            weak_core.upgrade().map_or(0, |core| core.table().total_open_connections()) as f64
        });
        let listener = Arc::new(listener);
        core.register_socket(&listener);
        core.tracker.spawn(peer::run(core.clone(), listener));
        Ok(Mesh(Arc::new(MeshInner {
            _stop: core.stop.clone().drop_guard(),
            core,
            mesh_addr,
            listeners: Mutex::default(),
            host_ports: Mutex::default(),
            ingress: Mutex::default(),
            apply_lock: tokio::sync::Mutex::default(),
        })))
    }

    /// Applies a snapshot, unless a newer one has already been applied. Returns the version that is then in effect.
    ///
    /// *Guarantees*: removed backends get no new connections (see the module documentation), and unpublished ports are
    /// closed. A port that cannot be opened does not fail the call; see [`Mesh::status`]. The call is idempotent and
    /// cancel-safe: applying the snapshot again completes it.
    pub async fn apply(&self, snapshot: Arc<Endpoints>) -> u64 {
        let core = &self.0.core;
        let _guard = self.0.apply_lock.lock().await;
        let (published, nodes) = {
            let mut table = core.table();
            if !table.replace(&snapshot) {
                return table.version;
            }
            (table.published_ports(), table.backend_per_node())
        };
        let to_close: Vec<PortListener> = {
            let mut listeners = lock(&self.0.listeners);
            let all = std::mem::take(&mut *listeners).into_iter();
            let (kept, to_close) = all.partition(|(port, _)| published.contains(port));
            *listeners = kept;
            let to_close: BTreeMap<ProtocolPort, PortListener> = to_close;
            to_close.into_values().collect()
        };
        for listener in to_close {
            listener.stop().await;
        }
        for port in published {
            let mut listeners = lock(&self.0.listeners);
            listeners
                .entry(port)
                .or_insert_with(|| PortListener::start(core, port, PortDestination::LoadBalanced));
        }
        {
            let mut ingress_guard = lock(&self.0.ingress);
            let desired = core
                .config
                .ingress
                .as_ref()
                .filter(|_| snapshot.serves_routes || !snapshot.routed.is_empty());
            *ingress_guard = desired
                .map(|socket| ingress_guard.take().unwrap_or_else(|| ingress::start(core, socket)));
        }
        core.sync_pools();
        core.bypass.update(&snapshot.bypass, &nodes);
        core.wait_until(|table| !table.has_stale_dials()).await;
        core.version.send_replace(snapshot.version);
        snapshot.version
    }

    /// Waits until the services whose published ports have clients differ from `known`, and returns their ids.
    pub async fn next_busy_services(&self, known: &BTreeSet<String>) -> BTreeSet<String> {
        let core = &self.0.core;
        loop {
            let became_busy = core.port_became_busy.notified();
            let busy = core.table().update_busy_services(Instant::now());
            if busy != *known {
                core.sync_pools();
                return busy;
            }
            tokio::select! {
                () = became_busy => {}
                () = tokio::time::sleep(BUSY_CHECK_INTERVAL), if !busy.is_empty() => {}
            }
        }
    }

    /// Registers the local container of `task_id` and its address.
    pub fn register_container(&self, task_id: &str, ip: Ipv4Addr) {
        self.0.core.table().register_container(task_id, ip);
    }

    /// Sets the default port of a [local container](Mesh::register_container), which is used by routes that specify
    /// port 0.
    pub fn set_default_port(&self, task_id: &str, port: u16) {
        self.0.core.table().set_default_port(task_id, port);
    }

    /// Unregisters a local container and aborts its remaining connections.
    pub fn unregister_container(&self, task_id: &str) {
        self.0.core.table().unregister_container(task_id);
    }

    /// Opens host ports that forward to the task's local container. If any port fails to open, none stays open, unless
    /// `keep_retrying` is set: then the failed ports are retried until they open.
    pub async fn open_host_ports(
        &self,
        task_id: &str,
        ports: &[HostPort],
        keep_retrying: bool,
    ) -> Result<(), HostPortError> {
        if lock(&self.0.host_ports).get(task_id).is_some_and(|open| open.ports == ports) {
            return Ok(());
        }
        let start_listener = |port: &HostPort| {
            let HostPort { target, source, .. } = *port;
            let destination = PortDestination::Task { task_id: task_id.to_owned(), target, source };
            PortListener::start(&self.0.core, port.port(), destination)
        };
        let listeners: Vec<PortListener> = ports.iter().map(start_listener).collect();
        let error = ports.iter().zip(&listeners).find_map(|(port, listener)| {
            let reason = listener.bind_error().filter(|_| !keep_retrying)?;
            Some(HostPortError { port: port.port(), reason })
        });
        if let Some(error) = error {
            for listener in listeners {
                listener.stop().await;
            }
            return Err(error);
        }
        let entry = HostPorts { ports: ports.to_vec(), listeners };
        let previous = lock(&self.0.host_ports).insert(task_id.to_owned(), entry);
        for listener in previous.into_iter().flat_map(|previous| previous.listeners) {
            listener.stop().await;
        }
        Ok(())
    }

    /// Closes the task's host ports. No new connections are accepted after this returns; established connections
    /// continue.
    pub async fn close_host_ports(&self, task_id: &str) {
        let removed = lock(&self.0.host_ports).remove(task_id);
        for listener in removed.into_iter().flat_map(|removed| removed.listeners) {
            listener.stop().await;
        }
    }

    /// Aborts all connections to a worker that is known to be lost, without waiting for the mesh to detect the failure.
    pub fn abort_node_connections(&self, node_id: &str) {
        self.0.core.table().abort_node_connections(node_id);
    }

    /// Returns the number of connections to the task through this worker, from clients and from other workers.
    pub fn open_connections(&self, task_id: &str) -> usize {
        self.0.core.table().open_connections(task_id)
    }

    /// Returns the number of connections that the task's local container closed without replying to the client's last
    /// bytes.
    pub fn unanswered_connections(&self, task_id: &str) -> usize {
        self.0.core.table().unanswered_connections(task_id)
    }

    /// Waits until this worker has no open or pending connection to the task. Use a timeout, because clients may stay
    /// connected indefinitely.
    pub async fn wait_drained(&self, task_id: &str) {
        self.0.core.wait_until(|table| table.is_idle(task_id)).await;
    }

    /// Like [`Mesh::wait_drained`], but only for ingress connections. Ingress closes its idle connections when a task
    /// is removed from the endpoints, so the remaining connections have requests in flight.
    pub async fn wait_requests_drained(&self, task_id: &str) {
        self.0.core.wait_until(|table| !table.has_requests(task_id)).await;
    }

    /// Allows or forbids a mesh in another process to bind the same ports. Clients then reach either mesh.
    pub fn set_port_sharing(&self, enabled: bool) -> io::Result<()> {
        self.0.core.set_port_sharing(enabled)
    }

    /// Returns up to `max` listening sockets for handover to another mesh, ordered by address and starting after
    /// `after`.
    pub fn listening_sockets(
        &self,
        after: Option<SocketAddr>,
        max: usize,
    ) -> io::Result<Vec<TcpListener>> {
        self.0.core.listening_sockets(after, max)
    }

    /// Unregisters all local containers except `tasks`, and aborts their remaining connections.
    pub fn retain_containers(&self, tasks: &HashSet<String>) {
        self.0.core.table().retain_containers(tasks);
    }

    /// Stops accepting connections from clients and other workers, and waits until all connections have closed. Use a
    /// timeout, because clients may stay connected indefinitely.
    pub async fn drain(&self) {
        let core = &self.0.core;
        core.stop_accepting.cancel();
        // The table's counts would miss connections that were just accepted and have no task yet.
        core.tracker.close();
        core.tracker.wait().await;
    }

    pub fn status(&self) -> MeshStatus {
        let bind_errors: Vec<_> = {
            let listeners = lock(&self.0.listeners);
            let entries = listeners.iter();
            entries.map(|(port, listener)| (*port, listener.bind_error())).collect()
        };
        let table = self.0.core.table();
        let ports = bind_errors.into_iter().filter_map(|(published, error)| {
            let (service_name, backend_count) = table.service_summary(published)?;
            Some(PortStatus {
                published,
                service_name: service_name.to_owned(),
                backend_count,
                error,
            })
        });
        MeshStatus { ports: ports.collect(), version: *self.0.core.version.borrow() }
    }

    /// Returns the address of the mesh port, with the actual port number if the kernel chose it.
    pub fn mesh_addr(&self) -> SocketAddr {
        self.0.mesh_addr
    }

    pub fn counters(&self) -> &MeshCounters {
        &self.0.core.counters
    }
}
