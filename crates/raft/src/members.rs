//! Raft membership: adding, removing and listing managers.
//!
//! A new manager replicates the log as a learner before it becomes a voter, so adding a manager never costs the group
//! its quorum. All steps are idempotent.

use std::collections::{BTreeMap, BTreeSet};

use cluster_model::NodeId;
use cluster_pb::raft::v1 as pb;
use openraft::ChangeMembers;
use openraft::async_runtime::WatchReceiver as _;
use tokio::time::Instant;

use super::joint_consensus::{
    CHANGE_RETRY_DELAY, MembersError, change_in_progress, classify_change_error,
};
use super::node::RaftNode;
use super::propose::{AttemptError, classify_rpc_error};
use super::types::Node;

/// A manager in the Raft group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RaftMember {
    /// The manager's id.
    pub id: NodeId,
    /// The address at which other managers reach it.
    pub address: String,
    /// Whether the manager is a voter rather than a learner.
    pub voter: bool,
    /// The last log index that the manager is known to have. Only the leader knows this for other managers; every
    /// manager knows its own.
    pub matched_index: Option<u64>,
}

impl RaftNode {
    /// Returns the managers, sorted by id.
    pub fn members(&self) -> Vec<RaftMember> {
        let metrics = self.raft().metrics();
        let metrics = metrics.borrow_watched();
        let voters: BTreeSet<u64> = metrics.membership_config.voter_ids().collect();
        let matched_index = |id: &u64| {
            if *id == metrics.id {
                return metrics.last_log_index;
            }
            Some(metrics.replication.as_ref()?.get(id)?.as_ref()?.index)
        };
        let nodes = metrics.membership_config.nodes();
        nodes
            .map(|(id, node)| RaftMember {
                id: NodeId(*id),
                address: node.addr.clone(),
                voter: voters.contains(id),
                matched_index: matched_index(id),
            })
            .collect()
    }

    /// Adds a running manager as a voter or, with `learner`, only as a learner. For an existing member it also updates
    /// the address. Returns a log index at which the change is in effect.
    pub async fn add_manager(
        &self,
        id: NodeId,
        address: &str,
        learner: bool,
    ) -> Result<u64, MembersError> {
        let result = self
            .run_on_leader(|remote_leader| async move {
                let Some((leader_id, leader_address)) = remote_leader else {
                    return self.add_manager_as_leader(id, address, learner).await;
                };
                let member = pb::Member { id: id.0, address: address.to_owned() };
                let request =
                    pb::AddManagerRequest { to: leader_id.0, member: Some(member), learner };
                let mut client = self.leader_client(&leader_address)?;
                self.await_forwarded_change(client.add_manager(request)).await
            })
            .await;
        Ok(result?)
    }

    /// Removes a manager from the group. If that manager is the leader, it gives up the leadership.
    pub async fn remove_manager(&self, id: NodeId) -> Result<u64, MembersError> {
        let result = self
            .run_on_leader(|remote_leader| async move {
                let Some((leader_id, leader_address)) = remote_leader else {
                    return self.remove_manager_as_leader(id).await;
                };
                let request = pb::RemoveManagerRequest { to: leader_id.0, id: id.0 };
                let mut client = self.leader_client(&leader_address)?;
                self.await_forwarded_change(client.remove_manager(request)).await
            })
            .await;
        Ok(result?)
    }

    /// Starts a leadership transfer to another voter, if this manager is the leader.
    pub async fn transfer_leadership(&self, to: NodeId) -> Result<(), MembersError> {
        let result = self.raft().trigger().transfer_leader(to.0).await;
        result.map_err(|error| MembersError::NotDone { reason: error.to_string() })
    }

    async fn await_forwarded_change(
        &self,
        request: impl Future<
            Output = Result<tonic::Response<pb::ChangeManagersResponse>, tonic::Status>,
        >,
    ) -> Result<u64, AttemptError> {
        use pb::change_managers_response::Outcome;
        let timeout = self.timing().catch_up_timeout + self.timing().propose_timeout;
        let outcome = match tokio::time::timeout(timeout, request).await {
            Ok(Ok(response)) => response.into_inner().outcome,
            Ok(Err(status)) => return Err(classify_rpc_error(&status)),
            Err(_) => {
                return Err(AttemptError::Unknown("the leader did not answer in time".into()));
            }
        };
        match outcome {
            Some(Outcome::Index(index)) => Ok(index),
            Some(Outcome::NotLeader(details)) => Err(AttemptError::NotLeader(
                details.leader.map(|leader| (NodeId(leader.id), leader.address)),
            )),
            Some(Outcome::NotDone(details)) => Err(AttemptError::NoEffect(details.reason)),
            Some(Outcome::Unknown(unknown)) => Err(AttemptError::Unknown(unknown.reason)),
            None => Err(AttemptError::Unknown("the leader's answer is empty".into())),
        }
    }

