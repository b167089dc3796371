//! The router of a node: the one network namespace through which the packets of all its tasks pass.
//!
//! ```text
//! task ──cable── router ──tunnels── routers of other nodes
//!                  └──────way out── this machine ── the world
//! ```
//!
//! # How a worker uses it
//!
//! 1. [`attempt`] checks whether the machine can have a router: it needs `nft`, and a kernel with VXLAN. [`encrypter`]
//!    checks whether it can be in encrypted networks.
//! 2. [`Router::ensure`] at the start, in the machine's namespace, then [`Router::keep`] in the background, which
//!    repairs what other programs change. What a predecessor left goes on working: [`addresses()`] returns the
//!    addresses of its tasks.
//! 3. [`namespace`] for each new task, before its container is made.
//! 4. [`Router::want`] with everything, whenever anything changes. When it returns, it is in effect: only then
//!    start the container, or send a stop signal to a task that just left [`Wanted::services`].
//! 5. [`release`] for the namespace of a task that is gone, after it left [`Wanted::tasks`].
//!
//! | when | what changes in [`Wanted`] | what tasks see |
//! | --- | --- | --- |
//! | a task is ready | it joins its `services` | new connections |
//! | a task is to end | it leaves its `services` | open connections go on, datagrams go elsewhere |
//! | a task ended a second ago | it leaves `tasks` | connections to it are refused at once |
//! | tasks of a node are given up | the node leaves `nodes` | open connections end with an error |
//!
//! In that second the last packets of its programs arrive. The machine itself has no route to tasks. Published ports,
//! probes and other callers on this machine reach them through the [`Door`].
//!
//! # What managers must send
//!
//! - Of each member: id, the address where other members reach it, its MTU there ([`Router::mtu`], reported by the
//!   worker), its public key, and its blocks in all networks that this node has tasks in. Members whose tasks are given
//!   up are left out until they come back.
//! - Of each network that this node has tasks in: id, name, subnets, whether it is internal, whether it is
//!   encrypted.
//! - The pool that networks are made from, and subnets that users chose themselves.
//! - Of each service in these networks: its address in each, and the addresses of its ready tasks there.
//! - What [`names::Directory`](crate::names::Directory) has beyond that.
//!
//! The worker adds its own tasks with the addresses that it gave them, and reports those.
//!
//! # How it works
//!
//! A packet finds a route only if the packet filter marked it, and the filter marks what may pass: see `rules.rs`. So a
//! missing filter lets nothing through. [`Wanted`] is compared with the kernel, which is the only record. To inspect
//! it, run `ip netns exec cluster nft list ruleset` and `ip netns exec cluster ip route show table 100`.
//!
//! Two devices lead to other nodes: `tunnel` for clear networks, `wireguard` for encrypted ones. The filter accepts
//! addresses of a network from its own device only. There is one route for each block of remote addresses.
//!
//! Networks with IPv6 have the same in a second family: each address has one behind the cluster's prefix
//! ([`Ipv6Prefix`](crate::Ipv6Prefix)), and so has each element and route. Only the way out is IPv4's alone.

mod batch;
mod cables;
mod compare;
pub mod direct;
mod elements;
mod encryption;
mod error;
mod exits;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod loaded;
mod members;
mod place;
mod rules;
#[cfg(test)]
mod sample;
mod shortcuts;
mod slots;
mod sockets;
mod trial;
mod wanted;
mod ways;

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

pub use encryption::Encryption;
pub use error::Error;
pub use exits::{Exit, Exits};
pub use sockets::Door;
pub use trial::{attempt, encrypter};
pub use wanted::{Network, Node, Task, Wanted, WantedError};

use crate::bridge::{CONTAINER_DEVICE, CONTAINER_SYSCTLS, Ports, Upkeep, hash, underlay_mtu};
use crate::kernel::changes::Changes;
use crate::kernel::netfilter::generation::Generation;
use crate::kernel::netlink::{Link, Netlink};
use crate::kernel::netns;
pub use crate::kernel::wireguard::{Encrypter, KeyError, PrivateKey, PublicKey};
use crate::{BridgeConfig, Notice, Subnet};
use compare::State;
use direct::Probes;
use error::at;
use place::RouterNetns;

