//! The client side: connects over TCP and TLS, verifies the server's identity, and builds gRPC channels.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use hyper_util::rt::TokioIo;
use rustls::client::Resumption;
use rustls::version::TLS13;
use rustls::{CertificateError, ClientConfig};
use rustls_pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::transport::{Channel, Endpoint, Uri};

use crate::certificate::{CaDigest, LeafCertificate};
use crate::net::{NetSocket, NetTransport};
use crate::role::{Role, node_server_name, role_server_name};
use crate::tls::connect_error::{ConnectError, find_connect_error};
use crate::tls::pinned::{PinnedCa, PinnedVerifier};
use crate::tls::silence_limit::SilenceLimited;
use crate::tls::{
    AlpnProtocol, TlsError, TlsIdentity, crypto_provider, is_valid_address, root_store,
};

/// Size of the first read, which fits the initial SETTINGS frame of an HTTP/2 server.
const FIRST_READ_BYTES: usize = 1024;

/// A TLS connector: the client's credentials and the expected server. It is cheap to clone, and picks up a new identity
/// after [`TlsIdentity::replace`].
#[derive(Clone, Debug)]
pub struct TlsClient {
    auth: ClientAuth,
    net: NetTransport,
}

#[derive(Clone, Debug)]
enum ClientAuth {
    /// The client presents its certificate. `role` and `node_id` describe the expected server; `None` accepts any node.
    Member { identity: TlsIdentity, protocol: AlpnProtocol, role: Role, node_id: Option<String> },
    /// The client has no certificate, and trusts the CA whose digest its join token pins.
    Pinned { config: Arc<ClientConfig>, verifier: Arc<PinnedVerifier> },
    /// The client presents no certificate, and trusts the CAs of its identity.
    Anonymous { config: Arc<ClientConfig>, cluster_id: String },
}

impl TlsClient {
    /// Creates a gRPC client that accepts any manager of the cluster.
    pub fn for_any_manager(identity: &TlsIdentity) -> Self {
        Self::member(identity, AlpnProtocol::Grpc, Role::Manager, None)
    }

    /// Creates a gRPC client that accepts only the manager `node_id`. Managers use it among themselves, because an
    /// address may have been reassigned to another manager.
    pub fn for_manager(identity: &TlsIdentity, node_id: &str) -> Self {
        Self::member(identity, AlpnProtocol::Grpc, Role::Manager, Some(node_id))
    }

    /// Creates a routing mesh client that accepts only the worker `node_id`.
    pub fn for_mesh_peer(identity: &TlsIdentity, node_id: &str) -> Self {
        Self::member(identity, AlpnProtocol::Mesh, Role::Worker, Some(node_id))
    }

    /// Creates a routing mesh client that accepts any worker of the cluster. TLS sessions are cached by server name,
    /// and this client uses one name for all workers. A client from [`TlsClient::for_mesh_peer`] therefore resumes
    /// sessions more reliably and reconnects faster.
    pub fn for_any_mesh_peer(identity: &TlsIdentity) -> Self {
        Self::member(identity, AlpnProtocol::Mesh, Role::Worker, None)
    }

    /// Creates a client for a joining node. It has no certificate, and trusts the CA whose digest the join token pins.
    pub fn pinned(ca_digest: CaDigest) -> Result<Self, TlsError> {
        let verifier = Arc::new(PinnedVerifier::new(ca_digest));
        let mut config = ClientConfig::builder_with_provider(crypto_provider())
            .with_protocol_versions(&[&TLS13])
            .map_err(|source| TlsError::Configure { node_id: "joiner".into(), source })?
            .dangerous()
            .with_custom_certificate_verifier(verifier.clone())
            .with_no_client_auth();
        config.alpn_protocols = vec![AlpnProtocol::Grpc.alpn().to_vec()];
        config.resumption = Resumption::disabled();
        Ok(Self {
            auth: ClientAuth::Pinned { config: Arc::new(config), verifier },
            net: NetTransport::default(),
        })
    }

