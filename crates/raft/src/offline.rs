//! Offline access to the Raft directory of a stopped manager: reading it, and creating a new directory from a state.
//! Only disaster recovery uses this module.
//!
//! *Guarantees:* a directory is locked while it is read, so a running manager is never disturbed. Corruption is
//! reported with the file's name. A new directory is durable when `create` returns.

use std::path::Path;
use std::sync::{Arc, mpsc};

use cluster_model::{ClusterId, NodeId, State};

use super::cipher::Keyring;
use super::codec;
use super::config::ThreadingMode;
use super::disk::{Disk, OsDisk};
use super::error::StorageError;
use super::log::{
    self, DoneCallback, EntryKind, LogOwner, LogPosition, LogSettings, RaftLog, StoredVote,
};
use super::members::RaftMember;
use super::node::lock_dir;
use super::snapshot::SnapshotStore;
use super::types::{self, Membership, Node, SnapshotMeta, StoredMembership};

/// Maximum bytes of entries that are read at once.
const READ_BATCH_BYTES: usize = 4 << 20;

/// The contents of a Raft directory.
pub struct RaftDirContents {
    /// The state after applying every entry of the log.
    pub state: State,
    /// Index and term of the last log entry.
    pub last_index: u64,
    pub last_term: u64,
    /// The last index known to be committed. Later entries may or may not have been acknowledged.
    pub commit_index: u64,
    /// The last index that the snapshot covers, or 0 if there is no snapshot.
    pub snapshot_index: u64,
    /// The newest term that this manager has seen.
    pub newest_term: u64,
    /// The managers according to the latest membership entry.
    pub members: Vec<RaftMember>,
}

/// Reads a Raft directory. The directory is modified only by the log recovery that every start performs, such as
/// truncating a torn write.
pub fn read(
    dir: &Path,
    cluster: ClusterId,
    node: NodeId,
    keys: Option<Keyring>,
) -> Result<RaftDirContents, StorageError> {
    let _lock = lock_dir(dir)?;
    let disk: Arc<dyn Disk> = Arc::new(OsDisk);
    let snapshot_dir = dir.join("snapshots");
    let snapshots = SnapshotStore::open_with(disk.clone(), &snapshot_dir, cluster.0, keys.clone())?;
    let owner = LogOwner { cluster_id: cluster.0, node_id: node.0 };
    let (log, thread) = RaftLog::open_with(
        disk,
        &log::log_dir(dir),
        owner,
        LogSettings::default(),
        ThreadingMode::Dedicated,
        keys,
    )?;
    let contents = replay(&snapshots, &log);
    log.close();
    drop(log);
    thread.join();
    contents
}

fn replay(snapshots: &SnapshotStore, log: &RaftLog) -> Result<RaftDirContents, StorageError> {
    let mut state = State::default();
    let mut position = LogPosition { term: 0, index: 0 };
    let mut membership = Membership::default();
    let mut snapshot_index = 0;
    if let Some((_, file)) = snapshots.current() {
        let (meta, snapshot_state) = snapshots.read(&file)?;
        state = snapshot_state;
        membership = meta.last_membership.membership().clone();
        position = meta.last_log_id.map_or(position, types::to_log_position);
        snapshot_index = position.index;
    }
    let (purged, last) = log.purged_and_last();
    if purged.is_some_and(|purged| purged.index > position.index) {
        let reason = "the log begins after the end of the snapshot: entries are missing".into();
        return Err(StorageError::Stopped { reason });
    }
    let end = last.map_or(0, |last| last.index + 1);
    // The first entry of a new group has index 0.
    let mut next_index =
        if snapshot_index == 0 && purged.is_none() { 0 } else { position.index + 1 };
    while next_index < end {
        let entries = log.read(next_index..end, READ_BATCH_BYTES)?;
        let Some(last) = entries.last().map(|entry| entry.position.index) else {
            let reason = format!("entry {next_index} of the log is missing");
            return Err(StorageError::Stopped { reason });
        };
        for entry in entries {
            let index = entry.position.index;
            let decode_error =
                |detail| move |source| StorageError::InvalidPayload { detail, index, source };
            match entry.kind {
                EntryKind::Blank => {}
                EntryKind::Command => {
                    let command = cluster_model::format::decode_command(&entry.payload)
                        .map_err(|source| StorageError::InvalidCommand { index, source })?;
                    cluster_model::apply_entry(&mut state, index, &command);
                }
                EntryKind::Membership => {
                    membership =
                        codec::decode(&entry.payload).map_err(decode_error("the members"))?;
                }
            }
            position = entry.position;
        }
        next_index = last + 1;
    }
    let voters: Vec<u64> = membership.voter_ids().collect();
    let member = |(id, node): (&u64, &Node)| RaftMember {
        id: NodeId(*id),
        address: node.addr.clone(),
        voter: voters.contains(id),
        matched_index: None,
    };
    Ok(RaftDirContents {
        state,
        last_index: position.index,
        last_term: position.term,
        commit_index: log
            .committed()
            .map_or(snapshot_index, |committed| committed.index.max(snapshot_index)),
        snapshot_index,
        newest_term: log.vote().map_or(position.term, |vote| vote.term.max(position.term)),
        members: membership.nodes().map(member).collect(),
    })
}

