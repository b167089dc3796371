//! Operations of the leader: the status of its peers, promotion and demotion of voters, and leadership handover.
//!
//! `cluster_planner::managers` decides which changes are safe. This module adds only the checks that a new leader needs, because it
//! has not yet observed any silence.

use std::collections::BTreeSet;
use std::time::Duration;

use cluster_model::NodeId;
use openraft::async_runtime::WatchReceiver as _;
use openraft::{ChangeMembers, Instant as _};

use super::joint_consensus::MembersError;
use super::leadership::is_caught_up;
use super::members::RaftMember;
use super::node::RaftNode;
use super::propose::AttemptError;
use super::types::Metrics;

/// Maximum number of entries by which the next leader may lag. With more, the group would have no leader while that
/// manager catches up.
const MAX_HANDOVER_LAG: u64 = 10_000;

/// The replication status of a manager, as seen by the leader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerStatus {
    /// The manager's id, address, role and matched index.
    pub member: RaftMember,
    /// Time since the manager's last response, or `None` if it has not responded since this manager became the leader.
    pub since_last_contact: Option<Duration>,
    /// The length of the manager's silence, which may have begun under an earlier leader.
    pub silence: Duration,
    /// Number of entries that the manager is not yet known to have.
    pub lag: u64,
}

impl RaftNode {
    /// Returns the status of every manager, sorted by id, or `None` if this manager is not the leader.
    pub fn peer_statuses(&self) -> Option<Vec<PeerStatus>> {
        let members = self.members();
        let metrics = self.raft().metrics();
        let metrics = metrics.borrow_watched();
        let heartbeats = metrics.heartbeat.as_ref()?;
        let last_index = metrics.last_log_index.unwrap_or(0);
        let to_status = |member: RaftMember| {
            let since_last_contact = if member.id.0 == metrics.id {
                Some(Duration::ZERO)
            } else {
                heartbeats
                    .get(&member.id.0)
                    .and_then(Option::as_ref)
                    .map(|acked_at| acked_at.elapsed())
            };
            let lag = last_index.saturating_sub(member.matched_index.unwrap_or(0));
            let silence = self.detector().with(|detector, now| detector.silence(member.id.0, now));
            PeerStatus { member, since_last_contact, silence, lag }
        };
        Some(members.into_iter().map(to_status).collect())
    }

    /// Refuses a learner that has acknowledged no entry to this leader. Neither its silence nor its lag reveals that while the
    /// term and the log are short.
    fn check_new_voter(&self, id: NodeId) -> Result<(), MembersError> {
        if !self.members().iter().any(|member| member.id == id && member.matched_index.is_some()) {
            let reason = format!("manager {id} has not received the log from this leader yet");
            return Err(MembersError::NotDone { reason });
        }
        self.check_new_voter_version(id).map_err(|reason| MembersError::NotDone { reason })
    }

    /// Refuses to take away a vote unless a majority of the other voters has acknowledged an entry to this leader. Just after an
    /// election, a dead voter has not been silent for long enough to count as unreachable.
    pub(super) fn check_remaining_voters(&self, leaving: NodeId) -> Result<(), AttemptError> {
        let mut voters = self.members();
        voters.retain(|member| member.voter && member.id != leaving);
        let answering = voters.iter().filter(|voter| voter.matched_index.is_some()).count();
        if 2 * answering > voters.len() {
            return Ok(());
        }
        Err(AttemptError::NoEffect(format!(
            "only {answering} of the {} remaining voters have answered the new leader; try again shortly",
            voters.len()
        )))
    }

    /// Promotes a learner to voter. This manager must be the leader.
    pub async fn promote_learner(&self, id: NodeId) -> Result<u64, MembersError> {
        self.check_new_voter(id)?;
        let add = ChangeMembers::AddVoterIds(BTreeSet::from([id.0]));
        Ok(self.change_membership(add, false, self.timing().propose_timeout).await?)
    }

    /// Demotes a voter to learner. This manager must be the leader.
    pub async fn demote_voter(&self, id: NodeId) -> Result<u64, MembersError> {
        self.check_remaining_voters(id)?;
        let remove = ChangeMembers::RemoveVoters(BTreeSet::from([id.0]));
        Ok(self.change_membership(remove, true, self.timing().propose_timeout).await?)
    }

    /// Promotes one manager and demotes another in a single change. This manager must be the leader.
    pub async fn swap_voter(&self, promote: NodeId, demote: NodeId) -> Result<u64, MembersError> {
        self.check_new_voter(promote)?;
        let voters = self.members().into_iter().filter(|member| member.voter);
        let mut new_voters: BTreeSet<u64> = voters.map(|member| member.id.0).collect();
        new_voters.remove(&demote.0);
        new_voters.insert(promote.0);
        let replace = ChangeMembers::ReplaceAllVoters(new_voters);
        Ok(self.change_membership(replace, true, self.timing().propose_timeout).await?)
    }

    /// Transfers the leadership to the most up-to-date voter, waits for the transfer and returns the new leader.
    /// Returns `None` if this manager is not the leader, or if no voter took over in time. Writes are not interrupted:
    /// writes in flight get their response, and later writes go to the new leader.
    pub async fn hand_over_leadership(&self) -> Option<NodeId> {
        let max_contact_age = self.timing().election_max * 2;
        let is_eligible = |status: &PeerStatus| {
            status.member.voter
                && status.member.id != self.id()
                && status.lag <= MAX_HANDOVER_LAG
                && status
                    .since_last_contact
                    .is_some_and(|since_last_contact| since_last_contact <= max_contact_age)
        };
        let mut candidates = self.peer_statuses()?;
        candidates.retain(is_eligible);
        candidates.sort_by_key(|status| (status.lag, status.since_last_contact));
        for status in candidates {
            let to = status.member.id;
            if self.transfer_leadership(to).await.is_err() {
                return None;
            }
            if let Some(leader) = self.wait_for_new_leader().await {
                return Some(leader);
            }
        }
        None
    }

    /// Waits until another manager is the leader and one of the new leader's entries is applied locally, while the
    /// group works. If this manager shut down before that, it would never learn the outcome of its pending
    /// requests.
    async fn wait_for_new_leader(&self) -> Option<NodeId> {
        let other_leader = |metrics: &Metrics| {
            metrics.current_leader.map(NodeId).filter(|leader| *leader != self.id())
        };
        let mut metrics = self.raft().metrics();
        let is_following =
            |metrics: &Metrics| other_leader(metrics).is_some() && is_caught_up(metrics);
        let following = async {
            while !is_following(&metrics.borrow_watched()) && metrics.changed().await.is_ok() {}
        };
        // Return the current leader whether or not the wait timed out.
        self.while_group_works(super::propose::ELECTION_WAIT, following).await;
        other_leader(&self.raft().metrics().borrow_watched())
    }
}
