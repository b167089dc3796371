//! What every part of a running worker shares, and the seams to the machine: images, network and
//! balancers, each behind a trait so that scale tests run the same worker on simulated ones.

pub mod data_dir;
pub mod describe;
pub mod disk;
pub(crate) mod durable;
pub mod health;
pub mod host;
pub mod key;
pub mod routed;
pub mod simulated;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;

use async_trait::async_trait;
use cluster_image::{Image, Progress, Reference};
use cluster_model::StatusReport;
use cluster_model::spec::ContainerOptions;
use cluster_model::understanding::Encryption;
use cluster_network::Endpoints;
use cluster_network::mesh::{HostPort, HostPortError};
use cluster_network::names::{Directory, NameTried};
use cluster_network::router::{Exits, PrivateKey};
use cluster_pb::dispatcher::v1::{KeptImages, Logins};
use cluster_runtime::Runtime;
use cluster_runtime::spec::HOST_NETNS;
use tokio::net::TcpStream;
use tokio::sync::{Notify, Semaphore, watch};

use crate::assignments::Assignment;
use crate::files::Files;
use crate::images::Stored;
use crate::managers::contact::Contact;
use crate::managers::pulse::Pulse;
use crate::networks::Networks;
use crate::node::data_dir::DataDir;
use crate::node::health::Health;
use crate::report::{Outbox, Urgency};
use crate::task::shared_networks::SharedNetworks;
use crate::volumes::work::Volumes;

/// What names the machine's resolvers.
pub(crate) const RESOLV_CONF: &str = "/etc/resolv.conf";
/// Tasks that are being set up or started at once: enough to keep the cores busy.
const STARTING_MAX: usize = 6;
/// Probes' commands that are being started at once; how many run is bounded by the tasks.
const PROBING_MAX: usize = 8;
/// Programs that users run here at once.
pub(crate) const PROGRAMS_MAX: usize = 64;

/// Images of this node.
#[async_trait]
pub trait Images: Send + Sync {
    /// The image, fetched first where it is missing. Safe to stop waiting for.
    async fn ensure(
        &self,
        reference: &Reference,
        progress: watch::Sender<Progress>,
    ) -> Result<Image, cluster_image::Error>;

    /// The store behind, about which managers may ask; none: there is none.
    fn stored(&self) -> Option<Stored<'_>> {
        None
    }

    /// Credentials for registries from now on.
    fn log_in(&self, _logins: Logins) {}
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

/// What the files of a container say of others.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Neighbourhood {
    /// The machine's address for containers.
    pub machine: Ipv4Addr,
}

/// What managers say of a container's place.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Place {
    /// Its addresses with their networks, the main one first; never none.
    pub addresses: Vec<(String, Ipv4Addr)>,
    /// Id of the service that it belongs to.
    pub service: String,
    pub slot: u32,
    /// Whom to ask about the outside instead of the machine's resolvers.
    pub resolvers: Vec<IpAddr>,
    /// Domains in which the container searches for names.
    pub search: Vec<String>,
}

impl Place {
    /// None: managers put the task into no network of the cluster.
    pub fn of(assignment: &Assignment) -> Option<Self> {
        let options = &assignment.spec.container.options;
        let has_address = !assignment.addresses.is_empty();
        has_address.then(|| Self {
            addresses: assignment.addresses.clone(),
            service: assignment.service.to_string(),
            slot: assignment.slot,
            resolvers: options.dns.iter().filter_map(|server| server.parse().ok()).collect(),
            search: options.dns_search.clone(),
        })
    }
}

/// Why a container got no network; the text is the whole chain of causes.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{0}")]
pub struct NetworkError(pub String);

