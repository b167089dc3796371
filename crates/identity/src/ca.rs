//! The cluster's certificate authority (CA), and certificate signing requests (CSRs) for it.
//!
//! The CA decides the contents of each certificate. It takes only the public key from a CSR.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DistinguishedName,
    DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    PKCS_ECDSA_P256_SHA256, PublicKeyData, SanType, SerialNumber, SubjectPublicKeyInfo,
};
use ring::hmac;
use x509_parser::prelude::X509Certificate;

use crate::certificate::{self, CaDigest, USER_ID_OID};
use crate::file;
use crate::identity::{self, Identity};
use crate::role::{Subject, is_dns_label, node_server_name, role_server_name};
use crate::secret::SecretPem;

/// Default validity period of node and user certificates.
pub const DEFAULT_VALIDITY: Duration = Duration::from_secs(90 * 24 * 3600);

pub(crate) const ROOT_VALIDITY: Duration = Duration::from_secs(20 * 365 * 24 * 3600);
/// Certificates are backdated by this duration, to tolerate clocks that are behind the signer's.
pub(crate) const BACKDATE_PERIOD: Duration = Duration::from_secs(3600);
/// Maximum size of a CSR. A valid P-256 CSR is smaller than 1 KiB.
const MAX_CSR_BYTES: usize = 16 * 1024;
/// Size of an uncompressed P-256 point.
const P256_POINT_BYTES: usize = 65;
const CSR_PEM_HEADER: &str = "-----BEGIN CERTIFICATE REQUEST-----";
/// The latest date that a certificate can contain: 9999-12-31T23:59:59Z.
const MAX_UNIX_TIME: u64 = 253_402_300_799;

