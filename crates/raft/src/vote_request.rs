//! The wire format of a vote request.
//!
//! Messages are encoded without field names, so any change of a field breaks compatibility. With a struct of our own,
//! managers of all releases stay compatible regardless of changes in openraft.

use openraft::raft::VoteRequest;
use serde::{Deserialize, Serialize};

use super::types::{LogId, Types, Vote};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WireVoteRequest {
    /// The vote that the candidate requests.
    pub(crate) vote: Vote,
    /// The id of the last entry in the candidate's log.
    pub(crate) last_log_id: Option<LogId>,
    /// Whether the election is a leadership transfer, in which voters need not wait for the leader's lease to expire.
    pub(crate) handed_over: bool,
}

impl From<VoteRequest<Types>> for WireVoteRequest {
    fn from(request: VoteRequest<Types>) -> Self {
        let VoteRequest { vote, last_log_id, leadership_transfer_from } = request;
        Self { vote, last_log_id, handed_over: leadership_transfer_from.is_some() }
    }
}

impl WireVoteRequest {
    /// Returns the request for a voter whose own vote is `own_vote`.
    ///
    /// A transfer overrides only the lease of the leader that began it, so that a delayed one cannot depose a newer leader.
    /// The request does not name that leader. But a term has one leader, and its successor campaigns in the next term.
    pub(crate) fn into_request(self, own_vote: Vote) -> VoteRequest<Types> {
        let Self { vote, last_log_id, handed_over } = self;
        let is_next_term = vote.leader_id.term.checked_sub(1) == Some(own_vote.leader_id.term);
        let leadership_transfer_from =
            (handed_over && is_next_term).then_some(Vote { committed: true, ..own_vote });
        VoteRequest { vote, last_log_id, leadership_transfer_from }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::StoredVote;
    use crate::types::to_openraft_vote;

    #[test]
    fn transfer_overrides_only_the_lease_of_the_preceding_term() {
        let leader = |term| to_openraft_vote(StoredVote { term, node: 1, committed: true });
        let vote = to_openraft_vote(StoredVote { term: 5, node: 2, committed: false });
        let overridden = |handed_over, own_term| {
            let request = WireVoteRequest { vote, last_log_id: None, handed_over };
            request.into_request(leader(own_term)).leadership_transfer_from
        };
        assert_eq!(overridden(true, 4), Some(leader(4)));
        assert_eq!([overridden(false, 4), overridden(true, 3), overridden(true, 5)], [None; 3]);
    }
}
