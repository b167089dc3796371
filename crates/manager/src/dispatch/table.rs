//! The table of this manager's worker sessions, with a mailbox for each session.

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use cluster_daemon::lock;
use cluster_model::{NodeId, TaskId};
use cluster_pb::dispatcher::v1::manager_message::Item as ToWorker;
use tokio::sync::{Notify, mpsc, watch};

/// Maximum number of queued requests per worker. Further requests are refused.
const REQUEST_QUEUE_CAPACITY: usize = 64;
const SUPERSEDED_REASON: &str = "a newer session of this node took over";

/// Passes wake-ups, dirty tasks and requests from other components to a session.
pub struct SessionMailbox {
    pub session_id: u64,
    /// The boot counter of the worker process that owns this session.
    pub boot: u64,
    opened_at: Instant,
    dirty_tasks: Mutex<BTreeSet<TaskId>>,
    pub wake: Notify,
    /// Holds the reason once the session has to end.
    close_reason: watch::Sender<Option<&'static str>>,
    /// The queue of requests for the worker.
    pub requests: mpsc::Sender<ToWorker>,
    /// Whether the worker answers requests about images.
    pub serves_images: bool,
}

impl SessionMailbox {
    /// Takes the tasks that changed since the last call.
    pub fn take_dirty(&self) -> BTreeSet<TaskId> {
        std::mem::take(&mut *lock(&self.dirty_tasks))
    }

    /// Resolves with the reason when the session is asked to end.
    pub async fn closed(&self) -> &'static str {
        let mut closing = self.close_reason.subscribe();
        match closing.wait_for(Option::is_some).await.map(|reason| *reason) {
            Ok(Some(reason)) => reason,
            // Unreachable: the sender lives as long as `self`, and the wait ends only with a reason.
            _ => std::future::pending().await,
        }
    }

    fn close(&self, reason: &'static str) {
        self.close_reason.send_replace(Some(reason));
    }

    fn is_closing(&self) -> bool {
        self.close_reason.borrow().is_some()
    }
}

pub struct SessionTable {
    by_node: Mutex<HashMap<NodeId, Arc<SessionMailbox>>>,
    /// Number of sessions opened so far. Its changes wake callers that wait for a worker to connect.
    opened: watch::Sender<u64>,
}

impl Default for SessionTable {
    fn default() -> Self {
        Self { by_node: Mutex::default(), opened: watch::Sender::new(0) }
    }
}

impl SessionTable {
    /// Opens a node's mailbox, and closes an older session of the same node.
    pub fn open(
        &self,
        node: NodeId,
        session: u64,
        boot: u64,
        serves_images: bool,
    ) -> (Arc<SessionMailbox>, mpsc::Receiver<ToWorker>) {
        let (requests, receiver) = mpsc::channel(REQUEST_QUEUE_CAPACITY);
        let mailbox = Arc::new(SessionMailbox {
            session_id: session,
            boot,
            opened_at: Instant::now(),
            dirty_tasks: Mutex::default(),
            wake: Notify::new(),
            close_reason: watch::Sender::new(None),
            requests,
            serves_images,
        });
        if let Some(older) = lock(&self.by_node).insert(node, mailbox.clone()) {
            older.close(SUPERSEDED_REASON);
        }
        self.opened.send_modify(|count| *count += 1);
        (mailbox, receiver)
    }

    /// Removes a session, unless a newer session of the node has replaced it.
    pub fn close(&self, node: NodeId, session: u64) {
        let mut by_node = lock(&self.by_node);
        if by_node.get(&node).is_some_and(|mailbox| mailbox.session_id == session) {
            by_node.remove(&node);
        }
    }

    /// Closes at most `max` sessions that opened before `cutoff`, and returns their number.
    pub fn close_opened_before(&self, cutoff: Instant, reason: &'static str, max: usize) -> usize {
        let by_node = lock(&self.by_node);
        let old =
            by_node.values().filter(|mailbox| mailbox.opened_at < cutoff && !mailbox.is_closing());
        old.take(max).map(|mailbox| mailbox.close(reason)).count()
    }

    pub fn count(&self) -> usize {
        lock(&self.by_node).len()
    }

    pub fn get(&self, node: NodeId) -> Option<Arc<SessionMailbox>> {
        lock(&self.by_node).get(&node).cloned()
    }

    /// Returns the connected nodes whose workers support image requests.
    pub fn nodes_supporting_images(&self) -> Vec<NodeId> {
        let by_node = lock(&self.by_node);
        let supporting = by_node.iter().filter(|(_, mailbox)| mailbox.serves_images);
        supporting.map(|(node, _)| *node).collect()
    }

    /// Marks a task as dirty and wakes the node's session.
    pub fn mark_dirty(&self, node: NodeId, task: TaskId) {
        if let Some(mailbox) = self.get(node) {
            lock(&mailbox.dirty_tasks).insert(task);
            mailbox.wake.notify_one();
        }
    }

    /// Wakes the node's session, which then checks the state for changes.
    pub fn wake(&self, node: NodeId) {
        if let Some(mailbox) = self.get(node) {
            mailbox.wake.notify_one();
        }
    }

    /// Wakes all sessions.
    pub fn wake_all(&self) {
        lock(&self.by_node).values().for_each(|mailbox| mailbox.wake.notify_one());
    }

    pub fn watch_opened(&self) -> watch::Receiver<u64> {
        self.opened.subscribe()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_sessions_are_closed_once_in_bounded_batches() {
        let table = SessionTable::default();
        let open = |node| table.open(NodeId(node), node, 1, false).0;
        let mut sessions: Vec<_> = (1..=5).map(open).collect();
        let opened_at = Instant::now();
        let cutoff = std::iter::repeat_with(Instant::now).find(|now| *now > opened_at).unwrap();
        sessions.push(open(6));
        let closed_counts: Vec<usize> =
            (0..4).map(|_| table.close_opened_before(cutoff, "cut off", 2)).collect();
        assert_eq!((closed_counts, table.count()), (vec![2, 2, 1, 0], 6));
        let closing: Vec<bool> = sessions.iter().map(|session| session.is_closing()).collect();
        assert_eq!(closing, [true, true, true, true, true, false]);
    }
}