#[derive(Debug, thiserror::Error)]
pub enum CaError {
    #[error("{id:?} cannot be used as a {kind}: only lower-case letters and digits are allowed")]
    BadId { kind: &'static str, id: String },
    #[error("creating the cluster's CA")]
    Create(#[source] rcgen::Error),
    #[error("reading the CA certificate")]
    RootCertificate(#[source] certificate::CertificateError),
    #[error("reading the CA certificate: it is not a CA of a cluster")]
    NotClusterCa,
    #[error("reading the CA key")]
    RootKey(#[source] rcgen::Error),
    #[error("the CA key does not belong to the CA certificate")]
    RootKeyMismatch,
    #[error("the certificate request is {bytes} bytes long, more than {MAX_CSR_BYTES}")]
    RequestTooLarge { bytes: usize },
    #[error("the certificate request is not valid or not signed by its own key")]
    BadRequest(#[source] rcgen::Error),
    #[error("the certificate request is not PEM")]
    RequestNotPem(#[source] pem::PemError),
    #[error("the certificate request has a key that is not ECDSA P-256")]
    UnsupportedKeyType,
    #[error("signing a certificate for node {node_id}")]
    Sign {
        node_id: String,
        #[source]
        source: rcgen::Error,
    },
    #[error("a certificate for cluster {requested} was requested from the CA of cluster {actual}")]
    ClusterMismatch { requested: String, actual: String },
    #[error("issuing an identity for node {node_id}")]
    Issue {
        node_id: String,
        #[source]
        source: Box<identity::IdentityError>,
    },
    #[error("generating a key pair")]
    KeyPair(#[source] rcgen::Error),
    #[error("accessing the key pair file {}", path.display())]
    KeyFile {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
}

/// The cluster's root CA certificate and its private key.
pub struct ClusterCa {
    cluster_id: String,
    common_name: String,
    cert_der: Vec<u8>,
    cert_pem: String,
    key_pem: SecretPem,
    issuer: Issuer<'static, KeyPair>,
}

impl ClusterCa {
    /// Creates a root CA that is valid for 20 years from `now_unix`. Like every certificate, it is backdated.
    pub fn create(cluster_id: &str, now_unix: u64) -> Result<Self, CaError> {
        check_dns_label("cluster id", cluster_id)?;
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(CaError::Create)?;
        // The random suffix distinguishes the successive CAs of a cluster.
        let common_name = format!("cluster {cluster_id} CA {:08x}", rand::random::<u32>());
        // A path length of 1 lets this CA cross-sign its successor.
        let params = root_params(cluster_id, &common_name, 1, now_unix);
        let root = params.self_signed(&key).map_err(CaError::Create)?;
        Ok(Self {
            cluster_id: cluster_id.into(),
            common_name,
            cert_pem: certificate::certificate_pem(root.der()),
            cert_der: root.der().to_vec(),
            key_pem: SecretPem::new(key.serialize_pem()),
            issuer: Issuer::new(params, key),
        })
    }

    /// Loads a CA and verifies that the key matches the certificate.
    pub fn from_pem(cert_pem: &str, key_pem: &SecretPem) -> Result<Self, CaError> {
        let root =
            certificate::pem_to_der_chain(cert_pem).map_err(CaError::RootCertificate)?.remove(0);
        let parsed = certificate::parse(&root).map_err(CaError::RootCertificate)?;
        let cluster_id = parsed
            .subject()
            .iter_organization()
            .next()
            .and_then(|name| name.as_str().ok())
            .filter(|id| is_dns_label(id) && parsed.is_ca())
            .ok_or(CaError::NotClusterCa)?
            .to_owned();
        let common_name = common_name(&parsed)?.to_owned();
        let key = KeyPair::from_pem(key_pem.expose()).map_err(CaError::RootKey)?;
        if *parsed.public_key().subject_public_key.data != *key.public_key_raw() {
            return Err(CaError::RootKeyMismatch);
        }
        let issuer = Issuer::from_ca_cert_der(&root, key).map_err(CaError::RootKey)?;
        Ok(Self {
            cluster_id,
            common_name,
            cert_pem: certificate::certificate_pem(&root),
            cert_der: root.to_vec(),
            key_pem: key_pem.clone(),
            issuer,
        })
    }

    pub fn cluster_id(&self) -> &str {
        &self.cluster_id
    }

    pub fn cert_pem(&self) -> &str {
        &self.cert_pem
    }

    pub fn key_pem(&self) -> &SecretPem {
        &self.key_pem
    }

    /// Returns the digest of the CA certificate, which join tokens pin.
    pub fn digest(&self) -> CaDigest {
        CaDigest::from_der(&self.cert_der)
    }

    /// Cross-signs the CA `next` and returns the certificate as PEM. A peer that trusts this CA and receives the
    /// cross-certificate also trusts the certificates that `next` issues.
    pub fn cross_sign(&self, next: &ClusterCa, now_unix: u64) -> Result<String, CaError> {
        if next.cluster_id != self.cluster_id {
            let (requested, actual) = (next.cluster_id.clone(), self.cluster_id.clone());
            return Err(CaError::ClusterMismatch { requested, actual });
        }
        let params = root_params(&next.cluster_id, &next.common_name, 0, now_unix);
        let cross_cert =
            params.signed_by(next.issuer.key(), &self.issuer).map_err(CaError::Create)?;
        Ok(certificate::certificate_pem(cross_cert.der()))
    }

    /// Like [`ClusterCa::cross_sign`], for each CA of this cluster in `cas_pem`. Their private keys are not needed.
    pub fn cross_sign_all(&self, cas_pem: &str, now_unix: u64) -> Result<String, CaError> {
        let roots = certificate::pem_to_der_chain(cas_pem).map_err(CaError::RootCertificate)?;
        let cross_certs = roots.iter().map(|root| {
            let root = certificate::parse(root).map_err(CaError::RootCertificate)?;
            let key =
                SubjectPublicKeyInfo::from_der(root.public_key().raw).map_err(CaError::Create)?;
            let params = root_params(&self.cluster_id, common_name(&root)?, 0, now_unix);
            let cross_cert = params.signed_by(&key, &self.issuer).map_err(CaError::Create)?;
            Ok(certificate::certificate_pem(cross_cert.der()))
        });
        cross_certs.collect()
    }

    /// Signs `csr` (PEM or DER) for `subject`, and returns the leaf and the root as a PEM chain.
    ///
    /// The CSR must be signed with its own key (proof of possession). All names and extensions that it requests are
    /// ignored.
    pub fn sign(
        &self,
        csr: &[u8],
        subject: &Subject,
        now_unix: u64,
        validity: Duration,
    ) -> Result<String, CaError> {
        self.sign_for_user(csr, subject, None, now_unix, validity)
    }

    /// Like [`ClusterCa::sign`], but adds the name of `user` to the certificate, so that the user can be revoked.
    pub fn sign_for_user(
        &self,
        csr: &[u8],
        subject: &Subject,
        user: Option<&str>,
        now_unix: u64,
        validity: Duration,
    ) -> Result<String, CaError> {
        check_dns_label("node id", &subject.node_id)?;
        if subject.cluster_id != self.cluster_id {
            return Err(CaError::ClusterMismatch {
                requested: subject.cluster_id.clone(),
                actual: self.cluster_id.clone(),
            });
        }
        let public_key = parse_csr(csr)?.public_key;
        let to_error = |source| CaError::Sign { node_id: subject.node_id.clone(), source };
        let mut params = leaf_params(subject, now_unix, validity).map_err(to_error)?;
        if let Some(user) = user {
            params.distinguished_name.push(DnType::CustomDnType(USER_ID_OID.into()), user);
        }
        let leaf = params.signed_by(&public_key, &self.issuer).map_err(to_error)?;
        Ok(format!("{}{}", certificate::certificate_pem(leaf.der()), self.cert_pem))
    }
}

impl ClusterCa {
    /// Generates a key and issues its certificate in one step. This is used for the first manager and the first
    /// administrator, whose identities are created on the host that has the CA.
    pub fn issue(
        &self,
        subject: &Subject,
        now_unix: u64,
        validity: Duration,
    ) -> Result<Identity, CaError> {
        let KeyAndCsr { key_pem, csr_pem } = KeyAndCsr::generate()?;
        let chain_pem = self.sign(csr_pem.as_bytes(), subject, now_unix, validity)?;
        Identity::new(chain_pem, key_pem, self.cert_pem.clone()).map_err(|source| CaError::Issue {
            node_id: subject.node_id.clone(),
            source: Box::new(source),
        })
    }
}

/// Derives the id of a joining node from its name and CSR. The id is deterministic, so a retry after a lost response is
/// recognized as the same join. Without the CA key, an attacker can neither predict the id nor search for a CSR that
/// yields another node's id.
pub fn derive_node_id(ca_key: &SecretPem, name: &str, csr: &[u8]) -> u64 {
    let key = hmac::Key::new(hmac::HMAC_SHA256, ca_key.expose().as_bytes());
    let mut input = hmac::Context::with_key(&key);
    // The zero byte is an unambiguous separator, because names cannot contain it.
    for part in [b"cluster join\0", name.as_bytes(), b"\0", csr] {
        input.update(part);
    }
    let tag = input.sign();
    tag.as_ref().iter().take(8).fold(0, |id, byte| id << 8 | u64::from(*byte))
}

/// A private key and the CSR for its public key.
pub struct KeyAndCsr {
    pub key_pem: SecretPem,
    pub csr_pem: String,
}

impl KeyAndCsr {
    pub fn generate() -> Result<Self, CaError> {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(CaError::KeyPair)?;
        let mut params = CertificateParams::default();
        // The subject is left empty because the CA sets it.
        params.distinguished_name = DistinguishedName::new();
        let csr = params.serialize_request(&key).map_err(CaError::KeyPair)?;
        Ok(Self {
            key_pem: SecretPem::new(key.serialize_pem()),
            csr_pem: csr.pem().map_err(CaError::KeyPair)?,
        })
    }

    /// Loads the key and CSR from `path`, or generates them and saves them there.
    pub fn load_or_generate(path: &Path) -> Result<Self, CaError> {
        let to_error = |source| CaError::KeyFile { path: path.to_owned(), source };
        match file::read(path) {
            // A corrupt file is replaced with a new key. At worst, an earlier join with the old key has already
            // registered the node's name, so the name is now taken.
            Ok(text) => {
                let (key, csr) = text.split_at(text.find(CSR_PEM_HEADER).unwrap_or(0));
                if KeyPair::from_pem(key).is_ok() && parse_csr(csr.as_bytes()).is_ok() {
                    return Ok(Self { key_pem: SecretPem::new(key), csr_pem: csr.to_owned() });
                }
            }
            Err(error)
                if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::InvalidData) => {
            }
            Err(error) => return Err(to_error(error)),
        }
        let key_and_csr = Self::generate()?;
        let text = format!("{}{}", key_and_csr.key_pem.expose(), key_and_csr.csr_pem);
        file::write_atomic(path, text.as_bytes()).map_err(to_error)?;
        Ok(key_and_csr)
    }
}

fn parse_csr(csr: &[u8]) -> Result<CertificateSigningRequestParams, CaError> {
    if csr.len() > MAX_CSR_BYTES {
        return Err(CaError::RequestTooLarge { bytes: csr.len() });
    }
    let der = if csr.trim_ascii_start().starts_with(b"-----BEGIN") {
        pem::parse(csr).map_err(CaError::RequestNotPem)?.into_contents()
    } else {
        csr.to_vec()
    };
    let request =
        CertificateSigningRequestParams::from_der(&der.into()).map_err(CaError::BadRequest)?;
    let key = &request.public_key;
    if key.algorithm() != &PKCS_ECDSA_P256_SHA256 || key.der_bytes().len() != P256_POINT_BYTES {
        return Err(CaError::UnsupportedKeyType);
    }
    Ok(request)
}

fn common_name<'a>(root: &'a X509Certificate<'_>) -> Result<&'a str, CaError> {
    let name = root.subject().iter_common_name().next();
    name.and_then(|name| name.as_str().ok()).ok_or(CaError::NotClusterCa)
}

fn root_params(
    cluster_id: &str,
    common_name: &str,
    path_len: u8,
    now_unix: u64,
) -> CertificateParams {
    let mut params = base_params(now_unix, ROOT_VALIDITY);
    params.distinguished_name.push(DnType::OrganizationName, cluster_id);
    params.distinguished_name.push(DnType::CommonName, common_name);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(path_len));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

fn leaf_params(
    subject: &Subject,
    now_unix: u64,
    validity: Duration,
) -> Result<CertificateParams, rcgen::Error> {
    let mut params = base_params(now_unix, validity);
    let name = &mut params.distinguished_name;
    name.push(DnType::OrganizationName, subject.cluster_id.as_str());
    name.push(DnType::OrganizationalUnitName, subject.role.as_str());
    name.push(DnType::CommonName, subject.node_id.as_str());
    params.subject_alt_names = vec![
        SanType::DnsName(role_server_name(subject.role, &subject.cluster_id).try_into()?),
        SanType::DnsName(node_server_name(&subject.node_id, &subject.cluster_id).try_into()?),
    ];
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    // Nodes need both usages: managers are clients of other managers, and workers are servers in the routing mesh.
    params.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    params.use_authority_key_identifier_extension = true;
    Ok(params)
}

pub(crate) fn base_params(now_unix: u64, validity: Duration) -> CertificateParams {
    let mut params = CertificateParams::default();
    let epoch = rcgen::date_time_ymd(1970, 1, 1);
    let date = |seconds: u64| epoch + Duration::from_secs(seconds.min(MAX_UNIX_TIME));
    params.not_before = date(now_unix.saturating_sub(BACKDATE_PERIOD.as_secs()));
    params.not_after = date(now_unix.saturating_add(validity.as_secs()));
    params.distinguished_name = DistinguishedName::new();
    // By default rcgen derives the serial number from the key, so a renewal with the same key would reuse it.
    let mut serial: [u8; 16] = rand::random();
    // The serial number must be positive and have no leading zero byte.
    serial[0] = serial[0] & 0x7f | 0x40;
    params.serial_number = Some(SerialNumber::from_slice(&serial));
    params
}

fn check_dns_label(kind: &'static str, id: &str) -> Result<(), CaError> {
    if is_dns_label(id) {
        return Ok(());
    }
    Err(CaError::BadId { kind, id: id.chars().take(64).collect() })
}

#[cfg(test)]
mod tests;