    /// Creates a client without a certificate that accepts any manager of the cluster, for a node whose certificate has
    /// expired.
    pub fn anonymous(identity: &TlsIdentity) -> Result<Self, TlsError> {
        let loaded = identity.loaded();
        let node_id = loaded.identity.node_id.clone();
        let mut config = ClientConfig::builder_with_provider(crypto_provider())
            .with_protocol_versions(&[&TLS13])
            .map_err(|source| TlsError::Configure { node_id, source })?
            .with_root_certificates(root_store(&loaded.identity)?)
            .with_no_client_auth();
        config.alpn_protocols = vec![AlpnProtocol::Grpc.alpn().to_vec()];
        config.resumption = Resumption::disabled();
        let cluster_id = loaded.identity.cluster_id.clone();
        let auth = ClientAuth::Anonymous { config: Arc::new(config), cluster_id };
        Ok(Self { auth, net: identity.transport().clone() })
    }

    /// Returns the CA that a [`TlsClient::pinned`] client verified, or `None` before it has connected.
    pub fn pinned_ca(&self) -> Option<PinnedCa> {
        match &self.auth {
            ClientAuth::Pinned { verifier, .. } => verifier.pinned_ca(),
            ClientAuth::Member { .. } | ClientAuth::Anonymous { .. } => None,
        }
    }

    fn member(
        identity: &TlsIdentity,
        protocol: AlpnProtocol,
        role: Role,
        node_id: Option<&str>,
    ) -> Self {
        let (identity, net) = (identity.clone(), identity.transport().clone());
        let node_id = node_id.map(str::to_owned);
        Self { auth: ClientAuth::Member { identity, protocol, role, node_id }, net }
    }

    /// Sets the transport that the client connects over.
    pub fn with_transport(mut self, net: &NetTransport) -> Self {
        self.net = net.clone();
        self
    }

    /// Connects to `address` (`HOST:PORT`) and verifies the server, all within `timeout`.
    ///
    /// For gRPC, this also waits for the server's first bytes. In TLS 1.3, a client learns that its certificate was
    /// rejected only after the handshake appears complete.
    pub async fn dial(
        &self,
        address: &str,
        timeout: Duration,
    ) -> Result<ClientStream, ConnectError> {
        if !is_valid_address(address) {
            return Err(ConnectError::BadAddress { address: address.chars().take(80).collect() });
        }
        let timeout_error = |_| ConnectError::Timeout { address: address.into(), after: timeout };
        tokio::time::timeout(timeout, self.dial_without_timeout(address))
            .await
            .map_err(timeout_error)?
    }

    async fn dial_without_timeout(&self, address: &str) -> Result<ClientStream, ConnectError> {
        let params = self.handshake_params(address)?;
        let socket = self.net.connect(address).await.map_err(|source| {
            ConnectError::Unreachable { address: address.into(), source: Arc::new(source) }
        })?;
        socket.set_tcp_options();
        let to_error =
            |error| ConnectError::from_tls(address, &params.expected_server, params.pinned, error);
        let tls = TlsConnector::from(params.config)
            .connect(params.server_name, socket)
            .await
            .map_err(to_error)?;
        let leaf = check_peer(
            address,
            &tls,
            params.server_role,
            params.protocol,
            &params.expected_server,
        )?;
        if let ClientAuth::Member { identity, .. } = &self.auth
            && identity.is_denied(&leaf.subject.node_id)
        {
            let node_id = leaf.subject.node_id;
            return Err(ConnectError::PeerRemoved { address: address.into(), node_id });
        }
        let mut stream = ClientStream { tls, prefetched: Vec::new(), consumed: 0 };
        if params.protocol == AlpnProtocol::Grpc {
            stream.prefetch().await.map_err(to_error)?;
        }
        Ok(stream)
    }

