//! Proposes commands from any manager.
//!
//! *Flow:* on the leader, the command goes to openraft; other managers forward it to the leader. Proposals may overlap,
//! and Raft batches all that are in flight. *Guarantees:* `Ok` means that the command is committed, and applied by the
//! leader and by this manager. *On failure:* if the leader dies or is replaced before it responds, the command is
//! retried with the next leader, and `recent_commands` determines which attempt took effect. `NotCommitted` means that
//! the command had no effect and never will. `Unknown` means that it may have been committed, or may still be.
//! *Assumes:* a command that is applied twice is refused the second time, or changes nothing, because each command
//! carries the id that it creates or the version that it is based on.

use std::error::Error;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use cluster_daemon::lock;
use cluster_model::{ApplyError, ApplyReply, Envelope, NodeId, format};
use cluster_pb::raft::v1 as pb;
use futures::future::BoxFuture;
use openraft::errors::{ClientWriteError, ForwardReason, ForwardToLeader, RaftError};
use tokio::time::Instant;

use super::codec;
use super::config::millis;
use super::node::RaftNode;
use super::peer_versions::VersionConflict;
use super::peers::TrafficClass;
use super::types::{ApplyResponse, EncodedCommand, Types};

/// Maximum size of an encoded command.
pub const MAX_COMMAND_BYTES: usize = 8 << 20;
/// Delay before the next attempt to reach the leader.
const LEADER_RETRY_DELAY: Duration = Duration::from_millis(25);
/// The longest wait for a slow election. It is below a client's default timeout, so that the client learns the cause.
pub(crate) const ELECTION_WAIT: Duration = Duration::from_secs(8);

/// The result of a successfully applied command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AppliedCommand {
    /// The command's log index.
    pub index: u64,
    /// The reply from `apply`.
    pub reply: ApplyReply,
}

/// An error from proposing a command.
#[derive(Debug, thiserror::Error)]
pub enum ProposeError {
    /// `apply` refused the command. It is in the log, but changed nothing.
    #[error("{0}")]
    Refused(ApplyError),
    /// The command was not appended to the log, or was discarded.
    #[error("the command was not committed: {reason}")]
    NotCommitted {
        /// The cause of the failure.
        reason: String,
        /// The current leader's id and address, if known.
        leader: Option<(NodeId, String)>,
    },
    /// The command was sent, but no response arrived.
    #[error("it is unknown whether the command was committed: {reason}")]
    Unknown {
        /// The reason why the outcome is unknown.
        reason: String,
    },
    /// The command exceeds the size limit.
    #[error("the command takes {size} bytes, more than the {limit} allowed")]
    TooLarge {
        /// The size of the encoded command in bytes.
        size: usize,
        /// The size limit in bytes.
        limit: usize,
    },
    /// A manager runs an older release that does not support the command. Nothing was appended.
    #[error("not every manager understands this command yet: {reason}")]
    Unsupported {
        /// A message that names the older manager.
        reason: String,
    },
    /// The command cannot be encoded.
    #[error("the command cannot be encoded")]
    Encode(#[source] format::FormatError),
}

/// The reason why one attempt of a request to the leader failed.
#[derive(Debug)]
pub(crate) enum AttemptError {
    /// The target is not the leader or cannot be reached. Contains the actual leader's id and address, if known.
    NotLeader(Option<(NodeId, String)>),
    /// The request had no effect.
    NoEffect(String),
    /// A manager runs an older release that does not support the command.
    Unsupported(String),
    /// The request may or may not have taken effect.
    Unknown(String),
}

impl From<ForwardToLeader<Types>> for AttemptError {
    fn from(forward: ForwardToLeader<Types>) -> Self {
        match forward.reason {
            // The manager is no longer the leader, and does not know its successor.
            ForwardReason::LeaseExpired => Self::NotLeader(None),
            ForwardReason::NotLeader | ForwardReason::LeadershipTransfer => Self::NotLeader(
                forward
                    .leader_id
                    .zip(forward.leader_node)
                    .map(|(id, node)| (NodeId(id), node.addr)),
            ),
        }
    }
}

/// Classifies a failed RPC by whether the leader may have processed the request.
pub(crate) fn classify_rpc_error(status: &tonic::Status) -> AttemptError {
    let mut cause: Option<&(dyn Error + 'static)> = Some(status);
    while let Some(error) = cause {
        if error.is::<tonic::ConnectError>() {
            return AttemptError::NotLeader(None);
        }
        cause = error.source();
    }
    match status.code() {
        // The request was rejected before it was processed: the address now belongs to another manager.
        tonic::Code::FailedPrecondition
        | tonic::Code::Unauthenticated
        | tonic::Code::PermissionDenied => AttemptError::NotLeader(None),
        _ => AttemptError::Unknown(format!("the leader did not answer: {}", status.message())),
    }
}

pub(super) fn not_leader_error(leader: pb::NotLeader) -> AttemptError {
    AttemptError::NotLeader(leader.leader.map(|leader| (NodeId(leader.id), leader.address)))
}

impl RaftNode {
    /// Proposes a command and waits until it is applied locally.
    ///
    /// The future is boxed, so that callers neither compile it again nor have to prove that it is `Send`.
    pub fn propose(
        &self,
        command: impl Into<Envelope>,
    ) -> BoxFuture<'_, Result<AppliedCommand, ProposeError>> {
        self.propose_envelope(command.into())
    }

    fn propose_envelope(
        &self,
        command: Envelope,
    ) -> BoxFuture<'_, Result<AppliedCommand, ProposeError>> {
        Box::pin(self.replicate(command))
    }

