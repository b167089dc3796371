//! The dispatcher, which serves workers. Any manager can hold sessions. It computes each worker's assignments from its
//! own applied state, forwards status reports, and keeps in memory when each node was last seen.
//!
//! A single loop, in the `router` module, compares consecutive views (snapshots of the state) and marks the objects
//! that each session must check. The cost of a change therefore depends on the objects that it touches, not on the
//! number of sessions.
//!
//! The router and the sessions use [`DispatchState`] as a whole. Its components depend only on each other.

pub mod archives;
pub mod contact;
mod counts;
mod endpoints;
pub mod exec;
pub mod images;
pub mod ingress;
pub mod live_nodes;
pub mod loads;
mod log_targets;
pub mod logs;
pub mod networks;
#[cfg(test)]
mod random_cluster;
pub mod reports;
pub mod router;
mod scraping;
pub mod secrets;
pub mod session;
mod state_rollback;
pub mod table;
pub mod upload_quota;
pub mod usage;
pub mod volumes;

use std::sync::Arc;

use cluster_daemon::Scope;
use cluster_raft::RaftNode;
use tokio::sync::{Semaphore, mpsc};

use self::archives::ArchiveStore;
use self::contact::LeaderContact;
use self::counts::TaskCountCache;
use self::endpoints::EndpointFeed;
use self::exec::ExecRequests;
use self::images::ImageRequests;
use self::live_nodes::LiveNodes;
use self::loads::LoadTable;
use self::log_targets::LogTargets;
use self::logs::LogRequests;
use self::reports::ReportBatch;
use self::scraping::ScrapeConfigCache;
use self::state_rollback::StateRollback;
use self::table::SessionTable;
use self::usage::UsageTable;
use self::volumes::VolumeIndex;
use crate::clock::ClusterClock;
use crate::metrics::failures::FailureCounters;
use crate::peers::PeerClients;

/// Maximum number of sessions that send their initial assignments and endpoints concurrently. When thousands of workers
/// connect at once, the admitted sessions finish quickly, and the heartbeats of the waiting sessions are still
/// recorded.
const CONCURRENT_INITIAL_SYNCS_MAX: usize = 64;

/// The in-memory state that the sessions of this manager share.
pub struct DispatchState {
    raft: RaftNode,
    clock: ClusterClock,
    pub sessions: Arc<SessionTable>,
    pub live_nodes: LiveNodes,
    pub request_loads: LoadTable,
    pub usage: UsageTable,
    pub logs: Arc<LogRequests>,
    pub log_targets: LogTargets,
    pub images: ImageRequests,
    pub execs: ExecRequests,
    pub archives: ArchiveStore,
    pub upload_quota: upload_quota::UploadQuota,
    pub leader_contact: LeaderContact,
    pub scraping: ScrapeConfigCache,
    pub endpoints: EndpointFeed,
    pub task_counts: TaskCountCache,
    pub state_rollback: StateRollback,
    volumes: VolumeIndex,
    pub failure_counters: FailureCounters,
    reports: mpsc::Sender<ReportBatch>,
    /// Limits the number of sessions that send their initial messages concurrently.
    initial_sync_permits: Semaphore,
    /// Owns the async tasks that outlive a handler: sessions, watches and log streams. They stop with the router,
    /// because none of them would learn of changes without it.
    pub request_scope: Arc<Scope>,
}

impl DispatchState {
    /// Also returns the receiving end of the report queue, for `reports::run`.
    pub fn new(
        raft: &RaftNode,
        clock: &ClusterClock,
        peers: &PeerClients,
        full_endpoints_max_nodes: usize,
    ) -> (Arc<Self>, mpsc::Receiver<ReportBatch>) {
        let (reports, receiver) = mpsc::channel(reports::QUEUE_CAPACITY);
        let sessions = Arc::new(SessionTable::default());
        let request_scope = Arc::new(Scope::root("calls"));
        let dispatch = Self {
            raft: raft.clone(),
            clock: clock.clone(),
            live_nodes: LiveNodes::default(),
            request_loads: LoadTable::default(),
            failure_counters: FailureCounters::default(),
            log_targets: LogTargets::default(),
            logs: Arc::new(LogRequests::new(raft, clock, &sessions, &request_scope)),
            usage: UsageTable::new(&sessions),
            images: ImageRequests::new(raft, peers, &sessions),
            execs: ExecRequests::new(raft, peers, &sessions),
            archives: ArchiveStore::new(raft, peers),
            upload_quota: Default::default(),
            leader_contact: LeaderContact::default(),
            scraping: ScrapeConfigCache::default(),
            endpoints: EndpointFeed::new(full_endpoints_max_nodes),
            task_counts: TaskCountCache::default(),
            state_rollback: StateRollback::default(),
            volumes: VolumeIndex::default(),
            reports,
            initial_sync_permits: Semaphore::new(CONCURRENT_INITIAL_SYNCS_MAX),
            sessions,
            request_scope,
        };
        (Arc::new(dispatch), receiver)
    }
}
