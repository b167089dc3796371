//! Generates and parses the private keys of route certificates.

use std::sync::Arc;

use rcgen::{CertificateParams, DistinguishedName, KeyPair, PKCS_ECDSA_P256_SHA256};
use rustls::sign::SigningKey;
use rustls_pki_types::PrivateKeyDer;
use rustls_pki_types::pem::PemObject;

use super::chain::RouteCertError;
use crate::secret::SecretPem;

pub fn new_key() -> Result<SecretPem, RouteCertError> {
    Ok(SecretPem::new(generate_key_pair()?.serialize_pem()))
}

/// Creates a CSR for `host`, in DER. The subject is empty, because a common name is limited to 64 characters and CAs do
/// not need it.
pub fn signing_request(host: &str, key_pem: &SecretPem) -> Result<Vec<u8>, RouteCertError> {
    let key = KeyPair::from_pem(key_pem.expose()).map_err(RouteCertError::Generate)?;
    let mut params = CertificateParams::new([host.to_owned()]).map_err(RouteCertError::Generate)?;
    params.distinguished_name = DistinguishedName::new();
    Ok(params.serialize_request(&key).map_err(RouteCertError::Generate)?.der().to_vec())
}

pub(super) fn generate_key_pair() -> Result<KeyPair, RouteCertError> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(RouteCertError::Generate)
}

/// Parses the first key in `text` in the same way as workers do. Also returns that key as PEM, without the other blocks
/// of `text`.
pub(super) fn parse(text: &str) -> Result<(Arc<dyn SigningKey>, SecretPem), RouteCertError> {
    if text.contains("BEGIN ENCRYPTED PRIVATE KEY") || text.contains("Proc-Type: 4,ENCRYPTED") {
        return Err(RouteCertError::EncryptedKey);
    }
    let der = PrivateKeyDer::from_pem_slice(text.as_bytes()).map_err(|_| RouteCertError::NoKey)?;
    let label = match der {
        PrivateKeyDer::Pkcs1(_) => "RSA PRIVATE KEY",
        PrivateKeyDer::Sec1(_) => "EC PRIVATE KEY",
        _ => "PRIVATE KEY",
    };
    let key = rustls::crypto::ring::sign::any_supported_type(&der)
        .map_err(|_| RouteCertError::UnsupportedKey)?;
    let config = pem::EncodeConfig::new().set_line_ending(pem::LineEnding::LF);
    let text = pem::encode_config(&pem::Pem::new(label, der.secret_der()), config);
    Ok((key, SecretPem::new(text)))
}