/// The network that containers of this node live on.
#[async_trait]
pub trait Network: Send + Sync {
    /// Gives a container its place, on the node's own bridge if managers named none; the same answer again
    /// for one that has it.
    async fn attach(&self, id: &str, place: Option<Place>) -> Result<Attached, NetworkError>;
    /// Takes it away; none is fine.
    async fn detach(&self, id: &str) -> Result<(), NetworkError>;
    /// What is wrong with sending connections to these ports of a container; empty: nothing.
    async fn unheard(&self, _id: &str, _ports: &[u16]) -> String {
        String::new()
    }
    /// Keeps what `live` has, removes the rest. Once, before any `attach`. `places` is what managers said of tasks
    /// before this process began.
    async fn recover(
        &self,
        live: &HashSet<String>,
        places: &HashMap<String, Place>,
    ) -> Result<HashMap<String, Attached>, NetworkError>;
    /// Learns who is where in the cluster's networks. New connections go there when this returns.
    async fn follow(&self, _networks: &Arc<Networks>) -> bool {
        true
    }
    /// Connects to a container here.
    async fn connect(&self, address: SocketAddr) -> std::io::Result<TcpStream> {
        TcpStream::connect(address).await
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
    /// Follows a picture and says which version is followed then.
    async fn apply(&self, endpoints: Arc<Endpoints>) -> u64;
    /// The container of `task` runs here at this address.
    async fn set_local(&self, task: &str, ip: Ipv4Addr);
    async fn remove_local(&self, task: &str);
    /// No other containers run here; some may have ended while nobody looked.
    async fn keep_local(&self, _tasks: &HashSet<String>) {}
    /// Connections that the task's container closed although it was asked something there.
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
    /// These nodes, and those of earlier calls, are no members any more: what is open to them is cut.
    async fn remove_nodes(&self, _nodes: &HashSet<String>) {}
}

/// Who answers questions of containers about names.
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
}

/// What is known of the managers' side.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Hearing {
    /// A session is open and has its full set.
    pub connected: bool,
    /// A session of this process has had its full set, so what was written down before is not old
    /// news: new containers may be made.
    pub synced: bool,
    /// Every live worker follows endpoints of this version.
    pub withdrawn: u64,
    /// The supervisors have been told what the open session's full set says.
    pub present: bool,
}

/// What managers say of images that revisions of services name, whenever somebody here asks.
#[derive(Default)]
pub struct KeptByServices {
    pub wanted: Notify,
    pub told: watch::Sender<KeptImages>,
}

/// Shared by sessions and supervisors.
pub struct Node {
    pub id: String,
    pub name: String,
    /// Counts starts of the worker on its data folder.
    pub boot: u64,
    pub data: DataDir,
    /// Folders of the machine that binds may come from; anything when empty.
    pub allowed_binds: Vec<PathBuf>,
    pub parts: Parts,
    pub outbox: Outbox,
    pub health: Health,
    pub contact: Contact,
    pub hearing: watch::Sender<Hearing>,
    pub files: Files,
    pub volumes: Volumes,
    pub shared_networks: SharedNetworks,
    /// Which images services may still need: asked for when the disk gets full.
    pub kept_images: KeptByServices,
    /// Where other nodes reach this one.
    pub address: watch::Sender<String>,
    /// This node encrypts with another key, which managers hear with the next hello.
    pub rekeyed: Notify,
    /// What works less well than it should on this machine, for people.
    pub notices: watch::Sender<Vec<String>>,
    /// What constraints ask of this machine. Vendors' services tell of its devices at any time.
    pub labels: watch::Sender<BTreeMap<String, String>>,
    /// Of the loop that keeps the session.
    pub pulse: Pulse,
    pub(crate) starting: Semaphore,
    pub(crate) probing: Semaphore,
    pub(crate) programs: Semaphore,
}

impl Node {
    pub fn new(
        id: String,
        name: String,
        boot: u64,
        data: DataDir,
        allowed_binds: Vec<PathBuf>,
        parts: Parts,
    ) -> Self {
        Self {
            id,
            name,
            boot,
            contact: Contact::load(data.contact()),
            data,
            allowed_binds,
            parts,
            outbox: Outbox::default(),
            health: Health::default(),
            hearing: watch::Sender::new(Hearing::default()),
            files: Files::default(),
            volumes: Volumes::default(),
            shared_networks: SharedNetworks::default(),
            kept_images: KeptByServices::default(),
            address: watch::Sender::default(),
            rekeyed: Notify::new(),
            notices: watch::Sender::default(),
            labels: watch::Sender::default(),
            pulse: Pulse::default(),
            starting: Semaphore::new(STARTING_MAX),
            probing: Semaphore::new(PROBING_MAX),
            programs: Semaphore::new(PROGRAMS_MAX),
        }
    }

    pub(crate) fn report(&self, report: StatusReport, urgency: Urgency) {
        self.outbox.put(report, urgency);
    }
}
