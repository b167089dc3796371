//! Linearizable reads from any manager (Raft's ReadIndex): the leader returns an index that is safe to read at, and the
//! read waits until that index is applied locally.
//!
//! A read that arrives while a request to the leader is in flight cannot use that request's response, which may predate
//! the read. It waits for the next request, which serves all waiting reads at once. So the load on the leader stays low
//! regardless of the number of reads.

use std::time::Duration;

use cluster_model::NodeId;
use cluster_pb::raft::v1 as pb;
use openraft::ReadPolicy;
use openraft::errors::{LinearizableReadError, RaftError};
use openraft::raft::linearizable_read::LinearizerOption;
use tokio::sync::{mpsc, oneshot};

use super::node::RaftNode;
use super::peers::TrafficClass;
use super::propose::{AttemptError, not_leader_error};
use super::state_machine::StateView;

/// An error from a linearizable read.
#[derive(Clone, Debug, thiserror::Error)]
#[error("cannot read: {reason}")]
pub struct ReadError {
    /// The cause of the failure.
    pub reason: String,
    /// The current leader's id and address, if known.
    pub leader: Option<(NodeId, String)>,
}

/// An index that is safe to read at, or an error.
type ReadResult = Result<u64, ReadError>;
/// The channel on which a pending read receives its read index.
pub(super) type ReadWaiter = oneshot::Sender<ReadResult>;

/// Maximum number of queued reads. Further reads wait for capacity.
pub(super) const MAX_PENDING_READS: usize = 1024;

pub(super) fn stopping_error() -> ReadError {
    ReadError { reason: "this manager is stopping".into(), leader: None }
}

/// Fetches one read index for each batch of pending reads, until the channel closes. If a request takes longer than
/// `timeout`, for example without a leader, the next request starts without waiting for it.
pub(super) async fn batch_read_index_requests<A>(
    mut read_queue: mpsc::Receiver<ReadWaiter>,
    timeout: Duration,
    fetch_index: impl Fn() -> A,
) where
    A: Future<Output = ReadResult> + Send + 'static,
{
    let mut batch = Vec::new();
    while read_queue.recv_many(&mut batch, MAX_PENDING_READS).await > 0 {
        // The request starts after all reads of the batch have arrived, so its index is not stale for any of them.
        let (request, batch) = (fetch_index(), std::mem::take(&mut batch));
        let task = tokio::spawn(async move {
            let result = request.await;
            for waiter in batch {
                // The read may have been cancelled.
                let _ = waiter.send(result.clone());
            }
        });
        // A slow request continues concurrently with the next. If the task fails, its waiting reads see their channels
        // close.
        let _ = tokio::time::timeout(timeout, task).await;
    }
}

impl RaftNode {
    /// Returns a view that includes every write that any manager acknowledged before the call.
    pub async fn linearizable_read(&self) -> Result<StateView, ReadError> {
        let (waiter, receiver) = oneshot::channel();
        self.read_queue().send(waiter).await.map_err(|_| stopping_error())?;
        let index = receiver.await.map_err(|_| stopping_error())??;
        if !self.catch_up_to(index).await {
            let reason = format!("this manager is behind: it has not applied index {index} yet");
            return Err(ReadError { reason, leader: self.leader() });
        }
        Ok(self.view())
    }

    pub(super) async fn fetch_read_index(&self) -> ReadResult {
        let result = self
            .run_on_leader(|leader| async move {
                match leader {
                    None => self.read_index_as_leader(self.timing().quorum_timeout).await,
                    Some((id, address)) => self.forward_read_index(id, &address).await,
                }
            })
            .await;
        result.map_err(|failure| match failure {
            AttemptError::NoEffect(reason)
            | AttemptError::Unsupported(reason)
            | AttemptError::Unknown(reason) => ReadError { reason, leader: self.leader() },
            AttemptError::NotLeader(leader) => {
                ReadError { reason: "no manager leads".into(), leader }
            }
        })
    }

