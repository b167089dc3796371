//! What the managers heard each other hold, so that one whose log went back in time is noticed.
//!
//! A manager whose folder, disk or machine was put back from a copy has forgotten votes and entries that
//! the others count on: with its help a majority can go on without what was acknowledged. Its own folder
//! looks like that of a manager that was away; only the others know better.
//!
//! *Flow:* the leader hears from all others what they hold, and tells everybody with its appends; a candidate
//! hears who voted for it. All remember it, over a restart too. A manager that starts asks the voters
//! before it votes, leads or acknowledges anything. *Guarantees:* one that lacks what anybody who answers
//! has heard takes no part again. One that lost its whole log knows nobody to ask; a leader tells it
//! ([`super::blank`]). *On failure:* from the first contact on, the others have some time to
//! answer; then it goes on without those that are away, or two of three could not start without the third.
//! *Assumes:* so somebody who knows better runs when a manager comes back from a copy.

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
use super::log::{Log, Position};
use super::peers::{Lane, Peers};
use super::snapshot::SnapshotStore;
use super::types::{self, Raft};

/// The file in a manager's raft folder that keeps what it heard.
const FILE: &str = "heard";
/// Between two looks whether there is something new to keep.
const KEEP_EVERY: Duration = Duration::from_secs(10);
/// One question may take so long.
const ANSWER: Duration = Duration::from_millis(500);
/// Pause after a question without an answer; it doubles up to the longest.
const PAUSE: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_millis(400);

/// How far a manager's log was seen to reach. A greater one includes a smaller: within a term, a log loses nothing
/// that it acknowledged.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct LogPosition {
    /// The term of the manager that it responded to.
    pub(crate) term: u64,
    /// Term and index of the last entry that it acknowledged to the leader of that term.
    pub(crate) last_term: u64,
    pub(crate) last_index: u64,
}

impl From<pb::Held> for LogPosition {
    fn from(held: pb::Held) -> Self {
        Self { term: held.term, last_term: held.last_term, last_index: held.last_index }
    }
}

impl From<LogPosition> for pb::Held {
    fn from(held: LogPosition) -> Self {
        Self { term: held.term, last_term: held.last_term, last_index: held.last_index }
    }
}

type Positions = BTreeMap<u64, LogPosition>;

/// Where a manager stands after its start.
#[derive(Debug, Clone, PartialEq, Eq)]
enum RecallState {
    /// It asks the others.
    Asking,
    TakesPart,
    /// Its log went back: why people should believe that.
    WentBack(String),
}

/// What this manager heard of the others, and what they say of it; clones share it.
#[derive(Clone)]
pub(crate) struct Recall(Arc<Shared>);

struct Shared {
    id: u64,
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    heard: Mutex<Positions>,
    /// What the file holds of it.
    kept: Mutex<Positions>,
    standing: watch::Sender<RecallState>,
    /// Another manager has answered, or spoken by itself.
    contact: watch::Sender<bool>,
}

impl Recall {
    /// Remembers what was heard before this start.
    pub(crate) fn open(
        id: NodeId,
        disk: Arc<dyn Disk>,
        dir: PathBuf,
    ) -> Result<Self, StorageError> {
        let path = dir.join(FILE);
        let read = || -> io::Result<Vec<u8>> {
            let file = disk.open(&path)?;
            let mut bytes = vec![0; usize::try_from(file.size()?).map_err(io::Error::other)?];
            file.read_at(&mut bytes, 0)?;
            Ok(bytes)
        };
        let heard = match read() {
            Ok(bytes) => match codec::decode(&bytes) {
                Ok(heard) => heard,
                Err(CodecError::Newer(found)) => {
                    let (found, known) = (found.into(), codec::VERSION.into());
                    return Err(StorageError::NewerVersion { path, found, known });
                }
                Err(error) => {
                    tracing::warn!(path = %path.display(), %error, "what was heard of other managers is lost");
                    Positions::new()
                }
            },
            Err(error) if error.kind() == io::ErrorKind::NotFound => Positions::new(),
            Err(error) => return Err(StorageError::io("read", &path)(error)),
        };
        Ok(Self(Arc::new(Shared {
            id: id.0,
            disk,
            dir,
            heard: Mutex::new(heard.clone()),
            kept: Mutex::new(heard),
            standing: watch::Sender::new(RecallState::Asking),
            contact: watch::Sender::new(false),
        })))
    }

