//! The router of a node: a network namespace through which the packets of all the node's tasks pass.
//!
//! ```text
//! task ──veth── router ──tunnels── routers of other nodes
//!                 └─────uplink── host ── external networks
//! ```
//!
//! # Usage by the worker
//!
//! 1. [`preflight_check`] checks whether the host can run a router, which needs `nft` and a kernel with VXLAN.
//!    [`detect_wireguard_backend`] checks whether the host can join encrypted networks.
//! 2. Call [`Router::ensure`] at start-up, in the host's namespace. Then run [`Router::maintain`] in the background to
//!    repair changes made by other programs. The previous worker's setup keeps working, and [`task_addresses`] returns
//!    the addresses of its tasks.
//! 3. Call [`create_task_netns`] for each new task, before its container is created.
//! 4. Call [`Router::apply`] with the complete desired state after every change. The state is in effect when the call
//!    returns. Only then start the container. Call [`Router::flush_udp_flows`] too before sending a stop signal to a
//!    task that was just removed from [`DesiredRouterState::services`].
//! 5. Call [`release_task_netns`] for a terminated task, after removing it from [`DesiredRouterState::task_addresses`].
//!
//! | event | change in [`DesiredRouterState`] | effect on tasks |
//! | --- | --- | --- |
//! | a task is ready | it is added to `services` | it receives new connections |
//! | a task is to stop | it is removed from `services` | open connections continue, UDP goes to other tasks |
//! | a task exited a second ago | it is removed from `task_addresses` | connections to it are refused immediately |
//! | a node's tasks are given up | the node is removed from `nodes` | open connections fail with an error |
//!
//! The delay of one second lets the task's last packets arrive. A node's tasks are *given up* when the managers
//! consider the node lost. The host itself has no route to tasks. Published ports, health probes and other callers on
//! the host reach tasks through [`RouterSockets`].
//!
//! # Input from the managers
//!
//! - Each node's ID, underlay (host) address, MTU ([`Router::mtu`], reported by the worker), public key, and address
//!   blocks in all networks that this node has tasks in. A block is a subnet from which one node assigns task
//!   addresses. A node whose tasks are given up is omitted until it returns.
//! - The ID, name and subnets of each network that this node has tasks in, and whether it is internal or encrypted.
//! - The address pool from which networks are allocated, and user-defined subnets.
//! - The virtual IP and the addresses of the ready tasks of each service, in each of these networks.
//! - The remaining contents of the resolver's [`crate::dns::DnsDirectory`].
//!
//! The worker adds its own tasks with the addresses that it assigned to them, and reports these addresses.
//!
//! # Implementation
//!
//! A packet is routed only if the firewall rules marked it as allowed (see `rules.rs`), so the router fails closed when
//! the rules are missing. [`DesiredRouterState`] is reconciled against the kernel, which is the only record of the
//! actual state. To inspect that state, run `ip netns exec cluster nft list ruleset` and `ip netns exec cluster ip
//! route show table 100`.
//!
//! Two devices connect to other nodes: `tunnel` for unencrypted networks and `wireguard` for encrypted networks. The
//! rules accept a network's addresses only from the matching device. There is one route for each remote address block.
//! The *fast path* (`fast_path.rs`) and the *direct path* (`direct.rs`) are optional, faster ways to reach other nodes.
//!
//! Dual-stack networks mirror this setup in IPv6: every address, set element and route has a counterpart under the
//! cluster's prefix ([`Ipv6Prefix`](crate::Ipv6Prefix)). The uplink carries IPv6 if the host has it (`ipv6_uplink.rs`).

mod batch;
mod bypass_scope;
mod desired_state;
pub mod direct;
mod egress;
mod elements;
mod encryption;
mod error;
mod fast_path;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod host_table;
mod ipv6_uplink;
mod load_balancer;
mod preflight;
mod reconcile;
mod router_netns;
mod routes;
mod rules;
#[cfg(test)]
mod sample;
mod sockets;
mod tunnel_guard;
mod veth;

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

pub use bypass_scope::{BypassScope, BypassSubnet};
pub use desired_state::{
    DesiredRouterState, RouterNetwork, RouterNode, RouterStateError, RouterTask,
};
pub use egress::{EgressPath, RouteSnapshot};
pub use encryption::EncryptionConfig;
pub use error::RouterError;
pub use preflight::{detect_wireguard_backend, preflight_check};
pub use sockets::RouterSockets;

