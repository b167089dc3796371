//! Server certificates and their TLS configuration.

use std::sync::{Arc, OnceLock};

use rustls::ServerConfig;
use rustls::crypto::{CryptoProvider, ring};
use rustls::server::{NoServerSessionStorage, ProducesTickets};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};

use crate::Certificate;

#[derive(Debug, thiserror::Error)]
enum CertificateError {
    #[error("failed to parse the PEM data: {0}")]
    Pem(#[from] rustls_pki_types::pem::Error),
    #[error(transparent)]
    Tls(#[from] rustls::Error),
}

/// TLS settings shared by all certificates.
pub struct TlsSettings {
    provider: Arc<CryptoProvider>,
    /// Sessions are resumed with tickets, which need no server-side memory.
    ticketer: Option<Arc<dyn ProducesTickets>>,
}

impl Default for TlsSettings {
    #[expect(deprecated, reason = "ring has no post-quantum algorithms; see deny.toml")]
    fn default() -> Self {
        Self { provider: Arc::new(ring::default_provider()), ticketer: ring::Ticketer::new().ok() }
    }
}

/// A certificate and its key. They are parsed on first use, so that 10,000 certificates do not delay startup.
pub struct ServerIdentity {
    /// The host that the certificate is configured for: an exact name or a wildcard.
    pub host: String,
    pub certificate: Arc<Certificate>,
    parsed: OnceLock<Option<Arc<ServerConfig>>>,
}

impl ServerIdentity {
    pub fn new(host: String, certificate: Arc<Certificate>) -> Self {
        Self { host, certificate, parsed: OnceLock::new() }
    }

    /// Returns the rustls configuration, or `None` if the certificate is malformed or does not match its key.
    pub fn server_config(&self, settings: &TlsSettings) -> Option<&Arc<ServerConfig>> {
        let parse = || {
            self.parse(settings)
                .inspect_err(
                    |error| tracing::warn!(host = self.host, %error, "unusable certificate"),
                )
                .ok()
        };
        self.parsed.get_or_init(parse).as_ref()
    }

    pub fn matches_host(&self, host: &str) -> bool {
        match self.host.strip_prefix("*.") {
            Some(parent) => host.split_once('.').is_some_and(|(_, rest)| rest == parent),
            None => self.host == host,
        }
    }

    fn parse(&self, settings: &TlsSettings) -> Result<Arc<ServerConfig>, CertificateError> {
        let chain = CertificateDer::pem_slice_iter(self.certificate.chain_pem.as_bytes());
        let key = PrivateKeyDer::from_pem_slice(self.certificate.key_pem.as_bytes())?;
        let mut config = ServerConfig::builder_with_provider(settings.provider.clone())
            .with_safe_default_protocol_versions()?
            .with_no_client_auth()
            .with_single_cert(chain.collect::<Result<_, _>>()?, key)?;
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec(), b"http/1.0".to_vec()];
        config.session_storage = Arc::new(NoServerSessionStorage {});
        if let Some(ticketer) = &settings.ticketer {
            config.ticketer = ticketer.clone();
        }
        Ok(Arc::new(config))
    }
}