    async fn replicate(&self, mut command: Envelope) -> Result<AppliedCommand, ProposeError> {
        let timeout = self.timing().propose_timeout;
        command.version = command.version.max(self.with_view(|view| view.state.version()));
        let body = Bytes::from(format::encode_command(&command).map_err(ProposeError::Encode)?);
        if body.len() > MAX_COMMAND_BYTES {
            return Err(ProposeError::TooLarge { size: body.len(), limit: MAX_COMMAND_BYTES });
        }
        let start = std::time::Instant::now();
        let index_before_send = self.view().applied_index;
        // Set if an attempt had an unknown outcome, in which case the leader of that attempt may have appended the
        // command.
        let unknown_reason: Mutex<Option<String>> = Mutex::new(None);
        let result = self
            .run_on_leader(|leader| {
                let (body, unknown_reason) = (body.clone(), &unknown_reason);
                async move {
                    let attempt_result = match leader {
                        None => self.propose_as_leader(body, timeout).await,
                        Some((id, address)) => self.forward_proposal(id, &address, body).await,
                    };
                    attempt_result.map_err(|failure| match failure {
                        AttemptError::Unknown(reason) => {
                            *lock(unknown_reason) = Some(reason);
                            AttemptError::NotLeader(None)
                        }
                        other => other,
                    })
                }
            })
            .await;
        let unknown_reason = unknown_reason.into_inner().unwrap_or_else(PoisonError::into_inner);
        let (index, response) = match (result, unknown_reason) {
            (Ok(applied), None) => {
                // The write is committed either way, so it does not fail if this manager lags behind.
                self.catch_up_to(applied.0).await;
                applied
            }
            (Ok(applied), Some(reason)) => {
                self.first_attempt_result(applied, index_before_send, &body, reason).await?
            }
            (Err(AttemptError::Unknown(reason)), _) | (Err(_), Some(reason)) => {
                return Err(ProposeError::Unknown { reason });
            }
            (Err(AttemptError::NoEffect(reason)), None) => {
                return Err(ProposeError::NotCommitted { reason, leader: self.leader() });
            }
            (Err(AttemptError::Unsupported(reason)), None) => {
                return Err(ProposeError::Unsupported { reason });
            }
            (Err(AttemptError::NotLeader(leader)), None) => {
                let reason = "no manager leads".into();
                return Err(ProposeError::NotCommitted { reason, leader });
            }
        };
        self.metrics().histogram(crate::metrics::COMMIT, &[]).observe(start.elapsed());
        match response.0 {
            Some(Ok(reply)) => Ok(AppliedCommand { index, reply }),
            Some(Err(refusal)) => Err(ProposeError::Refused(refusal)),
            None => Ok(AppliedCommand { index, reply: ApplyReply::Done }),
        }
    }