use crate::bridge::{
    CONTAINER_DEVICE, CONTAINER_SYSCTLS, FirewallReconciler, PortRange, stable_hash, underlay_mtu,
};
use crate::kernel::changes::ChangeSubscription;
use crate::kernel::netfilter::generation::GenerationReader;
use crate::kernel::netlink::{Link, Netlink};
use crate::kernel::netns;
pub use crate::kernel::netns::mount_pin_dir;
pub use crate::kernel::wireguard::{ParseKeyError, PrivateKey, PublicKey, WireguardBackend};
use crate::{BridgeConfig, NetworkNotice, Subnet};
use direct::ProbeRunner;
use error::setup_error;
use reconcile::ReconcilerState;
use router_netns::RouterNetns;

/// The address at which tasks reach the router. It is both their default gateway and their DNS server.
pub const GATEWAY: Ipv4Addr = Ipv4Addr::new(169, 254, 1, 1);
/// The address of Docker's embedded DNS server, which some applications have hard-coded in their configuration.
const DOCKER_RESOLVER: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);
const GATEWAY_MAC: [u8; 6] = [0x02, 0x42, 169, 254, 1, 1];

const TUNNEL_DEVICE: &str = "tunnel";
const WIREGUARD_DEVICE: &str = "wireguard";
const UPLINK_DEVICE: &str = "out";
const VETH_PREFIX: &str = "task";
/// The next hop that stands for all remote routers on the tunnel device.
const TUNNEL_NEIGHBOUR: Ipv4Addr = Ipv4Addr::new(169, 254, 1, 2);
const TUNNEL_MAC: [u8; 6] = [0x02, 0x42, 169, 254, 1, 2];
/// Encapsulation overhead in bytes, over an IPv4 and over an IPv6 underlay.
const TUNNEL_OVERHEAD: [u32; 2] = [50, 70];
const WIREGUARD_OVERHEAD: [u32; 2] = [60, 80];

/// The routing table that holds the router's routes. Forwarded packets need `ALLOWED_MARK` to use it.
const ROUTE_TABLE: u8 = 100;
const ALLOWED_MARK: u32 = 1;
/// Marks packets from tasks that the firewall rules forbid, so that the sender gets an error immediately. In contrast,
/// a packet without any mark may have arrived while the rules were incomplete, so it is dropped silently and the sender
/// can retransmit.
const REFUSED_MARK: u32 = 4;
const BLACKHOLE_TABLE: u8 = 102;
/// Routing table and mark that deliver replies locally to transparent sockets, which are bound to a client's address.
const TRANSPARENT_TABLE: u8 = 101;
const TRANSPARENT_MARK: u32 = 2;
/// Marks the listening sockets that admit the ingress of other nodes to a task's port (see
/// [`RouterSockets::permit_ingress`]). A task of an encrypted network has its own mark, which admits only encrypted
/// connections.
const UNENCRYPTED_PERMIT_MARK: u32 = 5;
const ENCRYPTED_PERMIT_MARK: u32 = 6;
/// Marks the transparent sockets of outside clients whose address is in the range of the ingress addresses, so that the
/// rules can tell them from the sockets of ingress.
const OUTSIDE_CLIENT_MARK: u32 = 7;
/// Marks outgoing packets whose destination was translated (DNAT). The mark is set after routing. Before Linux 5.16 it
/// stays on the encapsulated packet, which the host's firewall and routing rules then see. The value is therefore one
/// that no other program is likely to use.
const DNAT_MARK: u32 = 0x7a5c_0003;

/// Minimum delays between checks of the router's ruleset and of the host's. Changes arrive in bursts, and changes on
/// the host are often irrelevant.
const ROUTER_DEBOUNCE: Duration = Duration::from_millis(100);
const HOST_DEBOUNCE: Duration = Duration::from_millis(800);
/// Updating the fast path blocks other changes, so it waits until they have paused for the first duration, and at most
/// for the second.
const FAST_PATH_DEBOUNCE: Duration = Duration::from_millis(200);
const MAX_FAST_PATH_DELAY: Duration = Duration::from_secs(2);
/// Interval of a full resync without any change, in case a notification was lost.
const RESYNC_INTERVAL: Duration = Duration::from_secs(30);
/// Delay before a failed resync is retried.
const RETRY_DELAY: Duration = Duration::from_secs(3);

