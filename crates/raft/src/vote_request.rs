//! The wire format of a vote request.
//!
//! Messages are encoded without field names, so any change of a field breaks compatibility. openraft 0.10.0 changes its
//! own request: it replaces the leadership transfer flag with the id of the old leader. With a struct of our own,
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
        let VoteRequest { vote, last_log_id, leadership_transfer: handed_over } = request;
        Self { vote, last_log_id, handed_over }
    }
}

impl From<WireVoteRequest> for VoteRequest<Types> {
    fn from(WireVoteRequest { vote, last_log_id, handed_over }: WireVoteRequest) -> Self {
        Self { vote, last_log_id, leadership_transfer: handed_over }
    }
}