    /// Returns an index that is safe to read at. This manager must be the leader.
    pub(crate) async fn read_index_as_leader(
        &self,
        timeout: Duration,
    ) -> Result<u64, AttemptError> {
        // Only a new round of heartbeats confirms a read. A lease would not be safe on a server that pauses.
        let timeout = timeout.min(self.timing().quorum_timeout);
        let option = LinearizerOption::from(ReadPolicy::ReadIndex).with_wait_timeout(timeout / 2);
        match tokio::time::timeout(timeout, self.raft().get_read_log_id(option)).await {
            Ok(Ok((read, _))) => Ok(read.index()),
            Ok(Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(forward)))) => {
                Err(forward.into())
            }
            // The other managers may have elected a new leader in the meantime, so retry.
            Ok(Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_)))) => {
                Err(AttemptError::NotLeader(None))
            }
            Ok(Err(RaftError::Fatal(fatal))) => {
                Err(AttemptError::NoEffect(format!("the leader has stopped: {fatal}")))
            }
            // This manager is paused, or is syncing its vote.
            Err(_) => Err(AttemptError::NotLeader(None)),
        }
    }

    async fn forward_read_index(&self, to: NodeId, address: &str) -> Result<u64, AttemptError> {
        use pb::read_index_response::Outcome;
        let timeout = self.timing().quorum_timeout;
        let timeout_ms = super::config::millis(timeout);
        let mut client = self.leader_client(address)?;
        let request = client.read_index(pb::ReadIndexRequest { to: to.0, timeout_ms });
        // The request is idempotent, so it has a short timeout and is retried.
        let result = tokio::select! {
            result = tokio::time::timeout(timeout, request) => result.ok(),
            // A leader that has lost power neither responds nor closes the connection, so stop waiting once another
            // leader is elected.
            () = self.wait_for_leader_change(to) => None,
        };
        match result {
            Some(Ok(response)) => match response.into_inner().outcome {
                Some(Outcome::Index(index)) => Ok(index),
                Some(Outcome::NotLeader(leader)) => Err(not_leader_error(leader)),
                Some(Outcome::NotDone(details)) => Err(AttemptError::NoEffect(details.reason)),
                None => Err(AttemptError::NoEffect("the leader's answer is empty".into())),
            },
            Some(Err(_)) => Err(AttemptError::NotLeader(None)),
            None => {
                self.peers().disconnect(address, TrafficClass::Forwarded);
                Err(AttemptError::NotLeader(None))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio::sync::{Semaphore, watch};

    use super::*;

    /// A server can pause between checking its lease and using it.
    #[test]
    fn reads_never_rely_on_a_lease() {
        let forbidden = ["Lease", "Read"].concat();
        for entry in std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/src")).unwrap() {
            let path = entry.unwrap().path();
            let source = std::fs::read_to_string(&path).unwrap_or_default();
            assert!(!source.contains(&forbidden), "{} uses {forbidden}", path.display());
        }
    }

    /// A fake leader that picks the read index immediately, but responds only when it gets a permit.
    #[derive(Clone)]
    struct FakeLeader {
        request_count: watch::Sender<u64>,
        responses_allowed: Arc<Semaphore>,
    }

    impl FakeLeader {
        fn start(timeout: Duration) -> (Self, mpsc::Sender<ReadWaiter>) {
            let (read_queue, receiver) = mpsc::channel(MAX_PENDING_READS);
            let leader = Self {
                request_count: watch::Sender::new(0),
                responses_allowed: Arc::new(Semaphore::new(0)),
            };
            let shared = leader.clone();
            let fetch_index = move || {
                let leader = shared.clone();
                async move {
                    let index = *leader.request_count.borrow();
                    leader.request_count.send_replace(index + 1);
                    leader.responses_allowed.acquire().await.expect("open").forget();
                    Ok(index)
                }
            };
            tokio::spawn(batch_read_index_requests(receiver, timeout, fetch_index));
            (leader, read_queue)
        }

        async fn wait_for_requests(&self, min_count: u64) {
            let mut count = self.request_count.subscribe();
            let count = count.wait_for(|count| *count >= min_count);
            let waited = tokio::time::timeout(crate::tests::fixture::hang_timeout(), count).await;
            waited.expect("the leader received no request").expect("open");
        }
    }

    async fn enqueue_read(read_queue: &mpsc::Sender<ReadWaiter>) -> oneshot::Receiver<ReadResult> {
        let (waiter, receiver) = oneshot::channel();
        read_queue.send(waiter).await.expect("the batching task is running");
        receiver
    }

    #[tokio::test]
    async fn reads_during_a_request_share_the_next_request() {
        let (leader, read_queue) = FakeLeader::start(Duration::from_secs(60));
        let first = enqueue_read(&read_queue).await;
        leader.wait_for_requests(1).await;
        let cancelled = enqueue_read(&read_queue).await;
        let others = [enqueue_read(&read_queue).await, enqueue_read(&read_queue).await];
        drop(cancelled);
        leader.responses_allowed.add_permits(2);
        assert_eq!(first.await.expect("answered").expect("an index"), 0);
        for other in others {
            let index = other.await.expect("answered").expect("an index");
            assert_eq!(index, 1, "the read index predates the read");
        }
        assert_eq!(*leader.request_count.borrow(), 2);
    }

    #[tokio::test]
    async fn slow_request_does_not_block_the_next() {
        let (leader, read_queue) = FakeLeader::start(Duration::from_millis(1));
        let slow = enqueue_read(&read_queue).await;
        leader.wait_for_requests(1).await;
        let next = enqueue_read(&read_queue).await;
        leader.wait_for_requests(2).await;
        leader.responses_allowed.add_permits(2);
        assert_eq!(slow.await.expect("answered").expect("an index"), 0);
        assert_eq!(next.await.expect("answered").expect("an index"), 1);
    }
}