/// Static configuration of a router. Two routers on one host need different names, subnets and ports.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RouterConfig {
    /// File that pins the namespace. If it is in `/run/netns`, `ip netns` finds the namespace by name.
    pub netns: PathBuf,
    /// Name of the host's end of the uplink, the veth pair through which tasks reach external networks.
    pub host_device: String,
    /// Subnet of the uplink. Its addresses are used only on this host.
    pub uplink_subnet: Subnet,
    /// Name of the nftables tables on the host that the router owns.
    pub nft_table: String,
    /// UDP port of the VXLAN tunnel. All nodes use the same port.
    pub tunnel_port: u16,
    /// UDP port of the WireGuard tunnel for encrypted networks. It directly follows the VXLAN port.
    pub encrypted_port: u16,
    /// Local UDP port of the fast path's tunnel device, which only sends. No peer sends to this port.
    pub fast_path_port: u16,
    /// TCP port on which nodes relay the connections of published ports to each other. The router does not use it, and
    /// only reports firewalls that block it.
    pub mesh_port: u16,
    /// Name that identifies the `wireguard-go` process. Its device has the same name until it is moved into the router.
    pub wireguard_go_name: String,
    /// WireGuard settings, or `None` if the host cannot encrypt.
    pub encryption: Option<EncryptionConfig>,
    /// Enables the direct path, which sends task packets unencapsulated to reachable hosts on the same LAN.
    pub direct: bool,
    /// Name of the host's end of the direct path's veth pair.
    pub direct_device: String,
    /// Path MTU to all other nodes, if it is smaller than the MTU of the host's interface.
    pub mtu: Option<u32>,
    /// The same as [`BridgeConfig::blocks_iscsi`], for the tasks behind the router.
    pub blocks_iscsi: bool,
}

impl RouterConfig {
    /// Returns the source address that the host sees on connections from its own tasks.
    pub fn source_address(&self) -> Ipv4Addr {
        self.uplink_subnet.address_at(2)
    }

    /// Returns the UDP ports on which tunnel packets from other nodes arrive.
    pub fn tunnel_ports(&self) -> PortRange {
        PortRange::udp(self.tunnel_port, self.encrypted_port)
    }
}

impl Default for RouterConfig {
    fn default() -> Self {
        RouterConfig {
            netns: "/run/netns/cluster".into(),
            host_device: "cluster-out".to_owned(),
            uplink_subnet: Subnet::ROUTER_UPLINK,
            nft_table: "cluster_router".to_owned(),
            tunnel_port: 7102,
            encrypted_port: 7103,
            fast_path_port: 7104,
            mesh_port: 7101,
            wireguard_go_name: "cluster-wg".to_owned(),
            encryption: None,
            direct: true,
            direct_device: "cluster-direct".to_owned(),
            mtu: None,
            blocks_iscsi: false,
        }
    }
}

/// Handle to the router; clones share it. Dropping it changes nothing in the kernel.
#[derive(Debug, Clone)]
pub struct Router(Arc<RouterInner>);

#[derive(Debug)]
struct RouterInner {
    config: RouterConfig,
    /// The host's side of the uplink, described as a bridge so that the bridge's firewall code can maintain its rules.
    uplink_config: BridgeConfig,
    /// Netlink socket in the host's namespace.
    host_netlink: Netlink,
    host_firewall: FirewallReconciler,
    /// Notifications of changes to the host's firewall rules and forwarding settings.
    host_changes: ChangeSubscription,
    /// Reads the generation counter of the host's nftables ruleset, which changes with every transaction.
    host_generation: GenerationReader,
    notices: watch::Sender<Vec<NetworkNotice>>,
    router: RouterNetns,
    sockets: RouterSockets,
    state: tokio::sync::Mutex<ReconcilerState>,
    /// Held during a flush of UDP flows. It is locked before `state`.
    udp_flush: tokio::sync::Mutex<()>,
    /// Detects which peers are reachable without a tunnel.
    probes: ProbeRunner,
    /// Signals that the fast path needs an update.
    fast_path_wakeup: tokio::sync::Notify,
}

/// The error of each task that could not be connected, by task ID. All other tasks are connected.
pub type UnconnectedTasks = BTreeMap<String, RouterError>;

