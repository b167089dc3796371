//! Parses a certificate chain and its key, supplied by a user or a CA, and validates that workers can serve a host name
//! with them.

use rustls::server::ParsedCertificate;
use rustls::{RootCertStore, SignatureAlgorithm};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use x509_parser::prelude::{GeneralName, ParsedExtension, X509Certificate};

use super::key;
use crate::certificate::{certificate_pem, parse};
use crate::format_date::format_date;
use crate::secret::SecretPem;

/// Maximum size of a chain or a key in PEM.
pub const MAX_PEM_BYTES: usize = 64 * 1024;
/// Maximum number of characters of a certificate's name that a message displays.
const MAX_DISPLAYED_CHARS: usize = 64;
const MAX_DISPLAYED_NAMES: usize = 5;

#[derive(Debug, thiserror::Error)]
pub enum RouteCertError {
    #[error("the chain is larger than 64 KiB; give only the certificate and its intermediates")]
    ChainTooLarge,
    #[error("the key is larger than 64 KiB; give a file with one private key")]
    KeyTooLarge,
    #[error(
        "there is no `BEGIN CERTIFICATE` in it; convert other formats to PEM with `openssl x509`, \
         `pkcs7` or `pkcs12`"
    )]
    NoCertificate,
    #[error("certificate {0} in it is damaged")]
    /// The certificate at this position in the file, counted from 1, cannot be parsed.
    Damaged(usize),
    #[error("there is no private key in PEM in it; certbot calls that file privkey.pem")]
    NoKey,
    #[error("the key is encrypted; decrypt it with `openssl pkey -in FILE -out NEW`")]
    EncryptedKey,
    #[error(
        "the key is damaged or of a kind that cannot be served; use RSA of 2048 to 4096 bits, or \
         ECDSA with P-256 or P-384"
    )]
    UnsupportedKey,
    #[error("the key does not belong to the certificate for {names}")]
    KeyMismatch { names: String },
    #[error("the certificate is for {names}, not for `{host}`")]
    HostMismatch { host: String, names: String },
    #[error(
        "the certificate has no DNS name in `subjectAltName`, and clients ignore the common name; \
         have it issued with subjectAltName=DNS:{host}"
    )]
    NoDnsNames { host: String },
    #[error("the certificate is not for servers: its extended key usage lacks `serverAuth`")]
    NoServerAuthUsage,
    #[error("the certificate cannot be served")]
    Unusable(#[source] rustls::Error),
    #[error("the certificate expired at {}", format_date(*.0))]
    Expired(u64),
    #[error("generating a key or certificate")]
    Generate(#[source] rcgen::Error),
}

impl RouteCertError {
    /// Returns whether the error concerns the key rather than the chain.
    pub fn is_key_error(&self) -> bool {
        use RouteCertError::{EncryptedKey, KeyMismatch, KeyTooLarge, NoKey, UnsupportedKey};
        matches!(self, KeyTooLarge | NoKey | EncryptedKey | UnsupportedKey | KeyMismatch { .. })
    }
}

/// A problem that does not prevent serving the chain: some clients may reject it, or the chain was modified.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChainWarning {
    #[error("the certificates were put in order, the host's own first")]
    Reordered,
    #[error("the certificate of `{0}` is no part of the chain and was left out")]
    UnrelatedCertificate(String),
    #[error(
        "the chain has no intermediate, so clients must trust `{0}` itself; from certbot give \
         fullchain.pem, not cert.pem"
    )]
    NoIntermediate(String),
    #[error("the certificate of `{0}` in the chain has expired")]
    ExpiredIntermediate(String),
    #[error("browsers accept no certificate with an Ed25519 key")]
    Ed25519,
}

/// A validated certificate chain and its private key, ready to be served.
pub struct CertificateChain {
    /// The host's certificate followed by its issuers, without any other PEM blocks.
    pub chain_pem: String,
    pub key_pem: SecretPem,
    /// Display name of the issuer, such as `Let's Encrypt`.
    pub issuer: String,
    /// Start of the validity period, in Unix seconds. It may be in the future; the caller decides how far is
    /// acceptable.
    pub not_before: u64,
    pub not_after: u64,
    pub warnings: Vec<ChainWarning>,
}