/// The router's address for tasks: their gateway, and their resolver.
pub const GATEWAY: Ipv4Addr = Ipv4Addr::new(169, 254, 1, 1);
/// Docker's address for the name server of containers, which some programs have in their settings.
const DOCKER_RESOLVER: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);
const GATEWAY_MAC: [u8; 6] = [0x02, 0x42, 169, 254, 1, 1];

const TUNNEL: &str = "tunnel";
const ENCRYPTED: &str = "wireguard";
const OUT: &str = "out";
const CABLE: &str = "task";
/// All routers, seen through the tunnel.
const TUNNEL_NEIGHBOUR: Ipv4Addr = Ipv4Addr::new(169, 254, 1, 2);
const TUNNEL_MAC: [u8; 6] = [0x02, 0x42, 169, 254, 1, 2];
/// What the tunnel adds to a packet, over IPv4 and over IPv6.
const TUNNEL_HEADERS: [u32; 2] = [50, 70];
const ENCRYPTED_HEADERS: [u32; 2] = [60, 80];

/// The table with the routes, and the mark of packets that may use it.
const TABLE: u8 = 100;
const MARK: u32 = 1;
/// Packets of tasks that the filter forbids: their sender gets an error at once. A packet without any mark may have
/// come while the filter was incomplete. It is dropped, as on any network, and its sender can repeat it.
const REFUSED_MARK: u32 = 4;
const LOST_TABLE: u8 = 102;
/// Replies to our sockets that use a visitor's address, and the table that delivers them here.
const VISITORS_TABLE: u8 = 101;
const VISITORS_MARK: u32 = 2;
/// Packets that leave for another address than they were sent to. Their route is chosen then. Before Linux 5.16 the
/// mark stays on the tunnel's packets, so it must be one that no rule of the machine uses.
const TRANSLATED_MARK: u32 = 0x7a5c_0003;

/// Changes come in bursts, and those of the machine often do not concern us.
const PAUSE: Duration = Duration::from_millis(100);
const MACHINE_PAUSE: Duration = Duration::from_millis(800);
/// The delay before the short ways follow a change: starts of tasks come first.
const SHORTCUT_PAUSE: Duration = Duration::from_millis(200);
/// Without a change, in case a notification was lost.
const PERIOD: Duration = Duration::from_secs(30);
/// After a failure.
const RETRY: Duration = Duration::from_secs(3);

/// What two routers on one machine must not share.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RouterConfig {
    /// File that pins the namespace. In `/run/netns`, `ip netns` knows it by name.
    pub netns: PathBuf,
    /// The machine's end of the way out.
    pub device: String,
    /// Addresses of the way out. Only this machine uses them.
    pub way_out: Subnet,
    /// Name of the packet filter tables in the machine that are the router's alone.
    pub nft_table: String,
    /// UDP port of the tunnel, the same on all members.
    pub port: u16,
    /// The next one, for encrypted networks.
    pub encrypted_port: u16,
    /// UDP port that packets of open connections are sent from in clear networks. Nobody sends to it.
    pub shortcut_port: u16,
    /// TCP port at which members pass on connections to published ports. The router only reports filters that block it.
    pub mesh_port: u16,
    /// Name by which a program that encrypts is found. It is also that of its device until the router has it.
    pub program: String,
    /// None where the machine cannot encrypt.
    pub encryption: Option<Encryption>,
    /// Sends packets of tasks without a tunnel to machines on the same network that accept them.
    pub direct: bool,
    /// The machine's end of the cable that these packets take.
    pub direct_device: String,
    /// The largest packet that passes on all ways to other members, where that is less than this machine's device sends.
    pub mtu: Option<u32>,
}

impl RouterConfig {
    /// The address from which the connections of tasks arrive at their own machine.
    pub fn source_address(&self) -> Ipv4Addr {
        self.way_out.nth(2)
    }

    /// Where the tunnels of other members come in.
    pub fn tunnels(&self) -> Ports {
        Ports::udp(self.port, self.encrypted_port)
    }
}