impl Router {
    /// Opens the router's namespace, creating it if necessary. Must be called in the host's namespace.
    pub async fn ensure(config: RouterConfig) -> Result<Self, RouterError> {
        let host_netlink = Netlink::open().map_err(setup_error("opening a netlink socket"))?;
        let host_firewall =
            FirewallReconciler::new().map_err(setup_error("subscribing to changes"))?;
        let router = RouterNetns::open(&config.netns).await?;
        let clone_netns = || router.netns.try_clone();
        let probes = ProbeRunner::spawn(clone_netns().map_err(setup_error("opening sockets"))?);
        let sockets = clone_netns().and_then(RouterSockets::from_netns);
        let sockets = sockets.map_err(setup_error("opening sockets"))?;
        let uplink_config = BridgeConfig {
            bridge_name: config.host_device.clone(),
            subnet: config.uplink_subnet,
            nft_table: config.nft_table.clone(),
            blocks_iscsi: config.blocks_iscsi,
            ..BridgeConfig::new("")
        };
        let host_changes =
            ChangeSubscription::subscribe().map_err(setup_error("subscribing to changes"))?;
        let host_generation =
            GenerationReader::open().map_err(setup_error("subscribing to changes"))?;
        Ok(Router(Arc::new(RouterInner {
            config,
            uplink_config,
            host_netlink,
            host_firewall,
            host_changes,
            host_generation,
            notices: watch::Sender::default(),
            sockets,
            router,
            probes,
            state: tokio::sync::Mutex::default(),
            udp_flush: tokio::sync::Mutex::default(),
            fast_path_wakeup: tokio::sync::Notify::new(),
        })))
    }

    /// Applies the desired state, except to existing UDP flows (see [`Router::flush_udp_flows`]). An invalid state is
    /// rejected as a whole.
    pub async fn apply(
        &self,
        desired: DesiredRouterState,
    ) -> Result<UnconnectedTasks, RouterError> {
        let mut state = self.0.state.lock().await;
        if let Err(error) = desired.validate() {
            let error = error.into();
            self.0.report_failure(&mut state, &error);
            return Err(error);
        }
        state.set_desired(desired);
        self.0.reconcile(&mut state).await
    }

    /// Moves existing UDP flows away from the tasks that have left their services. [`Router::maintain`] does this too,
    /// shortly after each change.
    pub async fn flush_udp_flows(&self) {
        self.0.flush_udp_flows().await;
    }

    /// Compares the entire desired state with the kernel, and repairs any differences.
    pub async fn resync(&self) -> Result<UnconnectedTasks, RouterError> {
        let mut state = self.0.state.lock().await;
        state.request_resync();
        self.0.reconcile(&mut state).await
    }

    /// Switches to a new private key. Peers drop this node's encrypted packets until they have the new public key.
    pub async fn rekey(&self, key: PrivateKey) -> Result<UnconnectedTasks, RouterError> {
        let mut state = self.0.state.lock().await;
        state.rekey(key);
        self.0.reconcile(&mut state).await
    }

    /// Reconciles periodically and after every change made by another program. Never returns.
    pub async fn maintain(&self) {
        tokio::join!(self.watch_ruleset(), self.resync_loop(), self.maintain_fast_path());
    }

    async fn maintain_fast_path(&self) {
        let mut reachable = self.0.probes.watch_reachable();
        let (mut open_at, mut first_change_at) = (Instant::now() + RESYNC_INTERVAL, None);
        loop {
            tokio::select! {
                () = self.0.fast_path_wakeup.notified() => {
                    let now = Instant::now();
                    let latest = *first_change_at.get_or_insert(now) + MAX_FAST_PATH_DELAY;
                    open_at = latest.min(now + FAST_PATH_DEBOUNCE);
                    continue;
                }
                // Reconcile without delay, because traffic to a peer that is no longer directly reachable is lost until
                // its route is updated.
                _ = reachable.changed() => {
                    log_outcome(self.0.reconcile(&mut *self.0.state.lock().await).await);
                }
                () = tokio::time::sleep_until(open_at) => {}
            }
            (open_at, first_change_at) = (Instant::now() + RESYNC_INTERVAL, None);
            self.flush_udp_flows().await;
            if let Err(error) = self.open_fast_path().await {
                let error = error.format_with_cause();
                tracing::debug!(error, "failed to open the fast path; using the slow path");
            }
        }
    }

    /// Opens the fast path to other nodes for the current desired state. The fast path is an optimisation (see
    /// `fast_path.rs`): packets are also delivered without it.
    pub async fn open_fast_path(&self) -> Result<(), RouterError> {
        self.0.open_fast_path(&mut *self.0.state.lock().await).await
    }

    /// Watches the router's own ruleset. This loop is separate from the resync and faster, because tasks have no
    /// connectivity without the ruleset.
    async fn watch_ruleset(&self) {
        loop {
            let _ = self.0.router.changes.changed().await;
            let mut state = self.0.state.lock().await;
            let lost_wireguard = state.is_wireguard_missing(&self.0.router).await;
            if lost_wireguard {
                tracing::warn!("the WireGuard device is missing; recreating it");
                state.request_resync();
            }
            // The router's own changes also cause notifications, so check first whether another program changed the
            // ruleset.
            if lost_wireguard || state.is_ruleset_modified(&self.0.router) {
                log_outcome(self.0.reconcile(&mut state).await);
            }
            drop(state);
            tokio::time::sleep(ROUTER_DEBOUNCE).await;
        }
    }

