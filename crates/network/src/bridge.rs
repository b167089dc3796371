//! The Linux bridge that connects the containers of this host.
//!
//! Owns: the bridge device, one pinned network namespace and one veth pair per container, the addresses of the subnet,
//! and one nftables table. This module handles neither published ports (see [`mesh`](crate::mesh)) nor processes: the
//! container runtime joins [`BridgeAttachment::netns`].
//!
//! All state is kept in the kernel. [`Bridge::ensure`] adopts every complete attachment of a previous worker process,
//! and [`Bridge::recover`] removes the attachments that are no longer needed, including any that a crash left
//! incomplete. No `ip` binary is needed; `nft` is used if it is installed.

mod config;
mod error;
mod firewall;
mod forwarding;
pub mod host_checks;
mod host_firewall;
mod ipam;
mod listeners;
mod maintenance;
mod ruleset;
mod setup;
mod subnet;

use std::collections::{HashMap, HashSet};
use std::io;
use std::net::Ipv4Addr;
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use cluster_daemon::lock;
use tokio::sync::watch;

pub use config::{BridgeConfig, BridgeConfigError, NetworkNotice};
pub(crate) use config::{is_valid_id, mac_for_ip, stable_hash};
pub use error::BridgeError;
pub use listeners::{ListeningPorts, UnreachablePort};
pub use subnet::{Subnet, SubnetError};

use crate::kernel::netlink::{BridgeVethPair, Link, Netlink};
use crate::kernel::netns::{self, OpenNetns, Sysctl};
use crate::kernel::nft;
use error::{attach_error, bridge_error, detach_error};
pub(crate) use host_firewall::{InboundPorts, PortRange};
use ipam::Ipam;
pub(crate) use maintenance::FirewallReconciler;
use ruleset::HostRuleset;
pub(crate) use setup::underlay_mtu;
use setup::{adopt_attachments, check_routes, ensure_device, list_container_ids};

/// A container's network on the bridge, with the details that the runtime needs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BridgeAttachment {
    /// Path of the file that pins the network namespace. Pass it to setns or put it in the container's configuration.
    pub netns: PathBuf,
    pub ip: Ipv4Addr,
    pub gateway: Ipv4Addr,
    pub prefix_len: u8,
    /// Name of the host end of the veth pair, for traffic statistics.
    pub host_device: String,
}

/// Handle to the bridge, shared by its clones. Dropping it changes nothing in the kernel, so containers keep their
/// network when the worker exits.
#[derive(Debug, Clone)]
pub struct Bridge(Arc<BridgeInner>);

#[derive(Debug)]
struct BridgeInner {
    config: BridgeConfig,
    netlink: Netlink,
    bridge: Link,
    firewall: FirewallReconciler,
    /// Notices about route conflicts, which are checked only at start-up.
    route_notices: Vec<NetworkNotice>,
    notices: watch::Sender<Vec<NetworkNotice>>,
    state: Mutex<BridgeState>,
    /// Striped locks that serialise operations on one container id and limit the overall concurrency.
    id_locks: Vec<tokio::sync::Mutex<()>>,
}

#[derive(Debug)]
struct BridgeState {
    ipam: Ipam,
    attached: HashMap<String, BridgeAttachment>,
}

const LOCK_STRIPES: usize = 16;
pub(crate) const CONTAINER_DEVICE: &str = "eth0";
/// Interface index of the loopback device, which is the same in every namespace.
pub(crate) const LOOPBACK_INDEX: u32 = 1;

/// Sysctls for every container's namespace. As with Docker, any user may bind low ports and ping, and programs such as
/// VPNs may forward packets.
pub(crate) const CONTAINER_SYSCTLS: &[Sysctl] = &[
    Sysctl { key: "net/ipv4/ip_forward", value: "1", optional: true },
    Sysctl { key: "net/ipv4/ip_unprivileged_port_start", value: "0", optional: false },
    Sysctl { key: "net/ipv4/ping_group_range", value: "0 2147483647", optional: true },
    // The bridge is IPv4 only; a link-local IPv6 address would bypass the firewall rules.
    Sysctl { key: "net/ipv6/conf/default/disable_ipv6", value: "1", optional: true },
];