    fn handshake_params(&self, address: &str) -> Result<HandshakeParams, ConnectError> {
        let (config, name, role, protocol, expected, pinned) = match &self.auth {
            ClientAuth::Pinned { config, .. } => {
                // The pinned verifier checks the CA digest and the role, and ignores this name.
                let name = role_server_name(Role::Manager, "unknown");
                let expected = "a manager".to_owned();
                (config.clone(), name, Role::Manager, AlpnProtocol::Grpc, expected, true)
            }
            ClientAuth::Anonymous { config, cluster_id } => {
                let name = role_server_name(Role::Manager, cluster_id);
                let expected = format!("a manager of cluster {cluster_id}");
                (config.clone(), name, Role::Manager, AlpnProtocol::Grpc, expected, false)
            }
            ClientAuth::Member { identity, protocol, role, node_id } => {
                let loaded = identity.loaded();
                let now = crate::now_unix();
                if now > loaded.leaf.not_after {
                    return Err(ConnectError::LocalCertExpired {
                        not_after: loaded.leaf.not_after,
                    });
                }
                if now < loaded.leaf.not_before {
                    return Err(ConnectError::LocalCertNotYetValid {
                        not_before: loaded.leaf.not_before,
                    });
                }
                let cluster_id = &loaded.identity.cluster_id;
                let (name, expected) = match node_id {
                    Some(id) => (node_server_name(id, cluster_id), format!("the {role} {id}")),
                    None => (
                        role_server_name(*role, cluster_id),
                        format!("a {role} of cluster {cluster_id}"),
                    ),
                };
                (loaded.client_config(*protocol), name, *role, *protocol, expected, false)
            }
        };
        let name = ServerName::try_from(name).map_err(|_| ConnectError::WrongPeer {
            address: address.into(),
            expected: expected.clone(),
        })?;
        Ok(HandshakeParams {
            config,
            server_name: name,
            server_role: role,
            protocol,
            expected_server: expected,
            pinned,
        })
    }
}

struct HandshakeParams {
    config: Arc<ClientConfig>,
    server_name: ServerName<'static>,
    server_role: Role,
    protocol: AlpnProtocol,
    /// Description of the expected server, for error messages.
    expected_server: String,
    /// Whether the trusted CA comes from a join token.
    pinned: bool,
}

/// Checks the server's protocol, role and expiry after the handshake, because a resumed session skips certificate
/// verification.
fn check_peer(
    address: &str,
    tls: &TlsStream<NetSocket>,
    role: Role,
    protocol: AlpnProtocol,
    expected: &str,
) -> Result<LeafCertificate, ConnectError> {
    let (_, session) = tls.get_ref();
    if session.alpn_protocol() != Some(protocol.alpn()) {
        return Err(ConnectError::WrongProtocol { address: address.into() });
    }
    let leaf = session
        .peer_certificates()
        .and_then(|chain| chain.first())
        .and_then(|der| LeafCertificate::from_der(der).ok())
        .filter(|leaf| leaf.subject.role == role)
        .ok_or_else(|| ConnectError::WrongPeer {
            address: address.into(),
            expected: expected.into(),
        })?;
    if crate::now_unix() > leaf.not_after {
        return Err(ConnectError::PeerExpired {
            address: address.into(),
            source: CertificateError::Expired.into(),
        });
    }
    Ok(leaf)
}

/// A connection to a verified peer.
pub struct ClientStream {
    tls: TlsStream<NetSocket>,
    /// Bytes that [`TlsClient::dial`] has read and that the caller has not consumed yet.
    prefetched: Vec<u8>,
    consumed: usize,
}

impl ClientStream {
    pub fn peer_addr(&self) -> io::Result<SocketAddr> {
        self.tls.get_ref().0.peer_addr()
    }

    /// Returns whether the handshake resumed an earlier TLS session.
    pub fn is_resumed(&self) -> bool {
        self.tls.get_ref().1.handshake_kind() == Some(rustls::HandshakeKind::Resumed)
    }

    async fn prefetch(&mut self) -> io::Result<()> {
        let mut prefetched = vec![0; FIRST_READ_BYTES];
        let read = self.tls.read(&mut prefetched).await?;
        if read == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        prefetched.truncate(read);
        self.prefetched = prefetched;
        Ok(())
    }
}

impl AsyncRead for ClientStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let buffered = self.prefetched.len() - self.consumed;
        if buffered == 0 {
            return Pin::new(&mut self.tls).poll_read(cx, buf);
        }
        let len = buffered.min(buf.remaining());
        let start = self.consumed;
        buf.put_slice(&self.prefetched[start..start + len]);
        self.consumed += len;
        if self.consumed == self.prefetched.len() {
            self.prefetched = Vec::new();
            self.consumed = 0;
        }
        Poll::Ready(Ok(()))
    }
}

forward_async_write!(ClientStream);

