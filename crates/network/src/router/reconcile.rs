//! Reconciles the kernel's network configuration with the desired state.
//!
//! Changes to tasks or services are applied incrementally. A change to the nodes, or a call to [`Router::resync`],
//! compares everything with the kernel.
//!
//! [`Router::resync`]: super::Router::resync

mod fast_path;
mod ruleset;
mod udp_flows;

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use super::desired_state::DesiredRouterState;
use super::direct::DirectDevice;
use super::elements::RulesetElements;
use super::error::{RouterError, setup_error};
use super::fast_path::FastPathState;
use super::host_table::HostTableState;
use super::ipv6_uplink::{OUTSIDE_IPV6, has_route_to};
use super::router_netns::{RouterNetns, UplinkAddresses};
use super::routes::{self, RouterDevices};
use super::tunnel_guard;
use super::veth::{self, TaskNetConfig};
use super::{
    ROUTE_TABLE, RouterInner, UnconnectedTasks, WIREGUARD_DEVICE, encryption, find_link_by_address,
    veth_name,
};
use crate::bridge::{InboundPorts, PortRange, underlay_mtu};
use crate::kernel::abort::abort;
use crate::kernel::family::IpFamily;
use crate::kernel::netfilter::conntrack::FlowTuple;
use crate::kernel::netlink::{Ipv4Cidr, Link, Netlink, NextHop};
use crate::kernel::netns;
use crate::kernel::wireguard::PrivateKey;
use crate::{Ipv6Prefix, NetworkNotice, Subnet};
use ruleset::sync_ruleset;
use udp_flows::{StaleUdpFlows, conntrack_families};

/// The desired state, and the reconciler's cached view of the kernel.
#[derive(Debug, Default)]
pub struct ReconcilerState {
    /// The desired state, or `None` until the first one is applied. Until then the previous worker's setup is kept.
    pub desired: Option<Arc<DesiredRouterState>>,
    /// The host's firewall rules that protect the tunnel port against spoofed packets.
    guard_rules: HostTableState,
    /// The host's firewall rules for the direct path, which reaches peers on the same LAN without a tunnel.
    pub direct_rules: HostTableState,
    ipv6_uplink_rules: HostTableState,
    /// The ruleset generation after the last load, and the set elements that were loaded.
    loaded_ruleset: Option<(u32, RulesetElements)>,
    fast_path: FastPathState,
    stale_udp_flows: StaleUdpFlows,
    /// Whether there were UDP flows to services when the ruleset was loaded, which resets their counter.
    has_uncounted_udp_flows: bool,
    /// The configuration that was last applied to the WireGuard device.
    wireguard: encryption::WireguardState,
    /// The configuration that was last applied to each task's namespace, by task ID.
    task_configs: BTreeMap<String, TaskNetConfig>,
    /// The setup that all tasks share. `None` forces a full resync.
    base_setup: Option<BaseSetup>,
}

/// The devices and routes that a full resync found or created, with the changes that were applied since.
#[derive(Debug, Default)]
struct BaseSetup {
    tunnel: u32,
    tunnel_source: Option<IpAddr>,
    wireguard_index: Option<u32>,
    uplink: u32,
    /// The device that reaches hosts on the same LAN without a tunnel.
    direct: Option<DirectDevice>,
    routes: BTreeMap<Ipv4Cidr, NextHop>,
    /// The router's ends of the tasks' veth pairs, by name. `None` means that they must be read from the kernel.
    veths: Option<BTreeMap<String, Link>>,
    /// The installed IPv6 routes. `None` if no network has IPv6, or the host does not support it.
    ipv6_routes: Option<BTreeMap<Ipv4Cidr, NextHop>>,
    has_ipv6_uplink: bool,
}

