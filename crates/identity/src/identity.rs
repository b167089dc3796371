//! A node's identity on disk. The key, the certificate chain and the CA share one file that is replaced atomically, so
//! a crash during a renewal leaves either the old or the new identity.

mod owner;

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};

use rustls_pki_types::PrivateKeyDer;
use rustls_pki_types::pem::PemObject;
use serde::{Deserialize, Serialize};

use crate::certificate::{self, CaDigest, LeafCertificate};
use crate::file;
use crate::format_date;
use crate::role::{Role, Subject};
use crate::secret::SecretPem;
use crate::signature;

pub use owner::DataDirOwner;

const FILE_NAME: &str = "identity.json";
const VERSION: u32 = 1;
/// Maximum number of digests that are kept of current and former trusted CAs. CAs last for years, so a short history is
/// enough.
const MAX_CA_HISTORY: usize = 16;

#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    #[error("there is no identity in {}", path.display())]
    NotFound { path: PathBuf },
    #[error("reading the identity file {}", path.display())]
    Read {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("the identity file {} is truncated", path.display())]
    Truncated { path: PathBuf },
    #[error("the identity file {} is damaged", path.display())]
    Damaged {
        path: PathBuf,
        #[source]
        source: serde_json::Error,
    },
    #[error(
        "the identity file {} has version {found}, and this program knows version {VERSION}: start \
         the newer program that wrote it",
        path.display()
    )]
    UnknownVersion { path: PathBuf, found: u32 },
    #[error("the key in the identity file {} is sealed, and the key to unseal it is not available", path.display())]
    Sealed { path: PathBuf },
    #[error("writing the identity file {}", path.display())]
    Write {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("encoding the identity of node {node_id}")]
    Encode {
        node_id: String,
        #[source]
        source: serde_json::Error,
    },
    #[error("the identity's certificate cannot be read")]
    Certificate(#[source] certificate::CertificateError),
    #[error("the identity's CA certificate cannot be read")]
    CaCertificate(#[source] certificate::CertificateError),
    #[error("the identity's certificate was issued by a CA that the identity does not trust")]
    UntrustedCa,
    #[error("the identity's certificate is for {found}, but the file names {declared}")]
    WrongSubject { found: String, declared: String },
    #[error("the identity's private key cannot be read")]
    Key(#[source] rustls_pki_types::pem::Error),
    #[error("the identity's private key is of an unusable kind")]
    UnsupportedKeyType(#[source] rustls::Error),
    #[error("the identity's private key does not belong to its certificate")]
    KeyMismatch,
    #[error(
        "the certificate of node {node_id} expired at {} (now {}): join again with a token, or \
         correct this machine's clock",
        format_date(*not_after),
        format_date(*now)
    )]
    Expired { node_id: String, not_after: u64, now: u64 },
    #[error(
        "the certificate of node {node_id} is valid only from {} (now {}): this machine's clock is \
         probably behind",
        format_date(*not_before),
        format_date(*now)
    )]
    NotYetValid { node_id: String, not_before: u64, now: u64 },
}

/// The credentials of a node or user: certificate chain, private key and trusted CAs. `Debug` omits the key.
#[derive(Clone)]
pub struct Identity {
    pub cluster_id: String,
    pub node_id: String,
    pub role: Role,
    /// The certificate chain, from the leaf to the root.
    pub chain_pem: String,
    pub key_pem: SecretPem,
    /// The root CAs that this node trusts: usually one, and two during a CA rotation.
    pub ca_pem: String,
}

impl Identity {
    /// Builds an identity from the CA service's response and the key of the CSR, and verifies that they match.
    pub fn new(
        chain_pem: String,
        key_pem: SecretPem,
        ca_pem: String,
    ) -> Result<Self, IdentityError> {
        let Subject { role, node_id, cluster_id } =
            LeafCertificate::from_pem(&chain_pem).map_err(IdentityError::Certificate)?.subject;
        let identity = Self { cluster_id, node_id, role, chain_pem, key_pem, ca_pem };
        identity.check_integrity()?;
        Ok(identity)
    }

    /// Loads the identity from `dir` and validates it, including its validity period.
    pub fn load(dir: &Path) -> Result<Self, IdentityError> {
        let identity = Self::load_ignoring_expiry(dir)?;
        identity.check_validity_period(crate::now_unix())?;
        Ok(identity)
    }

    /// Like [`Identity::load`], but accepts an expired certificate. A manager needs this, because it can renew its own
    /// certificate.
    pub fn load_ignoring_expiry(dir: &Path) -> Result<Self, IdentityError> {
        Self::load_sealed(dir, |_| None)
    }

