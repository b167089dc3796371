//! Wraps all rtnetlink requests of this crate. The `rtnetlink` crate changes its API often, so other
//! modules must not use its types.
//!
//! A netlink socket belongs to the network namespace of the thread that opened it. [`Netlink::open`] must therefore be
//! called on a thread in the target namespace; afterwards any thread may use the socket.

mod direct;
mod routing;
#[cfg(test)]
mod tests;

use std::future::ready;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::{AsRawFd, BorrowedFd};
use std::sync::Arc;
use std::time::Duration;

use futures::{Stream, StreamExt, TryStreamExt};
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::address::{AddressAttribute, AddressHeaderFlags, AddressMessage};
use rtnetlink::packet_route::link::{
    InfoData, InfoKind, InfoVeth, LinkAttribute, LinkFlags, LinkInfo, LinkMessage,
};
use rtnetlink::packet_route::route::{RouteAddress, RouteAttribute, RouteMessage};
use rtnetlink::proto::NetlinkProtoError;
use rtnetlink::{Error, Handle, LinkBridge, LinkUnspec, LinkVeth, RouteMessageBuilder};

use super::family::IpFamily;
use crate::Ipv6Prefix;
pub use direct::NetworkInterface;
pub use routing::{Ipv4Cidr, NextHop, RoutedVethPair, RoutingRule, SendOnlyVxlan};

/// An open rtnetlink socket. Its background task stops when the last clone is dropped.
#[derive(Debug, Clone)]
pub struct Netlink {
    handle: Handle,
    /// The IP family that address and route requests apply to.
    family: IpFamily,
    _connection: Arc<ConnectionTask>,
}

#[derive(Debug)]
struct ConnectionTask(tokio::task::AbortHandle);

/// The properties of a network device that this crate uses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Link {
    pub index: u32,
    pub name: String,
    pub mtu: u32,
    pub is_bridge: bool,
    pub is_up: bool,
    /// Index of the bridge that the device is attached to.
    pub bridge_index: Option<u32>,
}

/// An IPv4 route of the main table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KernelRoute {
    pub destination: Ipv4Addr,
    pub prefix_len: u8,
    pub device: Option<u32>,
    pub metric: u32,
}

/// Parameters of the veth pair that connects a container to the bridge.
#[derive(Debug)]
pub struct BridgeVethPair<'a> {
    pub host_end: &'a str,
    pub container_end: &'a str,
    pub bridge: u32,
    pub mtu: u32,
    pub container_mac: [u8; 6],
    pub netns: BorrowedFd<'a>,
}

impl Netlink {
    /// Opens a socket in the calling thread's network namespace. Must be called within a tokio runtime.
    pub fn open() -> io::Result<Self> {
        let (connection, handle, _) = rtnetlink::new_connection()?;
        let connection = Arc::new(ConnectionTask(tokio::spawn(connection).abort_handle()));
        Ok(Netlink { handle, family: IpFamily::Ipv4, _connection: connection })
    }

    /// Returns an IPv6 handle to the same socket. IPv4 addresses passed to it are embedded in `prefix`.
    pub fn with_ipv6_prefix(&self, prefix: Ipv6Prefix) -> Self {
        Netlink { family: IpFamily::Ipv6(prefix), ..self.clone() }
    }

    pub async fn links(&self) -> io::Result<Vec<Link>> {
        let links = collect_dump(|| self.handle.link().dump().execute()).await?;
        Ok(links.iter().map(parse_link).collect())
    }

