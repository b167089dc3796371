//! Tracks each peer's highest known log position, to detect a manager whose log was rolled back.
//!
//! A manager whose directory, disk or host was restored from an old copy has lost votes and entries that other managers
//! rely on. With its vote, a quorum could form that lacks acknowledged writes. Locally it looks like a manager that was
//! merely offline, so only its peers can detect the rollback.
//!
//! *Flow:* the leader records the position that each manager acknowledges, and distributes all positions with its
//! appends. A candidate records the votes that it was granted. Every manager persists these positions. Before a
//! starting manager votes, leads or acknowledges anything, it asks the voters which position they have recorded for it.
//!
//! *Guarantees:* a manager whose log is behind the position that any peer reports never participates again. A manager
//! that has lost its whole log knows no peers to query, and detects the loss from the leader's appends
//! ([`super::uninitialized`]).
//!
//! *On failure:* the first contact with a peer starts a timeout, after which the manager stops waiting for the
//! unreachable peers. Otherwise two of three managers could not start without the third.
//!
//! *Assumes:* a peer that knows the newer position is running when a restored manager starts.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use cluster_daemon::lock;
use cluster_model::NodeId;
use cluster_model::mutants::{Mutant, is};
use cluster_pb::raft::v1 as pb;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use openraft::async_runtime::WatchReceiver as _;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::Instant;

use super::codec::{self, CodecError};
use super::disk::Disk;
use super::error::StorageError;
use super::log::{LogPosition, RaftLog};
use super::peers::{ConnectionPool, TrafficClass};
use super::snapshot::SnapshotStore;
use super::types::{self, Raft};

/// Name of the file in the Raft directory that stores the recorded positions.
const POSITIONS_FILE: &str = "heard";
/// Interval at which changed positions are persisted.
const PERSIST_INTERVAL: Duration = Duration::from_secs(10);
/// Timeout of the first request to a peer. It doubles, because a distant peer needs longer for the handshake alone.
const MIN_REQUEST_TIMEOUT: Duration = Duration::from_millis(500);
const MAX_REQUEST_TIMEOUT: Duration = Duration::from_secs(4);
/// Initial delay after a failed request. It doubles up to `MAX_RETRY_DELAY`.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(50);
const MAX_RETRY_DELAY: Duration = Duration::from_millis(400);

/// The highest vote and log position that a manager is known to have acknowledged. A greater value implies every
/// smaller value, because a log loses no acknowledged entry within a term.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct AckedPosition {
    /// The latest term in which the manager voted or acknowledged an entry.
    pub(crate) term: u64,
    /// Term and index of the last entry that the manager acknowledged to the leader of `term`.
    pub(crate) last_term: u64,
    pub(crate) last_index: u64,
}

// `pb::Held` is the wire form of an `AckedPosition`.
impl From<pb::Held> for AckedPosition {
    fn from(held: pb::Held) -> Self {
        Self { term: held.term, last_term: held.last_term, last_index: held.last_index }
    }
}

impl From<AckedPosition> for pb::Held {
    fn from(position: AckedPosition) -> Self {
        Self { term: position.term, last_term: position.last_term, last_index: position.last_index }
    }
}

type PeerPositions = BTreeMap<u64, AckedPosition>;

/// The state of the rollback check that a manager runs at start-up.
#[derive(Debug, Clone, PartialEq, Eq)]
enum CheckState {
    /// The manager is querying its peers.
    Checking,
    /// No rollback was detected, so the manager may participate in Raft.
    Passed,
    /// The log was rolled back. Contains an explanation for the operator.
    RolledBack(String),
}

/// Holds the known positions of all managers and the state of this manager's own rollback check. Clones share them.
#[derive(Clone)]
pub(crate) struct RollbackDetector(Arc<DetectorInner>);

struct DetectorInner {
    id: u64,
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    positions: Mutex<PeerPositions>,
    /// The positions that were last written to the file.
    persisted: Mutex<PeerPositions>,
    state: watch::Sender<CheckState>,
    /// Whether a peer has responded or sent a request since the start.
    peer_contacted: watch::Sender<bool>,
}

