//! The Raft status of a manager, for display.

use cluster_model::NodeId;
use openraft::async_runtime::WatchReceiver as _;

use super::leadership::current_leader;
use super::members::RaftMember;
use super::node::RaftNode;

/// The Raft status that `cluster info` shows.
#[derive(Debug, Clone)]
pub struct RaftStatus {
    /// The id of this manager.
    pub node_id: NodeId,
    /// Current term.
    pub term: u64,
    /// The manager that this manager voted for in the current term.
    pub voted_for: NodeId,
    /// The id and address of the leader, if known.
    pub leader: Option<(NodeId, String)>,
    /// Last index in this manager's log.
    pub last_log_index: Option<u64>,
    /// Last index known to be committed.
    pub commit_index: Option<u64>,
    /// Last index applied locally.
    pub applied_index: Option<u64>,
    /// Last index that the snapshot covers.
    pub snapshot_index: Option<u64>,
    /// Last index purged from the log.
    pub purged_index: Option<u64>,
    /// The members of the Raft group.
    pub members: Vec<RaftMember>,
}

impl RaftNode {
    /// Returns the current log positions and members, for display.
    pub fn status(&self) -> RaftStatus {
        let members = self.members();
        let metrics = self.raft().metrics();
        let metrics = metrics.borrow_watched();
        RaftStatus {
            node_id: self.id(),
            term: metrics.current_term,
            voted_for: NodeId(metrics.vote.leader_id.voted_for),
            leader: current_leader(&metrics),
            last_log_index: metrics.last_log_index,
            commit_index: metrics.local_committed.map(|id| id.index),
            applied_index: metrics.last_applied.map(|id| id.index),
            snapshot_index: metrics.snapshot.map(|id| id.index),
            purged_index: metrics.purged.map(|id| id.index),
            members,
        }
    }
}
