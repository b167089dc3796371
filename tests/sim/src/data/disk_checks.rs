//! Checks that the workers' disks hold the data that the cluster state and the write history require.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use cluster_model::volume::PartCopy;
use cluster_model::{NodeId, State};
use cluster_worker::node::data_dir::DataDir;

use super::write_history::{PartKey, WriteHistory, parse_copy_path};
use super::{files_dir, last_write, sorted_entries};
use crate::invariants::InvariantViolation;
use crate::worker::WorkerHost;

const COMPLETE_COPY_INVARIANT: &str = "a copy is current only once it is durable and whole";
const RETENTION_INVARIANT: &str = "data ends only when a user says so";

impl WriteHistory {
    /// Checks that the old home keeps the data while a part moves. Runs after every step, because a move takes only a
    /// few steps.
    pub fn check_moves(
        &self,
        state: &State,
        workers: &[WorkerHost],
    ) -> Result<(), InvariantViolation> {
        for (volume_name, volume, name, part, _) in state.transfers() {
            let copy = volume.part_copy(volume_name, name, part.epoch);
            let history = self.parts.get(&(volume_name.to_owned(), name));
            if history.is_some_and(|recorded| recorded.head > 0)
                && !has_durable_copy(state, workers, part.home, &copy)
            {
                let text = format!(
                    "{volume_name}/{name}: the home lost the data before the move finished"
                );
                return Err(InvariantViolation { invariant: RETENTION_INVARIANT, text });
            }
        }
        Ok(())
    }

    /// Checks that the home and a complete second copy have durable data, and that no branch of writes was deleted.
    pub fn check_disks(
        &self,
        state: &State,
        workers: &[WorkerHost],
    ) -> Result<(), InvariantViolation> {
        let stored = stored_writes(workers);
        for (volume_name, volume) in state.volumes() {
            for (name, part) in &volume.parts {
                let key = (volume_name.to_owned(), *name);
                let Some(history) = self.parts.get(&key).filter(|recorded| recorded.head > 0)
                else {
                    continue;
                };
                let violation = |invariant, text: String| {
                    Err(InvariantViolation {
                        invariant,
                        text: format!("{volume_name}/{name}: {text}"),
                    })
                };
                let has_epoch = |node, epoch| {
                    has_durable_copy(
                        state,
                        workers,
                        node,
                        &volume.part_copy(volume_name, *name, epoch),
                    )
                };
                if !has_epoch(part.home, part.epoch) {
                    return violation(
                        RETENTION_INVARIANT,
                        format!("the home lacks epoch {}", part.epoch),
                    );
                }
                let heads = history.abandoned_heads.iter().chain([&history.head]);
                let mut heads = heads.filter(|head| !history.destroyed_heads.contains(head));
                if let Some(head) = heads.find(|head| !stored.contains(&(key.clone(), **head))) {
                    return violation(
                        RETENTION_INVARIANT,
                        format!("no disk has write {head}, the last of its branch"),
                    );
                }
                if let Some(second) = part.second.as_ref().filter(|second| second.is_consistent())
                    && !second.epochs().any(|epoch| has_epoch(second.node, epoch))
                {
                    return violation(
                        COMPLETE_COPY_INVARIANT,
                        format!("a power cut would leave nothing of {second:?}"),
                    );
                }
            }
        }
        Ok(())
    }
}

/// Returns the directories of a copy that could be given to a task: the live files and the replicated snapshots.
fn usable_dirs(copy: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let has_numeric_name = |path: &PathBuf| {
        path.file_name().and_then(|name| name.to_str()?.parse::<u64>().ok()).is_some()
    };
    let snapshots = sorted_entries(&copy.join("shipped")).into_iter().filter(has_numeric_name);
    Some(files_dir(copy)).filter(|files| files.is_dir()).into_iter().chain(snapshots)
}

fn has_durable_copy(state: &State, workers: &[WorkerHost], node: NodeId, copy: &PartCopy) -> bool {
    let name = state.node(node).map(|node| &node.name);
    workers.iter().filter(|worker| Some(&worker.name()) == name).any(|worker| {
        let mut dirs = usable_dirs(&DataDir::new(&worker.dir).volumes().copy_dir(copy));
        dirs.any(|files| last_write(&files).is_some() && worker.disk.is_durable(&files))
    })
}

/// Returns the last write of every version of every part on all workers, including data that was set aside.
fn stored_writes(workers: &[WorkerHost]) -> BTreeSet<(PartKey, usize)> {
    let volumes = workers
        .iter()
        .flat_map(|worker| sorted_entries(&DataDir::new(&worker.dir).volumes().parts_dir()));
    let copies = volumes.flat_map(|volume| sorted_entries(&volume));
    let mut stored = BTreeSet::new();
    for copy in copies {
        let Some((key, _)) = parse_copy_path(&copy) else { continue };
        let dirs = usable_dirs(&copy).chain(sorted_entries(&copy.join("aside")));
        stored.extend(dirs.filter_map(|files| Some((key.clone(), last_write(&files)?))));
    }
    stored
}