impl ReconcilerState {
    pub fn set_desired(&mut self, desired: DesiredRouterState) {
        // Networks are compared too, because they determine which address blocks are encrypted.
        let same_topology = self.desired.as_ref().is_some_and(|old| {
            (&old.node, &old.nodes, &old.networks, &old.node_addresses)
                == (&desired.node, &desired.nodes, &desired.networks, &desired.node_addresses)
        });
        if !same_topology {
            self.request_resync();
        }
        // The choice of a service's backends may depend on the node's ID.
        if self.desired.as_ref().is_some_and(|old| old.node != desired.node) {
            self.loaded_ruleset = None;
        }
        self.desired = Some(Arc::new(desired));
    }

    /// Overrides the private key that the router started with.
    pub fn rekey(&mut self, key: PrivateKey) {
        self.wireguard.key = Some(key);
        self.request_resync();
    }

    /// Makes the next reconciliation compare everything with the kernel.
    pub fn request_resync(&mut self) {
        self.base_setup = None;
    }

    /// Returns whether the WireGuard device has disappeared, for example because `wireguard-go` exited.
    pub async fn is_wireguard_missing(&self, router: &RouterNetns) -> bool {
        let had_device =
            self.base_setup.as_ref().is_some_and(|base| base.wireguard_index.is_some());
        had_device && matches!(router.netlink.link(WIREGUARD_DEVICE).await, Ok(None))
    }

    /// Returns whether another program changed the router's ruleset.
    pub fn is_ruleset_modified(&self, router: &RouterNetns) -> bool {
        let current_generation = router.generation.current().ok();
        self.loaded_ruleset.as_ref().map(|(generation, _)| *generation) != current_generation
    }
}

impl RouterInner {
    pub(super) async fn reconcile(
        &self,
        state: &mut ReconcilerState,
    ) -> Result<UnconnectedTasks, RouterError> {
        // The future is boxed because it is large. Otherwise each maintenance loop would embed a copy, and the future
        // that joins these loops would embed several.
        let result = Box::pin(self.try_reconcile(state)).await;
        if let Err(error) = &result {
            self.report_failure(state, error);
        }
        result
    }

    /// Publishes a notice that the desired state is not in effect. The notice stays until the next full resync.
    pub(super) fn report_failure(&self, state: &mut ReconcilerState, error: &RouterError) {
        state.request_resync();
        let mut notices = self.notices.borrow().clone();
        notices.retain(|notice| !matches!(notice, NetworkNotice::RouterOutOfSync { .. }));
        notices.push(NetworkNotice::RouterOutOfSync { reason: error.format_with_cause() });
        self.set_notices(notices);
    }

