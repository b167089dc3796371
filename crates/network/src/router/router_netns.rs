//! The router's network namespace and its static setup: sysctls, policy routing rules and devices.

use std::io;
use std::net::Ipv4Addr;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use super::batch::ElementBatch;
use super::error::{RouterError, setup_error};
use super::{
    ALLOWED_MARK, BLACKHOLE_TABLE, GATEWAY, REFUSED_MARK, ROUTE_TABLE, TRANSPARENT_MARK,
    TRANSPARENT_TABLE, TUNNEL_DEVICE, TUNNEL_MAC, TUNNEL_NEIGHBOUR, UPLINK_DEVICE,
    WIREGUARD_DEVICE,
};
use crate::Ipv6Prefix;
use crate::bridge::{LOOPBACK_INDEX, mac_for_ip};
use crate::kernel::changes::ChangeSubscription;
use crate::kernel::netfilter::CachedSocket;
use crate::kernel::netfilter::conntrack::Conntrack;
use crate::kernel::netfilter::counter::CounterReader;
use crate::kernel::netfilter::elements::NftTransaction;
use crate::kernel::netfilter::generation::GenerationReader;
use crate::kernel::netlink::{Link, Netlink, NextHop, RoutedVethPair, RoutingRule};
use crate::kernel::netns::{self, Sysctl};
use crate::kernel::nft;
use crate::kernel::wireguard::{self, WireguardBackend};

/// An open handle to the router's namespace. It keeps the namespace alive even if the pinning file is removed.
#[derive(Debug)]
pub struct RouterNetns {
    pub netns: OwnedFd,
    pub netlink: Netlink,
    pub changes: ChangeSubscription,
    pub generation: GenerationReader,
    pub counters: CounterReader,
    /// Number of ruleset changes that this process made. Each change advances the generation by one.
    pub own_change_count: AtomicU32,
    transaction_socket: Arc<CachedSocket>,
    conntrack: Arc<Conntrack>,
}

const fn sysctl(key: &'static str, value: &'static str) -> Sysctl {
    Sysctl { key, value, optional: false }
}

const fn optional_sysctl(key: &'static str, value: &'static str) -> Sysctl {
    Sysctl { key, value, optional: true }
}

const SYSCTLS: &[Sysctl] = &[
    sysctl("net/ipv4/ip_forward", "1"),
    // The firewall rules validate each source address individually, so reverse path filtering is not needed.
    sysctl("net/ipv4/conf/all/rp_filter", "0"),
    sysctl("net/ipv4/conf/default/rp_filter", "0"),
    // All routers have the same address. An ICMP error from another router to a local task therefore appears to come
    // from a local address, and must still be accepted.
    sysctl("net/ipv4/conf/all/accept_local", "1"),
    sysctl("net/ipv4/conf/all/send_redirects", "0"),
    sysctl("net/ipv4/conf/default/send_redirects", "0"),
    // Otherwise packets of open connections are delivered before their marks are checked.
    sysctl("net/ipv4/ip_early_demux", "0"),
    // Every forbidden connection must fail immediately, so ICMP errors are not rate-limited.
    sysctl("net/ipv4/icmp_ratelimit", "0"),
    optional_sysctl("net/ipv4/tcp_tw_reuse", "1"),
    optional_sysctl("net/ipv6/conf/all/disable_ipv6", "1"),
    optional_sysctl("net/ipv6/conf/default/disable_ipv6", "1"),
];

/// Sysctls that are written once a network has IPv6. Address autoconfiguration stays disabled.
const IPV6_SYSCTLS: [Sysctl; 7] = [
    sysctl("net/ipv6/conf/default/addr_gen_mode", "1"),
    sysctl("net/ipv6/conf/all/addr_gen_mode", "1"),
    sysctl("net/ipv6/conf/default/accept_ra", "0"),
    sysctl("net/ipv6/conf/all/forwarding", "1"),
    optional_sysctl("net/ipv6/icmp/ratelimit", "0"),
    sysctl("net/ipv6/conf/default/disable_ipv6", "0"),
    sysctl("net/ipv6/conf/all/disable_ipv6", "0"),
];

/// Connection tracking settings. They exist only after rules that need conntrack were loaded.
const CONNTRACK_SYSCTLS: [Sysctl; 2] = [
    // Connections to services may be idle for weeks. This is the largest value that every kernel accepts.
    optional_sysctl("net/netfilter/nf_conntrack_tcp_timeout_established", "2147483"),
    // Otherwise out-of-window segments, as after loss and reordering, would skip NAT. Their receiver would not
    // recognize the connection, and would reset it.
    optional_sysctl("net/netfilter/nf_conntrack_tcp_be_liberal", "1"),
];