    /// Like [`Identity::load_ignoring_expiry`], but decrypts the private key with `unseal` if it is sealed (encrypted).
    pub fn load_sealed(
        dir: &Path,
        unseal: impl FnOnce(&str) -> Option<String>,
    ) -> Result<Self, IdentityError> {
        let path = Self::path(dir);
        let text = file::read(&path).map_err(|source| match source.kind() {
            io::ErrorKind::NotFound => IdentityError::NotFound { path: path.clone() },
            _ => IdentityError::Read { path: path.clone(), source },
        })?;
        let parse_error = |source: serde_json::Error| {
            if source.is_eof() {
                IdentityError::Truncated { path: path.clone() }
            } else {
                IdentityError::Damaged { path: path.clone(), source }
            }
        };
        let found = file::parse_version(&text).map_err(parse_error)?;
        if found != VERSION {
            return Err(IdentityError::UnknownVersion { path, found });
        }
        let stored: StoredIdentity = serde_json::from_str(&text).map_err(parse_error)?;
        let key = match stored.sealed_key {
            Some(sealed) => {
                unseal(&sealed).ok_or_else(|| IdentityError::Sealed { path: path.clone() })?
            }
            None => stored.key,
        };
        let identity = Self {
            cluster_id: stored.cluster_id,
            node_id: stored.node_id,
            role: stored.role,
            chain_pem: stored.certificate,
            key_pem: SecretPem::new(key),
            ca_pem: stored.ca,
        };
        identity.check_integrity()?;
        Ok(identity)
    }

    /// Writes the identity to `dir` atomically and durably, with mode 0600.
    pub fn store(&self, dir: &Path) -> Result<(), IdentityError> {
        self.store_with(dir, self.key_pem.expose().to_owned(), None)
    }

    /// Like [`Identity::store`], but encrypts the key with `seal`.
    pub fn store_sealed(
        &self,
        dir: &Path,
        seal: impl FnOnce(&str) -> String,
    ) -> Result<(), IdentityError> {
        self.store_with(dir, String::new(), Some(seal(self.key_pem.expose())))
    }

    fn store_with(
        &self,
        dir: &Path,
        key: String,
        sealed_key: Option<String>,
    ) -> Result<(), IdentityError> {
        let path = Self::path(dir);
        // The currently trusted CAs are omitted from the history, because the `ca` field contains them.
        let trusted_digests: Vec<String> =
            self.ca_digests().iter().map(ToString::to_string).collect();
        let mut former_cas = self.ca_history(&path);
        former_cas.retain(|digest| !trusted_digests.contains(digest));
        let stored = StoredIdentity {
            version: VERSION,
            cluster_id: self.cluster_id.clone(),
            node_id: self.node_id.clone(),
            role: self.role,
            ca: self.ca_pem.clone(),
            certificate: self.chain_pem.clone(),
            key,
            sealed_key,
            former_cas,
        };
        let text = serde_json::to_vec_pretty(&stored)
            .map_err(|source| IdentityError::Encode { node_id: self.node_id.clone(), source })?;
        file::write_atomic(&path, &text).map_err(|source| IdentityError::Write { path, source })
    }

    /// Returns the digests of all CAs that the node trusts or has trusted, newest first. A join token that pins any of
    /// them belongs to this cluster.
    fn ca_history(&self, path: &Path) -> Vec<String> {
        let stored = file::read(path)
            .ok()
            .and_then(|text| serde_json::from_str::<StoredIdentity>(&text).ok());
        let digests_in = |pem: &str| -> Vec<String> {
            let chain = certificate::pem_to_der_chain(pem).unwrap_or_default();
            chain.iter().map(|der| CaDigest::from_der(der).to_string()).collect()
        };
        let mut history = digests_in(&self.ca_pem);
        if let Some(stored) = stored.filter(|stored| stored.cluster_id == self.cluster_id) {
            for digest in digests_in(&stored.ca).into_iter().chain(stored.former_cas) {
                if !history.contains(&digest) {
                    history.push(digest);
                }
            }
        }
        history.truncate(MAX_CA_HISTORY);
        history
    }

    /// Returns whether the identity in `dir` trusts, or has ever trusted, the CA with this digest.
    pub fn has_trusted_ca(&self, dir: &Path, digest: &CaDigest) -> bool {
        self.ca_history(&Self::path(dir)).contains(&digest.to_string())
    }

    /// Returns the path of the identity file in `dir`.
    pub fn path(dir: &Path) -> PathBuf {
        dir.join(FILE_NAME)
    }

