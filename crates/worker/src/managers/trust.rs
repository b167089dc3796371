//! What managers send about certificates: which CAs count, how long certificates live, which nodes were removed.
//!
//! The session receives it; the renewal acts on it.

use std::collections::HashSet;
use std::sync::Arc;

use cluster_identity::{TlsIdentity, now_unix};
use cluster_pb::dispatcher::v1 as pb;
use cluster_runtime::lease::Moment;
use tokio::sync::watch;

use crate::node::Balancers;

/// Clocks that differ by less are not worth a warning.
const NOTABLE_S: u64 = 60;

/// What the managers want of this node's certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WantedCertificate {
    /// PEM; the CA that signs first.
    pub cas: String,
    pub cert_validity_s: u64,
    /// A change of the CA waits for this node.
    pub confirm: bool,
}

/// The managers' date, as one of them sent it. The greater one was received later.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Date {
    received: Moment,
    seconds: u64,
}

impl Date {
    /// Received just now.
    pub fn new(seconds: u64) -> Self {
        Self { received: Moment::now(), seconds }
    }

    /// What it is by now.
    pub fn now(self) -> u64 {
        self.seconds.saturating_add(self.received.elapsed_ms() / 1000)
    }
}

/// What this process has received from managers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TrustState {
    pub wanted: Option<WantedCertificate>,
    pub date: Option<Date>,
    /// The end of a certificate of this node that one of them refused for its dates.
    pub refused: Option<u64>,
}

/// Applies what a session receives.
pub struct Trust {
    tls: TlsIdentity,
    balancers: Arc<dyn Balancers>,
    state: watch::Sender<TrustState>,
    removed: HashSet<String>,
}

impl Trust {
    pub fn new(tls: TlsIdentity, balancers: Arc<dyn Balancers>) -> Self {
        Self { tls, balancers, state: watch::Sender::default(), removed: HashSet::new() }
    }

    /// Follows what was received last.
    pub fn subscribe(&self) -> watch::Receiver<TrustState> {
        self.state.subscribe()
    }

    /// A manager sent its date, in milliseconds; 0: it is of an earlier release.
    pub fn take_date(&self, date_ms: u64) {
        let (theirs, ours) = (date_ms / 1000, now_unix());
        if theirs == 0 {
            return;
        }
        let (seconds, ahead) = (theirs.abs_diff(ours), ours > theirs);
        if seconds >= NOTABLE_S {
            tracing::warn!(seconds, ahead, "this machine's clock is not that of the managers");
        }
        self.state.send_modify(|state| state.date = Some(Date::new(theirs)));
    }

    /// A manager refused this node's certificate as expired, or not valid yet.
    pub fn refused(&self) {
        let refused = Some(self.tls.leaf().not_after);
        self.state
            .send_if_modified(|state| std::mem::replace(&mut state.refused, refused) != refused);
    }

    pub async fn take(&mut self, message: pb::Trust) {
        let removed: HashSet<String> = message.revoked.into_iter().collect();
        self.tls.deny(removed.clone());
        for node in removed.difference(&self.removed) {
            tracing::info!(node_id = node, "a node was removed; its connections are cut");
        }
        if removed != self.removed {
            self.balancers.remove_nodes(&removed).await;
        }
        self.removed = removed;
        let pb::Trust { cas, cert_validity_s, confirm, .. } = message;
        let wanted = Some(WantedCertificate { cas, cert_validity_s, confirm });
        self.state.send_modify(|state| state.wanted = wanted);
    }
}
