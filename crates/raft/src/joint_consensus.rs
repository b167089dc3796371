//! Serializes membership changes and finishes interrupted changes.
//!
//! A change of voters has two steps. Between them the group is in joint consensus: it needs a quorum of both the old
//! and the new voters. If the client or the leader disappears after the first step, the group stays in joint consensus
//! and tolerates fewer failures than its operators expect.
//!
//! *Guarantees:* whichever manager is the leader commits the second step. Each change runs in its own spawned task with
//! a timeout, so a client that disconnects does not cancel the change.

use std::collections::BTreeSet;
use std::sync::Weak;
use std::time::Duration;

use cluster_model::mutants::{Mutant, is};
use openraft::ChangeMembers;
use openraft::async_runtime::WatchReceiver as _;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use tokio::runtime::Handle;
use tokio::time::Instant;

use super::node::{RaftNode, RaftNodeInner};
use super::propose::{AttemptError, ELECTION_WAIT};
use super::types::{Metrics, Node, Raft, Types};

/// Delay between attempts while another membership change is in progress.
pub(super) const CHANGE_RETRY_DELAY: Duration = Duration::from_millis(100);

pub(super) type MembershipChange = ChangeMembers<u64, Node>;

/// Returns whether the group is in joint consensus. The `Mutant` is a deliberate bug that only tests can enable.
fn is_joint_config(metrics: &Metrics) -> bool {
    metrics.membership_config.get_joint_config().len() > 1 && !is(Mutant::JointLeftAlone)
}

/// Commits the second step whenever this manager is the leader and the group is in joint consensus.
pub(super) async fn finish_joint_changes(raft: Raft, node: Weak<RaftNodeInner>) {
    let mut metrics = raft.metrics();
    loop {
        let must_finish = {
            let current = metrics.borrow_watched();
            current.current_leader == Some(current.id) && is_joint_config(&current)
        };
        if must_finish {
            let Some(node) = node.upgrade().map(RaftNode::from) else { return };
            // The loop retries as long as this manager is the leader.
            if let Err(error) = node.finish_joint_change().await {
                tracing::debug!(%error, "failed to leave joint consensus; retrying");
            }
            drop(node);
            tokio::time::sleep(CHANGE_RETRY_DELAY).await;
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

impl From<AttemptError> for MembersError {
    fn from(failure: AttemptError) -> Self {
        match failure {
            AttemptError::NotLeader(_) => Self::NotDone { reason: "no manager leads".into() },
            AttemptError::NoEffect(reason) | AttemptError::Unsupported(reason) => {
                Self::NotDone { reason }
            }
            AttemptError::Unknown(reason) => Self::Unknown { reason },
        }
    }
}

impl RaftNode {
    /// Finishes an interrupted change of voters, as the leader. Removed voters remain learners.
    pub async fn finish_joint_change(&self) -> Result<(), MembersError> {
        Ok(self.leave_joint_config().await?)
    }

    pub(super) async fn leave_joint_config(&self) -> Result<(), AttemptError> {
        let is_joint = || is_joint_config(&self.raft().metrics().borrow_watched());
        if is_joint() {
            let deadline = Instant::now() + ELECTION_WAIT;
            let _guard = self.lock_membership(deadline).await?;
            // Check again: the previous holder of the lock has usually committed the second step by now.
            if is_joint() {
                let no_op = ChangeMembers::AddVoterIds(BTreeSet::new());
                self.commit_membership_change(no_op, true, deadline).await?;
                tracing::info!("finished an interrupted change of voters");
            }
        }
        Ok(())
    }

    /// Commits one membership change, after waiting for changes in progress. With `keep_as_learners`, removed voters
    /// remain learners.
    pub(super) async fn change_membership(
        &self,
        change: MembershipChange,
        keep_as_learners: bool,
        timeout: Duration,
    ) -> Result<u64, AttemptError> {
        let node = self.clone();
        let future = async move {
            let deadline = Instant::now() + timeout;
            let _guard = node.lock_membership(deadline).await?;
            node.commit_membership_change(change, keep_as_learners, deadline).await
        };
        let runtime = self.runtime_handle().unwrap_or_else(Handle::current);
        let result = runtime.spawn(future).await;
        result.unwrap_or_else(|_| Err(AttemptError::Unknown("this manager is stopping".into())))
    }

    pub(super) async fn lock_membership(
        &self,
        deadline: Instant,
    ) -> Result<tokio::sync::MutexGuard<'_, ()>, AttemptError> {
        let guard = tokio::time::timeout_at(deadline, self.membership_lock().lock());
        guard.await.map_err(|_| change_in_progress())
    }

    async fn commit_membership_change(
        &self,
        change: MembershipChange,
        keep_as_learners: bool,
        deadline: Instant,
    ) -> Result<u64, AttemptError> {
        loop {
            let future = self.raft().change_membership(change.clone(), keep_as_learners);
            let error = match tokio::time::timeout_at(deadline, future).await {
                Ok(Ok(response)) => return Ok(response.log_id.index),
                Ok(Err(error)) => error,
                Err(_) => {
                    return Err(AttemptError::Unknown(
                        "no majority of the managers confirmed the change in time".into(),
                    ));
                }
            };
            match classify_change_error(error) {
                Some(failure) => return Err(failure),
                None if Instant::now() >= deadline => return Err(change_in_progress()),
                None => tokio::time::sleep(CHANGE_RETRY_DELAY).await,
            }
        }
    }
}

pub(super) fn change_in_progress() -> AttemptError {
    AttemptError::NoEffect("another change of the managers is under way; try again".into())
}

/// Converts an error of openraft into an `AttemptError`. Returns `None` if the change should be retried shortly.
pub(super) fn classify_change_error(
    error: RaftError<Types, ClientWriteError<Types>>,
) -> Option<AttemptError> {
    Some(match error {
        RaftError::APIError(ClientWriteError::ForwardToLeader(forward)) => forward.into(),
        RaftError::APIError(ClientWriteError::ChangeMembershipError(
            ChangeMembershipError::InProgress(_) | ChangeMembershipError::UncommittedLeaderLog(_),
        )) => return None,
        RaftError::APIError(ClientWriteError::LogEntryDiscarded(_)) => {
            AttemptError::Unknown("the leader was replaced meanwhile".into())
        }
        RaftError::APIError(other) => AttemptError::NoEffect(other.to_string()),
        RaftError::Fatal(fatal) => {
            AttemptError::Unknown(format!("the leader has stopped: {fatal}"))
        }
    })
}