    fn heard(&self) -> MutexGuard<'_, Positions> {
        lock(&self.0.heard)
    }

    /// How far a manager's log was seen to reach.
    pub(crate) fn of(&self, id: u64) -> Option<LogPosition> {
        self.heard().get(&id).copied()
    }

    /// A manager holds this, or voted in this term.
    pub(crate) fn hear(&self, id: u64, held: LogPosition) {
        let mut heard = self.heard();
        let known = heard.entry(id).or_default();
        *known = held.max(*known);
    }

    /// All that was heard, for the others.
    pub(crate) fn told(&self) -> BTreeMap<u64, pb::Held> {
        self.heard().iter().map(|(id, held)| (*id, (*held).into())).collect()
    }

    /// What the leader heard.
    pub(crate) fn learn(&self, told: BTreeMap<u64, pb::Held>) {
        told.into_iter().for_each(|(id, held)| self.hear(id, held.into()));
    }

    /// Whether this manager may vote, lead and acknowledge. Who asks is in contact with it.
    pub(crate) fn takes_part(&self) -> bool {
        self.0.contact.send_replace(true);
        *self.0.standing.borrow() == RecallState::TakesPart
    }

    /// The leader has heard this manager hold something, and nothing of it is left.
    pub(super) fn lost_all(&self, heard: LogPosition) {
        let reason = complaint(LogPosition::default(), heard);
        self.0.standing.send_replace(RecallState::WentBack(reason));
    }

    /// Waits until this manager knows that its log went back; why, for people.
    pub(super) async fn went_back(&self) -> String {
        let mut standing = self.0.standing.subscribe();
        loop {
            if let RecallState::WentBack(reason) = &*standing.borrow_and_update() {
                return reason.clone();
            }
            if standing.changed().await.is_err() {
                // It cannot be: this handle has the sender.
                std::future::pending::<()>().await;
            }
        }
    }

    /// Writes down what was heard, if that is news to the file.
    pub(crate) fn keep(&self) -> Result<(), StorageError> {
        let Shared { disk, dir, kept, .. } = &*self.0;
        let mut kept = lock(kept);
        let heard = self.heard().clone();
        if heard == *kept {
            return Ok(());
        }
        let path = dir.join(FILE);
        let write = || {
            let bytes = codec::encode(&heard).map_err(io::Error::other)?;
            let unfinished = path.with_extension("tmp");
            let file = disk.create(&unfinished, 0)?;
            file.write_at(&bytes, 0)?;
            file.sync()?;
            disk.rename(&unfinished, &path)?;
            disk.sync_dir(dir)
        };
        write().map_err(StorageError::io("write", &path))?;
        *kept = heard;
        Ok(())
    }
}

/// As the leader, hears what everybody holds, this manager included; as any, keeps what was heard. The file
/// may miss the last seconds: copies are older.
pub(super) async fn listen(raft: Raft, recall: Recall) {
    let mut metrics = raft.metrics();
    let mut due = Instant::now() + KEEP_EVERY;
    loop {
        {
            let now = metrics.borrow_watched();
            for (id, matched) in now.replication.iter().flatten() {
                if let Some(last) = matched {
                    let (last_term, last_index) = (last.leader_id.term, last.index);
                    recall.hear(*id, LogPosition { term: now.current_term, last_term, last_index });
                }
            }
        }
        if Instant::now() >= due {
            let keeping = recall.clone();
            if let Ok(Err(error)) = cluster_daemon::blocking(move || keeping.keep()).await {
                tracing::debug!(error = %error.chain(), "cannot keep what was heard of other managers");
            }
            due = Instant::now() + KEEP_EVERY;
        }
        if let Ok(Err(_)) = tokio::time::timeout_at(due, metrics.changed()).await {
            return;
        }
    }
}

/// What this manager holds, before it takes part.
fn own(log: &Log, snapshots: &SnapshotStore) -> LogPosition {
    let snapshot = snapshots.current().and_then(|(meta, _)| meta.last_log_id.map(types::position));
    let last = log.bounds().1.max(snapshot).unwrap_or(Position { term: 0, index: 0 });
    let term = log.vote().map_or(0, |vote| vote.term);
    LogPosition { term, last_term: last.term, last_index: last.index }
}

