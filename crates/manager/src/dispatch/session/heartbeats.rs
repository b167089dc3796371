//! Decides when a heartbeat is acknowledged. Some containers must stop before their slot or their data moves to another
//! node, and a worker keeps them running only while it gets acknowledgements. Only a ready node therefore gets them.
//!
//! *Guarantees*: most heartbeats are acknowledged once this manager has been in contact with the leader after the
//! heartbeat, and the local state shows the node as ready. That state may be stale, which is unsafe for a node with a
//! *leased part*: replicated volume data whose containers are stopped when neither a manager nor the replica responds.
//! The same holds for a node with a `stop-after` task, because a leader may notice only seconds later that it was deposed.
//! For such a node, the leader must confirm after the heartbeat that the local state is current. The node is thus
//! declared down only after it has sent every heartbeat that was acknowledged.
//!
//! The leader's confirmation is also required until the local state has been confirmed as current once in this session.
//! No volume work (moves, replication, backups) is sent before that either: it has no version stamp, so a worker could
//! not detect work that is older than the work it already has.

use std::time::Instant;

use cluster_model::{NodeState, State};
use futures::future::BoxFuture;
use tokio::sync::watch;

use super::WorkerInstance;
use super::shared_state::SharedSessionState;
use crate::dispatch::DispatchState;
use crate::store;

pub(super) struct HeartbeatResponder<'a> {
    dispatch: &'a DispatchState,
    worker: WorkerInstance,
    shared: &'a SharedSessionState,
    /// Time of this manager's last contact with the leader.
    leader_contact: watch::Receiver<Instant>,
    /// Sequence number and arrival time of the newest heartbeat that is not being processed yet.
    pending: Option<(u64, Instant)>,
    /// The heartbeat that awaits the leader's confirmation, and the future that returns whether the leader confirmed.
    confirming: Option<(u64, BoxFuture<'a, bool>)>,
    /// The newest heartbeat that went unacknowledged only because the node was not ready.
    deferred: Option<(u64, Instant)>,
}

impl<'a> HeartbeatResponder<'a> {
    pub fn new(
        dispatch: &'a DispatchState,
        worker: WorkerInstance,
        shared: &'a SharedSessionState,
    ) -> Self {
        let leader_contact = dispatch.leader_contact.watch();
        Self {
            dispatch,
            worker,
            shared,
            leader_contact,
            pending: None,
            confirming: None,
            deferred: None,
        }
    }

    pub fn on_heartbeat(&mut self, sequence: u64) {
        self.pending = Some((sequence, Instant::now()));
        self.deferred = None;
    }

    /// Retries the deferred heartbeat, so that a node that became ready need not wait for its next heartbeat.
    pub fn retry_deferred(&mut self) {
        self.pending = self.pending.or(self.deferred.take());
    }

    /// Resolves with the sequence number of the next heartbeat to acknowledge. This method is cancel safe.
    pub async fn next_ack(&mut self) -> u64 {
        loop {
            let Some(sequence) = self.poll_confirmed_heartbeat().await else { continue };
            if self.dispatch.raft.with_view(|view| self.is_ready(&view.state)) {
                return sequence;
            }
            self.deferred = Some((sequence, Instant::now()));
        }
    }

    /// Advances by one step. Returns a heartbeat for which the local state is recent enough to be trusted.
    async fn poll_confirmed_heartbeat(&mut self) -> Option<u64> {
        if let Some((sequence, confirming)) = &mut self.confirming {
            let confirmed = confirming.await.then_some(*sequence);
            self.confirming = None;
            if confirmed.is_some() {
                self.shared.mark_current();
            }
            return confirmed;
        }
        let Some((sequence, received_at)) = self.pending else {
            return std::future::pending().await;
        };
        // A heartbeat does not count while this manager is cut off from the leader.
        let in_contact = self.leader_contact.wait_for(|last| *last >= received_at).await.is_ok();
        self.pending = None;
        if !self.shared.needs_confirmation() {
            return in_contact.then_some(sequence);
        }
        let raft = &self.dispatch.raft;
        self.confirming =
            Some((sequence, Box::pin(async { store::read(raft, false).await.is_ok() })));
        None
    }

    fn is_ready(&self, state: &State) -> bool {
        self.worker.current_node(state).is_ok_and(|node| node.state == NodeState::Ready)
    }
}
