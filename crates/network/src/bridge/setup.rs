//! Creates the bridge device, checks the host's routes and adopts existing attachments.

use std::collections::HashMap;
use std::io;
use std::path::Path;

use super::config::{self, BridgeConfig, NetworkNotice};
use super::error::{BridgeError, bridge_error};
use super::host_checks::{LocalRoute, subnet_conflicts};
use super::{BridgeAttachment, CONTAINER_DEVICE};
use crate::kernel::netlink::{KernelRoute, Link, Netlink};
use crate::kernel::netns;

pub(super) async fn ensure_device(
    config: &BridgeConfig,
    netlink: &Netlink,
    mtu: u32,
) -> Result<Link, BridgeError> {
    let name = &config.bridge_name;
    let step = |step| bridge_error(name, step);
    let gateway = config.subnet.gateway();
    netlink
        .add_bridge(name, config::mac_for_ip(gateway), mtu)
        .await
        .map_err(step("creating it"))?;
    let link = netlink.link(name).await.map_err(step("finding it"))?;
    let mut bridge = link.ok_or_else(|| step("finding it")(io::ErrorKind::NotFound.into()))?;
    if !bridge.is_bridge {
        return Err(BridgeError::NameTaken(name.clone()));
    }
    if bridge.mtu != mtu {
        let result = netlink.set_mtu(bridge.index, mtu).await;
        result.map_err(step("setting its MTU"))?;
        bridge.mtu = mtu;
    }
    // The route of an earlier subnet would take the packets for the device that has that subnet now.
    let addresses = netlink.addresses(bridge.index).await.map_err(step("reading its addresses"))?;
    for (address, prefix_len) in addresses.into_iter().filter(|(address, _)| *address != gateway) {
        let removed = netlink.remove_address(bridge.index, address, prefix_len).await;
        removed.map_err(step("removing an earlier address"))?;
    }
    netlink
        .add_address(bridge.index, gateway, config.subnet.prefix_len())
        .await
        .map_err(step("setting its address"))?;
    let up = netlink.set_link_up(bridge.index).await;
    up.map_err(step("bringing it up"))?;
    Ok(bridge)
}

/// Finds the complete attachments: each has a pinned namespace, an address in our subnet and a veth pair.
pub(super) async fn adopt_attachments(
    config: &BridgeConfig,
    netlink: &Netlink,
    bridge: &Link,
) -> Result<HashMap<String, BridgeAttachment>, BridgeError> {
    let mut attached = HashMap::new();
    for id in list_container_ids(&config.netns_dir).await? {
        match adopt_attachment(config, netlink, bridge, &id).await {
            Ok(Some(attachment)) => {
                attached.insert(id, attachment);
            }
            Ok(None) => tracing::debug!(id, "container network is incomplete, not adopted"),
            Err(error) => tracing::warn!(id, %error, "failed to read a container network"),
        }
    }
    Ok(attached)
}

async fn adopt_attachment(
    config: &BridgeConfig,
    netlink: &Netlink,
    bridge: &Link,
    id: &str,
) -> io::Result<Option<BridgeAttachment>> {
    let Some(veth) = netlink.link(&config.host_veth_name(id)).await? else {
        return Ok(None);
    };
    if veth.bridge_index != Some(bridge.index) {
        // The bridge was deleted and recreated.
        netlink.attach_to_bridge(veth.index, bridge.index).await?;
    }
    let Some(namespace) = netns::open(&config.netns_dir.join(id)).await? else {
        return Ok(None);
    };
    let Some(device) = namespace.netlink.link(CONTAINER_DEVICE).await? else {
        return Ok(None);
    };
    let addresses = namespace.netlink.addresses(device.index).await?;
    let address = addresses.iter().find(|(ip, _)| config.subnet.contains(*ip));
    // Adding the default route is the last step of an attach, so an attachment without that route is incomplete.
    let routes = namespace.netlink.routes().await?;
    let has_default_route = routes.iter().any(|route| route.prefix_len == 0);
    Ok(address.filter(|_| has_default_route).map(|(ip, _)| config.attachment(id, *ip)))
}

pub(super) async fn list_container_ids(dir: &Path) -> Result<Vec<String>, BridgeError> {
    let scan_error = |source| BridgeError::Scan { dir: dir.to_owned(), source };
    let mut ids = Vec::new();
    let mut entries = tokio::fs::read_dir(dir).await.map_err(scan_error)?;
    while let Some(entry) = entries.next_entry().await.map_err(scan_error)? {
        let name = entry.file_name().to_string_lossy().into_owned();
        if config::is_valid_id(&name) {
            ids.push(name);
        }
    }
    Ok(ids)
}

/// Rejects a subnet that is already routed to another device. An overlapping wider route only causes a notice, because
/// our route is more specific and takes precedence.
pub(super) fn check_routes(
    config: &BridgeConfig,
    routes: &[KernelRoute],
    links: &[Link],
) -> Result<Vec<NetworkNotice>, BridgeError> {
    let subnet = config.subnet;
    let local_routes: Vec<LocalRoute> =
        routes.iter().map(|route| LocalRoute::new(route, links)).collect();
    let conflicts = subnet_conflicts(subnet, &config.bridge_name, &local_routes);
    match conflicts.conflicting_device {
        Some(device) => Err(BridgeError::SubnetTaken { subnet, device }),
        None => {
            let shadowed = conflicts.shadowed_devices.into_iter();
            Ok(shadowed.map(|device| NetworkNotice::ShadowsRoute { subnet, device }).collect())
        }
    }
}

/// Returns the device of the host's default route.
pub(super) fn default_route_link<'a>(
    routes: &[KernelRoute],
    links: &'a [Link],
) -> Option<&'a Link> {
    let default = routes.iter().filter(|r| r.prefix_len == 0).min_by_key(|r| r.metric)?;
    links.iter().find(|link| Some(link.index) == default.device)
}

pub(crate) fn underlay_mtu(routes: &[KernelRoute], links: &[Link]) -> u32 {
    default_route_link(routes, links).map_or(DEFAULT_MTU, |link| link.mtu)
}

const DEFAULT_MTU: u32 = 1500;
