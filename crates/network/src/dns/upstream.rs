//! Forwards queries for external names to the host's DNS servers.
//!
//! The sockets are in the host's namespace, so tasks resolve names exactly as the host does. This includes a resolver
//! with its own rules on the host's loopback interface.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Mutex;
use std::time::{Duration, SystemTime};

use cluster_daemon::lock;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::{Instant, interval, timeout_at};

use super::files::ResolvConf;
use super::response::DnsTransport;

/// Total timeout of a forwarded query. Clients wait five seconds, and an uncached name may take that long.
const FORWARD_TIMEOUT: Duration = Duration::from_millis(4900);
/// Delay before the next server is queried in parallel.
const NEXT_SERVER_DELAY: Duration = Duration::from_millis(1600);
/// Interval at which a UDP query is resent, in case the datagram was lost.
const RETRANSMIT_INTERVAL: Duration = Duration::from_secs(2);
const HEADER_LEN: usize = 12;

/// Cached contents of the host's `resolv.conf`, reloaded whenever the file changes.
#[derive(Debug)]
pub struct ResolvConfCache {
    file: PathBuf,
    cached: Mutex<(Option<SystemTime>, String)>,
}

impl ResolvConfCache {
    pub fn new(file: PathBuf) -> Self {
        ResolvConfCache { file, cached: Mutex::default() }
    }

    /// Returns the current upstream servers. The cached file is parsed on every call, because the network interfaces
    /// that it names may appear and disappear.
    pub fn resolvers(&self) -> ResolvConf {
        let modified = std::fs::metadata(&self.file).and_then(|file| file.modified()).ok();
        let mut cached = lock(&self.cached);
        if cached.0 != modified {
            *cached = (modified, std::fs::read_to_string(&self.file).unwrap_or_default());
        }
        ResolvConf::parse(&cached.1)
    }
}

/// Queries the servers in order until one gives a usable response. Returns `None` if no server responds.
pub async fn forward_query(
    servers: &[SocketAddr],
    query: &[u8],
    transport: DnsTransport,
) -> Option<Vec<u8>> {
    let requests = servers.iter().map(async |server| {
        let response = match transport {
            DnsTransport::Udp => query_udp(*server, query).await,
            DnsTransport::Tcp => query_tcp(*server, query).await,
        };
        response.inspect_err(
            |error| tracing::debug!(%server, %error, "failed to query an upstream resolver"),
        )
    });
    first_usable_response(requests).await
}

/// Starts `requests` one after another, without cancelling the earlier ones. Returns the first usable response, or else
/// the first response that reports a server failure.
async fn first_usable_response(
    mut requests: impl ExactSizeIterator<Item = impl Future<Output = io::Result<Vec<u8>>>>,
) -> Option<Vec<u8>> {
    let deadline = Instant::now() + FORWARD_TIMEOUT;
    let mut pending = FuturesUnordered::new();
    let mut failure = None;
    loop {
        pending.extend(requests.next());
        let is_last = requests.len() == 0;
        let step_deadline = if is_last { deadline } else { Instant::now() + NEXT_SERVER_DELAY };
        match timeout_at(step_deadline, pending.next()).await {
            // Like libc, try the next server: it may succeed where this server failed.
            Ok(Some(Ok(response))) if is_server_failure(&response) => {
                failure.get_or_insert(response);
            }
            Ok(Some(Ok(response))) => return Some(response),
            Ok(None) => return failure,
            Err(_) if is_last => return failure,
            Ok(Some(Err(_))) | Err(_) => {}
        }
    }
}

/// Returns whether the response code is SERVFAIL, NOTIMP or REFUSED.
fn is_server_failure(response: &[u8]) -> bool {
    matches!(response[3] & 0xf, 2 | 4 | 5)
}

/// Sends the query over UDP, with an unpredictable ID and source port. The response gets the query's original ID.
async fn query_udp(server: SocketAddr, query: &[u8]) -> io::Result<Vec<u8>> {
    let local_addr: SocketAddr = match server {
        SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
        SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
    };
    let socket = UdpSocket::bind(local_addr).await?;
    socket.connect(server).await?;
    let mut request = query.to_vec();
    let id = request.get_mut(..2).ok_or(io::ErrorKind::InvalidInput)?;
    id.copy_from_slice(&rand::random::<[u8; 2]>());
    let mut response = vec![0; usize::from(u16::MAX)];
    let mut retransmit = interval(RETRANSMIT_INTERVAL);
    loop {
        let length = tokio::select! {
            received = socket.recv(&mut response) => received?,
            _ = retransmit.tick() => {
                socket.send(&request).await?;
                continue;
            }
        };
        if is_response_to(&response[..length], &request) {
            response.truncate(length);
            response[..2].copy_from_slice(&query[..2]);
            return Ok(response);
        }
    }
}

async fn query_tcp(server: SocketAddr, query: &[u8]) -> io::Result<Vec<u8>> {
    let mut stream = TcpStream::connect(server).await?;
    write_message(&mut stream, query).await?;
    let response = read_message(&mut stream, usize::from(u16::MAX)).await?;
    if is_response_to(&response, query) {
        Ok(response)
    } else {
        Err(io::ErrorKind::InvalidData.into())
    }
}

