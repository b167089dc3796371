//! What comes before the first request: the PROXY header, TLS, and the choice between HTTP/1.1 and 2.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use bytes::{Buf, BytesMut};
use rustls::server::Acceptor;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::LazyConfigAcceptor;

use super::proxy_header::{self, Parsed};
use super::stream::Rewound;
use crate::request::host;
use crate::shared::Shared;
use crate::tls::Identity;
use crate::{Connection, Scheme};

/// How the preface of HTTP/2 begins. The method is reserved for it.
const HTTP2: &[u8] = b"PRI ";
const TLS_HANDSHAKE: u8 = 22;
/// A record with the fatal alert `unrecognized_name` (RFC 6066, section 3).
const UNRECOGNIZED_NAME: &[u8] = &[21, 3, 3, 0, 2, 2, 112];
const NOT_TLS: &[u8] =
    b"HTTP/1.1 400 Bad Request\r\nconnection: close\r\ncluster-reason: bad-request\r\n\
    content-type: text/plain\r\n\r\nThis port speaks HTTPS. Begin the address with https://\n";

pub struct Opened {
    pub stream: Box<dyn Connection>,
    pub peer: SocketAddr,
    pub replaced_address: Option<IpAddr>,
    pub server_name: String,
    pub identity: Option<Arc<Identity>>,
    pub is_http2: bool,
}

/// None: the connection is of no use.
pub async fn open(shared: &Shared, mut socket: TcpStream, scheme: Scheme) -> Option<Opened> {
    socket.set_nodelay(true).ok()?;
    let mut peer = canonical(socket.peer_addr().ok()?);
    let mut unread = BytesMut::new();
    let table = shared.table();
    let replaced_address = shared.local_tasks_address.filter(|source| {
        *source == peer.ip()
            // A task that is a trusted proxy under its real source address must remain trusted.
            && !table.trusts(*source)
            // A task must not gain the rights of another interface, such as a VPN's, by calling its address.
            && socket.local_addr().is_ok_and(|it| Some(canonical(it).ip()) == table.config.node_address)
    });
    let has_proxy_header = table.config.proxy_protocol && table.trusts(peer.ip());
    drop(table);
    if has_proxy_header {
        peer = read_proxy_header(&mut socket, &mut unread, peer).await?;
    } else if replaced_address.is_some() {
        peer.set_ip(socket.local_addr().ok()?.ip().to_canonical());
    }
    while unread.len() < HTTP2.len() && HTTP2.starts_with(&unread) {
        read_more(&mut socket, &mut unread).await?;
    }
    let (is_http2, is_tls) = (unread.starts_with(HTTP2), unread[0] == TLS_HANDSHAKE);
    let mut stream = Rewound { unread: unread.freeze(), stream: socket };
    match scheme {
        Scheme::Http => Some(Opened {
            stream: Box::new(stream),
            peer,
            replaced_address,
            server_name: String::new(),
            identity: None,
            is_http2,
        }),
        Scheme::Https if is_tls => accept_tls(shared, stream, peer, replaced_address).await,
        Scheme::Https => {
            let _ = stream.write_all(NOT_TLS).await;
            None
        }
    }
}

/// Returns the client's address.
async fn read_proxy_header(
    socket: &mut TcpStream,
    unread: &mut BytesMut,
    peer: SocketAddr,
) -> Option<SocketAddr> {
    loop {
        read_more(socket, unread).await?;
        match proxy_header::parse(unread) {
            Parsed::Incomplete => {}
            Parsed::Invalid => {
                tracing::debug!(%peer, "a trusted proxy sent no valid PROXY header");
                return None;
            }
            Parsed::Complete { length, source } => {
                unread.advance(length);
                return Some(source.map_or(peer, canonical));
            }
        }
    }
}

async fn accept_tls(
    shared: &Shared,
    stream: Rewound<TcpStream>,
    peer: SocketAddr,
    replaced_address: Option<IpAddr>,
) -> Option<Opened> {
    let mut start = LazyConfigAcceptor::new(Acceptor::default(), stream).await.ok()?;
    let identity = match start.client_hello().server_name() {
        Some(name) => {
            host::parse(name).and_then(|host| shared.table().identity(&host.name).cloned())
        }
        None => {
            let local = canonical(start.io.stream.local_addr().ok()?);
            shared.table().identity_without_name(local.ip()).cloned()
        }
    };
    let Some(config) = identity.as_ref().and_then(|it| it.server_config(&shared.tls)) else {
        let _ = start.io.write_all(UNRECOGNIZED_NAME).await;
        return None;
    };
    let server_name = start.client_hello().server_name().unwrap_or_default().to_owned();
    let stream = start.into_stream(config.clone()).await.ok()?;
    let is_http2 = stream.get_ref().1.alpn_protocol() == Some(b"h2");
    Some(Opened {
        stream: Box::new(stream),
        peer,
        replaced_address,
        server_name,
        identity,
        is_http2,
    })
}

async fn read_more(socket: &mut TcpStream, unread: &mut BytesMut) -> Option<()> {
    unread.reserve(4096);
    socket.read_buf(unread).await.ok().filter(|count| *count > 0).map(drop)
}

/// A listener for both families shows IPv4 clients as `::ffff:a.b.c.d`.
fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}