/// Lets this manager vote, lead and acknowledge once nobody who answers has heard it hold more than it does.
pub(super) async fn take_part(
    raft: Raft,
    recall: Recall,
    (log, snapshots): (Log, SnapshotStore),
    (peers, others): (Peers, Vec<(u64, String)>),
    patience: Duration,
) {
    let own = own(&log, &snapshots);
    let Shared { id, standing, contact, .. } = &*recall.0;
    let mut asking: FuturesUnordered<_> =
        others.into_iter().map(|other| ask(&peers, other, *id)).collect();
    let mut first = contact.subscribe();
    let late = async {
        // This handle has the sender.
        let _ = first.wait_for(|contact| *contact).await;
        tokio::time::sleep(patience).await;
    };
    tokio::pin!(late);
    loop {
        tokio::select! {
            answer = asking.next() => match answer {
                Some(Some(heard)) if heard > own && !is(Mutant::WentBackUnnoticed) => {
                    standing.send_replace(RecallState::WentBack(complaint(own, heard)));
                    return;
                }
                Some(_) => { contact.send_replace(true); }
                None => break,
            },
            () = &mut late => break,
        }
    }
    standing.send_replace(RecallState::TakesPart);
    raft.runtime_config().elect(true);
}

/// The other voters by this manager's log, with their addresses. The metrics may say nothing yet.
pub(super) async fn other_voters(raft: &Raft, id: u64) -> Vec<(u64, String)> {
    let known = raft.with_raft_state(move |state| {
        let members = state.membership_state.effective().membership();
        let others: BTreeSet<u64> = members.voter_ids().filter(|voter| *voter != id).collect();
        let address = |id: u64| members.get_node(&id).map(|node| (id, node.addr.clone()));
        others.into_iter().filter_map(address).collect()
    });
    // Consensus that has ended takes no part anyway.
    known.await.unwrap_or_default()
}

/// Asks a manager until it answers what it has heard of manager `id`.
async fn ask(peers: &Peers, (to, address): (u64, String), id: u64) -> Option<LogPosition> {
    let mut pause = PAUSE;
    loop {
        if let Ok(mut client) = peers.client(&address, Lane::Urgent) {
            let asking = client.recall(pb::RecallRequest { to, id });
            match tokio::time::timeout(ANSWER, asking).await {
                Ok(Ok(answer)) => return answer.into_inner().held.map(LogPosition::from),
                // An older release, which remembers nothing.
                Ok(Err(status)) if status.code() == tonic::Code::Unimplemented => return None,
                Ok(Err(_)) => {}
                Err(_) => peers.give_up(&address, Lane::Urgent),
            }
        }
        tokio::time::sleep(pause).await;
        pause = PAUSE_MAX.min(pause * 2);
    }
}

fn complaint(own: LogPosition, heard: LogPosition) -> String {
    let say = |held: LogPosition| {
        let LogPosition { term, last_term, last_index } = held;
        format!("entry {last_index} of term {last_term}, and has voted in term {term}")
    };
    format!(
        "the log of this manager went back in time: the others know that it held {}; now it holds {}. Its \
         folder, disk or machine was put back from a copy, and it must not vote with what it has forgotten. \
         Remove it (`clusterctl manager rm`) and let it join again",
        say(heard),
        say(own)
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::sim::{Loss, SimDisk};

    fn held(term: u64, last_term: u64, last_index: u64) -> LogPosition {
        LogPosition { term, last_term, last_index }
    }

    fn open(disk: &SimDisk) -> Recall {
        Recall::open(NodeId(1), Arc::new(disk.clone()), "/raft".into()).unwrap()
    }

    #[test]
    fn the_most_that_was_heard_counts_over_a_loss_of_power_too() {
        let disk = SimDisk::default();
        let recall = open(&disk);
        recall.hear(3, held(6, 5, 512));
        recall.hear(3, held(6, 5, 300));
        // Its new leader has cut its log, which it may.
        recall.hear(2, held(6, 6, 900));
        recall.hear(2, held(7, 7, 850));
        recall.keep().unwrap();
        let syncs = disk.syncs();
        recall.keep().unwrap();
        assert_eq!(disk.syncs(), syncs, "what is kept is not written again");
        let later = open(&disk.after_power_loss(Loss::All));
        let known = [1, 2, 3].map(|id| later.of(id));
        assert_eq!(known, [None, Some(held(7, 7, 850)), Some(held(6, 5, 512))]);
    }

    /// Frozen: a later release must read it.
    #[test]
    fn the_file_of_format_1() {
        let disk = SimDisk::default();
        let recall = open(&disk);
        recall.hear(3, held(6, 5, 512));
        recall.keep().unwrap();
        assert_eq!(disk.bytes("/raft/heard".as_ref()), [1, 1, 3, 6, 5, 128, 4]);
    }
}
