//! The encrypted tunnel: a WireGuard device whose peers are the nodes with addresses in encrypted networks, which
//! include their encrypted ingress addresses (`bypass_scope.rs`).
//!
//! WireGuard lets a peer send only from the peer's own addresses, so its UDP port needs no firewall rules against
//! spoofing, unlike the VXLAN port. Packets that a peer's router generates have the source address that all routers
//! share, so WireGuard drops them. A datagram to a closed port therefore gets no reply, not even an ICMP error.

// Managers distribute the public keys, so a manager cannot decrypt recorded traffic, but could hand out false keys.
//
// Whether a network is encrypted by default depends on the nodes' kernels, so encryption needs no setup and never slows
// a cluster unexpectedly.
//
// `wireguard-go` runs as long as its device exists, so it survives worker restarts.
//
// Rejected alternatives: IPsec (many components, and rules that other programs flush), and VXLAN inside WireGuard (50
// more bytes per packet, for no benefit).

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsFd;
use std::sync::Arc;

use super::desired_state::{DesiredRouterState, TunnelKind};
use super::error::{RouterError, setup_error};
use super::router_netns::RouterNetns;
use super::{RouterConfig, WIREGUARD_DEVICE, WIREGUARD_OVERHEAD};
use crate::kernel::netlink::Netlink;
use crate::kernel::netns;
use crate::kernel::wireguard::{self, PrivateKey, PublicKey, WireguardBackend, WireguardDevice};
use crate::{Ipv6Prefix, Subnet};

/// The WireGuard implementation and private key of this host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EncryptionConfig {
    pub backend: WireguardBackend,
    pub key: PrivateKey,
}

/// The settings that this process has applied to the WireGuard device.
#[derive(Debug, Default)]
pub struct WireguardState {
    /// The private key after a rotation, or `None` for the key that the router started with.
    pub key: Option<PrivateKey>,
    /// The peers' endpoints, as sent by the managers.
    endpoints: BTreeMap<PublicKey, SocketAddr>,
}

/// Creates or repairs the tunnel, and returns its interface index. Removes it and returns `None` if no network needs it
/// or the host cannot encrypt. `is_behind_nat` means that the host's advertised address is not a local address.
pub async fn ensure_tunnel(
    router: &RouterNetns,
    host: &Netlink,
    config: &RouterConfig,
    desired: &DesiredRouterState,
    mtu: u32,
    is_behind_nat: bool,
    state: &mut WireguardState,
) -> Result<Option<u32>, RouterError> {
    let is_needed = desired.networks.values().any(|network| network.encrypted);
    let Some(EncryptionConfig { backend, key }) = config.encryption.as_ref().filter(|_| is_needed)
    else {
        let step = || setup_error("removing the encrypted tunnel");
        if let Some(old) = router.netlink.link(WIREGUARD_DEVICE).await.map_err(step())? {
            router.netlink.delete_link(old.index).await.map_err(step())?;
        }
        return Ok(None);
    };
    let (backend_kind, device_name) = match backend {
        WireguardBackend::Kernel => (*backend, WIREGUARD_DEVICE.to_owned()),
        WireguardBackend::Userspace => (*backend, config.wireguard_go_name.clone()),
    };
    let is_ipv6 = desired.local_node().is_some_and(|own| own.underlay_ip.is_ipv6());
    let mtu = mtu.saturating_sub(WIREGUARD_OVERHEAD[usize::from(is_ipv6)]);
    let mut device =
        router.ensure_wireguard(host, backend_kind, &config.wireguard_go_name, mtu).await?;
    let key = state.key.as_ref().unwrap_or(key);
    let mut tunnel = tunnel_config(desired, key, config.encrypted_port);
    for (key, peer) in &mut tunnel.peers {
        peer.keep_alive = is_behind_nat;
        peer.has_new_address =
            state.endpoints.get(key).is_some_and(|old| Some(*old) != peer.endpoint);
    }
    let tunnel = Arc::new(tunnel);
    let configure = || {
        let (device_name, tunnel) = (device_name.clone(), tunnel.clone());
        netns::run_in(router.netns.as_fd(), move || {
            wireguard::configure(backend_kind, &device_name, &tunnel)
        })
    };
    if let Err(error) = configure().await {
        // A device that `wireguard-go` created before the kernel had WireGuard does not support the kernel's netlink
        // API.
        tracing::debug!(%error, "recreating the encrypted tunnel");
        let deleted = router.netlink.delete_link(device.index).await;
        deleted.map_err(setup_error("removing the encrypted tunnel"))?;
        device =
            router.ensure_wireguard(host, backend_kind, &config.wireguard_go_name, mtu).await?;
        configure().await.map_err(setup_error("configuring the encrypted tunnel's peers"))?;
    }
    let endpoints = tunnel.peers.iter().filter_map(|(key, peer)| Some((*key, peer.endpoint?)));
    state.endpoints = endpoints.collect();
    if !device.is_up {
        let result = router.netlink.set_link_up(device.index).await;
        result.map_err(setup_error("bringing the encrypted tunnel up"))?;
    }
    Ok(Some(device.index))
}

fn tunnel_config(desired: &DesiredRouterState, key: &PrivateKey, port: u16) -> WireguardDevice {
    let mut tunnel = WireguardDevice { key: Some(key.clone()), port, ..WireguardDevice::default() };
    let networks: Vec<(Subnet, Ipv6Prefix)> = desired.ipv6_subnets().collect();
    for (node, block, tunnel_kind) in desired.remote_blocks() {
        let TunnelKind::Encrypted(key) = tunnel_kind else { continue };
        let peer = tunnel.peers.entry(key).or_default();
        let endpoint = peer.endpoint.get_or_insert(SocketAddr::new(node.underlay_ip, port));
        // Keys are unique. If a node claims another node's key anyway, their address blocks are not merged into one
        // peer.
        if endpoint.ip() == node.underlay_ip {
            peer.allowed_ips.insert((block.network().into(), block.prefix_len()));
            let ipv6 = networks.iter().find(|(subnet, _)| subnet.contains(block.network()));
            peer.allowed_ips.extend(ipv6.map(|(_, prefix)| {
                let base = IpAddr::from(prefix.embed(block.network()));
                (base, Ipv6Prefix::LENGTH + block.prefix_len())
            }));
        }
    }
    tunnel
}

#[cfg(test)]
mod tests {
    use super::super::sample;
    use super::*;

    #[test]
    fn peer_is_allowed_only_its_encrypted_blocks() {
        let key = PrivateKey::generate().unwrap();
        let mut desired = sample::desired_state();
        assert!(tunnel_config(&desired, &key, 7103).peers.is_empty());
        desired.networks.get_mut("1").unwrap().encrypted = true;
        desired.nodes.get_mut("n2").unwrap().blocks.push(sample::subnet("10.2.0.16/28"));
        let config = tunnel_config(&desired, &key, 7103);
        let peer = &config.peers[&desired.nodes["n2"].public_key.unwrap()];
        assert_eq!(peer.endpoint, Some("192.0.2.2:7103".parse().unwrap()));
        let ipv4 = (IpAddr::from([10, 1, 0, 16]), 28);
        assert_eq!(peer.allowed_ips, [ipv4].into());
        desired.networks.get_mut("1").unwrap().ipv6 = Some("fd01::/96".parse().unwrap());
        let config = tunnel_config(&desired, &key, 7103);
        let ipv6 = ("fd01::a01:10".parse().unwrap(), 124);
        assert_eq!(
            config.peers[&desired.nodes["n2"].public_key.unwrap()].allowed_ips,
            [ipv4, ipv6].into()
        );
    }
}
