//! Authentication in a cluster: the built-in certificate authority, join tokens, certificates with roles, the files
//! that store them, and the TLS connections that use them.
//!
//! Except for metrics scrapes (see [`metrics_auth`]), every connection uses [`TlsServer`] and [`TlsClient`]. There is
//! no plaintext mode. A peer's role comes only from its certificate.
//!
//! This crate does not authorize RPCs (the manager's role table does), store tokens or the CA key (the replicated state
//! does), or decide which nodes get a certificate. It does not depend on the cluster model, so ids are plain strings.

mod base32;
mod ca;
mod certificate;
mod context;
mod file;
mod format_date;
#[cfg(test)]
mod golden;
mod identity;
pub mod metrics_auth;
pub mod net;
mod renewal;
mod role;
pub mod routes;
mod secret;
mod signature;
#[cfg(test)]
mod testing;
mod tls;
mod token;
mod unlock;

pub use ca::{CaError, ClusterCa, DEFAULT_VALIDITY, KeyAndCsr, derive_node_id};
pub use certificate::{CaDigest, CertificateError, LeafCertificate};
pub use context::{Context, ContextError};
pub use format_date::format_date;
pub use identity::{DataDirOwner, Identity, IdentityError};
pub use renewal::renew_at;
pub use role::{Role, Subject, UnknownRole, node_server_name, role_server_name};
pub use secret::SecretPem;
pub use tls::adaptive_timeout::AdaptiveTimeout;
pub use tls::client::{ChannelOptions, ClientStream, TlsClient, connect, connect_lazy};
pub use tls::connect_error::{ConnectError, find_connect_error};
pub use tls::handshake_pacer::AdmissionHooks;
pub use tls::log_limiter::LogRateLimiter;
pub use tls::pinned::PinnedCa;
pub use tls::server::{
    AcceptError, PeerInfo, TlsConn, TlsIncoming, TlsPeer, TlsServer, serve_tls, serve_tls_until,
};
pub use tls::{AlpnProtocol, TlsError, TlsIdentity, crypto_provider};
pub use token::{JoinSecret, JoinToken, TokenError};
pub use unlock::{UnlockError, UnlockKey};

/// Returns the current time in Unix seconds, the unit of all certificate dates in this crate.
pub fn now_unix() -> u64 {
    std::time::SystemTime::now()
        .duration_since(std::time::UNIX_EPOCH)
        .map_or(0, |since| since.as_secs())
}
