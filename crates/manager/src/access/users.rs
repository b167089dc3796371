//! Which administrators are let in: those whose certificate the state knows.
//!
//! *Guarantees*: a revoked user is refused by each manager as soon as it has applied the revocation, and
//! connections of the user that are open end then.

use std::convert::Infallible;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use cluster_daemon::chain;
use cluster_identity::{Peer, Role};
use cluster_model::State;
use cluster_model::user::SHARED;
use cluster_raft::RaftNode;
use cluster_wire::{Code, Failure};
use tokio::sync::watch;

/// A manager that is behind learns of a new user within this time, or the connection ends.
const KNOWN_WITHIN: Duration = Duration::from_secs(30);

/// Cheap to clone.
#[derive(Clone)]
pub struct Users {
    admits: Arc<dyn Fn(&Peer) -> bool + Send + Sync>,
    /// Log index of the last change.
    changed: watch::Receiver<u64>,
}

impl Users {
    /// Those of the state, and what must run for connections to end.
    pub fn of(raft: &RaftNode) -> (Self, impl Future<Output = Infallible> + use<>) {
        let (notify, changed) = watch::channel(0);
        let state = raft.clone();
        let admits = move |peer: &Peer| {
            // A manager that has no cluster in its state yet knows no user.
            let admits = |state: &State| {
                state.cluster().is_some() && state.admits(peer.user.as_deref(), &peer.node_id)
            };
            state.look(|view| admits(&view.state))
        };
        let raft = raft.clone();
        let following = async move {
            let mut feed = raft.feed();
            while feed.changed().await.is_ok() {
                let version = raft.look(|view| view.state.users_version());
                notify.send_if_modified(|known| std::mem::replace(known, version) != version);
            }
            pending().await
        };
        (Self { admits: Arc::new(admits), changed }, following)
    }

    /// Everybody but those with these ids.
    #[cfg(test)]
    pub fn except(revoked: watch::Receiver<u64>, id: &'static str) -> Self {
        let now = revoked.clone();
        let admits = move |peer: &Peer| *now.borrow() == 0 || peer.node_id != id;
        Self { admits: Arc::new(admits), changed: revoked }
    }

    /// Whether this manager's state, which may be behind, admits an administrator. Nodes are no matter of ours.
    pub fn admits(&self, peer: &Peer) -> bool {
        peer.role != Role::Admin || (self.admits)(peer)
    }

    /// The same as the leader knows it.
    pub async fn confirm(&self, raft: &RaftNode, peer: &Peer) -> Result<(), Failure> {
        let read = raft.read_index().await;
        read.map_err(|error| Failure::new(Code::NoLeader, chain(&error)))?;
        if self.admits(peer) { Ok(()) } else { Err(revoked(peer)) }
    }

    /// Is over when the administrator is no longer admitted.
    pub fn until_refused(&self, peer: Peer) -> impl Future<Output = ()> + Send + use<> {
        let mut users = self.clone();
        // Now, and not when somebody first waits: the user may be revoked by then.
        let is_known = self.admits(&peer);
        async move {
            let is_known = is_known
                || tokio::time::timeout(KNOWN_WITHIN, users.until(&peer, true)).await.is_ok();
            if is_known {
                users.until(&peer, false).await;
            }
        }
    }

    async fn until(&mut self, peer: &Peer, admitted: bool) {
        while self.admits(peer) != admitted {
            if self.changed.changed().await.is_err() {
                // The server ends.
                pending::<()>().await;
            }
        }
    }
}

/// What lists and logs call an administrator.
pub fn name_of(peer: &Peer) -> &str {
    peer.user.as_deref().unwrap_or(SHARED)
}

pub fn revoked(peer: &Peer) -> Failure {
    let message = match &peer.user {
        Some(user) => format!("user `{user}` was revoked, or created again since"),
        None => format!("this certificate is of an {SHARED} that was replaced"),
    };
    Failure::new(Code::Revoked, message)
}
