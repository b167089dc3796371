//! Server verification for a joining node, which knows only the CA digest from its join token.

use std::sync::{Arc, Mutex, PoisonError};

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::{
    CertificateError, DigitallySignedStruct, Error, OtherError, RootCertStore, SignatureScheme,
};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};

use crate::certificate::{CaDigest, LeafCertificate, certificate_pem};
use crate::role::{Role, role_server_name};
use crate::tls::crypto_provider;

/// The CA certificate that matched the digest in the join token, and the id of its cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PinnedCa {
    pub ca_pem: String,
    pub cluster_id: String,
}

/// Accepts a chain whose root has the pinned digest and whose leaf is a currently valid manager certificate.
#[derive(Debug)]
pub(crate) struct PinnedVerifier {
    digest: CaDigest,
    algorithms: WebPkiSupportedAlgorithms,
    pinned_ca: Mutex<Option<PinnedCa>>,
}

impl PinnedVerifier {
    pub(crate) fn new(digest: CaDigest) -> Self {
        let algorithms = crypto_provider().signature_verification_algorithms;
        Self { digest, algorithms, pinned_ca: Mutex::new(None) }
    }

    pub(crate) fn pinned_ca(&self) -> Option<PinnedCa> {
        self.pinned_ca.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

impl ServerCertVerifier for PinnedVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let root = intermediates
            .iter()
            .find(|certificate| CaDigest::from_der(certificate) == self.digest)
            .ok_or(CertificateError::UnknownIssuer)?;
        let mut roots = RootCertStore::empty();
        roots.add(root.clone().into_owned())?;
        let leaf = LeafCertificate::from_der(end_entity).map_err(invalid_certificate)?;
        // A joining node does not know the cluster id, so it is taken from the leaf. This is safe because the leaf is
        // verified against the pinned root.
        let name = role_server_name(Role::Manager, &leaf.subject.cluster_id);
        let name = ServerName::try_from(name).map_err(invalid_certificate)?;
        WebPkiServerVerifier::builder_with_provider(Arc::new(roots), crypto_provider())
            .build()
            .map_err(invalid_certificate)?
            .verify_server_cert(end_entity, intermediates, &name, ocsp_response, now)?;
        let pinned_ca =
            PinnedCa { ca_pem: certificate_pem(root), cluster_id: leaf.subject.cluster_id };
        *self.pinned_ca.lock().unwrap_or_else(PoisonError::into_inner) = Some(pinned_ca);
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, cert, dss, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, cert, dss, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

fn invalid_certificate(error: impl std::error::Error + Send + Sync + 'static) -> Error {
    Error::InvalidCertificate(CertificateError::Other(OtherError(Arc::new(error))))
}
