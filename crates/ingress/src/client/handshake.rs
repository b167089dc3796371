//! Connection setup before the first request: the PROXY header, TLS, and the choice between HTTP/1.1 and HTTP/2.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use bytes::{Buf, BytesMut};
use rustls::server::Acceptor;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::LazyConfigAcceptor;

use super::proxy_header::{self, ParseOutcome};
use super::stream::ReplayStream;
use crate::request::host;
use crate::shared::Shared;
use crate::tls::ServerIdentity;
use crate::{ByteStream, Scheme};

/// The start of the HTTP/2 connection preface. The method `PRI` is reserved for this purpose.
const HTTP2_PREFACE_START: &[u8] = b"PRI ";
const TLS_HANDSHAKE_RECORD: u8 = 22;
/// A TLS record with the fatal alert `unrecognized_name` (RFC 6066, section 3).
const UNRECOGNIZED_NAME_ALERT: &[u8] = &[21, 3, 3, 0, 2, 2, 112];
const NOT_TLS_RESPONSE: &[u8] =
    b"HTTP/1.1 400 Bad Request\r\nconnection: close\r\ncluster-reason: bad-request\r\n\
    content-type: text/plain\r\n\r\nThis port speaks HTTPS. Begin the address with https://\n";

pub struct AcceptedConnection {
    pub stream: Box<dyn ByteStream>,
    pub peer: SocketAddr,
    pub original_source: Option<IpAddr>,
    pub server_name: String,
    pub identity: Option<Arc<ServerIdentity>>,
    pub is_http2: bool,
}

/// Performs the handshake. Returns `None` if it fails and the connection must be dropped.
pub async fn accept(
    shared: &Shared,
    mut socket: TcpStream,
    scheme: Scheme,
) -> Option<AcceptedConnection> {
    socket.set_nodelay(true).ok()?;
    let mut peer = canonical_address(socket.peer_addr().ok()?);
    let mut read_ahead = BytesMut::new();
    let table = shared.table();
    // A connection from a task on this node is reported as coming from the node's address. In that case,
    // `original_source` keeps the source address from before this rewrite.
    let original_source = shared.local_tasks_address.filter(|source| {
        *source == peer.ip()
            // Do not rewrite a source that is listed as a trusted proxy, because it would lose that trust.
            && !table.is_trusted_proxy(*source)
            // The source is rewritten to the address that the task connected to. Allow only the node's address, or a
            // task could pose as another interface, such as a VPN, and gain its permissions.
            && socket.local_addr().is_ok_and(|local| Some(canonical_address(local).ip()) == table.config.node_address)
    });
    let has_proxy_header = table.config.proxy_protocol && table.is_trusted_proxy(peer.ip());
    drop(table);
    if has_proxy_header {
        peer = read_proxy_header(&mut socket, &mut read_ahead, peer).await?;
    } else if original_source.is_some() {
        peer.set_ip(socket.local_addr().ok()?.ip().to_canonical());
    }
    while read_ahead.len() < HTTP2_PREFACE_START.len()
        && HTTP2_PREFACE_START.starts_with(&read_ahead)
    {
        read_more(&mut socket, &mut read_ahead).await?;
    }
    let (is_http2, is_tls) =
        (read_ahead.starts_with(HTTP2_PREFACE_START), read_ahead[0] == TLS_HANDSHAKE_RECORD);
    let mut stream = ReplayStream { read_ahead: read_ahead.freeze(), stream: socket };
    match scheme {
        Scheme::Http => Some(AcceptedConnection {
            stream: Box::new(stream),
            peer,
            original_source,
            server_name: String::new(),
            identity: None,
            is_http2,
        }),
        Scheme::Https if is_tls => accept_tls(shared, stream, peer, original_source).await,
        Scheme::Https => {
            let _ = stream.write_all(NOT_TLS_RESPONSE).await;
            None
        }
    }
}

/// Reads the PROXY header and returns the client's address.
async fn read_proxy_header(
    socket: &mut TcpStream,
    read_ahead: &mut BytesMut,
    peer: SocketAddr,
) -> Option<SocketAddr> {
    loop {
        read_more(socket, read_ahead).await?;
        match proxy_header::parse(read_ahead) {
            ParseOutcome::Incomplete => {}
            ParseOutcome::Invalid => {
                tracing::debug!(%peer, "a trusted proxy sent no valid PROXY header");
                return None;
            }
            ParseOutcome::Complete { length, source } => {
                read_ahead.advance(length);
                return Some(source.map_or(peer, canonical_address));
            }
        }
    }
}

async fn accept_tls(
    shared: &Shared,
    stream: ReplayStream<TcpStream>,
    peer: SocketAddr,
    original_source: Option<IpAddr>,
) -> Option<AcceptedConnection> {
    let mut handshake = LazyConfigAcceptor::new(Acceptor::default(), stream).await.ok()?;
    let identity = match handshake.client_hello().server_name() {
        Some(name) => {
            host::parse(name).and_then(|host| shared.table().tls_identity(&host.name).cloned())
        }
        None => {
            let local_address = canonical_address(handshake.io.stream.local_addr().ok()?);
            shared.table().identity_without_sni(local_address.ip()).cloned()
        }
    };
    let Some(config) = identity.as_ref().and_then(|selected| selected.server_config(&shared.tls))
    else {
        let _ = handshake.io.write_all(UNRECOGNIZED_NAME_ALERT).await;
        return None;
    };
    let server_name = handshake.client_hello().server_name().unwrap_or_default().to_owned();
    let stream = handshake.into_stream(config.clone()).await.ok()?;
    let is_http2 = stream.get_ref().1.alpn_protocol() == Some(b"h2");
    Some(AcceptedConnection {
        stream: Box::new(stream),
        peer,
        original_source,
        server_name,
        identity,
        is_http2,
    })
}

async fn read_more(socket: &mut TcpStream, read_ahead: &mut BytesMut) -> Option<()> {
    read_ahead.reserve(4096);
    socket.read_buf(read_ahead).await.ok().filter(|count| *count > 0).map(drop)
}

/// Unmaps IPv4 addresses, which a dual-stack listener reports as `::ffff:a.b.c.d`.
fn canonical_address(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}