impl CertificateChain {
    /// Parses and validates a chain and its key for `host`, a lower-case host name or wildcard. `chain` and `key` may
    /// be the same combined PEM file.
    pub fn parse(
        host: &str,
        chain: &str,
        key: &str,
        now_unix: u64,
    ) -> Result<Self, RouteCertError> {
        if key.len() > MAX_PEM_BYTES {
            return Err(RouteCertError::KeyTooLarge);
        }
        let ders = parse_certificates(chain)?;
        let (signing_key, key_pem) = key::parse(&strip_bom(key))?;
        let parsed =
            ders.iter().zip(1..).map(|(der, n)| parse(der).map_err(|_| RouteCertError::Damaged(n)));
        let certs = parsed.collect::<Result<Vec<_>, _>>()?;
        let public_key = signing_key.public_key().ok_or(RouteCertError::UnsupportedKey)?;
        let Some(leaf_index) =
            certs.iter().position(|cert| cert.public_key().raw == public_key.as_ref())
        else {
            let leaf = certs.iter().find(|cert| !cert.is_ca()).unwrap_or(&certs[0]);
            return Err(RouteCertError::KeyMismatch { names: display_names(leaf) });
        };
        let leaf = &certs[leaf_index];
        check_leaf(host, leaf, now_unix)?;
        ParsedCertificate::try_from(&ders[leaf_index]).map_err(RouteCertError::Unusable)?;
        let order = chain_order(&certs, leaf_index);
        let mut warnings = chain_warnings(&certs, &order, now_unix);
        if signing_key.algorithm() == SignatureAlgorithm::ED25519 {
            warnings.push(ChainWarning::Ed25519);
        }
        let chain_pem: String = order.iter().map(|index| certificate_pem(&ders[*index])).collect();
        // Re-encoding can enlarge the chain if the input had longer lines.
        if chain_pem.len() > MAX_PEM_BYTES {
            return Err(RouteCertError::ChainTooLarge);
        }
        let issuer_names =
            leaf.issuer().iter_organization().chain(leaf.issuer().iter_common_name());
        Ok(Self {
            chain_pem,
            key_pem,
            issuer: sanitize(
                issuer_names
                    .filter_map(|attribute| attribute.as_str().ok())
                    .next()
                    .unwrap_or("unnamed"),
            ),
            not_before: u64::try_from(leaf.validity().not_before.timestamp()).unwrap_or(0),
            not_after: not_after(leaf),
            warnings,
        })
    }
}

/// Parses the CA certificates in a PEM text into a root store for verifying servers.
pub fn trusted_roots(text: &str) -> Result<RootCertStore, RouteCertError> {
    let mut roots = RootCertStore::empty();
    for (der, number) in parse_certificates(text)?.into_iter().zip(1..) {
        roots.add(der).map_err(|_| RouteCertError::Damaged(number))?;
    }
    Ok(roots)
}

/// Returns the authority key identifier and the serial number of the first certificate in a chain. Together they
/// identify the certificate in ACME Renewal Information (RFC 9773).
pub fn acme_renewal_id(chain_pem: &str) -> Option<(Vec<u8>, Vec<u8>)> {
    let der = CertificateDer::from_pem_slice(chain_pem.as_bytes()).ok()?;
    let leaf = parse(&der).ok()?;
    let authority_key_id =
        leaf.iter_extensions().find_map(|extension| match extension.parsed_extension() {
            ParsedExtension::AuthorityKeyIdentifier(authority) => authority.key_identifier.as_ref(),
            _ => None,
        })?;
    Some((authority_key_id.0.to_vec(), leaf.raw_serial().to_vec()))
}

/// Parses the certificates in a PEM text and removes duplicates. Fails if there are none.
fn parse_certificates(text: &str) -> Result<Vec<CertificateDer<'static>>, RouteCertError> {
    if text.len() > MAX_PEM_BYTES {
        return Err(RouteCertError::ChainTooLarge);
    }
    // `cat` joins the END and BEGIN lines if a file lacks its final newline.
    let text = strip_bom(text).replace("----------BEGIN", "-----\n-----BEGIN");
    let mut certs = Vec::new();
    for (der, number) in CertificateDer::pem_slice_iter(text.as_bytes()).zip(1..) {
        let der = der.map_err(|_| RouteCertError::Damaged(number))?;
        if !certs.contains(&der) {
            certs.push(der);
        }
    }
    if certs.is_empty() { Err(RouteCertError::NoCertificate) } else { Ok(certs) }
}

