//! The DNS server: accepts queries over UDP and TCP, resolves cluster names, and forwards all others upstream.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::Duration;

use cluster_daemon::lock;
use hickory_proto::op::{Message, OpCode, ResponseCode};
use socket2::{Domain, SockRef, Socket, Type};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::task::JoinSet;

use super::directory::DnsDirectory;
use super::lookup::NameIndex;
use super::response::{DnsTransport, QueryAction};
use super::upstream::{self, ResolvConfCache};
use crate::router::{GATEWAY, RouterSockets};

/// Maximum number of forwarded queries plus open TCP connections, in total and for each client.
const MAX_IN_FLIGHT: usize = 3000;
const MAX_IN_FLIGHT_PER_CLIENT: usize = 300;
const MAX_TCP_QUERY_BYTES: usize = 8 << 10;
/// Timeout for reading a query from a TCP connection, and for writing the response.
const TCP_IDLE_TIMEOUT: Duration = Duration::from_secs(10);
const DNS_PORT: u16 = 53;
const LISTEN_BACKLOG: i32 = 128;

/// The DNS resolver of a node. Clones share the same sockets and state.
#[derive(Debug, Clone)]
pub struct DnsResolver(Arc<ResolverInner>);

#[derive(Debug)]
struct ResolverInner {
    udp: UdpSocket,
    tcp: TcpListener,
    index: RwLock<Arc<NameIndex>>,
    host_resolv_conf: ResolvConfCache,
    /// Number of permits that each client address holds.
    in_flight: Mutex<HashMap<Ipv4Addr, usize>>,
}

impl DnsResolver {
    /// Opens the sockets in the router, the network namespace that forwards the tasks' packets. With `reuse_port`,
    /// another resolver may bind the same port. `resolv_conf` lists the upstream servers and is reloaded when it
    /// changes. Must be called in the host's namespace.
    pub async fn open(
        router: &RouterSockets,
        resolv_conf: PathBuf,
        reuse_port: bool,
    ) -> io::Result<Self> {
        let address = SocketAddr::from((GATEWAY, DNS_PORT));
        let open_sockets = move || {
            let bind = |kind| {
                let socket = Socket::new(Domain::IPV4, kind, None)?;
                socket.set_nonblocking(true)?;
                socket.set_reuse_address(kind == Type::STREAM)?;
                socket.set_reuse_port(reuse_port)?;
                socket.bind(&address.into())?;
                io::Result::Ok(socket)
            };
            let (udp, tcp) = (bind(Type::DGRAM)?, bind(Type::STREAM)?);
            tcp.listen(LISTEN_BACKLOG)?;
            Ok((UdpSocket::from_std(udp.into())?, TcpListener::from_std(tcp.into())?))
        };
        let (udp, tcp) = router.run_in_netns(open_sockets).await?;
        Ok(DnsResolver(Arc::new(ResolverInner {
            udp,
            tcp,
            index: RwLock::default(),
            host_resolv_conf: ResolvConfCache::new(resolv_conf),
            in_flight: Mutex::default(),
        })))
    }

    /// Replaces the directory from which queries are resolved.
    pub fn set_directory(&self, directory: DnsDirectory) {
        let index = Arc::new(NameIndex::new(directory));
        *self.0.index.write().unwrap_or_else(PoisonError::into_inner) = index;
    }

    /// Allows or forbids another resolver to bind the same port (`SO_REUSEPORT`).
    pub fn set_reuse_port(&self, reuse_port: bool) -> io::Result<()> {
        SockRef::from(&self.0.udp).set_reuse_port(reuse_port)?;
        SockRef::from(&self.0.tcp).set_reuse_port(reuse_port)
    }

    /// Serves queries forever. Dropping the future aborts all tasks that it spawned.
    pub async fn serve(&self) {
        tokio::join!(self.serve_udp(), self.serve_tcp());
    }

    async fn serve_udp(&self) {
        let mut forwards = JoinSet::new();
        let mut query = vec![0; usize::from(u16::MAX)];
        loop {
            let (length, from) = tokio::select! {
                Some(_) = forwards.join_next() => continue,
                received = self.0.udp.recv_from(&mut query) => match received {
                    Ok(received) => received,
                    Err(error) => {
                        tracing::debug!(%error, "failed to receive a DNS query");
                        tokio::time::sleep(Duration::from_millis(10)).await;
                        continue;
                    }
                },
            };
            let IpAddr::V4(client) = from.ip() else { continue };
            let query = &query[..length];
            match self.0.handle_query(client, query, DnsTransport::Udp) {
                QueryAction::Respond(response) => self.0.send(&response, from).await,
                QueryAction::Ignore => {}
                QueryAction::Forward => {
                    let (inner, query) = (self.0.clone(), query.to_vec());
                    let Some(permit) = InFlightPermit::try_acquire(&self.0, client) else {
                        self.0.send(&servfail_response(&query), from).await;
                        continue;
                    };
                    forwards.spawn(async move {
                        let _permit = permit;
                        let response = inner.forward(client, &query, DnsTransport::Udp).await;
                        inner.send(&response, from).await;
                    });
                }
            }
        }
    }

