//! Writes and reads of the replicated state, with errors as clients get them.

use cluster_daemon::chain;
use cluster_model::mutants::{Mutant, is};
use cluster_model::{Envelope, Reply};
use cluster_raft::{ProposeError, RaftNode, View};
use cluster_wire::{Code, Failure};

/// Proposes a command and waits until this manager has applied it. Returns its index and its reply.
pub async fn propose(
    raft: &RaftNode,
    command: impl Into<Envelope>,
) -> Result<(u64, Reply), Failure> {
    let applied = raft.propose(command).await.map_err(failure_of)?;
    Ok((applied.index, applied.reply))
}

/// A view that includes every write acknowledged before the call, unless a stale one will do.
pub async fn read(raft: &RaftNode, stale: bool) -> Result<View, Failure> {
    if stale || is(Mutant::StaleRead) {
        return Ok(raft.view());
    }
    raft.read_index().await.map_err(|error| Failure::new(Code::NoLeader, chain(&error)))
}

fn failure_of(error: ProposeError) -> Failure {
    let code = match error {
        ProposeError::Refused(refusal) => return refusal.into(),
        ProposeError::Unknown { .. } => Code::UnknownOutcome,
        ProposeError::NotCommitted { .. } => Code::NoLeader,
        ProposeError::NotUnderstood { .. } => Code::NotUnderstood,
        ProposeError::TooLarge { .. } => Code::TooLarge,
        ProposeError::Encode(_) => Code::Internal,
    };
    Failure::new(code, chain(&error))
}