const LOCAL_TABLE: u8 = 255;
const MAIN_TABLE: u8 = 254;

/// Policy routing rules. Packets that the firewall rules have marked, and the router's own packets, are routed. All
/// other packets are rejected or dropped.
const POLICY_RULES: [RoutingRule; 8] = [
    RoutingRule {
        priority: 5,
        mark: Some(TRANSPARENT_MARK),
        is_local_origin_only: false,
        table: TRANSPARENT_TABLE,
    },
    RoutingRule {
        priority: 10,
        mark: Some(ALLOWED_MARK),
        is_local_origin_only: false,
        table: LOCAL_TABLE,
    },
    RoutingRule { priority: 11, mark: None, is_local_origin_only: true, table: LOCAL_TABLE },
    RoutingRule {
        priority: 20,
        mark: Some(ALLOWED_MARK),
        is_local_origin_only: false,
        table: ROUTE_TABLE,
    },
    RoutingRule { priority: 21, mark: None, is_local_origin_only: true, table: ROUTE_TABLE },
    RoutingRule {
        priority: 30,
        mark: Some(REFUSED_MARK),
        is_local_origin_only: false,
        table: MAIN_TABLE,
    },
    RoutingRule { priority: 31, mark: None, is_local_origin_only: true, table: MAIN_TABLE },
    RoutingRule { priority: 40, mark: None, is_local_origin_only: false, table: BLACKHOLE_TABLE },
];

/// The addresses of both ends of the uplink, the veth pair between the router and the host.
#[derive(Debug, Clone, Copy)]
pub struct UplinkAddresses {
    pub host: Ipv4Addr,
    pub router: Ipv4Addr,
    pub prefix_len: u8,
}

impl RouterNetns {
    /// Opens the namespace pinned to `path`, or creates it.
    pub async fn open(path: &Path) -> Result<Self, RouterError> {
        if let Some(dir) = path.parent() {
            tokio::fs::create_dir_all(dir).await.map_err(setup_error("creating its directory"))?;
        }
        let existing = netns::open(path).await.map_err(setup_error("entering its namespace"))?;
        let namespace = match existing {
            Some(namespace) => namespace,
            None => {
                netns::unpin(path).map_err(setup_error("removing a stale namespace file"))?;
                netns::create(path, SYSCTLS).await.map_err(setup_error("creating its namespace"))?
            }
        };
        let (changes, generation, counters) = netns::run_in(namespace.netns.as_fd(), || {
            Ok((
                ChangeSubscription::subscribe()?,
                GenerationReader::open()?,
                CounterReader::open()?,
            ))
        })
        .await
        .map_err(setup_error("subscribing to changes"))?;
        let (netns, netlink) = (namespace.netns, namespace.netlink);
        Ok(RouterNetns {
            netns,
            netlink,
            changes,
            generation,
            counters,
            own_change_count: AtomicU32::new(0),
            transaction_socket: Arc::default(),
            conntrack: Arc::default(),
        })
    }

    /// Sets the gateway address, the policy routing rules and the unreachable default route.
    pub async fn configure_routing(&self) -> Result<(), RouterError> {
        configure_policy_routing(&self.netlink).await
    }

    /// Enables IPv6, configures its routing like that of IPv4, and allows it through the VXLAN tunnel.
    pub async fn configure_ipv6(&self, prefix: Ipv6Prefix, tunnel: u32) -> Result<(), RouterError> {
        let write = || IPV6_SYSCTLS.iter().try_for_each(Sysctl::write);
        let result = netns::run_in(self.netns.as_fd(), write).await;
        result.map_err(setup_error("enabling IPv6"))?;
        let netlink = self.netlink.with_ipv6_prefix(prefix);
        configure_policy_routing(&netlink).await?;
        let result = netlink.set_permanent_neighbour(tunnel, TUNNEL_NEIGHBOUR, TUNNEL_MAC).await;
        result.map_err(setup_error("adding the tunnel's IPv6 neighbour"))
    }

    /// Creates the VXLAN device if necessary, and sets its MTU. Its UDP socket is in the namespace of `host`.
    pub async fn ensure_tunnel(
        &self,
        host: &Netlink,
        port: u16,
        mtu: u32,
    ) -> Result<Link, RouterError> {
        let step = || setup_error("creating the tunnel");
        if let Some(existing) = self.netlink.link(TUNNEL_DEVICE).await.map_err(step())? {
            if existing.mtu != mtu {
                self.netlink
                    .set_mtu(existing.index, mtu)
                    .await
                    .map_err(setup_error("setting the tunnel MTU"))?;
            }
            return Ok(existing);
        }
        host.add_tunnel(TUNNEL_DEVICE, port, mtu, self.netns.as_fd()).await.map_err(step())?;
        self.require_link(TUNNEL_DEVICE).await
    }