    async fn try_reconcile(
        &self,
        state: &mut ReconcilerState,
    ) -> Result<UnconnectedTasks, RouterError> {
        let Some(desired) = state.desired.clone() else { return Ok(UnconnectedTasks::new()) };
        let (desired, router) = (&*desired, &self.router);
        let mtu = desired.local_node().map_or(DEFAULT_MTU, |own| own.mtu);
        // Take the cached setup out of `state`, so that a failure below leaves `None` and forces a full resync.
        let mut base = match state.base_setup.take() {
            Some(base) => base,
            None => self.reconcile_base(state, desired, mtu).await?,
        };
        let ipv6 =
            base.ipv6_routes.as_ref().and_then(|_| desired.ipv6_subset(base.has_ipv6_uplink));
        let next = RulesetElements::from_desired(desired).with_ipv6(ipv6.as_ref());
        self.prune_fast_path(state, &self.fast_path_plan(desired, &base)).await?;
        let before = state.loaded_ruleset.take();
        let lost_blocks = match &before {
            Some((_, before)) => {
                state.stale_udp_flows.add_removed(before.removed_backends(&next));
                before.removed_blocks(&next)
            }
            None => Vec::new(),
        };
        state.loaded_ruleset =
            Some(sync_ruleset(router, before, next, &mut state.stale_udp_flows).await?);
        if !lost_blocks.is_empty()
            && let Err(error) =
                abort_lost_connections(router, desired, &conntrack_families(desired), lost_blocks)
                    .await
        {
            tracing::debug!(%error, "failed to abort connections to lost nodes");
        }

        let BaseSetup { tunnel, tunnel_source: local_addr, wireguard_index, uplink, .. } = base;
        let reachable = || self.probes.watch_reachable().borrow().clone();
        let direct = base.direct.as_ref().map(|device| (device.index, reachable()));
        let veths = BTreeMap::new();
        let mut devices = RouterDevices {
            tunnel,
            tunnel_source: local_addr,
            wireguard_index,
            uplink,
            direct,
            veths,
        };
        let mut veths = veth::remove_stale(router, base.veths.take(), desired)
            .await
            .map_err(setup_error("removing stale veths"))?;
        state.task_configs.retain(|id, _| desired.tasks.contains_key(id));
        let mut unconnected = UnconnectedTasks::new();
        for (id, task) in &desired.tasks {
            let config = TaskNetConfig::new(desired, task).with_ipv6(ipv6.as_ref(), id);
            let existing = veths.get(&veth_name(id));
            let is_configured = state.task_configs.get(id) == Some(&config);
            if let Some(existing) =
                existing.filter(|existing| is_configured && existing.is_up && existing.mtu == mtu)
            {
                devices.veths.insert(id.clone(), existing.index);
                continue;
            }
            if existing.is_none() {
                state.remove_from_fast_path(router, &veth_name(id)).await?;
            }
            match veth::connect_task(router, id, task, &config, existing, mtu).await {
                Ok(link) => {
                    devices.veths.insert(id.clone(), link.index);
                    veths.insert(link.name.clone(), link);
                    state.task_configs.insert(id.clone(), config);
                }
                Err(error) => {
                    unconnected.insert(id.clone(), error);
                }
            }
        }
        let routes = routes::router_routes(desired, &devices, Some(self.uplink_addresses().host));
        sync_routes(&router.netlink, &base.routes, &routes).await?;
        let mut ipv6_routes = base.ipv6_routes;
        if let (Some(current), Some((prefix, subset))) = (&mut ipv6_routes, &ipv6) {
            let devices = RouterDevices { direct: None, ..devices };
            let host_ip = base.has_ipv6_uplink.then(|| self.uplink_addresses().host);
            let routes = routes::router_routes(subset, &devices, host_ip);
            sync_routes(&router.netlink.with_ipv6_prefix(*prefix), current, &routes).await?;
            *current = routes;
        }
        // A task that could not be connected may have left a veth pair behind.
        let veths = unconnected.is_empty().then_some(veths);
        state.base_setup = Some(BaseSetup { routes, veths, ipv6_routes, ..base });
        self.fast_path_wakeup.notify_one();
        Ok(unconnected)
    }

