//! What must lie on the workers' disks, by what the managers believe and what was written.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use cluster_model::volume::PartCopy;
use cluster_model::{NodeId, State};
use cluster_worker::node::data_dir::DataDir;

use super::ledger::{Key, Ledger, name_of};
use super::{files_of, last_write, within};
use crate::invariants::Violation;
use crate::worker::WorkerHost;

const WHOLE: &str = "a copy is current only once it is durable and whole";
const KEPT: &str = "data ends only when a user says so";

impl Ledger {
    /// A move ends within a few steps, and its old home must have the data until then.
    pub fn check_moves(&self, state: &State, workers: &[WorkerHost]) -> Result<(), Violation> {
        for (volume_name, volume, name, part, _) in state.transfers() {
            let copy = volume.copy(volume_name, name, part.epoch);
            let history = self.parts.get(&(volume_name.to_owned(), name));
            if history.is_some_and(|it| it.head > 0)
                && !has_durable(state, workers, part.home, &copy)
            {
                let text = format!("{volume_name}/{name}: its home lacks it before it has moved");
                return Err(Violation { invariant: KEPT, text });
            }
        }
        Ok(())
    }

    /// Looks at all disks.
    pub fn check_disks(&self, state: &State, workers: &[WorkerHost]) -> Result<(), Violation> {
        let stored = stored(workers);
        for (volume_name, volume) in state.volumes() {
            for (name, part) in &volume.parts {
                let key = (volume_name.to_owned(), *name);
                let Some(history) = self.parts.get(&key).filter(|it| it.head > 0) else { continue };
                let broken = |invariant, text: String| {
                    Err(Violation { invariant, text: format!("{volume_name}/{name}: {text}") })
                };
                let has = |node, epoch| {
                    has_durable(state, workers, node, &volume.copy(volume_name, *name, epoch))
                };
                if !has(part.home, part.epoch) {
                    return broken(KEPT, format!("its home lacks epoch {}", part.epoch));
                }
                let mut ends = history.left.iter().chain([&history.head]);
                if let Some(end) = ends.find(|end| !stored.contains(&(key.clone(), **end))) {
                    return broken(
                        KEPT,
                        format!("no disk has write {end}, the last of its branch"),
                    );
                }
                if let Some(second) = part.second.as_ref().filter(|second| second.is_whole())
                    && !second.epochs().any(|epoch| has(second.node, epoch))
                {
                    return broken(WHOLE, format!("a power cut would leave nothing of {second:?}"));
                }
            }
        }
        Ok(())
    }
}

/// The folders of a copy that a task could be given.
fn versions(copy: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let numbered = |path: &PathBuf| {
        path.file_name().and_then(|name| name.to_str()?.parse::<u64>().ok()).is_some()
    };
    let rounds = within(&copy.join("shipped")).into_iter().filter(numbered);
    Some(files_of(copy)).filter(|files| files.is_dir()).into_iter().chain(rounds)
}

fn has_durable(state: &State, workers: &[WorkerHost], node: NodeId, copy: &PartCopy) -> bool {
    let name = state.node(node).map(|node| &node.name);
    workers.iter().filter(|worker| Some(&worker.name()) == name).any(|worker| {
        let mut versions = versions(&DataDir::new(&worker.dir).volumes().part(copy));
        versions.any(|files| last_write(&files).is_some() && worker.disk.is_durable(&files))
    })
}

/// The last writes of all that is a part's data somewhere, or was set aside.
fn stored(workers: &[WorkerHost]) -> BTreeSet<(Key, usize)> {
    let volumes =
        workers.iter().flat_map(|worker| within(&DataDir::new(&worker.dir).volumes().parts()));
    let copies = volumes.flat_map(|volume| within(&volume));
    let mut stored = BTreeSet::new();
    for copy in copies {
        let Some((key, _)) = name_of(&copy) else { continue };
        let folders = versions(&copy).chain(within(&copy.join("aside")));
        stored.extend(folders.filter_map(|files| Some((key.clone(), last_write(&files)?))));
    }
    stored
}