impl RollbackDetector {
    /// Loads the positions that were persisted before this start.
    pub(crate) fn open(
        id: NodeId,
        disk: Arc<dyn Disk>,
        dir: PathBuf,
    ) -> Result<Self, StorageError> {
        let path = dir.join(POSITIONS_FILE);
        let read = || -> io::Result<Vec<u8>> {
            let file = disk.open(&path)?;
            let mut bytes = vec![0; usize::try_from(file.size()?).map_err(io::Error::other)?];
            file.read_at(&mut bytes, 0)?;
            Ok(bytes)
        };
        let positions = match read() {
            Ok(bytes) => match codec::decode(&bytes) {
                Ok(positions) => positions,
                Err(CodecError::NewerFormat(found)) => {
                    let (found, known) = (found.into(), codec::FORMAT_VERSION.into());
                    return Err(StorageError::NewerVersion { path, found, known });
                }
                Err(error) => {
                    tracing::warn!(path = %path.display(), %error, "failed to decode the peers' log positions; discarding them");
                    PeerPositions::new()
                }
            },
            Err(error) if error.kind() == io::ErrorKind::NotFound => PeerPositions::new(),
            Err(error) => return Err(StorageError::io("read", &path)(error)),
        };
        Ok(Self(Arc::new(DetectorInner {
            id: id.0,
            disk,
            dir,
            positions: Mutex::new(positions.clone()),
            persisted: Mutex::new(positions),
            state: watch::Sender::new(CheckState::Checking),
            peer_contacted: watch::Sender::new(false),
        })))
    }

    fn positions(&self) -> MutexGuard<'_, PeerPositions> {
        lock(&self.0.positions)
    }

    /// Returns the highest known position of a manager.
    pub(crate) fn position_of(&self, id: u64) -> Option<AckedPosition> {
        self.positions().get(&id).copied()
    }

    /// Records that a manager has acknowledged this position, or voted in this term.
    pub(crate) fn record(&self, id: u64, position: AckedPosition) {
        let mut positions = self.positions();
        let highest = positions.entry(id).or_default();
        *highest = position.max(*highest);
    }

    /// Returns all known positions, to send them to peers.
    pub(crate) fn to_pb(&self) -> BTreeMap<u64, pb::Held> {
        self.positions().iter().map(|(id, position)| (*id, (*position).into())).collect()
    }

    /// Records the positions that the leader sent.
    pub(crate) fn record_all(&self, positions: BTreeMap<u64, pb::Held>) {
        positions.into_iter().for_each(|(id, position)| self.record(id, position.into()));
    }

    /// Returns whether this manager may vote, lead and acknowledge. It is called for requests from peers, so it also
    /// records the contact.
    pub(crate) fn may_participate(&self) -> bool {
        self.0.peer_contacted.send_replace(true);
        self.has_passed()
    }

    pub(crate) fn has_passed(&self) -> bool {
        *self.0.state.borrow() == CheckState::Passed
    }

    /// Records a rollback: this manager's log is empty, although the leader has recorded the position `expected` for
    /// it.
    pub(super) fn report_lost_log(&self, expected: AckedPosition) {
        let reason = rollback_message(AckedPosition::default(), expected);
        self.0.state.send_replace(CheckState::RolledBack(reason));
    }

    /// Waits until a rollback of this manager's log is detected, and returns an explanation for the operator.
    pub(super) async fn wait_for_rollback(&self) -> String {
        let mut state = self.0.state.subscribe();
        loop {
            if let CheckState::RolledBack(reason) = &*state.borrow_and_update() {
                return reason.clone();
            }
            if state.changed().await.is_err() {
                // The channel cannot close, because `self` owns the sender.
                std::future::pending::<()>().await;
            }
        }
    }

    /// Writes the positions to the file if they have changed.
    pub(crate) fn persist(&self) -> Result<(), StorageError> {
        let DetectorInner { disk, dir, persisted: persisted_lock, .. } = &*self.0;
        let mut persisted = lock(persisted_lock);
        let positions = self.positions().clone();
        if positions == *persisted {
            return Ok(());
        }
        let path = dir.join(POSITIONS_FILE);
        let write = || {
            let bytes = codec::encode(&positions).map_err(io::Error::other)?;
            let tmp_path = path.with_extension("tmp");
            let file = disk.create(&tmp_path, 0)?;
            file.write_at(&bytes, 0)?;
            file.sync()?;
            disk.rename(&tmp_path, &path)?;
            disk.sync_dir(dir)
        };
        write().map_err(StorageError::io("write", &path))?;
        *persisted = positions;
        Ok(())
    }
}

