//! Authorization of administrators: a certificate is accepted only if the cluster state lists its user.
//!
//! *Guarantees*: each manager rejects a revoked user as soon as it has applied the revocation, and closes the user's
//! open connections at that time.

use std::convert::Infallible;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use cluster_daemon::error_chain;
use cluster_identity::{Role, TlsPeer};
use cluster_model::State;
use cluster_model::user::SHARED_ADMIN_NAME;
use cluster_raft::RaftNode;
use cluster_wire::{ApiError, Code};
use tokio::sync::watch;

/// Time that a lagging manager gets to learn of a new user before the user's connection is closed.
const NEW_USER_TIMEOUT: Duration = Duration::from_secs(30);

/// Checks administrators against the cluster state. Cheap to clone.
#[derive(Clone)]
pub struct UserAuthorizer {
    is_allowed: Arc<dyn Fn(&TlsPeer) -> bool + Send + Sync>,
    /// Holds the log index of the last change to the list of users.
    changed: watch::Receiver<u64>,
}

impl UserAuthorizer {
    /// Returns an authorizer backed by the Raft state, and a future that must run so that the connections of revoked
    /// users are closed.
    pub fn from_raft(raft: &RaftNode) -> (Self, impl Future<Output = Infallible> + use<>) {
        let (version_sender, changed) = watch::channel(0);
        let reader = raft.clone();
        let is_allowed = move |peer: &TlsPeer| {
            // A manager whose state has no cluster yet accepts no user.
            let lists_user = |state: &State| {
                state.cluster().is_some()
                    && state.is_valid_admin(peer.user.as_deref(), &peer.node_id)
            };
            reader.with_view(|view| lists_user(&view.state))
        };
        let raft = raft.clone();
        let watcher = async move {
            let mut feed = raft.subscribe_applied();
            while feed.changed().await.is_ok() {
                let version = raft.with_view(|view| view.state.users_version());
                version_sender
                    .send_if_modified(|current| std::mem::replace(current, version) != version);
            }
            pending().await
        };
        (Self { is_allowed: Arc::new(is_allowed), changed }, watcher)
    }

    /// Returns an authorizer that accepts all callers until `revoked` holds a nonzero value, and then rejects only
    /// `id`.
    #[cfg(test)]
    pub fn denying(revoked: watch::Receiver<u64>, id: &'static str) -> Self {
        let current = revoked.clone();
        let is_allowed = move |peer: &TlsPeer| *current.borrow() == 0 || peer.node_id != id;
        Self { is_allowed: Arc::new(is_allowed), changed: revoked }
    }

    /// Whether this manager's state, which may be stale, accepts an administrator. Nodes always pass this check.
    pub fn is_authorized(&self, peer: &TlsPeer) -> bool {
        peer.role != Role::Admin || (self.is_allowed)(peer)
    }

    /// Catches up with the leader, and then checks the administrator.
    pub async fn authorize_linearizable(
        &self,
        raft: &RaftNode,
        peer: &TlsPeer,
    ) -> Result<(), ApiError> {
        let read = raft.linearizable_read().await;
        read.map_err(|error| ApiError::new(Code::NoLeader, error_chain(&error)))?;
        if self.is_authorized(peer) { Ok(()) } else { Err(revoked_error(peer)) }
    }

    /// Returns a future that completes when the administrator is no longer authorized.
    pub fn wait_until_revoked(&self, peer: TlsPeer) -> impl Future<Output = ()> + Send + use<> {
        let mut users = self.clone();
        // Check now, not on the future's first poll. A user who is revoked before that poll would be mistaken for a new
        // user, and would keep the connection until `NEW_USER_TIMEOUT`.
        let is_known = self.is_authorized(&peer);
        async move {
            let is_known = is_known
                || tokio::time::timeout(
                    NEW_USER_TIMEOUT,
                    users.wait_for_authorization(&peer, true),
                )
                .await
                .is_ok();
            if is_known {
                users.wait_for_authorization(&peer, false).await;
            }
        }
    }

    async fn wait_for_authorization(&mut self, peer: &TlsPeer, expected: bool) {
        while self.is_authorized(peer) != expected {
            if self.changed.changed().await.is_err() {
                // The server is shutting down.
                pending::<()>().await;
            }
        }
    }
}

/// Returns the name of an administrator as listings and logs show it.
pub fn user_name(peer: &TlsPeer) -> &str {
    peer.user.as_deref().unwrap_or(SHARED_ADMIN_NAME)
}

pub fn revoked_error(peer: &TlsPeer) -> ApiError {
    let message = match &peer.user {
        Some(user) => format!("user `{user}` was revoked, or created again since"),
        None => format!("this certificate is of an {SHARED_ADMIN_NAME} that was replaced"),
    };
    ApiError::new(Code::Revoked, message)
}
