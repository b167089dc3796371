//! Changes of the members: one at a time, and none left half-done.
//!
//! A change of voters has two steps: between them the old and the new voters must both agree. Who asked
//! for it, or the leader, may be gone after the first; then one failure more than people expect stops the
//! group. *Guarantees:* whoever leads takes the second step. A change runs in a task of its own, which
//! ends by itself: a client that goes away does not cut it.

use std::collections::BTreeSet;
use std::sync::Weak;
use std::time::Duration;

use cluster_model::mutants::{Mutant, is};
use openraft::ChangeMembers;
use openraft::async_runtime::WatchReceiver as _;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use tokio::runtime::Handle;
use tokio::time::Instant;

use super::node::{Inner, RaftNode};
use super::propose::Failure;
use super::types::{Metrics, Node, Raft, Types};

/// Pause while another change of the members is under way.
pub(super) const PAUSE: Duration = Duration::from_millis(100);

pub(super) type Change = ChangeMembers<u64, Node>;

fn is_half_done(metrics: &Metrics) -> bool {
    metrics.membership_config.get_joint_config().len() > 1 && !is(Mutant::JointLeftAlone)
}

/// Takes the second step whenever this manager leads and it is missing.
pub(super) async fn finish_changes(raft: Raft, node: Weak<Inner>) {
    let mut metrics = raft.metrics();
    loop {
        let unfinished = {
            let now = metrics.borrow_watched();
            now.current_leader == Some(now.id) && is_half_done(&now)
        };
        if unfinished {
            let Some(node) = node.upgrade().map(RaftNode::from) else { return };
            // It is tried again as long as this manager leads.
            if let Err(error) = node.finish_change().await {
                tracing::debug!(%error, "a change of the voters is not finished yet");
            }
            drop(node);
            tokio::time::sleep(PAUSE).await;
        } else if metrics.changed().await.is_err() {
            return;
        }
    }
}

/// A failed change of the Raft membership.
#[derive(Debug, thiserror::Error)]
pub enum MembersError {
    /// The membership is unchanged.
    #[error("the managers were not changed: {reason}")]
    NotDone {
        /// The cause of the failure.
        reason: String,
    },
    /// The change may have been committed. It is safe to retry.
    #[error("it is unknown whether the managers were changed: {reason}")]
    Unknown {
        /// The reason why the outcome is unknown.
        reason: String,
    },
}

impl From<Failure> for MembersError {
    fn from(failure: Failure) -> Self {
        match failure {
            Failure::NotLeader(_) => Self::NotDone { reason: "no manager leads".into() },
            Failure::NotDone(reason) | Failure::NotUnderstood(reason) => Self::NotDone { reason },
            Failure::Unknown(reason) => Self::Unknown { reason },
        }
    }
}

impl RaftNode {
    /// Finishes a change of the voters that was begun, as the leader. Who lost the vote goes on learning.
    pub async fn finish_change(&self) -> Result<(), MembersError> {
        Ok(self.finish_change_here().await?)
    }

    pub(super) async fn finish_change_here(&self) -> Result<(), Failure> {
        let half_done = || is_half_done(&self.raft().metrics().borrow_watched());
        if half_done() {
            let deadline = Instant::now() + self.timing().majority;
            let _turn = self.turn_to_change(deadline).await?;
            // The change that had the turn before has most often done it.
            if half_done() {
                let nothing = ChangeMembers::AddVoterIds(BTreeSet::new());
                self.change_now(nothing, true, deadline).await?;
                tracing::info!("finished a change of the voters that was left half-done");
            }
        }
        Ok(())
    }

    /// Commits one change, waiting for others under way. With `retain`, who no longer votes goes on
    /// learning.
    pub(super) async fn change(
        &self,
        change: Change,
        retain: bool,
        patience: Duration,
    ) -> Result<u64, Failure> {
        let node = self.clone();
        let changing = async move {
            let deadline = Instant::now() + patience;
            let _turn = node.turn_to_change(deadline).await?;
            node.change_now(change, retain, deadline).await
        };
        let threads = self.threads().unwrap_or_else(Handle::current);
        let changed = threads.spawn(changing).await;
        changed.unwrap_or_else(|_| Err(Failure::Unknown("this manager is stopping".into())))
    }

    pub(super) async fn turn_to_change(
        &self,
        deadline: Instant,
    ) -> Result<tokio::sync::MutexGuard<'_, ()>, Failure> {
        let turn = tokio::time::timeout_at(deadline, self.changing().lock());
        turn.await.map_err(|_| busy())
    }

    async fn change_now(
        &self,
        change: Change,
        retain: bool,
        deadline: Instant,
    ) -> Result<u64, Failure> {
        loop {
            let changing = self.raft().change_membership(change.clone(), retain);
            let error = match tokio::time::timeout_at(deadline, changing).await {
                Ok(Ok(done)) => return Ok(done.log_id.index),
                Ok(Err(error)) => error,
                Err(_) => {
                    return Err(Failure::Unknown(
                        "no majority of the managers confirmed the change in time".into(),
                    ));
                }
            };
            match change_failure(error) {
                Some(failure) => return Err(failure),
                None if Instant::now() >= deadline => return Err(busy()),
                None => tokio::time::sleep(PAUSE).await,
            }
        }
    }
}

pub(super) fn busy() -> Failure {
    Failure::NotDone("another change of the managers is under way; try again".into())
}

/// `None` means: try again in a moment.
pub(super) fn change_failure(error: RaftError<Types, ClientWriteError<Types>>) -> Option<Failure> {
    Some(match error {
        RaftError::APIError(ClientWriteError::ForwardToLeader(forward)) => forward.into(),
        RaftError::APIError(ClientWriteError::ChangeMembershipError(
            ChangeMembershipError::InProgress(_) | ChangeMembershipError::UncommittedLeaderLog(_),
        )) => return None,
        RaftError::APIError(ClientWriteError::LogEntryDiscarded(_)) => {
            Failure::Unknown("the leader was replaced meanwhile".into())
        }
        RaftError::APIError(other) => Failure::NotDone(other.to_string()),
        RaftError::Fatal(fatal) => Failure::Unknown(format!("the leader has stopped: {fatal}")),
    })
}