    /// Reconciles the task-independent setup. The tunnel is brought down if its guard rules cannot be restored.
    async fn reconcile_base(
        &self,
        state: &mut ReconcilerState,
        desired: &DesiredRouterState,
        mtu: u32,
    ) -> Result<BaseSetup, RouterError> {
        let (router, config) = (&self.router, &self.config);
        router.ensure_pinned(&config.netns)?;
        router.configure_routing().await?;
        let tunnel = router.ensure_tunnel(&self.host_netlink, config.tunnel_port, mtu).await?;
        let guard_table = tunnel_guard::table(&config.nft_table);
        let is_guard_intact =
            state.guard_rules.is_intact(&guard_table, &self.host_generation).await;
        let rules = tunnel_guard::rules(&guard_table, config.tunnel_port, desired);
        if let Err(error) = state.guard_rules.load(rules, &guard_table, is_guard_intact).await {
            // Bring the tunnel down only after the load has failed, because that deletes the tunnel's routes, so
            // connections are refused instead of delayed.
            if tunnel.is_up && !is_guard_intact {
                router
                    .netlink
                    .set_link_down(tunnel.index)
                    .await
                    .map_err(setup_error("bringing the tunnel down"))?;
            }
            return Err(error);
        }
        let (uplink, mut notices) = self.ensure_uplink(router, desired).await?;
        router.bring_tunnel_up(&tunnel).await?;
        let tunnel_source =
            self.local_underlay(desired).await.map_err(setup_error("reading addresses"))?;
        let is_behind_nat = tunnel_source.is_none() && desired.local_node().is_some();
        let wireguard_state = &mut state.wireguard;
        let wireguard_index = encryption::ensure_tunnel(
            router,
            &self.host_netlink,
            config,
            desired,
            mtu,
            is_behind_nat,
            wireguard_state,
        )
        .await;
        let wireguard_index = wireguard_index.unwrap_or_else(|error| {
            // Unencrypted networks keep working.
            notices.push(NetworkNotice::NoEncryption { reason: error.format_with_cause() });
            None
        });
        let ipv6_routes = match desired.ipv6_subnets().next() {
            Some((_, prefix)) => enable_ipv6(router, prefix, tunnel.index).await.map(Some),
            None => Ok(None),
        };
        let ipv6_routes = ipv6_routes.unwrap_or_else(|error| {
            notices.push(NetworkNotice::NoIpv6 { reason: error.format_with_cause() });
            None
        });
        let mut has_ipv6_uplink = false;
        if let Some(prefix) = ipv6_routes.as_ref().and_then(|_| outgoing_ipv6_prefix(desired)) {
            match self.ensure_ipv6_uplink(&mut state.ipv6_uplink_rules, prefix, uplink).await {
                Ok(()) => has_ipv6_uplink = true,
                Err(error) => {
                    notices.push(NetworkNotice::NoIpv6 { reason: error.format_with_cause() })
                }
            }
        }
        self.set_notices(notices);
        let direct = self.sync_direct_path(&mut state.direct_rules, desired).await;
        let routes = router
            .netlink
            .table_routes(ROUTE_TABLE)
            .await
            .map_err(setup_error("reading its routes"))?;
        Ok(BaseSetup {
            tunnel: tunnel.index,
            tunnel_source,
            wireguard_index,
            uplink,
            direct,
            routes,
            veths: None,
            ipv6_routes,
            has_ipv6_uplink,
        })
    }

    /// Returns this node's underlay address if a local interface has it, or `None` if the host is behind NAT.
    async fn local_underlay(&self, desired: &DesiredRouterState) -> io::Result<Option<IpAddr>> {
        let Some(own) = desired.local_node() else { return Ok(None) };
        Ok(self.host_netlink.link_with_address(own.underlay_ip).await?.map(|_| own.underlay_ip))
    }

    pub(super) fn uplink_addresses(&self) -> UplinkAddresses {
        let subnet = self.config.uplink_subnet;
        UplinkAddresses {
            host: subnet.gateway(),
            router: self.config.source_address(),
            prefix_len: subnet.prefix_len(),
        }
    }

    /// Sets up the uplink, which is the veth pair between the router and the host, and the host's firewall rules for
    /// it. Returns the interface index of the router's end, and notices about blocked traffic.
    async fn ensure_uplink(
        &self,
        router: &RouterNetns,
        desired: &DesiredRouterState,
    ) -> Result<(u32, Vec<NetworkNotice>), RouterError> {
        let host = &self.host_netlink;
        let links = host.links().await.map_err(setup_error("reading devices"))?;
        let routes = host.routes().await.map_err(setup_error("reading routes"))?;
        let mtu = underlay_mtu(&routes, &links);
        let uplink = router
            .ensure_uplink(host, &self.config.host_device, self.uplink_addresses(), mtu)
            .await?;
        let inbound =
            self.inbound_ports(desired, &links).await.map_err(setup_error("reading addresses"))?;
        let notices = self.host_firewall.reconcile(&self.uplink_config, &inbound, host).await;
        Ok((uplink.index, notices.map_err(setup_error("forwarding packets"))?))
    }