/// On the leader, records the replication progress of all managers, including the leader. On every manager, persists
/// the positions periodically. The file may lack the last few seconds. That is acceptable, because a copy from which a
/// manager is restored is older than that, so its rollback is still detected.
pub(super) async fn track_positions(raft: Raft, detector: RollbackDetector) {
    let mut metrics = raft.metrics();
    let mut next_persist = Instant::now() + PERSIST_INTERVAL;
    loop {
        {
            let current = metrics.borrow_watched();
            for (id, matched) in current.replication.iter().flatten() {
                if let Some(last) = matched {
                    let (last_term, last_index) = (last.leader_id.term, last.index);
                    detector.record(
                        *id,
                        AckedPosition { term: current.current_term, last_term, last_index },
                    );
                }
            }
        }
        if Instant::now() >= next_persist {
            let detector_clone = detector.clone();
            if let Ok(Err(error)) =
                cluster_daemon::run_blocking(move || detector_clone.persist()).await
            {
                tracing::debug!(error = %error.chain(), "failed to persist the peers' log positions");
            }
            next_persist = Instant::now() + PERSIST_INTERVAL;
        }
        if let Ok(Err(_)) = tokio::time::timeout_at(next_persist, metrics.changed()).await {
            return;
        }
    }
}

/// Returns this manager's position according to its stored vote, log and snapshot.
fn own_position(log: &RaftLog, snapshots: &SnapshotStore) -> AckedPosition {
    let snapshot =
        snapshots.current().and_then(|(meta, _)| meta.last_log_id.map(types::to_log_position));
    let last = log.purged_and_last().1.max(snapshot).unwrap_or(LogPosition { term: 0, index: 0 });
    let term = log.vote().map_or(0, |vote| vote.term);
    AckedPosition { term, last_term: last.term, last_index: last.index }
}

/// Runs the rollback check. Lets this manager vote, lead and acknowledge, unless a peer has recorded a higher position
/// for this manager than its own log contains.
pub(super) async fn check_at_startup(
    detector: RollbackDetector,
    (log, snapshots): (RaftLog, SnapshotStore),
    (pool, voters): (ConnectionPool, Vec<(u64, String)>),
    timeout: Duration,
) {
    let own = own_position(&log, &snapshots);
    let DetectorInner { id, state, peer_contacted: contacted_tx, .. } = &*detector.0;
    let mut queries: FuturesUnordered<_> =
        voters.into_iter().map(|voter| query_peer(&pool, voter, *id)).collect();
    let mut first_contact = contacted_tx.subscribe();
    let deadline = async {
        // The channel cannot close, because `detector` owns the sender.
        let _ = first_contact.wait_for(|contacted| *contacted).await;
        tokio::time::sleep(timeout).await;
    };
    tokio::pin!(deadline);
    loop {
        tokio::select! {
            response = queries.next() => match response {
                Some(Some(expected)) if expected > own && !is(Mutant::WentBackUnnoticed) => {
                    state.send_replace(CheckState::RolledBack(rollback_message(own, expected)));
                    return;
                }
                Some(_) => { contacted_tx.send_replace(true); }
                None => break,
            },
            () = &mut deadline => break,
        }
    }
    state.send_replace(CheckState::Passed);
}

