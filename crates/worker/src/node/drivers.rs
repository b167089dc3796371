//! The worker's interfaces to the host: images, network, load balancers and DNS. Each is a trait, so that scale tests
//! and the simulation can run the same worker against simulated implementations.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;

use async_trait::async_trait;
use cluster_image::{Image, ImageReference, ImageStore, PullProgress, RegistryOptions};
use cluster_model::node::NodeEncryption;
use cluster_model::spec::ContainerOptions;
use cluster_network::dns::{ConnectivityReport, DnsDirectory};
use cluster_network::mesh::{HostPort, HostPortError};
use cluster_network::router::{PrivateKey, RouteSnapshot};
use cluster_network::{ContainerDialer, Endpoints, UnreachablePort};
use cluster_pb::dispatcher::v1::Logins;
use cluster_runtime::Runtime;
use cluster_runtime::spec::HOST_NETNS;
use cluster_volume::storage::file_systems::FileSystems;
use tokio::net::TcpStream;
use tokio::sync::watch;

use crate::networks::NetworkTable;

/// Provides container images on this node.
#[async_trait]
pub trait ImageProvider: Send + Sync {
    /// Returns the image, pulling it first if it is missing. Cancel-safe.
    async fn ensure(
        &self,
        reference: &ImageReference,
        progress: watch::Sender<PullProgress>,
    ) -> Result<Image, cluster_image::ImageError>;

    /// Returns the image store, for requests from managers; `None` on a simulated host.
    fn store_access(&self) -> Option<StoreAccess<'_>> {
        None
    }

    /// Sets the registry credentials for future pulls.
    fn set_registry_logins(&self, _logins: Logins) {}
}

/// A worker's image store, with the options for reaching registries.
#[derive(Clone, Copy)]
pub struct StoreAccess<'a> {
    pub store: &'a ImageStore,
    pub registries: &'a RegistryOptions,
    /// The disk usage above which unused images are removed, and none is fetched ahead of need.
    pub disk_limit_percent: u8,
    /// The time after which unused images are removed, if the administrator has set one.
    pub retention: Option<std::time::Duration>,
}

/// The result of attaching a container to a network.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NetworkAttachment {
    /// The file that pins the container's network namespace. If `None`, the runtime creates a namespace.
    pub netns: Option<PathBuf>,
    /// The address at which this host reaches the container, if any.
    pub ip: Option<Ipv4Addr>,
    /// Set if the container discovers other containers through the node's DNS resolver.
    pub discovery: Option<DiscoveryConfig>,
}

impl NetworkAttachment {
    /// Returns the attachment of a container that has no network or uses the host network; `None` for all other
    /// containers.
    pub fn for_host_or_none(options: &ContainerOptions) -> Option<Self> {
        let uses_host = options.uses_host_network();
        (uses_host || options.has_no_network()).then(|| NetworkAttachment {
            netns: uses_host.then(|| HOST_NETNS.into()),
            ip: uses_host.then_some(Ipv4Addr::LOCALHOST),
            discovery: None,
        })
    }
}

/// The values for the `/etc/hosts` of a container that uses the node's DNS resolver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DiscoveryConfig {
    /// The address at which containers reach the host.
    pub host_address: Ipv4Addr,
}

/// A container's addresses and DNS settings in the cluster networks, as assigned by managers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NetworkAssignment {
    /// The container's (network id, address) pairs, with the primary address first. Never empty.
    pub addresses: Vec<(String, Ipv4Addr)>,
    /// Id of the container's service.
    pub service: String,
    pub slot: u32,
    /// DNS servers for external names, which override the host's servers.
    pub resolvers: Vec<IpAddr>,
    /// DNS search domains.
    pub search: Vec<String>,
    /// Whether the container is a sandbox, which takes the addresses out of its network namespace.
    pub has_own_stack: bool,
}

/// A failed network operation on a container. The message contains the whole chain of causes.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{0}")]
pub struct NetworkError(pub String);

