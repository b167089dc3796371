//! TLS configuration for all cluster connections, with an identity that can be replaced at run time.
//!
//! Both ends are our own binaries, so only TLS 1.3 with the ring provider is supported. A configuration trusts only the
//! identity's CAs and never reads the host's trust store. Replacing the identity rebuilds the configurations and
//! invalidates session tickets, so a session cannot be resumed after the trusted CAs change. Established connections
//! are not affected.

/// Implements `AsyncWrite` for a stream by forwarding to its field `tls`.
macro_rules! forward_async_write {
    ($stream:ty $(, $inner:ident)?) => {
        impl$(<$inner: AsyncWrite + Unpin>)? AsyncWrite for $stream {
            fn poll_write(
                mut self: Pin<&mut Self>,
                cx: &mut Context<'_>,
                bytes: &[u8],
            ) -> Poll<io::Result<usize>> {
                Pin::new(&mut self.tls).poll_write(cx, bytes)
            }

            fn poll_write_vectored(
                mut self: Pin<&mut Self>,
                cx: &mut Context<'_>,
                bufs: &[io::IoSlice<'_>],
            ) -> Poll<io::Result<usize>> {
                Pin::new(&mut self.tls).poll_write_vectored(cx, bufs)
            }

            fn is_write_vectored(&self) -> bool {
                self.tls.is_write_vectored()
            }

            fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
                Pin::new(&mut self.tls).poll_flush(cx)
            }

            fn poll_shutdown(
                mut self: Pin<&mut Self>,
                cx: &mut Context<'_>,
            ) -> Poll<io::Result<()>> {
                Pin::new(&mut self.tls).poll_shutdown(cx)
            }
        }
    };
}

pub(crate) mod adaptive_timeout;
pub(crate) mod client;
pub(crate) mod connect_error;
pub(crate) mod handshake_pacer;
mod handshake_queue;
pub(crate) mod log_limiter;
pub(crate) mod pinned;
pub(crate) mod server;
mod silence_limit;
#[cfg(test)]
mod tests;

use std::collections::HashSet;
use std::fmt;
use std::sync::{Arc, PoisonError, RwLock};

use rustls::client::Resumption;
use rustls::crypto::CryptoProvider;
use rustls::server::WebPkiClientVerifier;
use rustls::sign::SingleCertAndKey;
use rustls::version::TLS13;
use rustls::{ClientConfig, RootCertStore, ServerConfig};

use crate::certificate::{self, LeafCertificate};
use crate::identity::{self, Identity};
use crate::net::NetTransport;

/// Size of the client's session cache for TLS resumption.
const SESSION_CACHE_SIZE: usize = 512;

#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    #[error("the identity cannot be used for TLS")]
    Identity(#[from] identity::IdentityError),
    #[error("the CA certificate cannot be used for TLS")]
    RootCertificate(#[source] certificate::CertificateError),
    #[error("configuring TLS for node {node_id}")]
    Configure {
        node_id: String,
        #[source]
        source: rustls::Error,
    },
    #[error("configuring client certificate verification for node {node_id}")]
    Verifier {
        node_id: String,
        #[source]
        source: rustls::server::VerifierBuilderError,
    },
    #[error("replacing the identity of node {current}: the new one is for {found}")]
    SubjectMismatch { current: String, found: String },
}

/// The application protocol inside TLS. It is negotiated with ALPN, so a gRPC client that dials a mesh port, or vice
/// versa, gets a clear error instead of garbage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AlpnProtocol {
    /// gRPC. Clients without a certificate are accepted as anonymous, because a joining node has no certificate yet.
    Grpc,
    /// The routing mesh, over which workers forward connections to each other. Only workers are accepted.
    Mesh,
}

impl AlpnProtocol {
    pub(crate) const fn alpn(self) -> &'static [u8] {
        match self {
            Self::Grpc => b"h2",
            Self::Mesh => b"cluster-mesh/1",
        }
    }
}

/// The identity that TLS currently uses. Clones share it, so [`TlsIdentity::replace`] affects all clones.
#[derive(Clone)]
pub struct TlsIdentity {
    current: Arc<RwLock<Arc<LoadedIdentity>>>,
    denied_nodes: Arc<RwLock<HashSet<String>>>,
    net: NetTransport,
}

impl TlsIdentity {
    pub fn new(identity: Identity) -> Result<Self, TlsError> {
        let current = Arc::new(RwLock::new(Arc::new(LoadedIdentity::new(identity)?)));
        Ok(Self { current, denied_nodes: Arc::default(), net: NetTransport::default() })
    }

    /// Sets the transport for connections that use this identity.
    pub fn with_transport(mut self, net: &NetTransport) -> Self {
        self.net = net.clone();
        self
    }

    /// Returns the transport for connections that use this identity.
    pub fn transport(&self) -> &NetTransport {
        &self.net
    }

    /// Uses `identity` for all future handshakes. It must have the same subject as the current identity.
    pub fn replace(&self, identity: Identity) -> Result<(), TlsError> {
        let current = self.identity();
        if current.subject() != identity.subject() {
            return Err(TlsError::SubjectMismatch {
                current: current.node_id.clone(),
                found: format!("{} {}", identity.role, identity.node_id),
            });
        }
        let loaded = Arc::new(LoadedIdentity::new(identity)?);
        *self.current.write().unwrap_or_else(PoisonError::into_inner) = loaded;
        Ok(())
    }