const HOST_SYSCTLS: &[Sysctl] = &[
    // The mesh (the proxy for published ports) opens many connections to few addresses. Without this setting, heavy
    // load exhausts the ephemeral ports within a minute.
    Sysctl { key: "net/ipv4/tcp_tw_reuse", value: "1", optional: true },
];

impl Bridge {
    /// Creates or repairs the bridge in the network namespace of the calling thread, and adopts existing attachments.
    ///
    /// This call is idempotent. [`Bridge::notices`] reports any degraded functionality.
    pub async fn ensure(config: BridgeConfig) -> Result<Self, BridgeError> {
        config.validate()?;
        let step = |step| bridge_error(&config.bridge_name, step);
        tokio::fs::create_dir_all(&config.netns_dir)
            .await
            .map_err(step("creating the namespace directory"))?;
        let netlink = Netlink::open().map_err(step("opening a netlink socket"))?;
        let routes = netlink.routes().await.map_err(step("reading routes"))?;
        let links = netlink.links().await.map_err(step("reading devices"))?;
        let route_notices = check_routes(&config, &routes, &links)?;
        let mtu = underlay_mtu(&routes, &links);
        let bridge = ensure_device(&config, &netlink, mtu).await?;
        for sysctl in HOST_SYSCTLS {
            sysctl.write().map_err(step("setting kernel parameters"))?;
        }
        let firewall = FirewallReconciler::new().map_err(step("listening for changes"))?;
        let firewall_notices =
            firewall.reconcile(&config, &InboundPorts::default(), &netlink).await;
        let firewall_notices = firewall_notices.map_err(step("forwarding packets"))?;
        let attached = adopt_attachments(&config, &netlink, &bridge).await?;
        let taken: Vec<_> = attached.values().map(|attachment| attachment.ip).collect();
        let inner = BridgeInner {
            state: Mutex::new(BridgeState { ipam: Ipam::new(config.subnet, &taken), attached }),
            id_locks: (0..LOCK_STRIPES).map(|_| tokio::sync::Mutex::new(())).collect(),
            config,
            netlink,
            bridge,
            firewall,
            route_notices,
            notices: watch::Sender::default(),
        };
        inner.set_notices(firewall_notices);
        Ok(Bridge(Arc::new(inner)))
    }

    /// Subscribes to the list of network problems, which is empty on a healthy host. [`Bridge::run_maintenance`] keeps
    /// the list up to date.
    pub fn notices(&self) -> watch::Receiver<Vec<NetworkNotice>> {
        self.0.notices.subscribe()
    }

    /// Restores the firewall rules and forwarding settings whenever another program changes them. Never returns.
    pub async fn run_maintenance(&self) {
        loop {
            self.0.firewall.wait_until_due().await;
            self.reconcile().await;
        }
    }

    /// Runs one iteration of [`Bridge::run_maintenance`] immediately.
    pub async fn reconcile(&self) {
        let (inner, no_inbound_ports) = (&self.0, InboundPorts::default());
        match inner.firewall.reconcile(&inner.config, &no_inbound_ports, &inner.netlink).await {
            Ok(firewall_notices) => self.0.set_notices(firewall_notices),
            Err(error) => {
                tracing::warn!(%error, "failed to reconcile the container network");
            }
        }
    }

    pub fn config(&self) -> &BridgeConfig {
        &self.0.config
    }

    /// Creates the network of container `id`, or returns its existing attachment.
    ///
    /// If the caller is cancelled, the operation completes in the background, so that no partial state remains.
    /// `detach` or `recover` then removes the attachment.
    pub async fn attach(&self, id: &str) -> Result<BridgeAttachment, BridgeError> {
        let (inner, id) = (self.0.clone(), validate_id(id)?);
        run_to_completion(id.clone(), async move {
            let _guard = inner.lock_for_id(&id).lock().await;
            inner.attach(&id).await
        })
        .await
    }

    /// Removes the network of container `id`. Succeeds if the container has none.
    pub async fn detach(&self, id: &str) -> Result<(), BridgeError> {
        let (inner, id) = (self.0.clone(), validate_id(id)?);
        run_to_completion(id.clone(), async move {
            let _guard = inner.lock_for_id(&id).lock().await;
            inner.detach(&id).await
        })
        .await
    }