    /// Returns the device with the given name, if it exists.
    pub async fn link(&self, name: &str) -> io::Result<Option<Link>> {
        let response = self.handle.link().dump().match_name(name).execute().try_next().await;
        match response.map_err(into_io) {
            Ok(message) => Ok(message.as_ref().map(parse_link)),
            Err(error) if error.raw_os_error() == Some(libc::ENODEV) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Creates a bridge with a fixed MAC address, which does not change when ports are added or removed. Succeeds if
    /// the device already exists.
    pub async fn add_bridge(&self, name: &str, mac: [u8; 6], mtu: u32) -> io::Result<()> {
        let message = LinkBridge::new(name).address(mac.to_vec()).mtu(mtu).up().build();
        let added = self.handle.link().add(message).execute().await;
        ignore_errno(added, libc::EEXIST)
    }

    /// Creates a veth pair in one request. The host end is up and attached to the bridge, and the container end is
    /// already in the container's namespace.
    pub async fn add_bridge_veth(&self, veth: BridgeVethPair<'_>) -> io::Result<()> {
        let peer = LinkUnspec::new_with_name(veth.container_end)
            .setns_by_fd(veth.netns.as_raw_fd())
            .address(veth.container_mac.to_vec())
            .mtu(veth.mtu)
            .build();
        let message = LinkVeth::new(veth.host_end, veth.container_end)
            .set_info_data(InfoData::Veth(vec![InfoVeth::Peer(peer)]))
            .controller(veth.bridge)
            .mtu(veth.mtu)
            .up()
            .build();
        let added = self.handle.link().add(message).execute().await;
        added.map_err(into_io)
    }

    pub async fn set_link_up(&self, index: u32) -> io::Result<()> {
        let message = LinkUnspec::new_with_ifindex(index).up().build();
        let result = self.handle.link().set(message).execute().await;
        result.map_err(into_io)
    }

    /// Makes a device a port of the bridge.
    pub async fn attach_to_bridge(&self, index: u32, bridge: u32) -> io::Result<()> {
        let port = LinkUnspec::new_with_ifindex(index).controller(bridge).up();
        let result = self.handle.link().set(port.build()).execute().await;
        result.map_err(into_io)
    }

    pub async fn set_mtu(&self, index: u32, mtu: u32) -> io::Result<()> {
        let message = LinkUnspec::new_with_ifindex(index).mtu(mtu).build();
        let result = self.handle.link().set(message).execute().await;
        result.map_err(into_io)
    }

    /// Deletes a device. Succeeds if the device does not exist.
    pub async fn delete_link(&self, index: u32) -> io::Result<()> {
        let deleted = self.handle.link().del_ifindex(index).execute().await;
        ignore_errno(deleted, libc::ENODEV)
    }

    pub async fn addresses(&self, index: u32) -> io::Result<Vec<(Ipv4Addr, u8)>> {
        let response = self.dump_addresses(index).await?;
        Ok(response.iter().filter_map(|message| self.parse_address(message)).collect())
    }

    /// Returns the index of the device that has this IPv4 or IPv6 address.
    pub async fn link_with_address(&self, ip: IpAddr) -> io::Result<Option<u32>> {
        let messages = collect_dump(|| self.handle.address().dump().execute()).await?;
        let wanted = [AddressAttribute::Address(ip), AddressAttribute::Local(ip)];
        let first = messages
            .iter()
            .find(|message| message.attributes.iter().any(|attribute| wanted.contains(attribute)));
        Ok(first.map(|message| message.header.index))
    }

    async fn dump_addresses(&self, index: u32) -> io::Result<Vec<AddressMessage>> {
        collect_dump(|| self.handle.address().dump().match_ifindex(index).execute()).await
    }

    async fn dump_routes(&self, family: AddressFamily, table: u8) -> io::Result<Vec<RouteMessage>> {
        let mut routes =
            collect_dump(|| self.handle.route().dump().match_family(family).execute()).await?;
        routes.retain(|route| route.header.table == table);
        Ok(routes)
    }

    fn parse_address(&self, message: &AddressMessage) -> Option<Ipv4Cidr> {
        let ip = message.attributes.iter().find_map(|attribute| match attribute {
            AddressAttribute::Local(ip) => Some(*ip),
            // IPv6 addresses have no peer here, so the kernel reports them as `Address` rather than `Local`.
            AddressAttribute::Address(ip) if ip.is_ipv6() => Some(*ip),
            _ => None,
        });
        self.family.extract_ipv4_cidr(Some(ip?), message.header.prefix_len)
    }

    pub async fn add_address(&self, index: u32, ip: Ipv4Addr, prefix_len: u8) -> io::Result<()> {
        let (ip, length) = self.family.to_kernel_cidr((ip, prefix_len));
        let mut request = self.handle.address().add_ip(index, ip, length);
        if ip.is_ipv6() {
            // The address is unique, so skip duplicate address detection and make it usable immediately.
            request.message_mut().header.flags |= AddressHeaderFlags::NoDad;
        }
        ignore_errno(request.execute().await, libc::EEXIST)
    }

    pub async fn add_default_route(&self, gateway: Ipv4Addr, device: u32) -> io::Result<()> {
        let message = RouteMessageBuilder::<Ipv4Addr>::new_static()
            .gateway(gateway)
            .output_interface(device)
            .build();
        let added = self.handle.route().add(message).execute().await;
        ignore_errno(added, libc::EEXIST)
    }

    pub async fn routes(&self) -> io::Result<Vec<KernelRoute>> {
        let routes = self.dump_routes(AddressFamily::Inet, RT_TABLE_MAIN).await?;
        Ok(routes.iter().map(parse_route).collect())
    }
}

impl Drop for ConnectionTask {
    fn drop(&mut self) {
        self.0.abort();
    }
}

const RT_TABLE_MAIN: u8 = 254;
const MAX_DUMP_RETRIES: u32 = 200;
const DUMP_RETRY_DELAY: Duration = Duration::from_millis(10);

/// Reads a whole list from the kernel. Starts again if the list changes meanwhile, as it does when containers start, or if
/// the socket is still busy with another list. Skips entries that cannot be parsed, such as a device of another program
/// whose alias is not UTF-8.
async fn collect_dump<T, S>(start: impl Fn() -> S) -> io::Result<Vec<T>>
where
    S: Stream<Item = Result<T, Error>>,
{
    let is_malformed = |entry: &Result<T, Error>| {
        matches!(entry, Err(Error::NetlinkProtoError(NetlinkProtoError::MalformedMessage { .. })))
    };
    let is_transient = |error: &Error| match error {
        Error::NetlinkError(message) => message.to_io().raw_os_error() == Some(libc::EBUSY),
        other => matches!(other, Error::IncompleteDump),
    };
    let mut retries = 0;
    loop {
        match start().filter(|entry| ready(!is_malformed(entry))).try_collect().await {
            Err(error) if is_transient(&error) && retries < MAX_DUMP_RETRIES => retries += 1,
            result => return result.map_err(into_io),
        }
        tokio::time::sleep(DUMP_RETRY_DELAY).await;
    }
}

fn parse_link(message: &LinkMessage) -> Link {
    let mut link = Link {
        index: message.header.index,
        name: String::new(),
        mtu: 0,
        is_bridge: false,
        is_up: message.header.flags.contains(LinkFlags::Up),
        bridge_index: None,
    };
    for attribute in &message.attributes {
        match attribute {
            LinkAttribute::IfName(name) => link.name.clone_from(name),
            LinkAttribute::Mtu(mtu) => link.mtu = *mtu,
            LinkAttribute::Controller(index) => link.bridge_index = Some(*index),
            LinkAttribute::LinkInfo(infos) => {
                link.is_bridge |= infos.contains(&LinkInfo::Kind(InfoKind::Bridge));
            }
            _ => {}
        }
    }
    link
}

fn parse_route(message: &RouteMessage) -> KernelRoute {
    let mut route = KernelRoute {
        destination: Ipv4Addr::UNSPECIFIED,
        prefix_len: message.header.destination_prefix_length,
        device: None,
        metric: 0,
    };
    for attribute in &message.attributes {
        match attribute {
            RouteAttribute::Destination(RouteAddress::Inet(ip)) => route.destination = *ip,
            RouteAttribute::Oif(index) => route.device = Some(*index),
            RouteAttribute::Priority(metric) => route.metric = *metric,
            _ => {}
        }
    }
    route
}

fn into_io(error: Error) -> io::Error {
    match error {
        Error::NetlinkError(message) => message.to_io(),
        other => io::Error::other(other),
    }
}

fn ignore_errno(result: Result<(), Error>, errno: i32) -> io::Result<()> {
    match result.map_err(into_io) {
        Err(error) if error.raw_os_error() == Some(errno) => Ok(()),
        other => other,
    }
}
