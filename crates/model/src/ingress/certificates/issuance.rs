//! How far the leader has come with one host's certificate. A new leader goes on from here.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::Certificate;
use crate::cluster::Secret;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Issuance {
    /// Log index of the last change; 0 for a host of which nothing is stored.
    pub version: u64,
    /// The last issued certificate, or a removed upload that serves until the next one is issued.
    pub certificate: Option<Arc<Certificate>>,
    pub obtained_ms: u64,
    /// From when to when the CA wants it renewed (RFC 9773).
    pub window_ms: Option<(u64, u64)>,
    /// A user says that its key is no longer secret.
    pub needs_new_key: bool,
    /// A user wants one order, whatever DNS says.
    pub is_forced: bool,
    pub dns: Option<DnsProblem>,
    pub order: Option<Order>,
    pub failure: Option<FailedOrder>,
}

/// Why the CA would not reach the workers under this name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DnsProblem {
    pub problem: String,
    pub since_ms: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Order {
    pub url: String,
    pub account_url: String,
    pub profile: String,
    /// Of the certificate to come.
    pub key_pem: Secret,
}

/// What `/.well-known/acme-challenge/TOKEN` answers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Challenge {
    pub token: String,
    pub answer: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailedOrder {
    pub problem: String,
    /// Failures in a row.
    pub count: u32,
    pub at_ms: u64,
    pub retry_at_ms: u64,
    /// A digest of the ACME settings: with others it may work.
    pub settings: u64,
}

/// Refused when the host's issuance changed since `version` was read, so a step that is late or repeated, or that of a
/// deposed leader, does nothing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostStep {
    pub host: String,
    pub version: u64,
    pub step: IssuanceStep,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum IssuanceStep {
    /// A look-up found something else than the one before.
    LookedUp(Option<DnsProblem>),
    Ordered(Order),
    Challenged(Challenge),
    /// An order that may still succeed is kept for the next try.
    Failed {
        failure: FailedOrder,
        keeps_order: bool,
    },
    Issued {
        certificate: Arc<Certificate>,
        at_ms: u64,
    },
    Window {
        start_ms: u64,
        end_ms: u64,
    },
    /// No certificate is due any more: ends the order, and forgets what went wrong.
    Abandon,
    /// Drops the certificate too. Refused while it serves a route.
    Forget,
}

impl Issuance {
    /// Something is stored of an attempt to get the next certificate.
    pub fn has_attempt(&self) -> bool {
        self.is_forced || self.dns.is_some() || self.order.is_some() || self.failure.is_some()
    }
}
