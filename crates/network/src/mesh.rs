//! The routing mesh: every worker accepts connections on every published port
//! and carries them to a task, wherever it runs.
//!
//! Entirely in user space and without privileges beyond opening the ports. A
//! container of this machine is dialled directly, any other through the mesh
//! port of its worker over mutual TLS. What to do comes in as whole snapshots
//! ([`Mesh::apply`]); which containers run here, and at which address, comes
//! in by [`Mesh::set_local`]. Health, placement and the order of removal are
//! decided elsewhere.
//!
//! Ingress, the HTTP proxy, chooses tasks by itself and reaches them through a
//! Unix socket ([`TaskStream`]).
//!
//! Guarantees: once [`Mesh::apply`] has returned, no new connection goes to a
//! backend the snapshot does not list, neither from clients nor from other
//! workers; connections that were open run on until they end by themselves,
//! their container goes ([`Mesh::remove_local`]) or their node vanishes.

mod caller;
mod channel;
mod config;
mod core;
mod counters;
mod data;
mod datagrams;
mod dial;
mod endpoints;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod host;
mod inbox;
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

use std::collections::{BTreeMap, HashMap, HashSet};
use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::sync::{Arc, Mutex};

use cluster_daemon::lock;
use tokio_util::sync::DropGuard;

pub use config::{
    Error, HostPortError, IngressSocket, Limits, MeshConfig, MeshStatus, PortStatus, threads,
};
pub use counters::Counters;
pub use data::connect_worker;
pub use endpoints::{Backend, Endpoints, PublishedPort, RoutedPort};
pub use host::HostPort;
pub use ports::{Port, Protocol, Source};
pub use socket::{is_at, listen};
pub use task_stream::TaskStream;
pub use tls::{BoxStream, Handshake, IdentityTls, MeshStream, MeshTls};

use self::core::Core;
use self::listener::Listener;
use self::ports::Leads;
use crate::metrics;

/// A running mesh; clones share it. It stops, connections included, when the
/// last one is dropped.
#[derive(Clone)]
pub struct Mesh(Arc<Running>);

struct Running {
    core: Arc<Core>,
    mesh_addr: SocketAddr,
    listeners: Mutex<BTreeMap<Port, Listener>>,
    /// Ports of this machine only, by the task they lead to.
    host: Mutex<HashMap<String, HostPorts>>,
    /// The socket for ingress, while this node serves routes.
    ingress: Mutex<Option<DropGuard>>,
    /// One snapshot at a time.
    applying: tokio::sync::Mutex<()>,
    _stop: DropGuard,
}

/// Ports of this machine that lead to one task.
struct HostPorts {
    ports: Vec<HostPort>,
    listeners: Vec<Listener>,
}

impl Mesh {
    /// Opens the mesh port in the network namespace of the calling thread.
    pub async fn start(config: MeshConfig, tls: Arc<dyn MeshTls>) -> Result<Self, Error> {
        Self::start_beside(config, tls, None).await
    }

    /// As [`Mesh::start`], beside another mesh that [shares](Mesh::share) its ports, if there are `lent` ones:
    /// those sockets [of it](Mesh::listening) are used instead of new ones.
    pub async fn start_beside(
        config: MeshConfig,
        tls: Arc<dyn MeshTls>,
        lent: Option<Vec<TcpListener>>,
    ) -> Result<Self, Error> {
        let addr = config.mesh_addr;
        let core = Core::new(config, tls, lent);
        let listener = core.listen(addr).map_err(|source| Error::Bind { addr, source })?;
        let bound = listener.local_addr();
        let mesh_addr = bound.map_err(|source| Error::Bind { addr, source })?;
        // Weak: the core holds the registry.
        let measured = Arc::downgrade(&core);
        core.config.metrics.gauge(metrics::CONNECTIONS, &[], move || {
            measured.upgrade().map_or(0, |core| core.table().all_open()) as f64
        });
        let listener = Arc::new(listener);
        core.takes(&listener);
        core.serving.spawn(peer::run(core.clone(), listener));
        Ok(Mesh(Arc::new(Running {
            _stop: core.stop.clone().drop_guard(),
            core,
            mesh_addr,
            listeners: Mutex::default(),
            host: Mutex::default(),
            ingress: Mutex::default(),
            applying: tokio::sync::Mutex::default(),
        })))
    }

    /// Puts a snapshot in effect and returns the version that is in effect
    /// then: the snapshot's, or a newer one if the snapshot was older.
    ///
    /// *Guarantees* what the module says about removed backends; a port no
    /// longer published is closed. A port that cannot be opened does not fail
    /// the call, see [`Mesh::status`]. Idempotent, and safe to stop waiting
    /// for: applying again completes it.
    pub async fn apply(&self, snapshot: Arc<Endpoints>) -> u64 {
        let core = &self.0.core;
        let _one_at_a_time = self.0.applying.lock().await;
        let (published, nodes) = {
            let mut table = core.table();
            if !table.replace(&snapshot) {
                return table.version;
            }
            (table.published(), table.nodes())
        };
        let closed: Vec<Listener> = {
            let mut listeners = lock(&self.0.listeners);
            let all = std::mem::take(&mut *listeners).into_iter();
            let (kept, closed) = all.partition(|(port, _)| published.contains(port));
            *listeners = kept;
            let closed: BTreeMap<Port, Listener> = closed;
            closed.into_values().collect()
        };
        for listener in closed {
            listener.stop().await;
        }
        for port in published {
            let mut listeners = lock(&self.0.listeners);
            listeners.entry(port).or_insert_with(|| Listener::start(core, port, Leads::Balanced));
        }
        {
            let mut open = lock(&self.0.ingress);
            let wanted = core.config.ingress.as_ref().filter(|_| snapshot.serves_routes);
            *open =
                wanted.map(|socket| open.take().unwrap_or_else(|| ingress::start(core, socket)));
        }
        core.pools.follow(core, &nodes);
        core.until(|table| !table.has_stale_dials()).await;
        core.version.send_replace(snapshot.version);
        snapshot.version
    }

