//! Certificates for the hosts of routes: those that users uploaded, and those that the leader obtains.
//!
//! Moments here are dates, as in certificates, and not cluster time.

mod issuance;

use std::sync::Arc;

use imbl::OrdMap;
use serde::{Deserialize, Serialize};

use crate::cluster::Secret;
use crate::is_default;

pub use issuance::{Challenge, DnsProblem, FailedOrder, HostStep, Issuance, IssuanceStep, Order};

/// Uploaded certificates of a cluster.
pub const UPLOADS_MAX: usize = 10_000;

/// The tables are by host: an exact name or a wildcard.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Certificates {
    #[serde(with = "crate::format::rows")]
    pub(crate) uploaded: OrdMap<String, Arc<Certificate>>,
    #[serde(with = "crate::format::rows")]
    pub(crate) issuances: OrdMap<String, Arc<Issuance>>,
    /// Of the orders that are under way.
    #[serde(with = "crate::format::rows")]
    pub(crate) challenges: OrdMap<String, Challenge>,
    pub(crate) issuers: Arc<Issuers>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Certificate {
    /// The host's own certificate first.
    pub chain_pem: String,
    pub key_pem: Secret,
    pub source: Source,
    /// For people.
    pub issuer: String,
    pub not_before_ms: u64,
    pub not_after_ms: u64,
    /// The [`Certificates::ca_generation`] of the internal CA that signed it; 0 for other sources.
    #[serde(default, skip_serializing_if = "is_default")]
    pub ca_generation: u32,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Source {
    Uploaded,
    Internal,
    Acme { directory: String },
}

/// What all hosts share. Each part is made when it is first needed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Issuers {
    pub ca: Option<InternalCa>,
    /// One a directory, the newest first. Some CAs accept a binding only once, so a trial of another directory must not
    /// cost the account.
    pub accounts: Vec<Account>,
    pub self_check: Option<Challenge>,
    /// The successor of `ca` during a rotation. It signs nothing yet, so that users can make their clients trust it first.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next_ca: Option<InternalCa>,
    /// The number of finished rotations of `ca`.
    #[serde(skip_serializing_if = "is_default")]
    pub ca_generation: u32,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub revocations: Vec<Arc<Revocation>>,
}

/// An ordered certificate whose key is compromised. The leader revokes it once it is no longer served.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revocation {
    /// The log index of the request.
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

/// Signs for private names. No node trusts it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InternalCa {
    pub certificate_pem: String,
    pub key_pem: Secret,
}

/// With an ACME server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Account {
    pub directory: String,
    pub url: String,
    /// PKCS#8, in hexadecimal.
    pub key: Secret,
    /// As the server knows it.
    pub email: String,
    pub binding_key_id: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CertificateChange {
    /// Stores a certificate that was issued elsewhere; none removes it.
    Upload { host: String, certificate: Option<Certificate> },
    /// A user ends all waiting for a host's certificate.
    Retry { host: String, new_key: bool },
    /// The first one stays.
    CreateCa(InternalCa),
    /// A challenge that workers answer for ever, by which the leader recognizes them. The first one stays.
    CreateSelfCheck(Challenge),
    /// Refused unless `before` is the URL of the directory's account. None forgets it.
    SetAccount { directory: String, before: Option<String>, account: Option<Account> },
    /// Each step is taken or refused by itself.
    Advance(Vec<HostStep>),
    /// Stores the successor of the internal CA. It replaces an earlier successor, whose key may have been stolen too.
    BeginCaRotation(InternalCa),
    /// Replaces the internal CA by its successor, which must have this certificate. Hosts keep their certificates until
    /// the leader has issued new ones.
    FinishCaRotation { certificate_pem: String },
    /// Removes an upload. Hosts that have no other valid certificate at `date_ms` keep serving it until one is issued.
    RetireUpload { host: String, date_ms: u64 },
    /// Acts as `Retry` with `new_key`, and also adds a [`Revocation`] of the host's ordered certificate.
    ReplaceKey { host: String },
    /// Records an attempt to revoke a certificate. An unknown `id` is ignored.
    RecordRevocation { id: u64, outcome: RevocationOutcome },
    /// Removes an upload, and the retired uploads of the hosts that its name covers.
    WithdrawUpload { host: String },
}

impl Certificate {
    pub fn life_ms(&self) -> u64 {
        self.not_after_ms.saturating_sub(self.not_before_ms)
    }

    pub fn is_from(&self, directory_url: &str) -> bool {
        matches!(&self.source, Source::Acme { directory } if directory == directory_url)
    }
}

impl Certificates {
    /// The certificate that serves a route's host, and the host under which it is stored.
    pub fn serving(&self, host: &str) -> Option<(&str, &Certificate)> {
        self.uploaded_for(host).or_else(|| {
            let (name, issuance) = self.issuances.get_key_value(host)?;
            Some((name.as_str(), issuance.certificate.as_deref()?))
        })
    }

    /// The one that was uploaded for this host, or else for its wildcard.
    pub fn uploaded_for(&self, host: &str) -> Option<(&str, &Certificate)> {
        if self.uploaded.is_empty() {
            return None;
        }
        let wildcard = || self.uploaded.get_key_value(&format!("*.{}", host.split_once('.')?.1));
        let (name, certificate) = self.uploaded.get_key_value(host).or_else(wildcard)?;
        Some((name, &**certificate))
    }

    /// The hosts that keep a removed upload until a certificate is issued, among those that `name` covers.
    pub fn hosts_with_retired_upload(&self, name: &str) -> Vec<String> {
        let zone = name.strip_prefix("*.");
        let matching = self.issuances().filter(|(host, issuance)| {
            issuance.certificate.as_ref().is_some_and(|it| it.source == Source::Uploaded)
                && (*host == name || host.split_once('.').is_some_and(|it| Some(it.1) == zone))
        });
        matching.map(|(host, _)| host.to_owned()).collect()
    }

    pub fn uploaded_hosts(&self) -> impl Iterator<Item = &str> {
        self.uploaded.keys().map(String::as_str)
    }

    /// Tokens and key authorizations that port 80 has to answer.
    pub fn challenges(&self) -> impl Iterator<Item = (&str, &str)> {
        let all = self.challenges.values().chain(self.self_check());
        all.map(|challenge| (challenge.token.as_str(), challenge.answer.as_str()))
    }

    pub fn challenge(&self, host: &str) -> Option<&Challenge> {
        self.challenges.get(host)
    }

    pub fn issuance(&self, host: &str) -> Option<&Issuance> {
        self.issuances.get(host).map(Arc::as_ref)
    }

    /// Also of hosts whose route is gone.
    pub fn issuances(&self) -> impl Iterator<Item = (&str, &Issuance)> {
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
    pub fn revocations(&self) -> &[Arc<Revocation>] {
        &self.issuers.revocations
    }

    pub fn revocations_of(&self, host: &str) -> &[Arc<Revocation>] {
        let all = self.revocations();
        let rest = &all[all.partition_point(|it| it.host.as_str() < host)..];
        &rest[..rest.partition_point(|it| it.host == host)]
    }

    /// The accounts with all ACME servers, the most recently stored first.
    pub fn accounts(&self) -> &[Account] {
        &self.issuers.accounts
    }

    pub fn account(&self, directory_url: &str) -> Option<&Account> {
        self.issuers.accounts.iter().find(|account| account.directory == directory_url)
    }

    pub fn self_check(&self) -> Option<&Challenge> {
        self.issuers.self_check.as_ref()
    }
}
