//! Certificate parsing (PEM bundles, subject, validity period, digest) and issuer verification.

use std::fmt;
use std::str::FromStr;

use rustls_pki_types::CertificateDer;
use sha2::{Digest, Sha256};
use x509_parser::oid_registry::Oid;
use x509_parser::prelude::{FromDer, X509Certificate};
use x509_parser::x509::X509Name;

use crate::base32;
use crate::role::{Role, Subject};
use crate::signature;

/// OID of the subject attribute that contains a user's name (`userId` in RFC 4519).
pub(crate) const USER_ID_OID: [u64; 7] = [0, 9, 2342, 19_200_300, 100, 1, 1];

#[derive(Debug, thiserror::Error)]
pub enum CertificateError {
    #[error("reading a certificate: the text is not PEM")]
    NotPem(#[source] pem::PemError),
    #[error("reading a certificate: there is no CERTIFICATE block")]
    NoCertificate,
    #[error("reading a certificate: the encoding is damaged")]
    Malformed,
    #[error("reading a certificate: its subject has no valid {0}")]
    InvalidSubject(&'static str),
    #[error("checking a certificate: it was not issued by this cluster's CA")]
    UnknownIssuer,
    #[error("checking a certificate: the sender does not hold its private key")]
    BadSignature,
}

/// The subject and validity period of a leaf certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeafCertificate {
    pub subject: Subject,
    /// The user name, if the certificate was issued to an individual administrator.
    pub user: Option<String>,
    /// Start of the validity period, in Unix seconds.
    pub not_before: u64,
    /// End of the validity period, in Unix seconds.
    pub not_after: u64,
}

impl LeafCertificate {
    /// Parses the first certificate of a PEM chain.
    pub fn from_pem(chain_pem: &str) -> Result<Self, CertificateError> {
        let chain = pem_to_der_chain(chain_pem)?;
        Self::from_der(chain.first().ok_or(CertificateError::NoCertificate)?)
    }

    pub fn from_der(der: &[u8]) -> Result<Self, CertificateError> {
        let certificate = parse(der)?;
        let name = certificate.subject();
        let role = single_value(name.iter_organizational_unit())
            .ok_or(CertificateError::InvalidSubject("OU (role)"))?;
        Ok(Self {
            subject: Subject {
                role: Role::from_str(role)
                    .map_err(|_| CertificateError::InvalidSubject("OU (role)"))?,
                node_id: single_value(name.iter_common_name())
                    .ok_or(CertificateError::InvalidSubject("CN (node id)"))?
                    .into(),
                cluster_id: single_value(name.iter_organization())
                    .ok_or(CertificateError::InvalidSubject("O (cluster id)"))?
                    .into(),
            },
            user: parse_user(name)?,
            not_before: unix_seconds(certificate.validity().not_before.timestamp()),
            not_after: unix_seconds(certificate.validity().not_after.timestamp()),
        })
    }

    /// Parses the first certificate of a PEM chain, and verifies that a CA in `cas_pem` issued the certificate and that
    /// `message` was signed with the certificate's key. The validity period is not checked.
    pub fn verify(
        chain_pem: &str,
        cas_pem: &str,
        message: &[u8],
        signature: &[u8],
    ) -> Result<Self, CertificateError> {
        let chain = pem_to_der_chain(chain_pem)?;
        let der = chain.first().ok_or(CertificateError::NoCertificate)?;
        check_issued_by(der, &pem_to_der_chain(cas_pem)?)?;
        let key = parse(der)?.public_key().subject_public_key.data.to_vec();
        if !signature::verify(&key, message, signature) {
            return Err(CertificateError::BadSignature);
        }
        Self::from_der(der)
    }

    /// Returns the expiry of the first certificate in `pem`, in Unix seconds. That certificate need not be a leaf of
    /// this cluster.
    pub fn parse_expiry(pem: &str) -> Result<u64, CertificateError> {
        let chain = pem_to_der_chain(pem)?;
        let first = parse(chain.first().ok_or(CertificateError::NoCertificate)?)?;
        Ok(unix_seconds(first.validity().not_after.timestamp()))
    }

