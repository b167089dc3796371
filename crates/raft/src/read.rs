//! Reading linearizably, from any manager: the leader tells an index that is safe to read at, and
//! the read waits until that is applied here.
//!
//! Who reads while the leader is asked waits for its answer, which may be older than the read; then
//! the leader is asked once for all who wait. So reads cost it little, however many there are.

use std::time::Duration;

use cluster_model::NodeId;
use cluster_pb::raft::v1 as pb;
use openraft::ReadPolicy;
use openraft::errors::{LinearizableReadError, RaftError};
use tokio::sync::{mpsc, oneshot};

use super::machine::View;
use super::node::RaftNode;
use super::peers::Lane;
use super::propose::{Failure, member};

/// Why a linearizable read did not succeed.
#[derive(Clone, Debug, thiserror::Error)]
#[error("cannot read: {reason}")]
pub struct ReadError {
    /// What stood in the way.
    pub reason: String,
    /// Who leads, as far as is known.
    pub leader: Option<(NodeId, String)>,
}

/// An index that is safe to read at.
type ReadResult = Result<u64, ReadError>;
/// Somebody who waits for one.
pub(super) type Reader = oneshot::Sender<ReadResult>;

/// Readers that may wait; more wait for room.
pub(super) const READERS_MAX: usize = 1024;

pub(super) fn stopping() -> ReadError {
    ReadError { reason: "this manager is stopping".into(), leader: None }
}

/// Asks for all who wait, as long as somebody may come. An answer that takes longer than `patience`,
/// as without a leader, is not waited for before the next question.
pub(super) async fn ask_for_all<A>(
    mut readers: mpsc::Receiver<Reader>,
    patience: Duration,
    ask: impl Fn() -> A,
) where
    A: Future<Output = ReadResult> + Send + 'static,
{
    let mut waiting = Vec::new();
    while readers.recv_many(&mut waiting, READERS_MAX).await > 0 {
        // Begun after all of them, so none gets an answer that is older than it is.
        let (asking, waiting) = (ask(), std::mem::take(&mut waiting));
        let answering = tokio::spawn(async move {
            let answer = asking.await;
            for reader in waiting {
                // It may have given up.
                let _ = reader.send(answer.clone());
            }
        });
        // One that takes longer goes on beside the next; the readers of one that failed are told by
        // the end of their channels.
        let _ = tokio::time::timeout(patience, answering).await;
    }
}

impl RaftNode {
    /// A view that shows every write acknowledged anywhere before the call.
    pub async fn read_index(&self) -> Result<View, ReadError> {
        let (reader, answer) = oneshot::channel();
        self.readers().send(reader).await.map_err(|_| stopping())?;
        let index = answer.await.map_err(|_| stopping())??;
        if !self.wait_applied(index, self.timing().majority).await {
            let reason = format!("this manager is behind: it has not applied index {index} yet");
            return Err(ReadError { reason, leader: self.leader() });
        }
        Ok(self.view())
    }

    pub(super) async fn ask_leader(&self) -> ReadResult {
        let asked = self
            .with_leader(self.timing().majority, |leader| async move {
                match leader {
                    None => self.read_index_here(self.timing().majority).await,
                    Some((id, address)) => self.read_index_there(id, &address).await,
                }
            })
            .await;
        asked.map_err(|failure| match failure {
            Failure::NotDone(reason)
            | Failure::NotUnderstood(reason)
            | Failure::Unknown(reason) => ReadError { reason, leader: self.leader() },
            Failure::NotLeader(leader) => ReadError { reason: "no manager leads".into(), leader },
        })
    }