/// Reads a length-prefixed DNS message. Messages longer than `max_len` are rejected.
pub async fn read_message(stream: &mut TcpStream, max_len: usize) -> io::Result<Vec<u8>> {
    let length = usize::from(stream.read_u16().await?);
    if length > max_len {
        return Err(io::ErrorKind::InvalidData.into());
    }
    let mut message = vec![0; length];
    stream.read_exact(&mut message).await?;
    Ok(message)
}

pub async fn write_message(stream: &mut TcpStream, message: &[u8]) -> io::Result<()> {
    let length = u16::try_from(message.len()).map_err(io::Error::other)?;
    stream.write_all(&[&length.to_be_bytes(), message].concat()).await
}

/// Returns whether `response` matches the ID and name of `query`.
pub fn is_response_to(response: &[u8], query: &[u8]) -> bool {
    let is_response =
        response.len() >= HEADER_LEN && response[2] & 0x80 != 0 && response[..2] == query[..2];
    let question_name = |message: &[u8]| {
        let name = message.get(HEADER_LEN..)?;
        let end = name.iter().position(|byte| *byte == 0)?;
        Some(name[..end].to_ascii_lowercase())
    };
    // An error response may omit the question section.
    is_response && (response[4..6] == [0, 0] || question_name(response) == question_name(query))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Spawns a server that responds to every query with this response code.
    async fn spawn_server(rcode: u8) -> SocketAddr {
        let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let address = socket.local_addr().unwrap();
        tokio::spawn(async move {
            let mut query = [0; 512];
            while let Ok((length, from)) = socket.recv_from(&mut query).await {
                query[2] |= 0x80;
                query[3] = rcode;
                socket.send_to(&query[..length], from).await.unwrap();
            }
        });
        address
    }

    #[tokio::test]
    async fn server_failure_falls_back_to_next_server() {
        const SERVFAIL: u8 = 2;
        const NXDOMAIN: u8 = 3;
        let query = [&[7, 7, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0][..], b"\x02db\0\0\x01\0\x01"].concat();
        let [failing, nxdomain, working] =
            [spawn_server(SERVFAIL).await, spawn_server(NXDOMAIN).await, spawn_server(0).await];
        for (servers, rcode) in [
            (vec![failing, working], 0),
            (vec![nxdomain, working], NXDOMAIN),
            (vec![failing, failing], SERVFAIL),
        ] {
            let response = forward_query(&servers, &query, DnsTransport::Udp).await.unwrap();
            assert_eq!(response[3], rcode);
        }
    }

    /// Simulates servers, each given as a delay in milliseconds and a response code. Returns the elapsed time and the
    /// resulting code.
    async fn simulate(servers: &[(u64, u8)]) -> (u128, Option<u8>) {
        let start = Instant::now();
        let requests = servers.iter().map(async |(delay, code)| {
            tokio::time::sleep(Duration::from_millis(*delay)).await;
            Ok(vec![0, 0, 0x80, *code])
        });
        let response = first_usable_response(requests).await;
        (start.elapsed().as_millis(), response.map(|response| response[3]))
    }

    #[tokio::test(start_paused = true)]
    async fn slow_server_may_use_the_whole_timeout() {
        const NEVER: u64 = 60_000;
        assert_eq!(simulate(&[(4000, 0)]).await, (4000, Some(0)));
        assert_eq!(simulate(&[(4000, 0), (NEVER, 0)]).await, (4000, Some(0)));
        assert_eq!(simulate(&[(NEVER, 0), (100, 0), (0, 3)]).await, (1700, Some(0)));
        assert_eq!(simulate(&[(NEVER, 0), (NEVER, 0), (1000, 0)]).await, (4200, Some(0)));
        assert_eq!(simulate(&[(50, 2), (3000, 0)]).await, (3050, Some(0)));
        assert_eq!(simulate(&[(50, 2), (NEVER, 0)]).await, (4900, Some(2)));
        assert_eq!(simulate(&[(NEVER, 0)]).await, (4900, None));
        assert_eq!(simulate(&[]).await, (0, None));
    }

    #[tokio::test]
    async fn lost_udp_query_is_retransmitted() {
        let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let servers = [socket.local_addr().unwrap()];
        let query = [&[7, 7, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0][..], b"\x02db\0\0\x01\0\x01"].concat();
        let lossy_server = async {
            let mut request = [0; 512];
            socket.recv_from(&mut request).await.unwrap();
            let (length, from) = socket.recv_from(&mut request).await.unwrap();
            request[2] |= 0x80;
            socket.send_to(&request[..length], from).await.unwrap();
        };
        let (response, ()) =
            tokio::join!(forward_query(&servers, &query, DnsTransport::Udp), lossy_server);
        assert_eq!(response.unwrap()[..2], query[..2]);
    }

    #[test]
    fn response_must_match_query_id_and_name() {
        let query = [&[7, 7, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0][..], b"\x02Db\0\0\x01\0\x01"].concat();
        assert!(!is_response_to(&query, &query), "a query is not a response");
        let mut response = query.clone();
        response[2] |= 0x80;
        response[13] = b'd';
        assert!(is_response_to(&response, &query));
        response[14] = b'x';
        assert!(!is_response_to(&response, &query), "different name");
        response[14] = b'b';
        response[0] = 1;
        assert!(!is_response_to(&response, &query), "different ID");
        assert!(!is_response_to(&[7, 7, 0x80], &query));
    }
}