    /// Adds a manager. This manager must be the leader.
    pub(crate) async fn add_manager_as_leader(
        &self,
        id: NodeId,
        address: &str,
        learner: bool,
    ) -> Result<u64, AttemptError> {
        // Finish an interrupted change first. In joint consensus (between the two steps of a change of voters),
        // `members` lists voters whose promotion is incomplete.
        self.leave_joint_config().await?;
        let existing = self.members().into_iter().find(|member| member.id == id);
        if let Some(member) = &existing
            && member.address != address
        {
            let nodes = BTreeMap::from([(id.0, Node::new(address))]);
            self.change_membership(
                ChangeMembers::SetNodes(nodes),
                false,
                self.timing().propose_timeout,
            )
            .await?;
        }
        if existing.is_some_and(|member| member.voter) {
            return Ok(self.view().applied_index);
        }
        self.add_learner_and_wait(id, address).await?;
        if let Err(reason) = self.check_new_voter_version(id) {
            // Remove the rejected manager completely, so that it does not remain a learner.
            let remove = ChangeMembers::RemoveNodes(BTreeSet::from([id.0]));
            let _ = self.change_membership(remove, false, self.timing().quorum_timeout).await;
            // Forget its version, because the manager may be upgraded before it tries to join again.
            self.peer_versions().forget(id);
            return Err(AttemptError::NoEffect(reason));
        }
        if learner {
            return Ok(self.view().applied_index);
        }
        let add = ChangeMembers::AddVoterIds(BTreeSet::from([id.0]));
        self.change_membership(add, false, self.timing().propose_timeout).await
    }

    /// Adds a manager as a learner, and waits until it has replicated the log up to the entry that added it. openraft's
    /// own wait is not enough: it also reports success if the manager has not caught up.
    async fn add_learner_and_wait(&self, id: NodeId, address: &str) -> Result<(), AttemptError> {
        let deadline = Instant::now() + self.timing().catch_up_timeout;
        let guard = self.lock_membership(deadline).await?;
        let target_index = loop {
            let request = self.raft().add_learner(id.0, Node::new(address), false);
            let error = match tokio::time::timeout_at(deadline, request).await {
                Ok(Ok(added)) => break added.log_id.index,
                Ok(Err(error)) => error,
                Err(_) => {
                    return Err(AttemptError::Unknown(
                        "no majority of the managers confirmed it".into(),
                    ));
                }
            };
            match classify_change_error(error) {
                Some(failure) => return Err(failure),
                None if Instant::now() >= deadline => return Err(change_in_progress()),
                None => tokio::time::sleep(CHANGE_RETRY_DELAY).await,
            }
        };
        drop(guard);
        let mut metrics = self.raft().metrics();
        while Instant::now() < deadline {
            let caught_up = {
                let current = metrics.borrow_watched();
                // If this manager has lost the leadership, the caller retries with the new leader.
                let Some(replication) = &current.replication else {
                    return Err(AttemptError::NotLeader(self.leader()));
                };
                let matched = replication.get(&id.0).and_then(Option::as_ref);
                matched.is_some_and(|matched| matched.index >= target_index)
            };
            if caught_up {
                return Ok(());
            }
            if let Ok(Err(_)) = tokio::time::timeout_at(deadline, metrics.changed()).await {
                return Err(AttemptError::NoEffect("consensus of this manager has stopped".into()));
            }
        }
        // Remove the learner, or the leader would keep trying to replicate to it.
        let remove = ChangeMembers::RemoveNodes(BTreeSet::from([id.0]));
        let removed = self.change_membership(remove, false, self.timing().quorum_timeout).await;
        let learner_note = if removed.is_ok() { "" } else { "; it stays as a learner for now" };
        Err(AttemptError::NoEffect(format!(
            "manager {id} at {address} did not replicate the log in time{learner_note}"
        )))
    }

    /// Removes a manager. This manager must be the leader.
    pub(crate) async fn remove_manager_as_leader(&self, id: NodeId) -> Result<u64, AttemptError> {
        let members = self.members();
        let Some(member) = members.iter().find(|member| member.id == id) else {
            return Ok(self.view().applied_index);
        };
        let other_voters = members.iter().filter(|other| other.voter && other.id != id).count();
        if other_voters == 0 {
            return Err(AttemptError::NoEffect(format!(
                "manager {id} is the last one; a cluster needs a manager"
            )));
        }
        let ids = BTreeSet::from([id.0]);
        let change = if member.voter {
            self.check_remaining_voters(id)?;
            ChangeMembers::RemoveVoters(ids)
        } else {
            ChangeMembers::RemoveNodes(ids)
        };
        self.change_membership(change, false, self.timing().propose_timeout).await
    }
}
