//! TLS certificates for the hosts of routes, either uploaded by users or obtained by the leader.
//!
//! Times in this module are wall-clock times, as in certificates, and not cluster time.

mod issuance;

use std::sync::Arc;

use imbl::OrdMap;
use serde::{Deserialize, Serialize};

use crate::cluster::Secret;
use crate::is_default;

pub use issuance::{
    AcmeChallenge, AcmeOrder, DnsProblem, FailedOrder, IssuanceState, IssuanceStep, IssuanceUpdate,
};

/// Maximum number of uploaded certificates in a cluster.
pub const MAX_UPLOADS: usize = 10_000;

/// All route certificates of a cluster. The tables are keyed by host, which is an exact name or a wildcard.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CertificateStore {
    #[serde(with = "crate::format::rows")]
    pub(crate) uploaded: OrdMap<String, Arc<TlsCertificate>>,
    #[serde(with = "crate::format::rows")]
    pub(crate) issuances: OrdMap<String, Arc<IssuanceState>>,
    /// The ACME challenges of the pending orders.
    #[serde(with = "crate::format::rows")]
    pub(crate) challenges: OrdMap<String, AcmeChallenge>,
    pub(crate) issuers: Arc<CertificateIssuers>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TlsCertificate {
    /// The certificate chain, with the leaf first.
    pub chain_pem: String,
    pub key_pem: Secret,
    pub source: CertificateSource,
    /// The issuer's name, for display.
    pub issuer: String,
    pub not_before_ms: u64,
    pub not_after_ms: u64,
    /// The [`CertificateStore::ca_generation`] of the internal CA that signed this certificate; 0 for other sources.
    #[serde(default, skip_serializing_if = "is_default")]
    pub ca_generation: u32,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CertificateSource {
    Uploaded,
    Internal,
    Acme { directory: String },
}

/// The issuer state that all hosts share. Each item is created on first use.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct CertificateIssuers {
    pub ca: Option<InternalCa>,
    /// One account per ACME directory, newest first. Some CAs accept an external account binding only once, so a
    /// discarded account could not be created again. Accounts are therefore kept when the user switches to another
    /// directory.
    pub accounts: Vec<AcmeAccount>,
    /// The permanent challenge with which the leader checks that a hostname leads to this cluster.
    pub self_check: Option<AcmeChallenge>,
    /// The successor of `ca` during a rotation. It signs nothing yet, which gives users time to make their clients
    /// trust it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next_ca: Option<InternalCa>,
    /// The number of finished rotations of `ca`.
    #[serde(skip_serializing_if = "is_default")]
    pub ca_generation: u32,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub revocations: Vec<Arc<PendingRevocation>>,
}

/// An ACME certificate whose key is compromised. The leader revokes it once it is no longer served.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingRevocation {
    /// The log index at which the revocation was requested.
    pub id: u64,
    pub host: String,
    /// The ACME server that issued the certificate.
    pub directory: String,
    pub chain_pem: String,
    pub not_after_ms: u64,
    /// Why the revocation had to be postponed.
    pub problem: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RevocationOutcome {
    Revoked,
    Expired,
    /// The attempt failed for this reason, and will be repeated.
    Postponed(String),
}

/// The CA that signs certificates for private hostnames. It is separate from the cluster's CA, and nodes do not trust
/// it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InternalCa {
    pub certificate_pem: String,
    pub key_pem: Secret,
}

/// An account with an ACME server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcmeAccount {
    pub directory: String,
    pub url: String,
    /// The account key as PKCS#8, in hexadecimal.
    pub key: Secret,
    /// The contact address that is registered with the server.
    pub email: String,
    pub binding_key_id: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CertificateChange {
    /// Stores a certificate that was issued elsewhere. `None` removes it.
    Upload { host: String, certificate: Option<TlsCertificate> },
    /// Retries the issuance for a host immediately at a user's request, skipping the back-off and the DNS check.
    Retry { host: String, new_key: bool },
    /// Stores the internal CA, unless one exists.
    CreateCa(InternalCa),
    /// Stores a permanent ACME challenge that all workers serve. The leader fetches it to check that a hostname leads
    /// to this cluster. Ignored if one exists.
    CreateSelfCheck(AcmeChallenge),
    /// Stores the account for an ACME directory. `None` removes it. Refused unless `before` is the URL of the current
    /// account.
    SetAccount { directory: String, before: Option<String>, account: Option<AcmeAccount> },
    /// Applies issuance steps, each of which is accepted or refused individually.
    Advance(Vec<IssuanceUpdate>),
    /// Stores the successor of the internal CA. It replaces an earlier successor, whose key may have been stolen too.
    BeginCaRotation(InternalCa),
    /// Replaces the internal CA by its successor, which must have this certificate. Hosts keep their certificates until
    /// the leader has issued new ones.
    FinishCaRotation { certificate_pem: String },
    /// Removes an uploaded certificate gracefully. Hosts that have no other valid certificate at `now_ms` keep serving
    /// this *retired* upload until a new certificate is issued.
    RetireUpload {
        host: String,
        #[serde(rename = "date_ms")]
        now_ms: u64,
    },
    /// Acts as `Retry` with `new_key`, and also adds a [`PendingRevocation`] of the host's ACME certificate.
    ReplaceKey { host: String },
    /// Records an attempt to revoke a certificate. An unknown `id` is ignored.
    RecordRevocation { id: u64, outcome: RevocationOutcome },
    /// Removes an uploaded certificate at once. Hosts that match `host` also stop serving their retired uploads.
    WithdrawUpload { host: String },
}