    /// The container of `task_id` runs here and has this address.
    pub fn set_local(&self, task_id: &str, ip: Ipv4Addr) {
        self.0.core.table().set_local(task_id, ip);
    }

    /// What port 0 of a route means for a container that [runs here](Mesh::set_local).
    pub fn set_default_port(&self, task_id: &str, port: u16) {
        self.0.core.table().set_default_port(task_id, port);
    }

    /// The container is gone; what is still connected to it is cut.
    pub fn remove_local(&self, task_id: &str) {
        self.0.core.table().remove_local(task_id);
    }

    /// Opens ports of this machine that lead to the task's container while it runs here. All or
    /// none, unless `insist`: then a port that cannot be opened is tried again until it can.
    pub async fn open_host(
        &self,
        task_id: &str,
        ports: &[HostPort],
        insist: bool,
    ) -> Result<(), HostPortError> {
        if lock(&self.0.host).get(task_id).is_some_and(|open| open.ports == ports) {
            return Ok(());
        }
        let open = |port: &HostPort| {
            let HostPort { target, source, .. } = *port;
            let leads = Leads::Task { task_id: task_id.to_owned(), target, source };
            Listener::start(&self.0.core, port.port(), leads)
        };
        let opened: Vec<Listener> = ports.iter().map(open).collect();
        let failed = ports.iter().zip(&opened).find_map(|(port, listener)| {
            let reason = listener.error().filter(|_| !insist)?;
            Some(HostPortError { port: port.port(), reason })
        });
        if let Some(failed) = failed {
            for listener in opened {
                listener.stop().await;
            }
            return Err(failed);
        }
        let opened = HostPorts { ports: ports.to_vec(), listeners: opened };
        let before = lock(&self.0.host).insert(task_id.to_owned(), opened);
        for listener in before.into_iter().flat_map(|before| before.listeners) {
            listener.stop().await;
        }
        Ok(())
    }

    /// Closes them: nothing new comes when this returns. Open connections go on.
    pub async fn close_host(&self, task_id: &str) {
        let open = lock(&self.0.host).remove(task_id);
        for listener in open.into_iter().flat_map(|open| open.listeners) {
            listener.stop().await;
        }
    }

    /// Cuts all connections to a worker that is known to be lost, instead of
    /// waiting until it is noticed here.
    pub fn node_gone(&self, node_id: &str) {
        self.0.core.table().lose_node(node_id);
    }

    /// Connections through this worker to the task, from clients and from
    /// other workers.
    pub fn open_connections(&self, task_id: &str) -> usize {
        self.0.core.table().open(task_id)
    }

    /// Connections that the task's container, which is here, closed without replying to the last bytes:
    /// their clients were cut off.
    pub fn unanswered(&self, task_id: &str) -> usize {
        self.0.core.table().unanswered(task_id)
    }

    /// Waits until no connection to the task is open or being made here. Put a
    /// deadline on it: clients may stay for ever.
    pub async fn drained(&self, task_id: &str) {
        self.0.core.until(|table| table.is_idle(task_id)).await;
    }

    /// As [`Mesh::drained`], for the connections of ingress alone. It closes idle ones when a task is withdrawn, so
    /// those that stay carry requests.
    pub async fn requests_drained(&self, task_id: &str) {
        self.0.core.until(|table| !table.has_requests(task_id)).await;
    }

    /// Lets a mesh in another process open the same ports, or no more. Clients come to either of the two.
    pub fn share(&self, shares: bool) -> io::Result<()> {
        self.0.core.share(shares)
    }

    /// Its listening sockets, for that other mesh: at most `max`, by address, beginning behind `after`.
    pub fn listening(&self, after: Option<SocketAddr>, max: usize) -> io::Result<Vec<TcpListener>> {
        self.0.core.listening(after, max)
    }

    /// Forgets containers of this machine but for these; what is still connected to the others is cut.
    pub fn keep_local(&self, tasks: &HashSet<String>) {
        self.0.core.table().keep_local(tasks);
    }

    /// Accepts nothing new from here on, neither from clients nor from other workers, and waits
    /// until nothing is open. Put a deadline on it: clients may stay for ever.
    pub async fn leave(&self) {
        let core = &self.0.core;
        core.closing.cancel();
        // Not the counts of the table: what was just accepted has no task yet.
        core.serving.close();
        core.serving.wait().await;
    }

    pub fn status(&self) -> MeshStatus {
        let errors: Vec<_> = {
            let listeners = lock(&self.0.listeners);
            let each = listeners.iter();
            each.map(|(port, listener)| (*port, listener.error())).collect()
        };
        let table = self.0.core.table();
        let ports = errors.into_iter().filter_map(|(published, error)| {
            let (service_name, backends) = table.service_of(published)?;
            Some(PortStatus { published, service_name: service_name.to_owned(), backends, error })
        });
        MeshStatus { ports: ports.collect(), version: *self.0.core.version.borrow() }
    }

    /// Where other workers reach this one; with the real port if the kernel chose it.
    pub fn mesh_addr(&self) -> SocketAddr {
        self.0.mesh_addr
    }

    pub fn counters(&self) -> &Counters {
        &self.0.core.counters
    }
}
