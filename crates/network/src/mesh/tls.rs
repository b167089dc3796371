//! Mutual TLS for connections between workers.
//!
//! The mesh only needs streams with an authenticated peer. Workers use [`IdentityTls`]; the trait lets the mesh's tests
//! avoid certificates where they are irrelevant.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::time::Duration;

use cluster_identity::{AlpnProtocol, ClientStream, TlsClient, TlsConn, TlsIdentity, TlsServer};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

/// A connection after its handshake.
pub trait MeshStream: AsyncRead + AsyncWrite + Send + Unpin {
    /// Returns the node id from the client's certificate, or `None` for an outgoing connection.
    fn client_node_id(&self) -> Option<&str> {
        None
    }

    /// Returns the underlying socket of an incoming connection.
    fn accepted_socket(&self) -> Option<&TcpStream> {
        None
    }
}

impl MeshStream for ClientStream {}

impl MeshStream for TlsConn {
    fn client_node_id(&self) -> Option<&str> {
        Some(&self.info().peer.as_ref()?.node_id)
    }

    fn accepted_socket(&self) -> Option<&TcpStream> {
        self.tcp()
    }
}

pub type BoxStream = Box<dyn MeshStream>;

pub type HandshakeFuture<'a> = Pin<Box<dyn Future<Output = io::Result<BoxStream>> + Send + 'a>>;

/// Mutual authentication of workers.
pub trait MeshTls: Send + Sync + 'static {
    /// Connects to the mesh port at `addr`. Must fail unless the peer authenticates within `timeout` as the worker
    /// `node_id` of this cluster.
    fn connect<'a>(
        &'a self,
        addr: SocketAddr,
        node_id: &'a str,
        timeout: Duration,
    ) -> HandshakeFuture<'a>;

    /// Performs the server side of the handshake. Must fail unless the peer authenticates as a worker of this cluster.
    fn accept(&self, stream: TcpStream) -> HandshakeFuture<'_>;

    /// Returns whether the node has been removed from the cluster.
    fn is_denied(&self, _node_id: &str) -> bool {
        false
    }
}

/// Mutual TLS with the worker's node certificate.
pub struct IdentityTls {
    identity: TlsIdentity,
    server: TlsServer,
}

impl IdentityTls {
    /// Creates the TLS configuration from `identity`. Later certificate renewals take effect automatically.
    pub fn new(identity: &TlsIdentity) -> Self {
        IdentityTls {
            identity: identity.clone(),
            server: TlsServer::new(identity, AlpnProtocol::Mesh),
        }
    }
}

impl MeshTls for IdentityTls {
    fn is_denied(&self, node_id: &str) -> bool {
        self.identity.is_denied(node_id)
    }

    fn connect<'a>(
        &'a self,
        addr: SocketAddr,
        node_id: &'a str,
        timeout: Duration,
    ) -> HandshakeFuture<'a> {
        Box::pin(async move {
            let client = TlsClient::for_mesh_peer(&self.identity, node_id);
            let dialed = client.dial(&addr.to_string(), timeout).await;
            let stream = dialed.map_err(io::Error::other)?;
            Ok(Box::new(stream) as BoxStream)
        })
    }

    fn accept(&self, stream: TcpStream) -> HandshakeFuture<'_> {
        Box::pin(async move {
            let addr = stream.peer_addr()?;
            let accepted = self.server.accept(stream, addr).await;
            let stream = accepted.map_err(io::Error::other)?;
            Ok(Box::new(stream) as BoxStream)
        })
    }
}
