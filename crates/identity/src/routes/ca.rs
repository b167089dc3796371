//! The private CA for host names that no public CA signs. Users install its root certificate in their browsers.
//!
//! Clients have strict requirements for such a CA. Apple's clients require `serverAuth`, the host name as a subject
//! alternative name, and a validity of at most 825 days. Python and `openssl -x509_strict` require both key identifiers
//! and a key usage on the root.

use std::time::Duration;

use rcgen::{
    BasicConstraints, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    SanType,
};

use super::chain::{CertificateChain, RouteCertError};
use super::key::generate_key_pair;
use crate::ca::{BACKDATE_PERIOD, ROOT_VALIDITY, base_params};
use crate::certificate::certificate_pem;
use crate::secret::SecretPem;

const LEAF_VALIDITY: Duration = Duration::from_secs(90 * 24 * 3600);
/// Maximum length of a common name (`ub-common-name` in RFC 5280).
const MAX_COMMON_NAME_LEN: usize = 64;
/// Organization (O) of the route CA's certificates. A cluster CA has its cluster id in that attribute. A cluster id
/// cannot contain a space, so this root cannot be mistaken for a cluster CA.
const ORGANIZATION: &str = "Cluster routes";

pub struct RouteCa {
    cert_pem: String,
    issuer: Issuer<'static, KeyPair>,
}

impl RouteCa {
    /// Creates a root CA whose common name includes `owner`.
    pub fn create(owner: &str, now_unix: u64) -> Result<Self, RouteCertError> {
        let key = generate_key_pair()?;
        let mut params = base_params(now_unix, ROOT_VALIDITY);
        params.distinguished_name.push(DnType::OrganizationName, ORGANIZATION);
        // Browsers distinguish the roots of different clusters by name.
        params.distinguished_name.push(DnType::CommonName, format!("Route CA of {owner}"));
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let root = params.self_signed(&key).map_err(RouteCertError::Generate)?;
        Ok(Self { cert_pem: certificate_pem(root.der()), issuer: Issuer::new(params, key) })
    }

    pub fn from_pem(cert_pem: &str, key_pem: &SecretPem) -> Result<Self, RouteCertError> {
        let key = KeyPair::from_pem(key_pem.expose()).map_err(RouteCertError::Generate)?;
        let issuer = Issuer::from_ca_cert_pem(cert_pem, key).map_err(RouteCertError::Generate)?;
        Ok(Self { cert_pem: cert_pem.to_owned(), issuer })
    }

    pub fn cert_pem(&self) -> &str {
        &self.cert_pem
    }

    pub fn key_pem(&self) -> SecretPem {
        SecretPem::new(self.issuer.key().serialize_pem())
    }

    /// Issues a key and a certificate for a host name or wildcard. The chain omits the root, which clients already
    /// have.
    pub fn issue(&self, host: &str, now_unix: u64) -> Result<CertificateChain, RouteCertError> {
        let key = generate_key_pair()?;
        let mut params = base_params(now_unix, LEAF_VALIDITY - BACKDATE_PERIOD);
        params.distinguished_name.push(DnType::OrganizationName, ORGANIZATION);
        if host.len() <= MAX_COMMON_NAME_LEN {
            params.distinguished_name.push(DnType::CommonName, host);
        }
        params.subject_alt_names =
            vec![SanType::DnsName(host.try_into().map_err(RouteCertError::Generate)?)];
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        params.use_authority_key_identifier_extension = true;
        let leaf = params.signed_by(&key, &self.issuer).map_err(RouteCertError::Generate)?;
        CertificateChain::parse(host, &certificate_pem(leaf.der()), &key.serialize_pem(), now_unix)
    }
}