    /// An index that is safe to read at, as the leader.
    pub(crate) async fn read_index_here(&self, patience: Duration) -> Result<u64, Failure> {
        let asking = self.raft().get_read_log_id(ReadPolicy::ReadIndex);
        match tokio::time::timeout(patience.min(self.timing().majority), asking).await {
            Ok(Ok((read, _))) => Ok(read.index()),
            Ok(Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(forward)))) => {
                Err(forward.into())
            }
            // Others may have elected a new leader meanwhile: worth another look.
            Ok(Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_)))) => {
                Err(Failure::NotLeader(None))
            }
            Ok(Err(RaftError::Fatal(fatal))) => {
                Err(Failure::NotDone(format!("the leader has stopped: {fatal}")))
            }
            Err(_) => {
                Err(Failure::NotDone("no majority of the managers answered the leader".into()))
            }
        }
    }

    async fn read_index_there(&self, to: NodeId, address: &str) -> Result<u64, Failure> {
        use pb::read_index_response::Outcome;
        let patience = self.timing().majority;
        let timeout_ms = u64::try_from(patience.as_millis()).unwrap_or(u64::MAX);
        let mut client = self.leader_client(address)?;
        let asking = client.read_index(pb::ReadIndexRequest { to: to.0, timeout_ms });
        // Reading twice does no harm, so silence is answered by asking again.
        let answer = tokio::select! {
            answer = tokio::time::timeout(self.timing().election_max * 2, asking) => answer.ok(),
            // A leader that lost power says nothing, for ever.
            () = self.replaced(to) => None,
        };
        match answer {
            Some(Ok(answer)) => match answer.into_inner().outcome {
                Some(Outcome::Index(index)) => Ok(index),
                Some(Outcome::NotLeader(leader)) => Err(member(leader)),
                Some(Outcome::NotDone(not)) => Err(Failure::NotDone(not.reason)),
                None => Err(Failure::NotDone("the leader's answer is empty".into())),
            },
            Some(Err(_)) => Err(Failure::NotLeader(None)),
            None => {
                self.peers().give_up(address, Lane::Forwarded);
                Err(Failure::NotLeader(None))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio::sync::{Semaphore, watch};

    use super::*;

    /// A leader that knows at once what to say, and says it when it may.
    #[derive(Clone)]
    struct Leader {
        asked: watch::Sender<u64>,
        may: Arc<Semaphore>,
    }

    impl Leader {
        fn with_readers(patience: Duration) -> (Self, mpsc::Sender<Reader>) {
            let (readers, waiting) = mpsc::channel(READERS_MAX);
            let leader = Self { asked: watch::Sender::new(0), may: Arc::new(Semaphore::new(0)) };
            let asked = leader.clone();
            let ask = move || {
                let leader = asked.clone();
                async move {
                    let index = *leader.asked.borrow();
                    leader.asked.send_replace(index + 1);
                    leader.may.acquire().await.expect("open").forget();
                    Ok(index)
                }
            };
            tokio::spawn(ask_for_all(waiting, patience, ask));
            (leader, readers)
        }

        async fn was_asked(&self, times: u64) {
            let mut asked = self.asked.subscribe();
            let asked = asked.wait_for(|asked| *asked >= times);
            let waited = tokio::time::timeout(crate::tests::fixture::hang_timeout(), asked).await;
            waited.expect("it is not asked").expect("open");
        }
    }

    async fn read(readers: &mpsc::Sender<Reader>) -> oneshot::Receiver<ReadResult> {
        let (reader, answer) = oneshot::channel();
        readers.send(reader).await.expect("they are asked for");
        answer
    }

    #[tokio::test]
    async fn those_who_come_while_the_leader_is_asked_share_the_next_answer() {
        let (leader, readers) = Leader::with_readers(Duration::from_secs(60));
        let first = read(&readers).await;
        leader.was_asked(1).await;
        let gave_up = read(&readers).await;
        let others = [read(&readers).await, read(&readers).await];
        drop(gave_up);
        leader.may.add_permits(2);
        assert_eq!(first.await.expect("answered").expect("an index"), 0);
        for other in others {
            let index = other.await.expect("answered").expect("an index");
            assert_eq!(index, 1, "the answer is older than the read");
        }
        assert_eq!(*leader.asked.borrow(), 2);
    }

    #[tokio::test]
    async fn a_question_without_an_answer_does_not_hold_up_the_next() {
        let (leader, readers) = Leader::with_readers(Duration::from_millis(1));
        let silent = read(&readers).await;
        leader.was_asked(1).await;
        let next = read(&readers).await;
        leader.was_asked(2).await;
        leader.may.add_permits(2);
        assert_eq!(silent.await.expect("answered").expect("an index"), 0);
        assert_eq!(next.await.expect("answered").expect("an index"), 1);
    }
}