    async fn serve_tcp(&self) {
        let mut connections = JoinSet::new();
        loop {
            let (stream, from) = tokio::select! {
                Some(_) = connections.join_next() => continue,
                accepted = self.0.tcp.accept() => match accepted {
                    Ok(accepted) => accepted,
                    Err(error) => {
                        tracing::debug!(%error, "failed to accept a DNS connection");
                        tokio::time::sleep(Duration::from_millis(10)).await;
                        continue;
                    }
                },
            };
            let IpAddr::V4(client) = from.ip() else { continue };
            if let Some(permit) = InFlightPermit::try_acquire(&self.0, client) {
                let inner = self.0.clone();
                connections.spawn(async move {
                    let _permit = permit;
                    let _ = inner.serve_connection(stream, client).await;
                });
            }
        }
    }
}

impl ResolverInner {
    fn handle_query(&self, client: Ipv4Addr, query: &[u8], transport: DnsTransport) -> QueryAction {
        let index = self.index.read().unwrap_or_else(PoisonError::into_inner).clone();
        index.handle_query(client, query, transport, rand::random())
    }

    async fn forward(&self, client: Ipv4Addr, query: &[u8], transport: DnsTransport) -> Vec<u8> {
        let task_servers = {
            let index = self.index.read().unwrap_or_else(PoisonError::into_inner);
            index.directory.clients.get(&client).map(|client| client.resolvers.clone())
        };
        let task_servers: Vec<SocketAddr> = task_servers
            .unwrap_or_default()
            .into_iter()
            .map(|server| (server, DNS_PORT).into())
            .collect();
        let host_conf = self.host_resolv_conf.resolvers();
        let servers = if task_servers.is_empty() { &host_conf.servers } else { &task_servers };
        let response = upstream::forward_query(servers, query, transport).await;
        response.unwrap_or_else(|| servfail_response(query))
    }

    async fn send(&self, response: &[u8], to: SocketAddr) {
        if let Err(error) = self.udp.send_to(response, to).await {
            tracing::debug!(%to, %error, "failed to send a DNS response");
        }
    }

    async fn serve_connection(&self, mut stream: TcpStream, client: Ipv4Addr) -> io::Result<()> {
        loop {
            let query = upstream::read_message(&mut stream, MAX_TCP_QUERY_BYTES);
            let query = tokio::time::timeout(TCP_IDLE_TIMEOUT, query).await??;
            let response = match self.handle_query(client, &query, DnsTransport::Tcp) {
                QueryAction::Respond(response) => response,
                QueryAction::Forward => self.forward(client, &query, DnsTransport::Tcp).await,
                QueryAction::Ignore => return Ok(()),
            };
            tokio::time::timeout(TCP_IDLE_TIMEOUT, upstream::write_message(&mut stream, &response))
                .await??;
        }
    }
}

/// Builds a SERVFAIL response, which makes the client retry later. The query must have been parsed successfully before.
fn servfail_response(query: &[u8]) -> Vec<u8> {
    let Ok(request) = Message::from_vec(query) else { return Vec::new() };
    let mut response =
        Message::error_msg(request.metadata.id, OpCode::Query, ResponseCode::ServFail);
    response.queries = request.queries;
    response.to_vec().unwrap_or_default()
}

/// Counts one forwarded query or TCP connection against the in-flight limits until it is dropped.
struct InFlightPermit {
    inner: Arc<ResolverInner>,
    client: Ipv4Addr,
}

impl InFlightPermit {
    fn try_acquire(inner: &Arc<ResolverInner>, client: Ipv4Addr) -> Option<Self> {
        let mut in_flight = lock(&inner.in_flight);
        if in_flight.values().sum::<usize>() >= MAX_IN_FLIGHT {
            return None;
        }
        let count = in_flight.entry(client).or_default();
        if *count >= MAX_IN_FLIGHT_PER_CLIENT {
            return None;
        }
        *count += 1;
        Some(InFlightPermit { inner: inner.clone(), client })
    }
}

impl Drop for InFlightPermit {
    fn drop(&mut self) {
        let mut in_flight = lock(&self.inner.in_flight);
        if let Some(count) = in_flight.get_mut(&self.client) {
            *count -= 1;
            if *count == 0 {
                in_flight.remove(&self.client);
            }
        }
    }
}