/// Timeouts and flow control of a gRPC channel. The defaults detect a dead peer within a few seconds, which suits a
/// worker: it must reach a manager again before its heartbeat lease expires.
#[derive(Clone, Debug)]
pub struct ChannelOptions {
    /// Timeout of each connection attempt, including TCP, TLS and the server's first bytes.
    pub connect_timeout: Duration,
    /// Timeout of each request, including streaming requests. With `None`, the caller is responsible for timeouts.
    pub request_timeout: Option<Duration>,
    /// Interval of HTTP/2 pings, which are also sent while the channel is idle.
    pub keep_alive_interval: Duration,
    /// Time to wait for a ping response before the connection is considered dead.
    pub keep_alive_timeout: Duration,
    /// A shorter `keep_alive_timeout` that applies once the connection is stable.
    pub stable_keep_alive_timeout: Option<Duration>,
    /// HTTP/2 flow-control window of each stream, in bytes.
    pub stream_window: u32,
    /// HTTP/2 flow-control window of the connection, in bytes.
    pub connection_window: u32,
}

impl Default for ChannelOptions {
    fn default() -> Self {
        Self {
            connect_timeout: Duration::from_secs(3),
            request_timeout: None,
            keep_alive_interval: Duration::from_secs(2),
            keep_alive_timeout: Duration::from_secs(2),
            stable_keep_alive_timeout: None,
            stream_window: 256 * 1024,
            connection_window: 1024 * 1024,
        }
    }
}

impl ChannelOptions {
    /// Ping timeout of a connection that carries bulk data. A ping is queued behind that data, which takes many seconds
    /// on a slow link, and a transfer cannot continue on another connection.
    pub const TRANSFER_PING_TIMEOUT: Duration = Duration::from_secs(60);

    /// Returns the options of a connection that carries bulk data.
    pub fn for_transfer() -> Self {
        Self { keep_alive_timeout: Self::TRANSFER_PING_TIMEOUT, ..Self::default() }
    }

    fn endpoint(&self, address: &str) -> Result<Endpoint, ConnectError> {
        let bad_address =
            || ConnectError::BadAddress { address: address.chars().take(80).collect() };
        if !is_valid_address(address) {
            return Err(bad_address());
        }
        let uri = Uri::builder()
            .scheme("http")
            .authority(address)
            .path_and_query("/")
            .build()
            .map_err(|_| bad_address())?;
        let endpoint = Endpoint::from(uri)
            .http2_keep_alive_interval(self.keep_alive_interval)
            .keep_alive_timeout(self.keep_alive_timeout)
            .keep_alive_while_idle(true)
            .initial_stream_window_size(self.stream_window)
            .initial_connection_window_size(self.connection_window);
        Ok(match self.request_timeout {
            Some(timeout) => endpoint.timeout(timeout),
            None => endpoint,
        })
    }
}

/// Opens a gRPC channel to `address` (`HOST:PORT`). The channel reconnects automatically after a failure.
pub async fn connect(
    address: &str,
    client: &TlsClient,
    options: &ChannelOptions,
) -> Result<Channel, ConnectError> {
    let endpoint = options.endpoint(address)?;
    endpoint.connect_with_connector(connector(address, client, options)).await.map_err(|error| {
        find_connect_error(&error).cloned().unwrap_or_else(|| ConnectError::Http2 {
            address: address.into(),
            source: Arc::new(error),
        })
    })
}

/// Like [`connect`], but connects on the first request. Use [`find_connect_error`] to extract the cause from the status
/// of a failed request.
pub fn connect_lazy(
    address: &str,
    client: &TlsClient,
    options: &ChannelOptions,
) -> Result<Channel, ConnectError> {
    let endpoint = options.endpoint(address)?;
    Ok(endpoint.connect_with_connector_lazy(connector(address, client, options)))
}

fn connector(
    address: &str,
    client: &TlsClient,
    options: &ChannelOptions,
) -> impl tower::Service<
    Uri,
    Response = TokioIo<SilenceLimited<ClientStream>>,
    Error = ConnectError,
    Future = impl Future<Output = Result<TokioIo<SilenceLimited<ClientStream>>, ConnectError>>
             + Send
             + use<>,
> + Send
+ use<> {
    let (address, client): (Arc<str>, _) = (address.into(), client.clone());
    let ChannelOptions { connect_timeout, keep_alive_interval, stable_keep_alive_timeout, .. } =
        *options;
    tower::service_fn(move |_: Uri| {
        let (address, client) = (address.clone(), client.clone());
        async move {
            let stream = client.dial(&address, connect_timeout).await?;
            Ok(TokioIo::new(SilenceLimited::new(
                stream,
                keep_alive_interval,
                stable_keep_alive_timeout,
            )))
        }
    })
}
