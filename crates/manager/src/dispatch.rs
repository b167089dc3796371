//! Serving workers: any manager holds sessions, computes from its own applied state what each worker should run,
//! forwards reports, and keeps in memory when each node was last seen.
//!
//! One router compares views and marks what each session has to look at, so that a change costs what it touches
//! and not a look by every session.
//!
//! The router and the sessions use [`Dispatch`] as a whole. The parts in it know only each other.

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
pub mod reports;
pub mod router;
mod scraping;
pub mod secrets;
pub mod session;
pub mod table;
pub mod usage;
pub mod volumes;

use std::sync::Arc;

use cluster_daemon::Scope;
use cluster_raft::RaftNode;
use tokio::sync::{Semaphore, mpsc};

use self::archives::Archives;
use self::contact::Contact;
use self::counts::KeptCounts;
use self::endpoints::EndpointFeed;
use self::exec::ExecRequests;
use self::images::ImageRequests;
use self::live_nodes::LiveNodes;
use self::loads::Loads;
use self::log_targets::LogTargets;
use self::logs::LogRequests;
use self::reports::Batch;
use self::scraping::Scraping;
use self::table::SessionTable;
use self::usage::UsageTable;
use self::volumes::VolumeIndex;
use crate::clock::ClusterClock;
use crate::metrics::failures::FailureCounters;
use crate::peers::Peers;

/// Sessions that send their first full sets at the same time. When thousands of workers connect at once, these
/// finish soon; the heartbeats of the others count meanwhile.
const OPENINGS: usize = 64;

/// What the sessions of this manager share. In memory only.
pub struct Dispatch {
    raft: RaftNode,
    clock: ClusterClock,
    pub sessions: Arc<SessionTable>,
    pub live_nodes: LiveNodes,
    pub loads: Loads,
    pub usage: UsageTable,
    pub logs: Arc<LogRequests>,
    pub log_targets: LogTargets,
    pub images: ImageRequests,
    pub execs: ExecRequests,
    pub archives: Archives,
    pub contact: Contact,
    pub scraping: Scraping,
    pub endpoints: EndpointFeed,
    pub counts: KeptCounts,
    volumes: VolumeIndex,
    pub failures: FailureCounters,
    reports: mpsc::Sender<Batch>,
    /// Turns for the first messages of sessions.
    openings: Semaphore,
    /// Owns the tasks that outlast a handler: sessions, watches, streams of lines. They end with
    /// the router, without which none of them would learn of changes.
    pub calls: Arc<Scope>,
}

impl Dispatch {
    /// Also returns the receiving end of the report queue, for `reports::run`.
    pub fn new(
        raft: &RaftNode,
        clock: &ClusterClock,
        peers: &Peers,
    ) -> (Arc<Self>, mpsc::Receiver<Batch>) {
        let (reports, receiver) = mpsc::channel(reports::QUEUE);
        let sessions = Arc::new(SessionTable::default());
        let calls = Arc::new(Scope::root("calls"));
        let dispatch = Self {
            raft: raft.clone(),
            clock: clock.clone(),
            live_nodes: LiveNodes::default(),
            loads: Loads::default(),
            failures: FailureCounters::default(),
            log_targets: LogTargets::default(),
            logs: Arc::new(LogRequests::new(raft, clock, &sessions, &calls)),
            usage: UsageTable::new(&sessions),
            images: ImageRequests::new(raft, peers, &sessions),
            execs: ExecRequests::new(raft, peers, &sessions),
            archives: Archives::new(raft, peers),
            contact: Contact::default(),
            scraping: Scraping::default(),
            endpoints: EndpointFeed::default(),
            counts: KeptCounts::default(),
            volumes: VolumeIndex::default(),
            reports,
            openings: Semaphore::new(OPENINGS),
            sessions,
            calls,
        };
        (Arc::new(dispatch), receiver)
    }
}