    /// Sets the deny list of removed nodes. Outgoing connections to these nodes fail, and mesh ports reject them. gRPC
    /// ports still accept them, so that the gRPC service can respond that the node was removed.
    pub fn set_denied_nodes(&self, nodes: HashSet<String>) {
        *self.denied_nodes.write().unwrap_or_else(PoisonError::into_inner) = nodes;
    }

    pub fn is_denied(&self, node_id: &str) -> bool {
        self.denied_nodes.read().unwrap_or_else(PoisonError::into_inner).contains(node_id)
    }

    pub fn identity(&self) -> Arc<Identity> {
        self.loaded().identity.clone()
    }

    /// Returns the subject and validity period of the current certificate.
    pub fn leaf(&self) -> LeafCertificate {
        self.loaded().leaf.clone()
    }

    pub(crate) fn loaded(&self) -> Arc<LoadedIdentity> {
        self.current.read().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

impl fmt::Debug for TlsIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.loaded().identity, f)
    }
}

/// An identity and the rustls configurations built from it.
pub(crate) struct LoadedIdentity {
    pub(crate) identity: Arc<Identity>,
    pub(crate) leaf: LeafCertificate,
    grpc: ProtocolConfigs,
    mesh: ProtocolConfigs,
}

struct ProtocolConfigs {
    server: Arc<ServerConfig>,
    client: Arc<ClientConfig>,
}

impl LoadedIdentity {
    fn new(identity: Identity) -> Result<Self, TlsError> {
        let leaf = identity.leaf()?;
        let roots = Arc::new(root_store(&identity)?);
        let key = Arc::new(SingleCertAndKey::from(identity.certified_key()?));
        Ok(Self {
            leaf,
            grpc: ProtocolConfigs::new(AlpnProtocol::Grpc, &identity.node_id, &roots, &key)?,
            mesh: ProtocolConfigs::new(AlpnProtocol::Mesh, &identity.node_id, &roots, &key)?,
            identity: Arc::new(identity),
        })
    }

    pub(crate) fn server_config(&self, protocol: AlpnProtocol) -> Arc<ServerConfig> {
        self.configs(protocol).server.clone()
    }

    pub(crate) fn client_config(&self, protocol: AlpnProtocol) -> Arc<ClientConfig> {
        self.configs(protocol).client.clone()
    }

    fn configs(&self, protocol: AlpnProtocol) -> &ProtocolConfigs {
        match protocol {
            AlpnProtocol::Grpc => &self.grpc,
            AlpnProtocol::Mesh => &self.mesh,
        }
    }
}

impl ProtocolConfigs {
    fn new(
        protocol: AlpnProtocol,
        node_id: &str,
        roots: &Arc<RootCertStore>,
        key: &Arc<SingleCertAndKey>,
    ) -> Result<Self, TlsError> {
        let to_error = |source| TlsError::Configure { node_id: node_id.into(), source };
        let verifier =
            WebPkiClientVerifier::builder_with_provider(roots.clone(), crypto_provider());
        let verifier = match protocol {
            AlpnProtocol::Grpc => verifier.allow_unauthenticated(),
            AlpnProtocol::Mesh => verifier,
        };
        let verifier = verifier
            .build()
            .map_err(|source| TlsError::Verifier { node_id: node_id.into(), source })?;
        let mut server = ServerConfig::builder_with_provider(crypto_provider())
            .with_protocol_versions(&[&TLS13])
            .map_err(to_error)?
            .with_client_cert_verifier(verifier)
            .with_cert_resolver(key.clone());
        server.alpn_protocols = vec![protocol.alpn().to_vec()];
        // With stateless tickets, resumption needs no per-client memory on the server.
        server.ticketer = rustls::crypto::ring::Ticketer::new().map_err(to_error)?;
        server.send_tls13_tickets = match protocol {
            AlpnProtocol::Grpc => 1,
            AlpnProtocol::Mesh => 2,
        };

        let mut client = ClientConfig::builder_with_provider(crypto_provider())
            .with_protocol_versions(&[&TLS13])
            .map_err(to_error)?
            .with_root_certificates(roots.clone())
            .with_client_cert_resolver(key.clone());
        client.alpn_protocols = vec![protocol.alpn().to_vec()];
        client.resumption = Resumption::in_memory_sessions(SESSION_CACHE_SIZE);
        Ok(Self { server: Arc::new(server), client: Arc::new(client) })
    }
}

/// Returns the cryptographic algorithms for a TLS configuration.
#[expect(deprecated, reason = "ring has no post-quantum algorithms; see deny.toml")]
pub fn crypto_provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

fn root_store(identity: &Identity) -> Result<RootCertStore, TlsError> {
    let mut roots = RootCertStore::empty();
    for root in
        certificate::pem_to_der_chain(&identity.ca_pem).map_err(TlsError::RootCertificate)?
    {
        roots
            .add(root)
            .map_err(|source| TlsError::Configure { node_id: identity.node_id.clone(), source })?;
    }
    Ok(roots)
}

/// Returns whether `text` has the form `HOST:PORT` with a non-zero port. The host name is not resolved.
pub(crate) fn is_valid_address(text: &str) -> bool {
    let Some((host, port)) = text.rsplit_once(':') else { return false };
    let bracketed = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
    let is_valid_host = match bracketed {
        Some(ip) => ip.parse::<std::net::Ipv6Addr>().is_ok(),
        None => {
            !host.is_empty()
                && host.len() <= 253
                && host
                    .bytes()
                    .all(|b| b.is_ascii_alphanumeric() || matches!(b, b'.' | b'-' | b'_'))
        }
    };
    is_valid_host
        && port.bytes().all(|b| b.is_ascii_digit())
        && port.parse::<u16>().is_ok_and(|p| p != 0)
}