    async fn resync_loop(&self) {
        loop {
            let converged = log_outcome(self.resync().await);
            tokio::time::sleep(HOST_DEBOUNCE).await;
            let interval = if converged { RESYNC_INTERVAL } else { RETRY_DELAY };
            let _ = tokio::time::timeout(interval, self.0.host_changes.changed()).await;
        }
    }

    /// Subscribes to notices about degraded networking, such as traffic that other programs on the host block.
    pub fn notices(&self) -> watch::Receiver<Vec<NetworkNotice>> {
        self.0.notices.subscribe()
    }

    /// Returns a handle that opens sockets in the router's namespace, as published ports and the resolver need.
    pub fn sockets(&self) -> RouterSockets {
        self.0.sockets.clone()
    }

    /// Returns the address at which tasks reach the host. It is the value of `host-gateway` in their hosts files.
    pub fn host_address(&self) -> Ipv4Addr {
        self.0.uplink_addresses().host
    }

    /// Returns the MTU for packets that this host sends from `underlay_ip`, to be used as [`RouterNode::mtu`].
    pub async fn mtu(&self, underlay_ip: IpAddr) -> io::Result<u32> {
        let host = &self.0.host_netlink;
        let links = host.links().await?;
        let device_mtu = match find_link_by_address(host, &links, underlay_ip).await? {
            Some(link) => link.mtu,
            None => underlay_mtu(&host.routes().await?, &links),
        };
        Ok(device_mtu.min(self.0.config.mtu.unwrap_or(u32::MAX)))
    }
}

/// Returns whether a host that other nodes reach at `underlay_ip` can reach external networks only by IPv6.
pub fn is_ipv6_only(underlay_ip: IpAddr) -> bool {
    underlay_ip.is_ipv6() && !ipv6_uplink::has_route_to(ipv6_uplink::OUTSIDE_IPV4)
}

/// Returns the link that has this address.
async fn find_link_by_address<'a>(
    host: &Netlink,
    links: &'a [Link],
    underlay_ip: IpAddr,
) -> io::Result<Option<&'a Link>> {
    let index = host.link_with_address(underlay_ip).await?;
    Ok(links.iter().find(|link| Some(link.index) == index))
}

/// Logs the failures of a reconciliation. Returns whether the desired state was fully applied.
fn log_outcome(result: Result<UnconnectedTasks, RouterError>) -> bool {
    match result {
        Ok(unconnected) => {
            for (task_id, error) in &unconnected {
                tracing::warn!(task_id, %error, "failed to connect a task to the router");
            }
            unconnected.is_empty()
        }
        Err(error) => {
            tracing::warn!(%error, "failed to reconcile the router");
            false
        }
    }
}

/// Creates a network namespace for a container and pins it to `path`. An existing namespace is kept.
pub async fn create_task_netns(path: &Path) -> io::Result<()> {
    if netns::open(path).await?.is_none() {
        netns::unpin(path)?;
        netns::create(path, CONTAINER_SYSCTLS).await?;
    }
    Ok(())
}

/// Reads the addresses of a container that a previous worker connected. The kernel is their only record.
pub async fn task_addresses(path: &Path) -> io::Result<Vec<Ipv4Addr>> {
    let Some(container) = netns::open(path).await? else { return Ok(Vec::new()) };
    let Some(device) = container.netlink.link(CONTAINER_DEVICE).await? else {
        return Ok(Vec::new());
    };
    let addresses = container.netlink.addresses(device.index).await?;
    Ok(addresses.into_iter().map(|(address, _)| address).collect())
}

/// Releases a container's namespace; it may be gone already.
pub fn release_task_netns(path: &Path) -> io::Result<()> {
    netns::unpin(path)
}

/// Returns the name of the router's end of a task's veth pair.
fn veth_name(task_id: &str) -> String {
    format!("{VETH_PREFIX}{:011x}", stable_hash(task_id) >> 20)
}

/// Returns a task's MAC address, which depends only on its ID and not on its networks.
fn task_mac(task_id: &str) -> [u8; 6] {
    let [a, b, c, d, ..] = stable_hash(task_id).to_be_bytes();
    [0x02, 0x43, a, b, c, d]
}