/// Removes byte order marks, which Windows editors put at the start of a file.
fn strip_bom(text: &str) -> String {
    text.replace('\u{feff}', "")
}

fn check_leaf(host: &str, leaf: &X509Certificate<'_>, now_unix: u64) -> Result<(), RouteCertError> {
    let names = dns_names(leaf);
    if names.is_empty() {
        return Err(RouteCertError::NoDnsNames { host: host.to_owned() });
    }
    let wildcard = host.split_once('.').map(|(_, parent)| format!("*.{parent}"));
    if !names.iter().any(|name| name == host || Some(name) == wildcard.as_ref()) {
        return Err(RouteCertError::HostMismatch {
            host: host.to_owned(),
            names: display_names(leaf),
        });
    }
    let usage = leaf.extended_key_usage().ok().flatten();
    if usage.is_some_and(|usage| !usage.value.server_auth && !usage.value.any) {
        return Err(RouteCertError::NoServerAuthUsage);
    }
    if not_after(leaf) <= now_unix {
        return Err(RouteCertError::Expired(not_after(leaf)));
    }
    Ok(())
}

/// Returns indexes into `certs` in chain order: the leaf, then each issuer of an earlier entry. A CA may have two
/// entries if two roots signed it.
fn chain_order(certs: &[X509Certificate<'_>], leaf_index: usize) -> Vec<usize> {
    let mut order = vec![leaf_index];
    loop {
        let issuer_of = |issued: &usize| {
            let is_issuer = |index: &usize| certs[*index].subject() == certs[*issued].issuer();
            (0..certs.len()).filter(is_issuer).find(|index| !order.contains(index))
        };
        match order.iter().rev().find_map(issuer_of) {
            Some(next) => order.push(next),
            None => return order,
        }
    }
}

fn chain_warnings(
    certs: &[X509Certificate<'_>],
    order: &[usize],
    now_unix: u64,
) -> Vec<ChainWarning> {
    let subject = |index: usize| sanitize(&certs[index].subject().to_string());
    let mut warnings = Vec::new();
    if !order.is_sorted() {
        warnings.push(ChainWarning::Reordered);
    }
    let unrelated = (0..certs.len()).filter(|index| !order.contains(index));
    warnings.extend(
        unrelated
            .take(MAX_DISPLAYED_NAMES)
            .map(|index| ChainWarning::UnrelatedCertificate(subject(index))),
    );
    let leaf = &certs[order[0]];
    if order.len() == 1 && leaf.subject() != leaf.issuer() {
        warnings.push(ChainWarning::NoIntermediate(sanitize(&leaf.issuer().to_string())));
    }
    let expired = order.iter().find(|index| not_after(&certs[**index]) <= now_unix);
    warnings.extend(expired.map(|index| ChainWarning::ExpiredIntermediate(subject(*index))));
    warnings
}

fn not_after(certificate: &X509Certificate<'_>) -> u64 {
    u64::try_from(certificate.validity().not_after.timestamp()).unwrap_or(0)
}

fn dns_names(certificate: &X509Certificate<'_>) -> Vec<String> {
    let extension = certificate.subject_alternative_name().ok().flatten();
    let entries = extension.into_iter().flat_map(|extension| &extension.value.general_names);
    entries
        .filter_map(|name| match name {
            GeneralName::DNSName(name) => Some(name.to_ascii_lowercase()),
            _ => None,
        })
        .collect()
}

fn display_names(certificate: &X509Certificate<'_>) -> String {
    let mut names = dns_names(certificate);
    if names.is_empty() {
        names.push(certificate.subject().to_string());
    }
    let listed = names.iter().take(MAX_DISPLAYED_NAMES).map(|name| format!("`{}`", sanitize(name)));
    let listed = listed.collect::<Vec<_>>().join(", ");
    match names.len().saturating_sub(MAX_DISPLAYED_NAMES) {
        0 => listed,
        more => format!("{listed} and {more} more"),
    }
}

/// Removes control characters and truncates the text, because it comes from a certificate and is printed on terminals.
fn sanitize(text: &str) -> String {
    text.chars().filter(|c| !c.is_control()).take(MAX_DISPLAYED_CHARS).collect()
}