impl TlsCertificate {
    pub fn lifetime_ms(&self) -> u64 {
        self.not_after_ms.saturating_sub(self.not_before_ms)
    }

    pub fn is_issued_by(&self, directory_url: &str) -> bool {
        matches!(&self.source, CertificateSource::Acme { directory } if directory == directory_url)
    }

    /// Whether the certificate comes from Let's Encrypt's staging server, which clients do not trust.
    pub(crate) fn is_from_staging(&self) -> bool {
        self.is_issued_by(super::settings::LETS_ENCRYPT_STAGING)
    }
}

impl CertificateStore {
    /// Returns the certificate that was uploaded or issued for a host, and the name under which it is stored. See also
    /// [`State::served_certificate`](crate::State::served_certificate).
    pub(crate) fn stored_certificate(&self, host: &str) -> Option<(&str, &TlsCertificate)> {
        self.uploaded_certificate(host).or_else(|| {
            let (name, issuance) = self.issuances.get_key_value(host)?;
            Some((name.as_str(), issuance.certificate.as_deref()?))
        })
    }

    /// Returns the certificate that an ACME server has issued for the wildcard above this host, with the wildcard.
    pub(crate) fn ordered_wildcard(&self, host: &str) -> Option<(&str, &TlsCertificate)> {
        // Listings call this several times for each route. `*` sorts before every character of a hostname, so the first
        // entry shows whether the cluster has any wildcard.
        self.issuances.get_min().filter(|(first, _)| first.starts_with('*'))?;
        let (_, parent) = host.split_once('.').filter(|(label, _)| *label != "*")?;
        let (name, issuance) = self.issuances.get_key_value(&format!("*.{parent}"))?;
        let certificate = issuance.certificate.as_deref()?;
        matches!(certificate.source, CertificateSource::Acme { .. }).then_some((name, certificate))
    }

    /// Returns the certificate that was uploaded for this host, or else for its wildcard.
    pub fn uploaded_certificate(&self, host: &str) -> Option<(&str, &TlsCertificate)> {
        if self.uploaded.is_empty() {
            return None;
        }
        let wildcard = || self.uploaded.get_key_value(&format!("*.{}", host.split_once('.')?.1));
        let (name, certificate) = self.uploaded.get_key_value(host).or_else(wildcard)?;
        Some((name, &**certificate))
    }

    /// Returns the hosts that match `name`, a host or a wildcard, and still serve a removed upload until a certificate
    /// is issued.
    pub fn hosts_with_retired_upload(&self, name: &str) -> Vec<String> {
        let wildcard_domain = name.strip_prefix("*.");
        let matching = self.issuances().filter(|(host, issuance)| {
            issuance
                .certificate
                .as_ref()
                .is_some_and(|stored| stored.source == CertificateSource::Uploaded)
                && (*host == name
                    || host.split_once('.').is_some_and(|labels| Some(labels.1) == wildcard_domain))
        });
        matching.map(|(host, _)| host.to_owned()).collect()
    }

    pub fn uploaded_hosts(&self) -> impl Iterator<Item = &str> {
        self.uploaded.keys().map(String::as_str)
    }

    /// Returns the tokens and key authorizations that workers must serve on port 80.
    pub fn challenges(&self) -> impl Iterator<Item = (&str, &str)> {
        let all = self.challenges.values().chain(self.self_check());
        all.map(|challenge| (challenge.token.as_str(), challenge.answer.as_str()))
    }

    pub fn challenge(&self, host: &str) -> Option<&AcmeChallenge> {
        self.challenges.get(host)
    }

    pub fn issuance(&self, host: &str) -> Option<&IssuanceState> {
        self.issuances.get(host).map(Arc::as_ref)
    }

    /// Returns all issuances, including hosts whose route was removed.
    pub fn issuances(&self) -> impl Iterator<Item = (&str, &IssuanceState)> {
        self.issuances.iter().map(|(host, issuance)| (host.as_str(), &**issuance))
    }

    pub fn ca(&self) -> Option<&InternalCa> {
        self.issuers.ca.as_ref()
    }

    /// The successor of the internal CA, while a rotation is in progress.
    pub fn next_ca(&self) -> Option<&InternalCa> {
        self.issuers.next_ca.as_ref()
    }

    /// The number of finished rotations of the internal CA.
    pub fn ca_generation(&self) -> u32 {
        self.issuers.ca_generation
    }

    /// The pending revocations, sorted by host.
    pub fn revocations(&self) -> &[Arc<PendingRevocation>] {
        &self.issuers.revocations
    }

    pub fn revocations_of(&self, host: &str) -> &[Arc<PendingRevocation>] {
        let all = self.revocations();
        let rest = &all[all.partition_point(|revocation| revocation.host.as_str() < host)..];
        &rest[..rest.partition_point(|revocation| revocation.host == host)]
    }

    /// The accounts with all ACME servers, the most recently stored first.
    pub fn accounts(&self) -> &[AcmeAccount] {
        &self.issuers.accounts
    }

    pub fn account(&self, directory_url: &str) -> Option<&AcmeAccount> {
        self.issuers.accounts.iter().find(|account| account.directory == directory_url)
    }

    pub fn self_check(&self) -> Option<&AcmeChallenge> {
        self.issuers.self_check.as_ref()
    }
}
