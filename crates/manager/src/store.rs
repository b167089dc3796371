//! Reads and writes the replicated state, and converts Raft errors to API errors.

use cluster_daemon::error_chain;
use cluster_model::mutants::{Mutant, is};
use cluster_model::{ApplyReply, Envelope};
use cluster_raft::{ProposeError, RaftNode, StateView};
use cluster_wire::{ApiError, Code};

/// Proposes a command and waits until this manager has applied it. Returns its index and its reply.
pub async fn propose(
    raft: &RaftNode,
    command: impl Into<Envelope>,
) -> Result<(u64, ApplyReply), ApiError> {
    let applied = raft.propose(command).await.map_err(to_api_error)?;
    Ok((applied.index, applied.reply))
}

/// Returns a view that includes every write acknowledged before the call or, if `stale` is set, the local view.
pub async fn read(raft: &RaftNode, stale: bool) -> Result<StateView, ApiError> {
    if stale || is(Mutant::StaleRead) {
        return Ok(raft.view());
    }
    raft.linearizable_read()
        .await
        .map_err(|error| ApiError::new(Code::NoLeader, error_chain(&error)))
}

fn to_api_error(error: ProposeError) -> ApiError {
    let code = match error {
        ProposeError::Refused(refusal) => return refusal.into(),
        ProposeError::Unknown { .. } => Code::UnknownOutcome,
        ProposeError::NotCommitted { .. } => Code::NoLeader,
        ProposeError::Unsupported { .. } => Code::NotUnderstood,
        ProposeError::TooLarge { .. } => Code::TooLarge,
        ProposeError::Encode(_) => Code::Internal,
    };
    ApiError::new(code, error_chain(&error))
}
