//! Authentication of users: a certificate is accepted only if the cluster state lists its user.
//!
//! *Guarantees*: each manager enforces a revocation or a change of rights as soon as it has applied it. If the user loses
//! any right, the user's open connections are closed at that time.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use cluster_identity::{Role, TlsPeer, now_unix};
use cluster_model::State;
use cluster_model::rights::Rights;
use cluster_model::user::SHARED_ADMIN_NAME;
use cluster_raft::RaftNode;
use cluster_wire::{ApiError, Code};
use tokio::sync::watch;

/// Time that a lagging manager gets to learn of a new user before the user's connection is closed.
const NEW_USER_TIMEOUT: Duration = Duration::from_secs(30);

type RightsLookup = dyn Fn(&TlsPeer) -> Option<Arc<Rights>> + Send + Sync;

/// Checks users against the cluster state. Cheap to clone.
#[derive(Clone)]
pub struct UserAuthorizer {
    find_rights: Arc<RightsLookup>,
    /// Holds the log index of the last change to the list of users.
    changed: watch::Receiver<u64>,
}

impl UserAuthorizer {
    /// Returns an authorizer backed by the Raft state, and a future that must run so that the connections of revoked
    /// users are closed.
    pub fn from_raft(raft: &RaftNode) -> (Self, impl Future<Output = !> + use<>) {
        let (version_sender, changed) = watch::channel(0);
        let reader = raft.clone();
        let find_rights = move |peer: &TlsPeer| {
            reader.with_view(|view| {
                // A manager whose state has no cluster yet accepts no user.
                let is_valid = view.state.cluster().is_some()
                    && view.state.is_valid_admin(peer.user.as_deref(), &peer.node_id);
                // A connection outlives its certificate, but the access of a job must not.
                let is_job =
                    view.state.user(user_name(peer)).is_some_and(|user| user.trust.is_some());
                let has_expired = is_job && peer.not_after < now_unix();
                rights_of(&view.state, user_name(peer)).filter(|_| is_valid && !has_expired)
            })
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
        (Self { find_rights: Arc::new(find_rights), changed }, watcher)
    }

    /// Returns an authorizer that accepts all callers until `revoked` holds a nonzero value, and then rejects only
    /// `id`.
    #[cfg(test)]
    pub fn denying(revoked: watch::Receiver<u64>, id: &'static str) -> Self {
        let current = revoked.clone();
        let find_rights = move |peer: &TlsPeer| {
            (*current.borrow() == 0 || peer.node_id != id).then(|| Arc::new(Rights::ADMIN))
        };
        Self { find_rights: Arc::new(find_rights), changed: revoked }
    }

    /// Whether this manager's state, which may be stale, accepts a user. Nodes always pass this check.
    pub fn is_authorized(&self, peer: &TlsPeer) -> bool {
        peer.role != Role::Admin || self.rights(peer).is_some()
    }

    /// Returns the user's rights in this manager's state, or `None` if the certificate is not accepted.
    pub fn rights(&self, peer: &TlsPeer) -> Option<Arc<Rights>> {
        (self.find_rights)(peer)
    }

    /// Returns a future that completes when the user is revoked or loses a right.
    pub fn wait_until_revoked(&self, peer: TlsPeer) -> impl Future<Output = ()> + Send + use<> {
        let mut users = self.clone();
        // Check now, not on the future's first poll. A user who is revoked before that poll would be mistaken for a new
        // user, and would keep the connection until `NEW_USER_TIMEOUT`.
        let mut rights = self.rights(&peer);
        async move {
            let learn_of_user = async {
                while rights.is_none() {
                    users.wait_for_change().await;
                    rights = users.rights(&peer);
                }
            };
            drop(tokio::time::timeout(NEW_USER_TIMEOUT, learn_of_user).await);
            while let Some(earlier) = rights {
                rights = users.rights(&peer).filter(|current| current.includes(&earlier));
                match (peer.not_after + 1).checked_sub(now_unix()).filter(|seconds| *seconds > 0) {
                    _ if rights.is_none() => {}
                    Some(seconds) => drop(
                        tokio::time::timeout(Duration::from_secs(seconds), users.wait_for_change())
                            .await,
                    ),
                    None => users.wait_for_change().await,
                }
            }
        }
    }

    async fn wait_for_change(&mut self) {
        if self.changed.changed().await.is_err() {
            // The server is shutting down.
            pending::<()>().await;
        }
    }
}

/// Returns the rights of the user with this name.
pub fn rights_of(state: &State, name: &str) -> Option<Arc<Rights>> {
    let limited =
        if name == SHARED_ADMIN_NAME { None } else { state.user(name)?.limited_rights.clone() };
    Some(limited.unwrap_or_else(|| Arc::new(Rights::ADMIN)))
}

/// Returns the name of a user as listings and logs show it.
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
