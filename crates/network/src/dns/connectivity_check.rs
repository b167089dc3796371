//! Connectivity check: resolves a name and connects to its addresses from inside a task's network namespace.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use futures::future::join_all;
use hickory_proto::op::{Message, Query};
use hickory_proto::rr::{Name, RData, RecordType};
use tokio::net::{TcpSocket, UdpSocket};
use tokio::time::timeout;

use super::mtu_probe;
use crate::kernel::netns;
use crate::router::GATEWAY;

const DNS_PORT: u16 = 53;
const QUERY_ATTEMPTS: usize = 2;
/// Timeout of one query. It is long enough for the node's resolver to try its upstream servers.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of addresses that are checked for one name.
const MAX_ADDRESSES: usize = 32;
/// Port used when none is given. Any port works, because the remote kernel responds even if nothing listens on it.
pub(super) const DEFAULT_PROBE_PORT: u16 = 1;
const MAX_RESPONSE_BYTES: usize = 4096;

/// The outcome of a task's attempt to connect to an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConnectOutcome {
    Accepted,
    /// The peer is reachable, but nothing listens on the port.
    Refused,
    /// The peer is reachable, but large packets are lost because a hop on the path has a smaller MTU.
    LargePacketsLost,
    /// There is no route to the address.
    Unreachable,
    TimedOut,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConnectivityReport {
    /// Outcomes for the addresses that the name resolves to.
    pub addresses: Vec<(Ipv4Addr, ConnectOutcome)>,
    /// Outcomes for the individual tasks of the service with this name.
    pub tasks: Vec<(Ipv4Addr, ConnectOutcome)>,
}

/// Resolves `name` and connects to its addresses from the namespace at `netns`. Without a port, only reachability is
/// checked.
pub async fn check_connectivity(
    netns: &Path,
    name: &str,
    port: Option<u16>,
) -> io::Result<ConnectivityReport> {
    let tasks_name = format!("tasks.{name}");
    let (addresses, tasks) = tokio::try_join!(resolve(netns, name), resolve(netns, &tasks_name))?;
    let port = port.unwrap_or(DEFAULT_PROBE_PORT);
    let (addresses, tasks) =
        tokio::try_join!(connect_all(netns, addresses, port), connect_all(netns, tasks, port))?;
    let tasks = tasks.into_iter().map(|(address, outcome)| async move {
        let is_reachable = matches!(outcome, ConnectOutcome::Accepted | ConnectOutcome::Refused);
        let has_mtu_problem =
            is_reachable && mtu_probe::drops_large_packets(netns, address).await?;
        Ok::<_, io::Error>((
            address,
            if has_mtu_problem { ConnectOutcome::LargePacketsLost } else { outcome },
        ))
    });
    let tasks = join_all(tasks).await.into_iter().collect::<io::Result<_>>()?;
    Ok(ConnectivityReport { addresses, tasks })
}

pub(super) fn netns_gone_error() -> io::Error {
    io::Error::new(io::ErrorKind::NotFound, "the task's network is gone")
}

/// Returns the IPv4 addresses of `name`, or an empty list if the name does not exist.
async fn resolve(netns: &Path, name: &str) -> io::Result<Vec<Ipv4Addr>> {
    let invalid = |error| io::Error::new(io::ErrorKind::InvalidInput, error);
    let mut name = Name::from_ascii(name).map_err(invalid)?;
    name.set_fqdn(true);
    let mut query = Message::query();
    query.add_query(Query::query(name, RecordType::A));
    let bytes = query.to_vec().map_err(io::Error::other)?;
    let open = || std::net::UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0));
    let socket = netns::run_in_pinned(netns, open).await?.ok_or_else(netns_gone_error)?;
    socket.set_nonblocking(true)?;
    let socket = UdpSocket::from_std(socket)?;
    socket.connect((GATEWAY, DNS_PORT)).await?;
    let mut buffer = vec![0; MAX_RESPONSE_BYTES];
    for _ in 0..QUERY_ATTEMPTS {
        socket.send(&bytes).await?;
        let Ok(length) = timeout(QUERY_TIMEOUT, socket.recv(&mut buffer)).await else { continue };
        let response = Message::from_vec(&buffer[..length?]).map_err(io::Error::other)?;
        let addresses = response.answers.iter().filter_map(|record| match &record.data {
            RData::A(address) => Some(address.0),
            _ => None,
        });
        return Ok(addresses.take(MAX_ADDRESSES).collect());
    }
    Err(io::Error::new(io::ErrorKind::TimedOut, "the resolver of its node does not answer"))
}

async fn connect_all(
    netns: &Path,
    addresses: Vec<Ipv4Addr>,
    port: u16,
) -> io::Result<Vec<(Ipv4Addr, ConnectOutcome)>> {
    let attempts = addresses
        .into_iter()
        .map(|address| async move { Ok((address, connect(netns, (address, port).into()).await?)) });
    join_all(attempts).await.into_iter().collect()
}

pub(super) async fn connect(netns: &Path, to: SocketAddr) -> io::Result<ConnectOutcome> {
    let socket =
        netns::run_in_pinned(netns, TcpSocket::new_v4).await?.ok_or_else(netns_gone_error)?;
    Ok(match timeout(CONNECT_TIMEOUT, socket.connect(to)).await {
        Ok(Ok(_)) => ConnectOutcome::Accepted,
        Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused => {
            ConnectOutcome::Refused
        }
        Ok(Err(_)) => ConnectOutcome::Unreachable,
        Err(_) => ConnectOutcome::TimedOut,
    })
}