    /// Returns the interface and ports on which peers reach this host, if there are peers. IPv6 firewalls are not
    /// checked.
    async fn inbound_ports(
        &self,
        desired: &DesiredRouterState,
        links: &[Link],
    ) -> io::Result<InboundPorts> {
        let own = desired.local_node().filter(|own| own.underlay_ip.is_ipv4());
        let Some(own) = own.filter(|_| desired.other_addresses().next().is_some()) else {
            return Ok(InboundPorts::default());
        };
        let device = find_link_by_address(&self.host_netlink, links, own.underlay_ip).await?;
        let mut tunnel_ports = self.config.tunnel_ports();
        if self.config.encryption.is_none() {
            tunnel_ports.last = tunnel_ports.first;
        }
        let ports = vec![PortRange::tcp(self.config.mesh_port), tunnel_ports];
        Ok(InboundPorts { device: device.map(|link| link.name.clone()), ports })
    }

    fn set_notices(&self, new_notices: Vec<NetworkNotice>) {
        self.notices.send_if_modified(|current| {
            for notice in new_notices.iter().filter(|notice| !current.contains(notice)) {
                tracing::warn!(%notice, "task networking is degraded");
            }
            let changed = *current != new_notices;
            *current = new_notices;
            changed
        });
    }
}

const DEFAULT_MTU: u32 = 1500;

/// Returns the cluster's IPv6 prefix if a network may send IPv6 to external networks, and the host can pass it on.
fn outgoing_ipv6_prefix(desired: &DesiredRouterState) -> Option<Ipv6Prefix> {
    let mut external = desired.networks.values().filter(|network| !network.internal);
    let prefix = external.find_map(|network| network.ipv6)?;
    let has_ipv6_underlay = desired.local_node().is_some_and(|node| node.underlay_ip.is_ipv6());
    (has_ipv6_underlay || has_route_to(OUTSIDE_IPV6)).then_some(prefix)
}

/// Enables IPv6 in the router, and returns its IPv6 routes.
async fn enable_ipv6(
    router: &RouterNetns,
    prefix: Ipv6Prefix,
    tunnel: u32,
) -> Result<BTreeMap<Ipv4Cidr, NextHop>, RouterError> {
    router.configure_ipv6(prefix, tunnel).await?;
    router
        .netlink
        .with_ipv6_prefix(prefix)
        .table_routes(ROUTE_TABLE)
        .await
        .map_err(setup_error("reading its IPv6 routes"))
}

/// Aborts the TCP connections of local tasks to addresses in `lost_blocks`, because the remote end can no longer close
/// them.
async fn abort_lost_connections(
    router: &RouterNetns,
    desired: &DesiredRouterState,
    families: &[IpFamily],
    lost_blocks: Vec<Subnet>,
) -> io::Result<()> {
    let is_lost = Arc::new(move |address| lost_blocks.iter().any(|block| block.contains(address)));
    for family in families.iter().copied() {
        // Only the router's conntrack table records which task is behind a connection to a virtual IP, and which
        // node's ingress is behind a connection from the gateway.
        let find = router.with_conntrack({
            let is_lost = is_lost.clone();
            move |conntrack| conntrack.tcp_connections(family, &*is_lost)
        });
        let lost_flows = Arc::new(find.await?);
        for task in desired.tasks.values() {
            let (is_lost, lost_flows) = (is_lost.clone(), lost_flows.clone());
            let should_abort = move |flow: &FlowTuple| {
                is_lost(*flow.to.ip())
                    || lost_flows.iter().any(|(client, server)| client == flow || server == flow)
            };
            netns::run_in_pinned(&task.netns, move || abort(family, should_abort)).await?;
        }
    }
    Ok(())
}

async fn sync_routes(
    netlink: &Netlink,
    current: &BTreeMap<Ipv4Cidr, NextHop>,
    desired: &BTreeMap<Ipv4Cidr, NextHop>,
) -> Result<(), RouterError> {
    let step = || setup_error("setting its routes");
    for (prefix, route) in current.iter().filter(|(prefix, _)| !desired.contains_key(prefix)) {
        netlink.remove_route(ROUTE_TABLE, *prefix, route).await.map_err(step())?;
    }
    for (prefix, route) in
        desired.iter().filter(|(prefix, route)| current.get(prefix) != Some(route))
    {
        netlink.replace_route(ROUTE_TABLE, *prefix, route).await.map_err(step())?;
    }
    Ok(())
}
