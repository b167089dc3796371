//! Whether this manager is in contact with the leader. If it is cut off, the heartbeats of its workers reach no
//! leader, and they would be declared down. So it ends their sessions early enough for them to reach another manager
//! before their lease ends. The same loop notices when this manager is overloaded: nothing else on the threads that
//! serve workers has so little to do.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use cluster_daemon::lock;
use cluster_identity::LogGate;
use cluster_raft::RaftNode;
use tokio::sync::watch;

use super::table::SessionTable;
use crate::wellbeing::Wellbeing;

const LOOK_PERIOD: Duration = Duration::from_millis(250);
/// Sessions that are ended in one look, or an eighth of all if that is more. All managers may have lost the leader
/// because they are busy, and workers that all reconnect at once keep them busy. The leader excuses these workers
/// for longer than that takes (`live_nodes`).
const SENT_AWAY: usize = 250;
const SENT_AWAY_PART: usize = 8;
/// A look that is so late means that this process stood still: answers of the leader may wait to be
/// read.
const STALL: Duration = Duration::from_secs(1);
const CUT_OFF: &str = "this manager has lost contact with the leader";

pub struct Contact {
    /// When this manager last led with a majority, or had an answer of the leader.
    last: watch::Sender<Instant>,
    /// When this process last went on after it had stood still: paused, or without its turn.
    resumed: Mutex<Option<Instant>>,
}

impl Default for Contact {
    fn default() -> Self {
        Self { last: watch::Sender::new(Instant::now()), resumed: Mutex::default() }
    }
}

impl Contact {
    pub fn confirm(&self) {
        self.last.send_replace(Instant::now());
    }

    pub fn watch(&self) -> watch::Receiver<Instant> {
        self.last.subscribe()
    }

    pub fn resumed(&self) -> Option<Instant> {
        *lock(&self.resumed)
    }

    /// Ends sessions that were of no use for two thirds of a lease. A worker that finds no better manager may come
    /// back, and is then kept as long again: without any leader the workers move slowly from manager to manager, and
    /// are connected when there is one again.
    pub async fn run(
        &self,
        raft: &RaftNode,
        sessions: &SessionTable,
        wellbeing: &Wellbeing,
    ) -> anyhow::Result<()> {
        let mut looked = Instant::now();
        let mut log_gate = LogGate::default();
        loop {
            let busy = wellbeing.next_turn(Instant::now() + LOOK_PERIOD);
            if let Some(suppressed) = busy.then(|| log_gate.pass(Instant::now())).flatten() {
                tracing::warn!(
                    suppressed,
                    "this manager cannot keep up; no node is blamed for what may wait to be read"
                );
            }
            tokio::time::sleep(LOOK_PERIOD).await;
            let now = Instant::now();
            if now.saturating_duration_since(looked) > STALL {
                tracing::warn!("this manager stood still");
                *lock(&self.resumed) = Some(now);
            }
            looked = now;
            let state = raft.view().state;
            let Some(cluster) = state.cluster().filter(|cluster| cluster.managers.len() > 1) else {
                continue;
            };
            let patience = Duration::from_millis(cluster.lease_ms / 3 * 2);
            let Some(before) = Instant::now().checked_sub(patience) else { continue };
            let last = Some(*self.last.borrow());
            if last.max(self.resumed()) < Some(before) {
                let max = SENT_AWAY.max(sessions.count().div_ceil(SENT_AWAY_PART));
                let ended = sessions.close_opened_before(before, CUT_OFF, max);
                if ended > 0 {
                    tracing::warn!(
                        sessions = ended,
                        "no contact with a leader: workers are sent to other managers"
                    );
                }
            }
        }
    }
}
