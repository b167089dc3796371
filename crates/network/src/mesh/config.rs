//! Configuration, status and error types of the mesh.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::thread;
use std::time::Duration;

use cluster_daemon::metrics::MetricsRegistry;
use serde::{Deserialize, Serialize};

use super::ports::ProtocolPort;
use crate::ContainerDialer;

/// Returns the number of threads for the mesh's runtime: half of the host's CPUs, leaving the rest for containers. More
/// threads would cost CPU time, because requests would often wake idle threads needlessly.
///
/// `cargo xtask bench ingress` gives the proxies that it compares with the same number.
pub fn runtime_threads() -> usize {
    (thread::available_parallelism().map_or(1, usize::from) / 2).clamp(1, MAX_THREADS)
}

const MAX_THREADS: usize = 4;

/// The identity, listen addresses and limits of this worker's mesh.
#[derive(Debug, Clone)]
pub struct MeshConfig {
    pub node_id: String,
    /// Address the published ports are opened on, usually 0.0.0.0.
    pub publish_addr: IpAddr,
    /// The address on which the mesh listens for other workers.
    pub mesh_addr: SocketAddr,
    /// Opens connections to local containers.
    pub container_dialer: ContainerDialer,
    /// The Unix socket on which this node's worker accepts volume data from other workers.
    pub volume_data_socket: Option<PathBuf>,
    /// Whether each connection to `volume_data_socket` starts with a line that holds the sending node's id.
    pub sends_peer_id: bool,
    /// The socket on which ingress, the HTTP proxy, requests connections to tasks while this node serves HTTP routes.
    pub ingress: Option<IngressSocket>,
    pub limits: MeshLimits,
    /// The registry for the mesh's metrics.
    pub metrics: MetricsRegistry,
}

/// A Unix socket, and the only user who may connect to it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IngressSocket {
    pub path: PathBuf,
    pub uid: u32,
}

/// Limits and timeouts of the mesh. The defaults suit production; tests shorten them.
#[derive(Debug, Clone)]
pub struct MeshLimits {
    pub connections_per_port: usize,
    /// Maximum number of UDP flows, across all ports and including flows from other workers.
    pub udp_flows: usize,
    /// Maximum number of connections from other workers, including idle connections. Each worker keeps four idle ones.
    pub mesh_connections: usize,
    /// Maximum number of connections from ingress to tasks.
    pub ingress_connections: usize,
    pub backlog: u32,
    /// Timeout for connecting to a container. Connections to another worker get twice as long, including the handshake.
    /// The value exceeds one second, so that the kernel can retransmit a lost SYN.
    pub connect_timeout: Duration,
    /// Timeout for the TLS handshake of an incoming connection from another worker.
    pub handshake_timeout: Duration,
    /// Timeout for another worker's reply to a connection request. Before it replies, that worker may have to wait for
    /// the same endpoints snapshot as ours, and must connect to its container.
    pub reply_timeout: Duration,
    /// Total time for all connection attempts for one client.
    pub total_dial_timeout: Duration,
    /// Time after its handshake for which a worker accepts requests on a connection from another worker. The connecting
    /// worker discards the connection earlier.
    pub idle_timeout: Duration,
    /// Minimum number of idle pooled connections to each other worker.
    pub idle_per_node: usize,
    /// Initial back-off after a failure. It doubles up to eight times this value, or up to twice this value for
    /// connections to other workers.
    pub backoff: Duration,
    /// Interval between pings to each other worker.
    pub ping_interval: Duration,
    /// Time without a reply after which all connections to a worker are aborted.
    pub peer_timeout: Duration,
    /// Maximum time to wait for the endpoints snapshot that another worker has already applied.
    pub catch_up_timeout: Duration,
}

impl MeshConfig {
    pub fn new(node_id: impl Into<String>, mesh_addr: SocketAddr) -> Self {
        MeshConfig {
            node_id: node_id.into(),
            publish_addr: IpAddr::V4(Ipv4Addr::UNSPECIFIED),
            mesh_addr,
            container_dialer: ContainerDialer::default(),
            volume_data_socket: None,
            sends_peer_id: false,
            ingress: None,
            limits: MeshLimits::default(),
            metrics: MetricsRegistry::default(),
        }
    }
}

impl Default for MeshLimits {
    fn default() -> Self {
        MeshLimits {
            connections_per_port: 10_000,
            udp_flows: 65_536,
            mesh_connections: 25_000,
            ingress_connections: 50_000,
            backlog: 1024,
            connect_timeout: Duration::from_millis(1250),
            handshake_timeout: Duration::from_secs(3),
            reply_timeout: Duration::from_secs(2),
            total_dial_timeout: Duration::from_secs(10),
            idle_timeout: Duration::from_secs(300),
            idle_per_node: 3,
            backoff: Duration::from_millis(500),
            ping_interval: Duration::from_secs(1),
            peer_timeout: Duration::from_secs(5),
            catch_up_timeout: Duration::from_millis(500),
        }
    }
}

/// The current state of the mesh.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MeshStatus {
    /// Version of the snapshot in effect.
    pub version: u64,
    /// The published ports, in ascending order.
    pub ports: Vec<PortStatus>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PortStatus {
    pub published: ProtocolPort,
    pub service_name: String,
    pub backend_count: usize,
    /// The reason why the port is not open, including its address. The mesh keeps retrying.
    pub error: Option<String>,
}

/// A failure to start the mesh.
#[derive(Debug, thiserror::Error)]
pub enum MeshError {
    #[error("cannot listen for other workers on {addr}")]
    Bind {
        addr: SocketAddr,
        #[source]
        source: io::Error,
    },
}

/// A failure to open a host port that a task needs.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
#[error(
    "host port {port} cannot be opened on this node: {reason}; stop the program that uses it, or publish another \
     port of the host"
)]
pub struct HostPortError {
    pub port: ProtocolPort,
    pub reason: String,
}
