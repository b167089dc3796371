//! Outgoing IPv6: the uplink's IPv6 addresses, and the forwarding and masquerading on the host.
//!
//! Linux forwards IPv6 on all devices or on none. If this module turns that on, it keeps the host accepting router
//! advertisements, which forwarding would stop, and keeps it from routing between its own networks.

use std::fs;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};
use std::path::Path;

use super::RouterInner;
use super::error::{RouterError, setup_error};
use super::host_table::{HostTableState, NftTableId};
use crate::Ipv6Prefix;
use crate::bridge::mac_for_ip;

const DEVICE_CONF_DIR: &str = "/proc/sys/net/ipv6/conf";
/// Addresses that are reserved for documentation, and so match only a default route.
pub const OUTSIDE_IPV4: IpAddr = IpAddr::V4(Ipv4Addr::new(203, 0, 113, 254));
pub const OUTSIDE_IPV6: IpAddr = IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0xffff, 0, 0, 0, 0, 1));

/// Returns whether the host has a route to `address`. Connecting a UDP socket sends nothing.
pub fn has_route_to(address: IpAddr) -> bool {
    let any: IpAddr =
        if address.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    UdpSocket::bind((any, 0)).and_then(|socket| socket.connect((address, 9))).is_ok()
}

impl RouterInner {
    /// Lets the router send IPv6 through the uplink, whose end in the router is `router_end`.
    pub(super) async fn ensure_ipv6_uplink(
        &self,
        table_state: &mut HostTableState,
        prefix: Ipv6Prefix,
        router_end: u32,
    ) -> Result<(), RouterError> {
        let step = || setup_error("setting up outgoing IPv6");
        let (device, conf) = (&self.config.host_device, Path::new(DEVICE_CONF_DIR));
        let is_forwarding = read_setting(&conf.join("all/forwarding")) == "1";
        // A reboot resets both the setting and this file, which records that the host was no router before.
        let marker = self.config.netns.with_extension("ipv6-forwarding");
        if !is_forwarding {
            fs::write(&marker, "").map_err(step())?;
        }
        let table = NftTableId { family: "ip6", name: self.config.nft_table.clone() };
        let is_intact = table_state.is_intact(&table, &self.host_generation).await;
        table_state.load(rules(&table, device, marker.exists()), &table, is_intact).await?;
        if !is_forwarding {
            enable_forwarding(conf).map_err(step())?;
        }
        for (setting, value) in [("accept_ra", "0"), ("disable_ipv6", "0")] {
            let path = conf.join(device).join(setting);
            if read_setting(&path) != value {
                fs::write(path, value).map_err(step())?;
            }
        }
        let host_end = self.host_netlink.link(device).await.map_err(step())?;
        let host_end = host_end.ok_or_else(|| step()(io::ErrorKind::NotFound.into()))?;
        let addresses = self.uplink_addresses();
        for (netlink, index, local, prefix_len, peer) in [
            (
                &self.host_netlink,
                host_end.index,
                addresses.host,
                addresses.prefix_len,
                addresses.router,
            ),
            (&self.router.netlink, router_end, addresses.router, 32, addresses.host),
        ] {
            let netlink = netlink.with_ipv6_prefix(prefix);
            netlink.add_address(index, local, prefix_len).await.map_err(step())?;
            netlink.set_permanent_neighbour(index, peer, mac_for_ip(peer)).await.map_err(step())?;
        }
        Ok(())
    }
}

fn read_setting(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_default().trim().to_owned()
}

fn enable_forwarding(conf: &Path) -> io::Result<()> {
    // With the value 1, a device that forwards ignores router advertisements, and the host loses its default route.
    for device in fs::read_dir(conf)? {
        let accept_ra = device?.path().join("accept_ra");
        if read_setting(&accept_ra) == "1" {
            fs::write(accept_ra, "2")?;
        }
    }
    fs::write(conf.join("all/forwarding"), "1")
}

/// `is_guarded` drops what the host would not have forwarded by itself. Bridges are exempt, because Docker and libvirt rely
/// on the same setting, and filter their own traffic.
fn rules(table: &NftTableId, device: &str, is_guarded: bool) -> String {
    let guard = "meta iifkind \"bridge\" accept\nmeta oifkind \"bridge\" accept\ndrop\n";
    let guard = if is_guarded { guard } else { "" };
    format!(
        "table {table}
delete table {table}
table {table} {{
chain cl_forward {{
type filter hook forward priority 0; policy accept;
iifname \"{device}\" ct state invalid drop
iifname \"{device}\" accept
oifname \"{device}\" ct state established,related accept
oifname \"{device}\" drop
{guard}}}
chain cl_postrouting {{
type nat hook postrouting priority 100; policy accept;
iifname \"{device}\" masquerade fully-random
}}
}}
"
    )
}
