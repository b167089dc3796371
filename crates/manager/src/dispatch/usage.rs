//! The latest resource usage of the workers that have a session with this manager. It is dropped with the session, and
//! never goes through Raft.
//!
//! While a client watches usage, the affected workers are asked to sample more often. That request expires, so clients
//! need not unsubscribe.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cluster_daemon::lock;
use cluster_model::NodeId;
use cluster_pb::dispatcher::v1::manager_message::Item as ToWorker;
use cluster_pb::dispatcher::v1::{Usage, WatchUsage};
use cluster_pb::peer::v1::{CollectUsageRequest, CollectUsageResponse};
use tokio::time::Instant;

use super::table::SessionTable;

/// Maximum age of a sample that is still shown. At this age, two sampling rounds are missing.
const MAX_SAMPLE_AGE_MS: u64 = 25_000;
/// Duration of fast sampling after a watch request. The request is renewed after half of this time.
const WATCH_DURATION: Duration = Duration::from_secs(12);
/// Timeout for the first samples of a watch.
pub const FIRST_SAMPLE_TIMEOUT: Duration = Duration::from_millis(700);
/// Poll interval while waiting for the first samples. Waking on each of thousands of reports would cost more.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Maximum number of services, and of tasks, whose usage is kept per worker.
const MAX_ITEMS_PER_WORKER: usize = 4096;

pub struct UsageTable {
    sessions: Arc<SessionTable>,
    nodes: Mutex<HashMap<NodeId, UsageEntry>>,
}

#[derive(Default)]
struct UsageEntry {
    session: u64,
    /// The latest sample and its arrival time. Its services are sorted by id.
    last_sample: Option<(Instant, Usage)>,
    /// Time of the last request for fast sampling.
    requested_at: Option<Instant>,
    /// Time of the last request for fast sampling with a sample for each task.
    requested_by_task_at: Option<Instant>,
    /// Start time of a watch that has no sample yet, and whether that watch is per task.
    pending_watch: Option<(Instant, bool)>,
}

impl UsageTable {
    pub fn new(sessions: &Arc<SessionTable>) -> Self {
        Self { sessions: sessions.clone(), nodes: Mutex::default() }
    }

    pub fn record(&self, node: NodeId, session: u64, mut usage: Usage) {
        for items in [&mut usage.services, &mut usage.tasks] {
            items.truncate(MAX_ITEMS_PER_WORKER);
            items.shrink_to_fit();
        }
        usage.failing_routes.truncate(MAX_ITEMS_PER_WORKER);
        usage.services.sort_unstable_by_key(|item| item.id);
        let mut nodes = lock(&self.nodes);
        let entry = session_entry(&mut nodes, node, session);
        entry.pending_watch.take_if(|(_, by_task)| usage.by_task || !*by_task);
        entry.last_sample = Some((Instant::now(), usage));
    }

    /// Drops the usage of a session that has ended. The worker resends it in its next session.
    pub fn remove_session(&self, node: NodeId, session: u64) {
        let mut nodes = lock(&self.nodes);
        if nodes.get(&node).is_some_and(|entry| entry.session == session) {
            nodes.remove(&node);
        }
    }

    /// Returns the latest usage of the requested nodes. Waits at most [`FIRST_SAMPLE_TIMEOUT`] for a new watch.
    pub async fn collect(&self, request: &CollectUsageRequest) -> CollectUsageResponse {
        let node_ids = || request.node_ids.iter().copied().map(NodeId);
        if request.watch {
            let by_task = !request.task_ids.is_empty();
            node_ids().for_each(|node| self.request_fast_sampling(node, by_task));
            let deadline = Instant::now() + FIRST_SAMPLE_TIMEOUT;
            while Instant::now() < deadline && node_ids().any(|node| self.awaits_first_sample(node))
            {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
        let tasks: HashSet<u64> = request.task_ids.iter().copied().collect();
        // Lock once per node, so that sessions are not blocked for the whole request.
        let fresh_sample = |node: NodeId| {
            let nodes = lock(&self.nodes);
            let (arrived_at, usage) = nodes.get(&node)?.last_sample.as_ref()?;
            let age_ms = usage.age_ms.saturating_add(arrived_at.elapsed().as_millis() as u64);
            let usage = Usage {
                age_ms,
                delays: usage.delays.clone(),
                broken_paths: usage.broken_paths.clone(),
                services: if request.services { usage.services.clone() } else { Vec::new() },
                tasks: usage
                    .tasks
                    .iter()
                    .filter(|item| tasks.contains(&item.id))
                    .copied()
                    .collect(),
                failing_routes: usage.failing_routes.clone(),
                ..*usage
            };
            (age_ms <= MAX_SAMPLE_AGE_MS).then_some((node.0, usage))
        };
        CollectUsageResponse { nodes: node_ids().filter_map(fresh_sample).collect() }
    }

    fn request_fast_sampling(&self, node: NodeId, by_task: bool) {
        // Lock first: a session that ends now is then removed after this call, and leaves no entry behind.
        let mut nodes = lock(&self.nodes);
        let Some(mailbox) = self.sessions.get(node) else { return };
        let entry = session_entry(&mut nodes, node, mailbox.session_id);
        let elapsed = if by_task { entry.requested_by_task_at } else { entry.requested_at }
            .map(|at| at.elapsed());
        if elapsed.is_some_and(|elapsed| elapsed < WATCH_DURATION / 2) {
            return;
        }
        let watch = WatchUsage { for_ms: WATCH_DURATION.as_millis() as u32, by_task };
        // If the queue is full, the next call retries.
        if mailbox.requests.try_send(ToWorker::WatchUsage(watch)).is_err() {
            return;
        }
        let now = Instant::now();
        entry.requested_at = Some(now);
        if by_task {
            entry.requested_by_task_at = Some(now);
        }
        if elapsed.is_none_or(|elapsed| elapsed >= WATCH_DURATION) {
            entry.pending_watch = Some((now, by_task));
        }
    }

    fn awaits_first_sample(&self, node: NodeId) -> bool {
        let pending_watch = lock(&self.nodes).get(&node).and_then(|entry| entry.pending_watch);
        pending_watch.is_some_and(|(since, _)| since.elapsed() < FIRST_SAMPLE_TIMEOUT)
    }
}

/// Returns the node's entry. A new session resets it, because the worker forgets watches with the session.
fn session_entry(
    nodes: &mut HashMap<NodeId, UsageEntry>,
    node: NodeId,
    session: u64,
) -> &mut UsageEntry {
    let entry = nodes.entry(node).or_default();
    if entry.session != session {
        *entry = UsageEntry { session, ..UsageEntry::default() };
    }
    entry
}