    /// Brings the tunnel up. A single neighbour entry stands for all peers: each route selects its peer, and peers
    /// accept frames for any MAC address.
    pub async fn bring_tunnel_up(&self, tunnel: &Link) -> Result<(), RouterError> {
        let step = || setup_error("bringing the tunnel up");
        if !tunnel.is_up {
            self.netlink.set_link_up(tunnel.index).await.map_err(step())?;
        }
        let result =
            self.netlink.set_permanent_neighbour(tunnel.index, TUNNEL_NEIGHBOUR, TUNNEL_MAC).await;
        result.map_err(step())
    }

    /// Creates the WireGuard device if necessary, and sets its MTU. Its UDP socket is also in the host's namespace.
    pub async fn ensure_wireguard(
        &self,
        host: &Netlink,
        backend: WireguardBackend,
        wireguard_go_name: &str,
        mtu: u32,
    ) -> Result<Link, RouterError> {
        let step = || setup_error("creating the encrypted tunnel");
        let link = match self.netlink.link(WIREGUARD_DEVICE).await.map_err(step())? {
            Some(existing) => existing,
            None => {
                match backend {
                    WireguardBackend::Kernel => {
                        let added = host.add_wireguard(WIREGUARD_DEVICE, self.netns.as_fd()).await;
                        added.map_err(step())?;
                    }
                    WireguardBackend::Userspace => {
                        self.start_wireguard_go(host, wireguard_go_name).await.map_err(step())?
                    }
                }
                self.require_link(WIREGUARD_DEVICE).await?
            }
        };
        if link.mtu != mtu {
            let result = self.netlink.set_mtu(link.index, mtu).await;
            result.map_err(setup_error("setting the encrypted tunnel's MTU"))?;
        }
        Ok(link)
    }

    /// Starts `wireguard-go`, and moves the device that it creates from the host's namespace into the router's.
    async fn start_wireguard_go(&self, host: &Netlink, wireguard_go_name: &str) -> io::Result<()> {
        // A worker that was stopped during this function may have left the device behind.
        if let Some(old) = host.link(wireguard_go_name).await? {
            host.delete_link(old.index).await?;
        }
        wireguard::start(wireguard_go_name).await?;
        let name = wireguard_go_name.to_owned();
        netns::run_in(self.netns.as_fd(), move || wireguard::wait_for_userspace(&name)).await?;
        let created = host.link(wireguard_go_name).await?.ok_or(io::ErrorKind::NotFound)?;
        host.move_to_netns(created.index, self.netns.as_fd(), WIREGUARD_DEVICE).await
    }

    /// Creates the uplink if necessary, and returns the router's end. Both ends get permanent neighbour entries,
    /// because the router does not reply to ARP requests from outside.
    pub async fn ensure_uplink(
        &self,
        host: &Netlink,
        host_device: &str,
        addresses: UplinkAddresses,
        mtu: u32,
    ) -> Result<Link, RouterError> {
        let step = || setup_error("creating the uplink");
        let host_end = match host.link(host_device).await.map_err(step())? {
            Some(host_end) if self.netlink.link(UPLINK_DEVICE).await.map_err(step())?.is_some() => {
                host_end
            }
            old => {
                if let Some(old) = old {
                    host.delete_link(old.index).await.map_err(step())?;
                }
                let pair = RoutedVethPair {
                    name: host_device,
                    mac: mac_for_ip(addresses.host),
                    alias: "the way out of this node's tasks",
                    peer_name: UPLINK_DEVICE,
                    peer_mac: mac_for_ip(addresses.router),
                    netns: self.netns.as_fd(),
                    mtu,
                };
                host.add_routed_veth(pair).await.map_err(step())?;
                let host_end = host.link(host_device).await.map_err(step())?;
                host_end.ok_or_else(|| step()(io::ErrorKind::NotFound.into()))?
            }
        };
        let router_end = self.require_link(UPLINK_DEVICE).await?;
        // The router's end gets a /32: a subnet route would be usable by packets without the allowed mark.
        for (netlink, index, local_ip, prefix_len, peer_ip) in [
            (host, host_end.index, addresses.host, addresses.prefix_len, addresses.router),
            (&self.netlink, router_end.index, addresses.router, 32, addresses.host),
        ] {
            netlink.add_address(index, local_ip, prefix_len).await.map_err(step())?;
            netlink.set_link_up(index).await.map_err(step())?;
            netlink
                .set_permanent_neighbour(index, peer_ip, mac_for_ip(peer_ip))
                .await
                .map_err(step())?;
        }
        host.wait_for_carrier(host_end.index).await.map_err(step())?;
        Ok(router_end)
    }