impl Default for RouterConfig {
    fn default() -> Self {
        RouterConfig {
            netns: "/run/netns/cluster".into(),
            device: "cluster-out".to_owned(),
            way_out: Subnet::WAY_OUT,
            nft_table: "cluster_router".to_owned(),
            port: 7102,
            encrypted_port: 7103,
            shortcut_port: 7104,
            mesh_port: 7101,
            program: "cluster-wg".to_owned(),
            encryption: None,
            direct: true,
            direct_device: "cluster-direct".to_owned(),
            mtu: None,
        }
    }
}

/// Handle to the router; clones share it. Dropping it changes nothing in the kernel.
#[derive(Debug, Clone)]
pub struct Router(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    config: RouterConfig,
    /// How the machine's side of the way out is kept.
    way_out: BridgeConfig,
    machine: Netlink,
    upkeep: Upkeep,
    /// Of the machine's packet filter and forwarding.
    changes: Changes,
    generation: Generation,
    notices: watch::Sender<Vec<Notice>>,
    place: RouterNetns,
    door: Door,
    state: tokio::sync::Mutex<State>,
    /// Finds out who is reached without a tunnel.
    probes: Probes,
    /// The short ways are to follow.
    news: tokio::sync::Notify,
}

/// Tasks that could not be connected; all others are.
pub type Unconnected = BTreeMap<String, Error>;

impl Router {
    /// Makes the router's namespace exist. Called in the machine's namespace.
    pub async fn ensure(config: RouterConfig) -> Result<Self, Error> {
        let machine = Netlink::open().map_err(at("opening a netlink socket"))?;
        let upkeep = Upkeep::begin().map_err(at("listening for changes"))?;
        let place = RouterNetns::open(&config.netns).await?;
        let own = || place.netns.try_clone();
        let probes = Probes::begin(own().map_err(at("opening sockets"))?);
        let door = own().and_then(Door::of);
        let door = door.map_err(at("opening sockets"))?;
        let way_out = BridgeConfig {
            bridge_name: config.device.clone(),
            subnet: config.way_out,
            nft_table: config.nft_table.clone(),
            ..BridgeConfig::new("")
        };
        let changes = Changes::subscribe().map_err(at("listening for changes"))?;
        let generation = Generation::open().map_err(at("listening for changes"))?;
        Ok(Router(Arc::new(Inner {
            config,
            way_out,
            machine,
            upkeep,
            changes,
            generation,
            notices: watch::Sender::default(),
            door,
            place,
            probes,
            state: tokio::sync::Mutex::default(),
            news: tokio::sync::Notify::new(),
        })))
    }

    /// Puts `wanted` into effect. An invalid value is refused as a whole.
    pub async fn want(&self, wanted: Wanted) -> Result<Unconnected, Error> {
        let mut state = self.0.state.lock().await;
        if let Err(error) = wanted.check() {
            let error = error.into();
            self.0.fall_behind(&mut state, &error);
            return Err(error);
        }
        state.want(wanted);
        self.0.compare(&mut state).await
    }

    /// Compares what is wanted with what the kernel has, and repairs the differences.
    pub async fn look(&self) -> Result<Unconnected, Error> {
        let mut state = self.0.state.lock().await;
        state.doubt();
        self.0.compare(&mut state).await
    }

    /// Encrypts with another key from now on. Peers accept nothing from here until they have received it.
    pub async fn rekey(&self, key: PrivateKey) -> Result<Unconnected, Error> {
        let mut state = self.0.state.lock().await;
        state.rekey(key);
        self.0.compare(&mut state).await
    }

    /// Compares after every change by other programs, and from time to time. Does not end.
    pub async fn keep(&self) {
        tokio::join!(self.keep_rules(), self.keep_everything(), self.keep_shortcuts());
    }

    async fn keep_shortcuts(&self) {
        let mut reached = self.0.probes.reached();
        loop {
            tokio::select! {
                () = self.0.news.notified() => tokio::time::sleep(SHORTCUT_PAUSE).await,
                // A peer that is no longer reached directly gets nothing until its route has changed.
                _ = reached.changed() => {
                    log_outcome(self.0.compare(&mut *self.0.state.lock().await).await);
                }
                () = tokio::time::sleep(PERIOD) => {}
            }
            if let Err(error) = self.shorten().await {
                let error = error.with_cause();
                tracing::debug!(error, "packets to other nodes take the long way");
            }
        }
    }