    /// Removes every attachment that is incomplete or whose id is not in `live`, and returns the remaining attachments.
    /// Call this once, before any `attach`.
    pub async fn recover(
        &self,
        live: &HashSet<String>,
    ) -> Result<HashMap<String, BridgeAttachment>, BridgeError> {
        let ids = list_container_ids(&self.0.config.netns_dir).await?;
        for id in ids {
            if !(live.contains(&id) && lock(&self.0.state).attached.contains_key(&id)) {
                self.detach(&id).await?;
            }
        }
        self.0.remove_orphaned_veths().await?;
        Ok(lock(&self.0.state).attached.clone())
    }

    pub fn attachment(&self, id: &str) -> Option<BridgeAttachment> {
        lock(&self.0.state).attached.get(id).cloned()
    }

    /// Returns the ports that the container listens on, or `None` if it has no network.
    pub async fn listening_ports(&self, id: &str) -> io::Result<Option<ListeningPorts>> {
        let attachment = self.attachment(id);
        match attachment {
            Some(attachment) => ListeningPorts::from_netns(&attachment.netns).await,
            None => Ok(None),
        }
    }

    /// Removes all attachments, the bridge and our nftables table.
    pub async fn destroy(self) -> Result<(), BridgeError> {
        self.recover(&HashSet::new()).await?;
        let inner = &self.0;
        let name = &inner.config.bridge_name;
        inner
            .netlink
            .delete_link(inner.bridge.index)
            .await
            .map_err(bridge_error(name, "deleting it"))?;
        if let Err(error) = nft::delete_table(&inner.config.nft_table).await {
            tracing::debug!(%error, "failed to remove the nftables table");
        }
        if let Ok(ruleset) = HostRuleset::read().await {
            host_firewall::remove_accept_rules(name, &ruleset).await;
        }
        let links = inner.netlink.links().await.map_err(bridge_error(name, "reading devices"))?;
        if let Err(error) = forwarding::restore(&links).await {
            tracing::debug!(%error, "failed to disable packet forwarding");
        }
        Ok(())
    }
}

impl BridgeInner {
    /// Publishes the current notices and logs the new ones.
    fn set_notices(&self, firewall_notices: Vec<NetworkNotice>) {
        let bridge = &self.config.bridge_name;
        self.notices.send_if_modified(|published| {
            let current: Vec<NetworkNotice> =
                self.route_notices.iter().cloned().chain(firewall_notices).collect();
            for notice in current.iter().filter(|notice| !published.contains(notice)) {
                tracing::warn!(bridge, %notice, "container network is degraded");
            }
            let has_changed = *published != current;
            *published = current;
            has_changed
        });
    }

    fn lock_for_id(&self, id: &str) -> &tokio::sync::Mutex<()> {
        let stripe = config::stable_hash(id) % LOCK_STRIPES as u64;
        &self.id_locks[usize::try_from(stripe).unwrap_or(0)]
    }

    async fn attach(&self, id: &str) -> Result<BridgeAttachment, BridgeError> {
        let path = self.config.netns_dir.join(id);
        let existing = lock(&self.state).attached.get(id).cloned();
        if let Some(attachment) = existing {
            let namespace = netns::open(&path).await;
            if namespace.map_err(attach_error(id, "checking its namespace"))?.is_some() {
                return Ok(attachment);
            }
            tracing::warn!(id, "a container namespace was removed by another program");
            self.detach(id).await?;
        }
        let ip = lock(&self.state).ipam.allocate();
        let ip = ip.ok_or(BridgeError::SubnetExhausted(self.config.subnet))?;
        let attachment = self.config.attachment(id, ip);
        if let Err(error) = self.create_network(id, &attachment).await {
            if let Err(error) = self.remove_veth_and_netns(id).await {
                tracing::warn!(id, %error, "failed to remove an incomplete container network");
            }
            lock(&self.state).ipam.free(ip);
            return Err(error);
        }
        let mut state = lock(&self.state);
        state.attached.insert(id.to_owned(), attachment.clone());
        Ok(attachment)
    }