    pub fn is_valid_at(&self, now_unix: u64) -> bool {
        (self.not_before..=self.not_after).contains(&now_unix)
    }
}

/// The SHA-256 digest of a root CA certificate in DER. Join tokens pin this value.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct CaDigest(pub(crate) [u8; 32]);

impl CaDigest {
    pub fn from_der(der: &[u8]) -> Self {
        Self(Sha256::digest(der).into())
    }

    /// Returns the digest of the first certificate in `pem`.
    pub fn from_pem(pem: &str) -> Result<Self, CertificateError> {
        Ok(Self::from_der(pem_to_der_chain(pem)?.first().ok_or(CertificateError::NoCertificate)?))
    }

    pub fn as_bytes(&self) -> &[u8; 32] {
        &self.0
    }
}

impl fmt::Display for CaDigest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&base32::encode(&self.0))
    }
}

impl fmt::Debug for CaDigest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "CaDigest({self})")
    }
}

/// Returns the DER contents of all CERTIFICATE blocks in `pem`, in order.
pub(crate) fn pem_to_der_chain(
    pem: &str,
) -> Result<Vec<CertificateDer<'static>>, CertificateError> {
    let blocks = pem::parse_many(pem).map_err(CertificateError::NotPem)?;
    let chain: Vec<_> = blocks
        .into_iter()
        .filter(|block| block.tag() == "CERTIFICATE")
        .map(|block| CertificateDer::from(block.into_contents()))
        .collect();
    if chain.is_empty() { Err(CertificateError::NoCertificate) } else { Ok(chain) }
}

pub(crate) fn certificate_pem(der: &[u8]) -> String {
    let config = pem::EncodeConfig::new().set_line_ending(pem::LineEnding::LF);
    pem::encode_config(&pem::Pem::new("CERTIFICATE", der), config)
}

/// Verifies that one of `roots` signed `leaf`. The validity period is not checked.
pub(crate) fn check_issued_by(
    leaf: &[u8],
    roots: &[CertificateDer<'_>],
) -> Result<(), CertificateError> {
    let leaf = parse(leaf)?;
    for root in roots {
        let root = parse(root)?;
        if leaf.issuer() == root.subject() && leaf.verify_signature(Some(root.public_key())).is_ok()
        {
            return Ok(());
        }
    }
    Err(CertificateError::UnknownIssuer)
}

pub(crate) fn parse(der: &[u8]) -> Result<X509Certificate<'_>, CertificateError> {
    match X509Certificate::from_der(der) {
        Ok(([], certificate)) => Ok(certificate),
        _ => Err(CertificateError::Malformed),
    }
}

/// Returns the value of a name attribute, or `None` unless there is exactly one. Several values would be ambiguous.
fn single_value<'a>(
    mut values: impl Iterator<Item = &'a x509_parser::x509::AttributeTypeAndValue<'a>>,
) -> Option<&'a str> {
    let first = values.next()?.as_str().ok()?;
    values.next().is_none().then_some(first)
}

/// Returns the user name, if there is one. An unreadable name is an error, because ignoring it would make the
/// certificate authenticate a different identity.
fn parse_user(name: &X509Name<'_>) -> Result<Option<String>, CertificateError> {
    let unreadable = || CertificateError::InvalidSubject("UID (user)");
    let attribute = Oid::from(&USER_ID_OID).map_err(|_| unreadable())?;
    if name.iter_by_oid(&attribute).next().is_none() {
        return Ok(None);
    }
    let user = single_value(name.iter_by_oid(&attribute)).ok_or_else(unreadable)?;
    Ok(Some(user.to_owned()))
}

fn unix_seconds(timestamp: i64) -> u64 {
    u64::try_from(timestamp).unwrap_or(0)
}