/// The log position at which a new group's history starts.
#[derive(Debug, Clone, Copy)]
pub struct InitialPosition {
    /// Index and term of the last entry that the initial state covers.
    pub index: u64,
    pub term: u64,
}

/// Creates a Raft directory whose only voter is `node`, and whose committed state is `state`.
pub fn create(
    dir: &Path,
    cluster: ClusterId,
    (node, address): (NodeId, &str),
    state: &State,
    initial: InitialPosition,
    keys: Option<Keyring>,
) -> Result<(), StorageError> {
    let settings = LogSettings::default();
    let _lock = lock_dir(dir)?;
    let disk: Arc<dyn Disk> = Arc::new(OsDisk);
    let position = LogPosition { term: initial.term, index: initial.index };
    let nodes = std::collections::BTreeMap::from([(node.0, Node::new(address))]);
    let membership = Membership::new(vec![[node.0].into()], nodes).map_err(|error| {
        StorageError::Stopped { reason: format!("a group of one cannot be formed: {error}") }
    })?;
    let last_log_id = types::log_id(position);
    let meta = SnapshotMeta {
        last_log_id: Some(last_log_id),
        last_membership: StoredMembership::new(Some(last_log_id), membership),
    };
    let snapshot_dir = dir.join("snapshots");
    let snapshots = SnapshotStore::open_with(disk.clone(), &snapshot_dir, cluster.0, keys.clone())?;
    snapshots.write(&meta, state)?;
    let owner = LogOwner { cluster_id: cluster.0, node_id: node.0 };
    let (log, thread) = RaftLog::open_with(
        disk.clone(),
        &log::log_dir(dir),
        owner,
        settings,
        ThreadingMode::Dedicated,
        keys,
    )?;
    let vote = StoredVote { term: initial.term, node: node.0, committed: false };
    let written = run_and_wait(|done| log.save_vote(vote, done))
        .and_then(|()| run_and_wait(|done| log.purge(position, done)));
    log.close();
    drop(log);
    thread.join();
    written?;
    disk.sync_dir(dir).map_err(StorageError::io("sync", dir))
}

/// Starts one log operation and waits for its result.
fn run_and_wait(
    start: impl FnOnce(DoneCallback) -> Result<(), StorageError>,
) -> Result<(), StorageError> {
    let (sender, receiver) = mpsc::channel();
    start(Box::new(move |result| {
        // The receiver waits right below, so sending cannot fail.
        let _ = sender.send(result);
    }))?;
    receiver
        .recv()
        .unwrap_or_else(|_| Err(StorageError::Stopped { reason: "its writer exited".into() }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::fixture::{
        CLUSTER, TestGroup, connector, fingerprint, hang_timeout, poll_until, write_command,
    };
    use crate::{RaftConfig, RaftNode};

    /// The state is read from a manager's directory, and a new manager with another id continues from it.
    #[tokio::test(flavor = "multi_thread")]
    async fn new_manager_continues_from_offline_state() {
        let mut group = TestGroup::start(3, |config| {
            config.snapshot_entries = 40;
            config.keep_entries = 10;
        })
        .await;
        for number in 1000..1100 {
            group.managers[0].node().propose(write_command(number)).await.unwrap();
        }
        let index = group.managers[0].node().propose(write_command(2000)).await.unwrap().index;
        group.assert_converged(index).await;
        let survivor = &mut group.managers[1];
        let view = survivor.node().view();
        let while_running = read(&survivor.config.dir, CLUSTER, survivor.id, None);
        assert!(
            matches!(while_running, Err(StorageError::DirLocked { .. })),
            "a running manager's directory is locked"
        );
        survivor.kill().await;
        let (dir, id) = (survivor.config.dir.clone(), survivor.id);
        let contents = read(&dir, CLUSTER, id, None).unwrap();
        assert_eq!(contents.last_index, view.applied_index);
        assert_eq!(fingerprint(&contents.state), fingerprint(&view.state));
        assert!(contents.snapshot_index > 0 && contents.commit_index <= contents.last_index);
        assert_eq!(contents.members.iter().filter(|member| member.voter).count(), 3);
        let with_wrong_id = read(&dir, CLUSTER, NodeId(9), None);
        assert!(matches!(with_wrong_id, Err(StorageError::OtherNode { .. })));

        let new_dir = group.dir.path().join("fresh");
        let initial =
            InitialPosition { index: contents.last_index + 1000, term: contents.newest_term + 100 };
        let address = survivor.address.to_string();
        create(&new_dir, CLUSTER, (NodeId(50), &address), &contents.state, initial, None).unwrap();
        let reread = read(&new_dir, CLUSTER, NodeId(50), None).unwrap();
        assert_eq!((reread.last_index, reread.last_term), (initial.index, initial.term));
        assert_eq!(fingerprint(&reread.state), fingerprint(&view.state));
        let config = RaftConfig::new(new_dir, CLUSTER, NodeId(50), address);
        let node = RaftNode::start(config, connector()).await.unwrap();
        let leads = || node.leadership().borrow().this_node_leads_and_caught_up.then_some(());
        poll_until(hang_timeout(), leads).await.expect("the only voter becomes leader");
        assert!(node.leadership().borrow().term > initial.term);
        let applied = node.propose(write_command(3000)).await.unwrap();
        assert!(applied.index > initial.index);
        assert!(node.view().state.node(NodeId(2000)).is_some());
        node.shutdown().await;
    }
}
