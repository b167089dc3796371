//! Authentication of Prometheus scrapes, which use a bearer token instead of a client certificate. Prometheus trusts a
//! separate metrics CA that has cross-signed the cluster CA.

use std::sync::Arc;

use rustls::ServerConfig;
use rustls::sign::SingleCertAndKey;
use rustls::version::TLS13;
use sha2::{Digest as _, Sha256};
use subtle::ConstantTimeEq as _;

use crate::identity::Identity;
use crate::token::{self, JoinSecret};
use crate::{certificate, tls};

/// The prefix lets people and secret scanners recognize a token.
const TOKEN_PREFIX: &str = "CLUSTER-METRICS-";

/// Generates a token with 128 random bits.
pub fn new_token() -> Result<String, token::TokenError> {
    Ok(format!("{TOKEN_PREFIX}{}", JoinSecret::generate()?.expose()))
}

/// Returns the token's SHA-256 digest as 64 hex digits. The cluster stores only this digest. Tokens are random, so a
/// fast hash is sufficient.
pub fn digest(token: &[u8]) -> String {
    hex::encode(Sha256::digest(token))
}

/// Compares two digests in constant time.
pub fn is_same_digest(left: &str, right: &str) -> bool {
    left.as_bytes().ct_eq(right.as_bytes()).into()
}

/// Builds the TLS configuration of the HTTP/1.1 metrics server. The server presents the node's certificate, followed by
/// the cross-signed certificate of the node's CA, which is selected from `cross_certificates` (PEM).
pub fn server_config(
    identity: &Identity,
    cross_certificates: &str,
) -> Result<Arc<ServerConfig>, tls::TlsError> {
    let mut certified_key = identity.certified_key()?;
    let mut issuers = certificate::pem_to_der_chain(cross_certificates)
        .map_err(tls::TlsError::RootCertificate)?;
    issuers.retain(|issuer| {
        certificate::check_issued_by(&certified_key.cert[0], std::slice::from_ref(issuer)).is_ok()
    });
    certified_key.cert.truncate(1);
    certified_key.cert.extend(issuers);
    let mut config = ServerConfig::builder_with_provider(tls::crypto_provider())
        .with_protocol_versions(&[&TLS13])
        .map_err(|source| tls::TlsError::Configure { node_id: identity.node_id.clone(), source })?
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(SingleCertAndKey::from(certified_key)));
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    // Prometheus does not resume sessions.
    config.send_tls13_tickets = 0;
    Ok(Arc::new(config))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_are_unique_and_hashed_with_sha256() {
        let (one, other) = (new_token().unwrap(), new_token().unwrap());
        assert!(one.starts_with(TOKEN_PREFIX) && one != other);
        let abc_digest = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";
        assert!(is_same_digest(&digest(b"abc"), abc_digest));
        assert!(!is_same_digest(&digest(b"abd"), abc_digest) && !is_same_digest("", abc_digest));
    }
}
