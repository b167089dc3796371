//! The parts of the machine that a worker uses: images, network, balancers and names. Each is a trait, so that
//! scale tests and the simulation run the same worker on simulated ones.

use std::collections::{HashMap, HashSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;

use async_trait::async_trait;
use cluster_image::{Image, ImageStore, Progress, Reference, RegistryOptions};
use cluster_model::node::Encryption;
use cluster_model::spec::ContainerOptions;
use cluster_network::mesh::{HostPort, HostPortError};
use cluster_network::names::{Directory, NameTried};
use cluster_network::router::{Exits, PrivateKey};
use cluster_network::{Containers, Endpoints, Unheard};
use cluster_pb::dispatcher::v1::Logins;
use cluster_runtime::Runtime;
use cluster_runtime::spec::HOST_NETNS;
use cluster_volume::storage::file_systems::FileSystems;
use tokio::net::TcpStream;
use tokio::sync::watch;

use crate::networks::Networks;

/// Images of this node.
#[async_trait]
pub trait Images: Send + Sync {
    /// The image, fetched first where it is missing. Safe to stop waiting for.
    async fn ensure(
        &self,
        reference: &Reference,
        progress: watch::Sender<Progress>,
    ) -> Result<Image, cluster_image::Error>;

    /// The image store, for requests of managers; none on a simulated machine.
    fn stored(&self) -> Option<StoreAccess<'_>> {
        None
    }

    /// Credentials for registries from now on.
    fn log_in(&self, _logins: Logins) {}
}

/// The store behind a worker, and how registries are reached.
#[derive(Clone, Copy)]
pub struct StoreAccess<'a> {
    pub store: &'a ImageStore,
    pub registries: &'a RegistryOptions,
}

/// A container's place in the network.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Attached {
    /// File that pins its network namespace; the runtime makes one of its own when there is none.
    pub netns: Option<PathBuf>,
    /// Where this machine reaches it; none: nowhere.
    pub ip: Option<Ipv4Addr>,
    /// Where the container finds others by the node's resolver.
    pub neighbourhood: Option<Neighbourhood>,
}

impl Attached {
    /// For a container that is in no network: it stands alone, or uses the machine's devices and addresses.
    pub fn apart(options: &ContainerOptions) -> Option<Self> {
        let uses_machine = options.uses_host_network();
        (uses_machine || options.has_no_network()).then(|| Attached {
            netns: uses_machine.then(|| HOST_NETNS.into()),
            ip: uses_machine.then_some(Ipv4Addr::LOCALHOST),
            neighbourhood: None,
        })
    }
}

/// What a container's `/etc/hosts` needs to name others.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Neighbourhood {
    /// The machine's address for containers.
    pub machine: Ipv4Addr,
}

/// A container's place in the cluster's networks, as managers assign it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Place {
    /// Its addresses with their networks, the main one first; never none.
    pub addresses: Vec<(String, Ipv4Addr)>,
    /// Id of the service that it belongs to.
    pub service: String,
    pub slot: u32,
    /// Name servers for outside names, instead of the machine's.
    pub resolvers: Vec<IpAddr>,
    /// Domains in which the container searches for names.
    pub search: Vec<String>,
}

/// Why a container got no network; the text is the whole chain of causes.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{0}")]
pub struct NetworkError(pub String);

/// The network that containers of this node live on.
#[async_trait]
pub trait Network: Send + Sync {
    /// Gives a container its place, on the node's own bridge if managers named none; returns the same again for one
    /// that has it.
    async fn attach(&self, id: &str, place: Option<Place>) -> Result<Attached, NetworkError>;
    /// Takes it away; none is fine.
    async fn detach(&self, id: &str) -> Result<(), NetworkError>;
    /// Returns the requested ports on which a container does not listen.
    async fn closed_ports(&self, _id: &str, _ports: &[u16]) -> std::io::Result<Vec<Unheard>> {
        Ok(Vec::new())
    }
    /// Keeps what `live` has, removes the rest. Once, before any `attach`. `places` is what managers assigned before
    /// this process began.
    async fn recover(
        &self,
        live: &HashSet<String>,
        places: &HashMap<String, Place>,
    ) -> Result<HashMap<String, Attached>, NetworkError>;
    /// Follows the addresses in the cluster's networks. New connections go there when this returns.
    async fn follow(&self, _networks: &Arc<Networks>) -> bool {
        true
    }
    /// Connects to a container here for a health probe.
    async fn connect_probe(&self, address: SocketAddr) -> std::io::Result<TcpStream> {
        Containers::default().connect_probe(address).await
    }
    /// The file that pins the network namespace of an attached container.
    fn namespace(&self, _id: &str) -> Option<PathBuf> {
        None
    }
    /// What a container here finds under a name; without a port only the way counts.
    async fn try_name(
        &self,
        _id: &str,
        _name: &str,
        _port: Option<u16>,
    ) -> Result<NameTried, NetworkError> {
        Err(NetworkError("it is in no network of the cluster".to_owned()))
    }
    /// By which ways packets of containers here leave.
    async fn exits(&self) -> Exits {
        Exits::default()
    }
    /// The largest packet that goes to other nodes; 0: containers here get no places from managers.
    fn mtu(&self) -> u32 {
        0
    }
    /// This machine has another address, to which other nodes send.
    async fn moved(&self, _address: IpAddr) {}
    /// Encrypts with another key from now on.
    async fn rekey(&self, _key: PrivateKey) {}
    /// How it encrypts what goes to other nodes; none: it cannot.
    fn encryption(&self) -> Option<Encryption> {
        None
    }
}

/// Whatever listens on published ports.
#[async_trait]
pub trait Balancers: Send + Sync {
    /// Follows these endpoints, and returns the version that is in effect then.
    async fn apply(&self, endpoints: Arc<Endpoints>) -> u64;
    /// The container of `task` runs here at this address. Routes without a port lead to `default_port`.
    async fn set_local(&self, task: &str, ip: Ipv4Addr, default_port: u16);
    async fn remove_local(&self, task: &str);
    /// No other containers run here; some may have ended while no worker ran.
    async fn keep_local(&self, _tasks: &HashSet<String>) {}
    /// Connections that the task's container closed without replying to a request.
    async fn unanswered(&self, _task: &str) -> usize {
        0
    }
    /// Opens ports of this machine that lead to the task while its container runs. All or none,
    /// unless `insist`: then one that cannot be opened is tried again until it can.
    async fn open_host(
        &self,
        task: &str,
        ports: &[HostPort],
        insist: bool,
    ) -> Result<(), HostPortError>;
    /// Closes them: nothing new comes when this returns. Open connections go on.
    async fn close_host(&self, task: &str);
    /// Resolves when no connection to the task is open here; may be never.
    async fn drained(&self, task: &str);
    /// Resolves when no ingress has a request under way at the task, which is withdrawn; may be never.
    async fn requests_drained(&self, _task: &str) {}
    /// These nodes, and those of earlier calls, are no members any more: what is open to them is cut.
    async fn remove_nodes(&self, _nodes: &HashSet<String>) {}
}

/// The resolver of containers.
#[async_trait]
pub trait Names: Send + Sync {
    /// From now on these are the names.
    async fn know(&self, directory: Directory);
}

/// The machine as the worker uses it.
#[derive(Clone)]
pub struct Parts {
    pub runtime: Arc<dyn Runtime>,
    pub images: Arc<dyn Images>,
    pub network: Arc<dyn Network>,
    pub balancers: Arc<dyn Balancers>,
    pub file_systems: Arc<dyn FileSystems>,
}