    async fn create_network(
        &self,
        id: &str,
        attachment: &BridgeAttachment,
    ) -> Result<(), BridgeError> {
        let step = |step| attach_error(id, step);
        // Remove the leftovers of an earlier, interrupted attempt.
        self.remove_veth_and_netns(id).await?;
        let OpenNetns { netns, netlink } = netns::create(&attachment.netns, CONTAINER_SYSCTLS)
            .await
            .map_err(step("creating its namespace"))?;
        let veth = BridgeVethPair {
            host_end: &attachment.host_device,
            container_end: CONTAINER_DEVICE,
            bridge: self.bridge.index,
            mtu: self.bridge.mtu,
            container_mac: config::mac_for_ip(attachment.ip),
            netns: netns.as_fd(),
        };
        let added = self.netlink.add_bridge_veth(veth).await;
        added.map_err(step("creating its veth pair"))?;
        let device = container_device_index(&netlink).await;
        let device = device.map_err(step("finding its device"))?;
        netlink
            .add_address(device, attachment.ip, attachment.prefix_len)
            .await
            .map_err(step("setting its address"))?;
        for index in [LOOPBACK_INDEX, device] {
            let up = netlink.set_link_up(index).await;
            up.map_err(step("bringing its devices up"))?;
        }
        netlink
            .add_default_route(attachment.gateway, device)
            .await
            .map_err(step("setting its route"))
    }

    async fn detach(&self, id: &str) -> Result<(), BridgeError> {
        self.remove_veth_and_netns(id).await?;
        let mut state = lock(&self.state);
        if let Some(attachment) = state.attached.remove(id) {
            state.ipam.free(attachment.ip);
        }
        Ok(())
    }

    /// Removes the veth pair, then the namespace. The kernel destroys a deleted namespace and its devices in the
    /// background, so deleting only the namespace would leave the veth name in use for a while.
    async fn remove_veth_and_netns(&self, id: &str) -> Result<(), BridgeError> {
        let veth = self.netlink.link(&self.config.host_veth_name(id)).await;
        if let Some(veth) = veth.map_err(detach_error(id, "finding its veth pair"))? {
            let deleted = self.netlink.delete_link(veth.index).await;
            deleted.map_err(detach_error(id, "deleting its veth pair"))?;
        }
        let path = self.config.netns_dir.join(id);
        tokio::task::spawn_blocking(move || netns::unpin(&path))
            .await
            .map_err(|_| BridgeError::Interrupted(id.to_owned()))?
            .map_err(detach_error(id, "releasing its namespace"))
    }

    async fn remove_orphaned_veths(&self) -> Result<(), BridgeError> {
        let step = |step| bridge_error(&self.config.bridge_name, step);
        let in_use: HashSet<String> = {
            let state = lock(&self.state);
            let devices = state.attached.values().map(|attachment| attachment.host_device.clone());
            devices.collect()
        };
        let links = self.netlink.links().await.map_err(step("reading devices"))?;
        let orphaned = links.iter().filter(|link| {
            link.bridge_index == Some(self.bridge.index)
                && link.name.starts_with(&self.config.veth_prefix)
                && !in_use.contains(&link.name)
        });
        for link in orphaned {
            tracing::debug!(device = link.name, "removing an orphaned veth pair");
            let deleted = self.netlink.delete_link(link.index).await;
            deleted.map_err(step("deleting an orphaned veth pair"))?;
        }
        Ok(())
    }
}

async fn container_device_index(netlink: &Netlink) -> io::Result<u32> {
    let device = netlink.link(CONTAINER_DEVICE).await?;
    Ok(device.ok_or(io::ErrorKind::NotFound)?.index)
}

fn validate_id(id: &str) -> Result<String, BridgeError> {
    if config::is_valid_id(id) {
        Ok(id.to_owned())
    } else {
        Err(BridgeError::InvalidId(id.chars().take(80).collect()))
    }
}

/// Spawns `work`, so that it completes even if the caller is cancelled.
async fn run_to_completion<T: Send + 'static>(
    id: String,
    work: impl Future<Output = Result<T, BridgeError>> + Send + 'static,
) -> Result<T, BridgeError> {
    tokio::spawn(work).await.map_err(|_| BridgeError::Interrupted(id))?
}