    /// Resolves a command that was sent more than once: returns the result of the first attempt that was applied.
    async fn first_attempt_result(
        &self,
        (index, response): (u64, ApplyResponse),
        index_before_send: u64,
        body: &[u8],
        unknown_reason: String,
    ) -> Result<(u64, ApplyResponse), ProposeError> {
        let is_applied = self.catch_up_to(index).await;
        match self.recent_commands().find_first(index_before_send, body).filter(|_| is_applied) {
            Some(first) => Ok(first),
            // The last attempt succeeded, so the outcome of the first does not matter.
            None if !matches!(response.0, Some(Err(_))) => Ok((index, response)),
            None => Err(ProposeError::Unknown { reason: unknown_reason }),
        }
    }

    /// Waits until a manager other than `leader` is the leader in a later term.
    pub(super) async fn wait_for_leader_change(&self, leader: NodeId) {
        let mut leadership = self.leadership();
        let term = leadership.borrow().term;
        let replaced = leadership.wait_for(|current| {
            current.term > term && current.leader.as_ref().is_some_and(|(id, _)| *id != leader)
        });
        if replaced.await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Runs `attempt` with the leader's id and address, or with `None` if this manager is the leader. Retries until a
    /// leader handles the request, for the quorum timeout, or longer while an election is under way.
    pub(crate) async fn run_on_leader<T, F>(
        &self,
        mut attempt: impl FnMut(Option<(NodeId, String)>) -> F,
    ) -> Result<T, AttemptError>
    where
        F: Future<Output = Result<T, AttemptError>>,
    {
        let start = Instant::now();
        let mut leader_hint = None;
        let mut worked_for = Duration::ZERO;
        loop {
            if let Some(reason) = self.fatal_error().borrow().clone() {
                return Err(AttemptError::NoEffect(format!("this manager has stopped: {reason}")));
            }
            let leader = leader_hint.take().or_else(|| self.leader());
            let result = match &leader {
                Some((id, _)) if *id == self.id() => attempt(None).await,
                Some(leader) => attempt(Some(leader.clone())).await,
                None => Err(AttemptError::NotLeader(None)),
            };
            match result {
                Err(AttemptError::NotLeader(redirect)) => {
                    // Follow a redirect immediately, unless it points back to the same manager.
                    let follow_redirect = redirect.is_some() && redirect != leader;
                    if self.is_group_working() {
                        worked_for = start.elapsed();
                    }
                    if start.elapsed()
                        >= ELECTION_WAIT.min(worked_for + self.timing().quorum_timeout)
                    {
                        let cause = self.describe_missing_leader();
                        let reason = match leader {
                            None => format!("no leader: {cause}"),
                            Some((id, address)) => format!(
                                "manager {id} at {address} led last and does not lead or answer now: {cause}"
                            ),
                        };
                        return Err(AttemptError::NoEffect(reason));
                    }
                    if follow_redirect {
                        leader_hint = redirect;
                    } else {
                        tokio::time::sleep(LEADER_RETRY_DELAY).await;
                    }
                }
                result => return result,
            }
        }
    }

    /// Proposes a command. This manager must be the leader.
    pub(crate) async fn propose_as_leader(
        &self,
        body: Bytes,
        timeout: Duration,
    ) -> Result<(u64, ApplyResponse), AttemptError> {
        self.check_versions(&body).map_err(|conflict| match conflict {
            VersionConflict::Older { .. } => AttemptError::Unsupported(conflict.to_string()),
            VersionConflict::Unknown { .. } => {
                tracing::debug!(reason = %conflict, "delaying a command until all managers have reported their version");
                AttemptError::NotLeader(None)
            }
        })?;
        let writing = self.raft().client_write(EncodedCommand(body));
        match self.while_group_works(timeout, writing).await {
            Some(Ok(response)) => Ok((response.log_id.index, response.data)),
            Some(Err(RaftError::APIError(ClientWriteError::ForwardToLeader(forward)))) => {
                Err(forward.into())
            }
            Some(Err(RaftError::APIError(ClientWriteError::LogEntryDiscarded(_)))) => {
                Err(AttemptError::Unknown(
                    "the leader was replaced before the command was committed".into(),
                ))
            }
            Some(Err(RaftError::APIError(other))) => Err(AttemptError::NoEffect(other.to_string())),
            Some(Err(RaftError::Fatal(fatal))) => {
                Err(AttemptError::Unknown(format!("the leader has stopped: {fatal}")))
            }
            None => Err(AttemptError::Unknown(
                "no majority of the managers confirmed it in time".into(),
            )),
        }
    }

    /// Waits until the command at `index` is applied locally, and returns this manager's own response to it.
    pub(crate) async fn local_response(&self, index: u64, body: &[u8]) -> Option<ApplyResponse> {
        let is_applied = self.catch_up_to(index).await;
        let found =
            self.recent_commands().find_first(index.checked_sub(1)?, body).filter(|_| is_applied);
        found.filter(|(applied_index, _)| *applied_index == index).map(|(_, response)| response)
    }

    async fn forward_proposal(
        &self,
        to: NodeId,
        address: &str,
        body: Bytes,
    ) -> Result<(u64, ApplyResponse), AttemptError> {
        use pb::propose_response::Outcome;
        let timeout = self.timing().propose_timeout;
        let timeout_ms = millis(timeout);
        let mut client = self.leader_client(address)?;
        let request =
            client.propose(pb::ProposeRequest { to: to.0, body: body.clone(), timeout_ms });
        let result = tokio::select! {
            result = self.while_group_works(timeout + LEADER_RETRY_DELAY * 4, request) => result,
            // A leader that has lost power neither responds nor closes the connection, so stop waiting once another
            // leader is elected.
            () = self.wait_for_leader_change(to) => None,
        };
        let outcome = match result {
            Some(Ok(response)) => response.into_inner().outcome,
            Some(Err(status)) => return Err(classify_rpc_error(&status)),
            None => {
                self.peers().disconnect(address, TrafficClass::Forwarded);
                return Err(AttemptError::Unknown("the leader did not answer in time".into()));
            }
        };
        match outcome {
            Some(Outcome::Applied(applied)) => {
                let response = match codec::decode(&applied.body) {
                    Ok(response) => response,
                    // The leader may run a newer release, whose response this release cannot decode.
                    Err(error) => {
                        self.local_response(applied.index, &body).await.ok_or_else(|| {
                            AttemptError::Unknown(format!(
                                "cannot read the leader's answer: {error}"
                            ))
                        })?
                    }
                };
                Ok((applied.index, response))
            }
            Some(Outcome::NotLeader(leader)) => Err(not_leader_error(leader)),
            Some(Outcome::NotDone(details)) => Err(AttemptError::NoEffect(details.reason)),
            Some(Outcome::NotUnderstood(details)) => Err(AttemptError::Unsupported(details.reason)),
            Some(Outcome::Unknown(unknown)) => Err(AttemptError::Unknown(unknown.reason)),
            None => Err(AttemptError::Unknown("the leader's answer is empty".into())),
        }
    }
}
