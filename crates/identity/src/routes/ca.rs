//! The CA for names that no public CA signs. Users install its root in their browsers.
//!
//! Clients are strict about what they accept from such a CA. Apple's want `serverAuth`, the name among the alternative
//! names and at most 825 days; Python's and `openssl -x509_strict` want both key identifiers and the root's key usage.

use std::time::Duration;

use rcgen::{
    BasicConstraints, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    SanType,
};

use super::chain::{Chain, Error};
use super::key::generate;
use crate::ca::{BACKDATE, ROOT_VALIDITY, base_params};
use crate::certificate::certificate_pem;
use crate::secret::SecretPem;

const LEAF_VALIDITY: Duration = Duration::from_secs(90 * 24 * 3600);
/// `ub-common-name` of RFC 5280.
const COMMON_NAME_MAX: usize = 64;
/// With a space, so it is no cluster's id, and the root cannot be taken for a cluster's own CA.
const ORGANIZATION: &str = "Cluster routes";

pub struct RouteCa {
    cert_pem: String,
    issuer: Issuer<'static, KeyPair>,
}

impl RouteCa {
    /// `owner` becomes part of the root's name.
    pub fn create(owner: &str, now_unix: u64) -> Result<Self, Error> {
        let key = generate()?;
        let mut params = base_params(now_unix, ROOT_VALIDITY);
        params.distinguished_name.push(DnType::OrganizationName, ORGANIZATION);
        // Browsers tell the roots of several clusters apart by their names.
        params.distinguished_name.push(DnType::CommonName, format!("Route CA of {owner}"));
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let root = params.self_signed(&key).map_err(Error::Make)?;
        Ok(Self { cert_pem: certificate_pem(root.der()), issuer: Issuer::new(params, key) })
    }

    pub fn from_pem(cert_pem: &str, key_pem: &SecretPem) -> Result<Self, Error> {
        let key = KeyPair::from_pem(key_pem.expose()).map_err(Error::Make)?;
        let issuer = Issuer::from_ca_cert_pem(cert_pem, key).map_err(Error::Make)?;
        Ok(Self { cert_pem: cert_pem.to_owned(), issuer })
    }

    pub fn cert_pem(&self) -> &str {
        &self.cert_pem
    }

    pub fn key_pem(&self) -> SecretPem {
        SecretPem::new(self.issuer.key().serialize_pem())
    }

    /// A new key and its certificate, for a name or a wildcard. Clients have the root, so the chain does not.
    pub fn issue(&self, host: &str, now_unix: u64) -> Result<Chain, Error> {
        let key = generate()?;
        let mut params = base_params(now_unix, LEAF_VALIDITY - BACKDATE);
        params.distinguished_name.push(DnType::OrganizationName, ORGANIZATION);
        if host.len() <= COMMON_NAME_MAX {
            params.distinguished_name.push(DnType::CommonName, host);
        }
        params.subject_alt_names = vec![SanType::DnsName(host.try_into().map_err(Error::Make)?)];
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        params.use_authority_key_identifier_extension = true;
        let leaf = params.signed_by(&key, &self.issuer).map_err(Error::Make)?;
        Chain::read(host, &certificate_pem(leaf.der()), &key.serialize_pem(), now_unix)
    }
}