    /// Opens the short ways to other nodes that go with what is wanted. Packets pass without them, too.
    pub async fn shorten(&self) -> Result<(), Error> {
        self.0.shorten(&mut *self.0.state.lock().await).await
    }

    /// While the router's rules are missing its tasks are cut off, so they are checked first.
    async fn keep_rules(&self) {
        loop {
            let _ = self.0.place.changes.next().await;
            let mut state = self.0.state.lock().await;
            let is_cut_off = state.is_cut_off(&self.0.place).await;
            if is_cut_off {
                tracing::warn!("the device of encrypted networks is gone: making it again");
                state.doubt();
            }
            // The router is notified of its own changes too.
            if is_cut_off || state.is_changed(&self.0.place) {
                log_outcome(self.0.compare(&mut state).await);
            }
            drop(state);
            tokio::time::sleep(PAUSE).await;
        }
    }

    async fn keep_everything(&self) {
        loop {
            let is_done = log_outcome(self.look().await);
            tokio::time::sleep(MACHINE_PAUSE).await;
            let period = if is_done { PERIOD } else { RETRY };
            let _ = tokio::time::timeout(period, self.0.changes.next()).await;
        }
    }

    /// What other programs on this machine obstruct.
    pub fn notices(&self) -> watch::Receiver<Vec<Notice>> {
        self.0.notices.subscribe()
    }

    /// For sockets in the router, such as those of published ports and of the resolver.
    pub fn door(&self) -> Door {
        self.0.door.clone()
    }

    /// The machine's address for tasks, `host-gateway` in their lists of hosts.
    pub fn machine(&self) -> Ipv4Addr {
        self.0.ends().machine
    }

    /// The largest packet that this machine sends from `underlay`: for [`Node::mtu`].
    pub async fn mtu(&self, underlay: IpAddr) -> io::Result<u32> {
        let machine = &self.0.machine;
        let links = machine.links().await?;
        let own = match device_of(machine, &links, underlay).await? {
            Some(link) => link.mtu,
            None => underlay_mtu(&machine.routes().await?, &links),
        };
        Ok(own.min(self.0.config.mtu.unwrap_or(u32::MAX)))
    }
}

/// The device that has this address.
async fn device_of<'a>(
    machine: &Netlink,
    links: &'a [Link],
    underlay: IpAddr,
) -> io::Result<Option<&'a Link>> {
    let holder = machine.holder(underlay).await?;
    Ok(links.iter().find(|link| Some(link.index) == holder))
}

/// Logs what is not as wanted. Returns whether everything is.
fn log_outcome(compared: Result<Unconnected, Error>) -> bool {
    match compared {
        Ok(unconnected) => {
            for (task_id, error) in &unconnected {
                tracing::warn!(task_id, %error, "a task has no network");
            }
            unconnected.is_empty()
        }
        Err(error) => {
            tracing::warn!(%error, "the router cannot be looked after");
            false
        }
    }
}

/// Makes a network namespace for a container and pins it to `path`. One that is there is fine.
pub async fn namespace(path: &Path) -> io::Result<()> {
    if netns::open(path).await?.is_none() {
        netns::release(path)?;
        netns::create(path, CONTAINER_SYSCTLS).await?;
    }
    Ok(())
}

/// The addresses of a container that a predecessor connected: the kernel is their only record.
pub async fn addresses(path: &Path) -> io::Result<Vec<Ipv4Addr>> {
    let Some(inside) = netns::open(path).await? else { return Ok(Vec::new()) };
    let Some(device) = inside.netlink.link(CONTAINER_DEVICE).await? else { return Ok(Vec::new()) };
    let found = inside.netlink.addresses(device.index).await?;
    Ok(found.into_iter().map(|(address, _)| address).collect())
}

/// Releases a container's namespace; it may be gone already.
pub fn release(path: &Path) -> io::Result<()> {
    netns::release(path)
}

/// The router's end of a task's cable.
fn device(task: &str) -> String {
    format!("{CABLE}{:011x}", hash(task) >> 20)
}

/// Stays the same whatever networks the task is in.
fn task_mac(task: &str) -> [u8; 6] {
    let [a, b, c, d, ..] = hash(task).to_be_bytes();
    [0x02, 0x43, a, b, c, d]
}