/// Connects this node's containers to networks.
#[async_trait]
pub trait NetworkDriver: Send + Sync {
    /// Attaches a container to its assigned networks, or to the node's bridge if there is no assignment. Idempotent.
    async fn attach(
        &self,
        id: &str,
        assignment: Option<NetworkAssignment>,
    ) -> Result<NetworkAttachment, NetworkError>;
    /// Detaches a container. Succeeds if the container is not attached.
    async fn detach(&self, id: &str) -> Result<(), NetworkError>;
    /// Returns the requested ports on which a container does not listen.
    async fn closed_ports(
        &self,
        _id: &str,
        _ports: &[u16],
    ) -> std::io::Result<Vec<UnreachablePort>> {
        Ok(Vec::new())
    }
    /// Restores the attachments of the `live` containers after a restart, and removes all other attachments. Must be
    /// called once, before any `attach`. `assignments` were received before this process started.
    async fn recover(
        &self,
        live: &HashSet<String>,
        assignments: &HashMap<String, NetworkAssignment>,
    ) -> Result<HashMap<String, NetworkAttachment>, NetworkError>;
    /// Applies the cluster's network table, and returns whether that succeeded. New connections use the table once this
    /// returns.
    async fn apply_networks(&self, _networks: &Arc<NetworkTable>) -> bool {
        true
    }
    /// Connects to a local container for a health probe.
    async fn connect_probe(&self, address: SocketAddr) -> std::io::Result<TcpStream> {
        ContainerDialer::default().connect_probe(address).await
    }
    /// Returns the file that pins the network namespace of an attached container.
    fn netns_path(&self, _id: &str) -> Option<PathBuf> {
        None
    }
    /// Resolves a name from inside a local container and tests connectivity. Without a port, only reachability is
    /// tested.
    async fn check_name(
        &self,
        _id: &str,
        _name: &str,
        _port: Option<u16>,
    ) -> Result<ConnectivityReport, NetworkError> {
        Err(NetworkError("it is in no network of the cluster".to_owned()))
    }
    /// Returns the routes by which packets leave local containers.
    async fn route_snapshot(&self) -> RouteSnapshot {
        RouteSnapshot::default()
    }
    /// Returns the number of connections that the router tracks. It has a table of its own, with the host's limit.
    async fn tracked_connections(&self) -> u64 {
        0
    }
    /// Returns the paths to other nodes whose probes keep failing.
    fn broken_paths(&self) -> Vec<cluster_pb::dispatcher::v1::BrokenPath> {
        Vec::new()
    }
    /// Returns the MTU towards other nodes. If it is 0, managers assign no cluster addresses to this node's containers.
    fn mtu(&self) -> u32 {
        0
    }
    /// Sets the address to which other nodes send traffic for this host.
    async fn set_node_address(&self, _address: IpAddr) {}
    /// Switches to a new encryption key.
    async fn rekey(&self, _key: PrivateKey) {}
    /// Describes how traffic to other nodes is encrypted; `None` if encryption is unsupported.
    fn encryption(&self) -> Option<NodeEncryption> {
        None
    }
}

/// The load balancers that listen on published ports.
#[async_trait]
pub trait LoadBalancers: Send + Sync {
    /// Applies the endpoints, and returns the version that is in effect afterwards.
    async fn apply(&self, endpoints: Arc<Endpoints>) -> u64;
    /// Waits until the services whose published ports have clients differ from `known`, and returns their ids.
    async fn next_busy_services(&self, _known: &BTreeSet<String>) -> BTreeSet<String> {
        std::future::pending().await
    }
    /// Registers the address of a local task's container. Routes without a port are forwarded to `default_port`.
    async fn register_local_task(&self, task: &str, ip: Ipv4Addr, default_port: u16);
    async fn unregister_local_task(&self, task: &str);
    /// Unregisters the local tasks that are not in `tasks`. Their containers may have exited while no worker was
    /// running.
    async fn retain_local_tasks(&self, _tasks: &HashSet<String>) {}
    /// Returns the number of connections that the task's container closed without responding to a request.
    async fn unanswered_connections(&self, _task: &str) -> usize {
        0
    }
    /// Opens host ports that forward to the task while its container runs. Opens either all ports or none, unless
    /// `keep_retrying` is set: then a port that cannot be opened is retried until it succeeds.
    async fn open_host_ports(
        &self,
        task: &str,
        ports: &[HostPort],
        keep_retrying: bool,
    ) -> Result<(), HostPortError>;
    /// Closes the task's host ports. No new connections are accepted once this returns; open connections continue.
    async fn close_host_ports(&self, task: &str);
    /// Resolves when this node's last connection to the task has closed. That may never happen.
    async fn wait_drained(&self, task: &str);
    /// Resolves when the last in-flight ingress request to the task has ended, after the task was removed from the
    /// endpoints. That may never happen.
    async fn wait_requests_drained(&self, _task: &str) {}
    /// Closes all connections to nodes that were removed from the cluster. Nodes from earlier calls stay removed.
    async fn remove_nodes(&self, _nodes: &HashSet<String>) {}
}

/// The DNS resolver for containers.
#[async_trait]
pub trait ContainerDns: Send + Sync {
    /// Replaces the names that the resolver serves.
    async fn set_records(&self, directory: DnsDirectory);
}

/// The implementations through which the worker uses the host.
#[derive(Clone)]
pub struct NodeDrivers {
    pub runtime: Arc<dyn Runtime>,
    pub images: Arc<dyn ImageProvider>,
    pub network: Arc<dyn NetworkDriver>,
    pub balancers: Arc<dyn LoadBalancers>,
    pub file_systems: Arc<dyn FileSystems>,
}