/// Returns the ids and addresses of the voters other than `id`. Reads openraft's state, because its metrics may still
/// be empty.
pub(super) async fn other_voters(raft: &Raft, id: u64) -> Vec<(u64, String)> {
    let voters = raft.with_raft_state(move |state| {
        let members = state.membership_state.effective().membership();
        let others: BTreeSet<u64> = members.voter_ids().filter(|voter| *voter != id).collect();
        let address = |id: u64| members.get_node(&id).map(|node| (id, node.addr.clone()));
        others.into_iter().filter_map(address).collect()
    });
    // The request fails only if Raft has stopped, and then the check is irrelevant.
    voters.await.unwrap_or_default()
}

/// Requests from a peer the position that it has recorded for manager `id`. Retries until the peer responds.
async fn query_peer(
    pool: &ConnectionPool,
    (to, address): (u64, String),
    id: u64,
) -> Option<AckedPosition> {
    let (mut delay, mut timeout) = (MIN_RETRY_DELAY, MIN_REQUEST_TIMEOUT);
    loop {
        if let Ok(mut client) = pool.client(&address, TrafficClass::Heartbeat) {
            let request = client.recall(pb::RecallRequest { to, id });
            match tokio::time::timeout(timeout, request).await {
                Ok(Ok(response)) => return response.into_inner().held.map(AckedPosition::from),
                // The peer runs an older release, which records no positions.
                Ok(Err(status)) if status.code() == tonic::Code::Unimplemented => return None,
                Ok(Err(_)) => {}
                Err(_) => {
                    pool.disconnect(&address, TrafficClass::Heartbeat);
                    timeout = MAX_REQUEST_TIMEOUT.min(timeout * 2);
                }
            }
        }
        tokio::time::sleep(delay).await;
        delay = MAX_RETRY_DELAY.min(delay * 2);
    }
}

fn rollback_message(own: AckedPosition, expected: AckedPosition) -> String {
    let describe = |position: AckedPosition| {
        let AckedPosition { term, last_term, last_index } = position;
        format!("entry {last_index} of term {last_term}, and has voted in term {term}")
    };
    format!(
        "the log of this manager went back in time: the others know that it held {}; now it holds {}. Its \
         directory, disk or machine was put back from a copy, and it must not vote with what it has forgotten. \
         Remove it (`clusterctl manager rm`) and let it join again",
        describe(expected),
        describe(own)
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::sim::{SimDisk, WriteLoss};

    fn position(term: u64, last_term: u64, last_index: u64) -> AckedPosition {
        AckedPosition { term, last_term, last_index }
    }

    fn open(disk: &SimDisk) -> RollbackDetector {
        RollbackDetector::open(NodeId(1), Arc::new(disk.clone()), "/raft".into()).unwrap()
    }

    #[test]
    fn highest_position_wins_and_survives_power_loss() {
        let disk = SimDisk::default();
        let detector = open(&disk);
        detector.record(3, position(6, 5, 512));
        detector.record(3, position(6, 5, 300));
        // A leader of a later term may legitimately truncate the manager's log.
        detector.record(2, position(6, 6, 900));
        detector.record(2, position(7, 7, 850));
        detector.persist().unwrap();
        let syncs = disk.sync_count();
        detector.persist().unwrap();
        assert_eq!(disk.sync_count(), syncs, "unchanged positions are not written again");
        let reopened = open(&disk.after_power_loss(WriteLoss::All));
        let positions = [1, 2, 3].map(|id| reopened.position_of(id));
        assert_eq!(positions, [None, Some(position(7, 7, 850)), Some(position(6, 5, 512))]);
    }

    /// Later releases must be able to read these bytes.
    #[test]
    fn positions_file_matches_format_1() {
        let disk = SimDisk::default();
        let detector = open(&disk);
        detector.record(3, position(6, 5, 512));
        detector.persist().unwrap();
        assert_eq!(disk.bytes("/raft/heard".as_ref()), [1, 1, 3, 6, 5, 128, 4]);
    }
}