    pub fn subject(&self) -> Subject {
        Subject {
            role: self.role,
            node_id: self.node_id.clone(),
            cluster_id: self.cluster_id.clone(),
        }
    }

    /// Returns whether the first CA in `ca_pem` directly issued the certificate.
    pub fn is_issued_by(&self, ca_pem: &str) -> bool {
        let chain = certificate::pem_to_der_chain(&self.chain_pem).unwrap_or_default();
        let roots = certificate::pem_to_der_chain(ca_pem).unwrap_or_default();
        chain.first().zip(roots.first()).is_some_and(|(leaf, root)| {
            certificate::check_issued_by(leaf, std::slice::from_ref(root)).is_ok()
        })
    }

    /// Returns the digests of the trusted CAs, in the order of `ca_pem`.
    pub fn ca_digests(&self) -> Vec<CaDigest> {
        let chain = certificate::pem_to_der_chain(&self.ca_pem).unwrap_or_default();
        chain.iter().map(|der| CaDigest::from_der(der)).collect()
    }

    /// Signs a message with the private key. [`LeafCertificate::verify`] verifies the signature.
    pub fn sign(&self, message: &[u8]) -> Result<Vec<u8>, IdentityError> {
        signature::sign(self.key_pem.expose(), message).ok_or(IdentityError::KeyMismatch)
    }

    pub fn leaf(&self) -> Result<LeafCertificate, IdentityError> {
        LeafCertificate::from_pem(&self.chain_pem).map_err(IdentityError::Certificate)
    }

    /// Returns the certificate's expiry, in Unix seconds.
    pub fn not_after(&self) -> Result<u64, IdentityError> {
        Ok(self.leaf()?.not_after)
    }

    pub fn check_validity_period(&self, now: u64) -> Result<(), IdentityError> {
        let LeafCertificate { not_before, not_after, .. } = self.leaf()?;
        let node_id = self.node_id.clone();
        if now > not_after {
            return Err(IdentityError::Expired { node_id, not_after, now });
        }
        if now < not_before {
            return Err(IdentityError::NotYetValid { node_id, not_before, now });
        }
        Ok(())
    }

    /// Runs all checks that do not depend on the current time. These checks detect a corrupt file.
    fn check_integrity(&self) -> Result<(), IdentityError> {
        let chain =
            certificate::pem_to_der_chain(&self.chain_pem).map_err(IdentityError::Certificate)?;
        let roots =
            certificate::pem_to_der_chain(&self.ca_pem).map_err(IdentityError::CaCertificate)?;
        let leaf = LeafCertificate::from_der(&chain[0]).map_err(IdentityError::Certificate)?;
        if leaf.subject != self.subject() {
            return Err(IdentityError::WrongSubject {
                found: describe_subject(&leaf.subject),
                declared: describe_subject(&self.subject()),
            });
        }
        certificate::check_issued_by(&chain[0], &roots).map_err(|error| match error {
            certificate::CertificateError::UnknownIssuer => IdentityError::UntrustedCa,
            other => IdentityError::CaCertificate(other),
        })?;
        self.certified_key().map(drop)
    }

    pub(crate) fn certified_key(&self) -> Result<rustls::sign::CertifiedKey, IdentityError> {
        let chain =
            certificate::pem_to_der_chain(&self.chain_pem).map_err(IdentityError::Certificate)?;
        let key = PrivateKeyDer::from_pem_slice(self.key_pem.expose().as_bytes())
            .map_err(IdentityError::Key)?;
        let provider = crate::tls::crypto_provider();
        rustls::sign::CertifiedKey::from_der(chain, key, &provider).map_err(|error| match error {
            rustls::Error::InconsistentKeys(_) => IdentityError::KeyMismatch,
            other => IdentityError::UnsupportedKeyType(other),
        })
    }
}

impl fmt::Debug for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Identity")
            .field("cluster_id", &self.cluster_id)
            .field("node_id", &self.node_id)
            .field("role", &self.role)
            .finish_non_exhaustive()
    }
}

#[derive(Serialize, Deserialize)]
struct StoredIdentity {
    version: u32,
    cluster_id: String,
    node_id: String,
    role: Role,
    ca: String,
    certificate: String,
    key: String,
    /// The encrypted private key. It replaces `key` on a manager with autolock, which needs an unlock key to start.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    sealed_key: Option<String>,
    /// Digests of the CAs that the node has trusted in the past.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    former_cas: Vec<String>,
}

fn describe_subject(subject: &Subject) -> String {
    let Subject { role, node_id, cluster_id } = subject;
    format!("{role} {node_id} of cluster {cluster_id}")
}

#[cfg(test)]
mod tests;
