//! Trust settings received from managers: the trusted CAs, the certificate validity and the removed nodes.
//!
//! The session receives these settings, and the renewal loop acts on them.

use std::collections::HashSet;
use std::sync::Arc;

use cluster_daemon::{OnError, Scope};
use cluster_identity::{TlsIdentity, now_unix};
use cluster_pb::dispatcher::v1 as pb;
use cluster_runtime::lease::BootInstant;
use tokio::sync::watch;

use crate::node::LoadBalancers;

/// Minimum clock skew for which a warning is logged, in seconds.
const SKEW_WARNING_S: u64 = 60;

/// The managers' requirements for this node's certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificateRequirements {
    /// The trusted CAs as a PEM bundle, with the signing CA first.
    pub ca_bundle: String,
    pub cert_validity_s: u64,
    /// Whether a CA rotation is waiting for this node's confirmation.
    pub needs_confirmation: bool,
}

/// The managers' wall clock, as reported by one manager. Values are ordered by the time at which they were received.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ManagerClock {
    received_at: BootInstant,
    unix_seconds: u64,
}

impl ManagerClock {
    /// Creates a clock from a Unix time that was just received.
    pub fn new(unix_seconds: u64) -> Self {
        Self { received_at: BootInstant::now(), unix_seconds }
    }

    /// Returns the managers' current Unix time, extrapolated from the received value.
    pub fn now(self) -> u64 {
        self.unix_seconds.saturating_add(self.received_at.elapsed_ms() / 1000)
    }
}

/// The latest trust settings received from managers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TrustState {
    pub requirements: Option<CertificateRequirements>,
    pub manager_clock: Option<ManagerClock>,
    /// If a manager refused this node's certificate as expired or not yet valid, the certificate's expiry time.
    pub refused_not_after: Option<u64>,
}

/// Applies the trust settings that a session receives, and publishes them to the renewal loop.
pub struct TrustTracker {
    tls: TlsIdentity,
    state: watch::Sender<TrustState>,
    removed_nodes: watch::Sender<HashSet<String>>,
}

impl TrustTracker {
    /// Starts the loop that closes the load balancers' connections to removed nodes.
    pub fn start(tls: TlsIdentity, balancers: Arc<dyn LoadBalancers>, scope: &Scope) -> Self {
        let (removed_nodes, mut changes) = watch::channel(HashSet::new());
        scope.spawn("removed nodes", OnError::Log, async move {
            while changes.changed().await.is_ok() {
                let removed = changes.borrow_and_update().clone();
                balancers.remove_nodes(&removed).await;
            }
        });
        Self { tls, state: watch::Sender::default(), removed_nodes }
    }

    /// Returns a receiver for the latest settings.
    pub fn subscribe(&self) -> watch::Receiver<TrustState> {
        self.state.subscribe()
    }

    /// Records a manager's Unix time in milliseconds. Managers of earlier releases send 0, which is ignored.
    pub fn record_manager_time(&self, manager_now_ms: u64) {
        let (manager_time, local_time) = (manager_now_ms / 1000, now_unix());
        if manager_time == 0 {
            return;
        }
        let (seconds, ahead) = (manager_time.abs_diff(local_time), local_time > manager_time);
        if seconds >= SKEW_WARNING_S {
            tracing::warn!(seconds, ahead, "the local clock differs from the managers' clock");
        }
        self.state.send_modify(|state| state.manager_clock = Some(ManagerClock::new(manager_time)));
    }

    /// Records that a manager refused this node's certificate as expired or not yet valid.
    pub fn record_certificate_refusal(&self) {
        let refused = Some(self.tls.leaf().not_after);
        self.state.send_if_modified(|state| {
            std::mem::replace(&mut state.refused_not_after, refused) != refused
        });
    }

    pub fn apply(&mut self, message: pb::Trust) {
        let removed: HashSet<String> = message.revoked.into_iter().collect();
        self.tls.set_denied_nodes(removed.clone());
        self.removed_nodes.send_if_modified(|known| {
            for node in removed.difference(known) {
                tracing::info!(node_id = node, "a node was removed; closing its connections");
            }
            std::mem::replace(known, removed) != *known
        });
        let pb::Trust { cas, cert_validity_s, confirm, .. } = message;
        let requirements = Some(CertificateRequirements {
            ca_bundle: cas,
            cert_validity_s,
            needs_confirmation: confirm,
        });
        self.state.send_modify(|state| state.requirements = requirements);
    }
}