    async fn require_link(&self, device: &str) -> Result<Link, RouterError> {
        let link = self.netlink.link(device).await.map_err(setup_error("finding its devices"))?;
        link.ok_or_else(|| setup_error("finding its devices")(io::ErrorKind::NotFound.into()))
    }

    /// Loads rules into the namespace. Returns the expected ruleset generation (the kernel's count of nftables
    /// changes), which excludes concurrent external changes.
    pub async fn load_rules(&self, text: String) -> Result<u32, RouterError> {
        // Skip an empty script, because a concurrent change by another program would be counted as this load's change.
        if text.is_empty() {
            return self.generation();
        }
        let run = move || {
            let loaded = nft::load_blocking(&text);
            CONNTRACK_SYSCTLS.iter().try_for_each(Sysctl::write)?;
            Ok(loaded)
        };
        let before = self.generation()?;
        let loaded = netns::run_in(self.netns.as_fd(), run).await;
        loaded
            .map_err(setup_error("entering its namespace"))?
            .map_err(|source| RouterError::Firewall { namespace: "router", source })?;
        let after = self.generation()?;
        // A load advances the generation by at most one. Any further increase was caused by another program.
        let increment = u32::from(after != before);
        self.own_change_count.fetch_add(increment, Ordering::Relaxed);
        Ok(before.wrapping_add(increment))
    }

    fn generation(&self) -> Result<u32, RouterError> {
        self.generation.current().map_err(setup_error("reading the ruleset generation"))
    }

    /// Applies set element changes in one transaction. Returns the expected ruleset generation.
    pub async fn apply_batch(&self, batch: ElementBatch) -> Result<u32, RouterError> {
        let Some(transaction) = batch.to_transaction() else {
            return self.load_rules(batch.to_string()).await;
        };
        self.commit(transaction).await.map_err(setup_error("updating set elements"))
    }

    /// Commits a transaction. Returns the expected ruleset generation, which excludes concurrent external changes.
    pub async fn commit(&self, transaction: NftTransaction) -> io::Result<u32> {
        let before = self.generation.current()?;
        let socket = self.transaction_socket.clone();
        netns::run_in(self.netns.as_fd(), move || transaction.commit(&socket)).await?;
        let increment = u32::from(self.generation.current()? != before);
        self.own_change_count.fetch_add(increment, Ordering::Relaxed);
        Ok(before.wrapping_add(increment))
    }

    /// Runs `work` on the namespace's conntrack table, on a thread that may block.
    pub async fn with_conntrack<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Conntrack) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let conntrack = self.conntrack.clone();
        netns::run_in(self.netns.as_fd(), move || work(&conntrack)).await
    }

    /// Pins the namespace again if its file was removed.
    pub fn ensure_pinned(&self, path: &Path) -> Result<(), RouterError> {
        let step = || setup_error("pinning its namespace");
        if !netns::is_pinned(self.netns.as_fd(), path).map_err(step())? {
            tracing::warn!(path = %path.display(), "the router's namespace file was removed; recreating it");
            netns::pin(self.netns.as_fd(), path).map_err(step())?;
        }
        Ok(())
    }
}

async fn configure_policy_routing(netlink: &Netlink) -> Result<(), RouterError> {
    let added = netlink.add_address(LOOPBACK_INDEX, GATEWAY, 32).await;
    added.map_err(setup_error("setting its address"))?;
    netlink.set_link_up(LOOPBACK_INDEX).await.map_err(setup_error("bringing its loopback up"))?;
    let unreachable_route = NextHop::default();
    let result =
        netlink.replace_route(MAIN_TABLE, (Ipv4Addr::UNSPECIFIED, 0), &unreachable_route).await;
    result.map_err(setup_error("adding the unreachable default route"))?;
    let result = netlink.set_local_default_route(TRANSPARENT_TABLE).await;
    result.map_err(setup_error("adding the route for transparent sockets"))?;
    let result = netlink.set_blackhole_default_route(BLACKHOLE_TABLE).await;
    result.map_err(setup_error("adding the blackhole route"))?;
    netlink.set_rules(&POLICY_RULES).await.map_err(setup_error("setting its routing rules"))
}
