//! The volumes that concern each node. Without this index, every session would visit all volumes whenever it wakes.

use std::collections::{BTreeMap, BTreeSet};
use std::slice;
use std::sync::Mutex;

use cluster_daemon::lock;
use cluster_model::{NodeId, State};

use super::protection::Named;

#[derive(Default)]
pub struct VolumeIndex(Mutex<Indexed>);

#[derive(Default)]
struct Indexed {
    state: State,
    /// Volumes with a restore are also listed under `None`, for all nodes: their tasks may be on a former home.
    names: BTreeMap<Option<NodeId>, BTreeSet<String>>,
}

impl VolumeIndex {
    /// `changed` names the volumes that differ from those in the state of the previous call.
    pub fn follow(&self, state: &State, changed: &[String]) {
        let mut index = lock(&self.0);
        let old = std::mem::replace(&mut index.state, state.clone());
        for name in changed {
            for key in keys(&old, name) {
                let names = index.names.entry(key).or_default();
                names.remove(name);
                if names.is_empty() {
                    index.names.remove(&key);
                }
            }
            for key in keys(state, name) {
                index.names.entry(key).or_default().insert(name.clone());
            }
        }
    }

    pub fn has_restores(&self) -> bool {
        lock(&self.0).names.contains_key(&None)
    }

    /// Includes all volumes that concern the node in `state`, which may be older or newer than the indexed state.
    pub fn of_node(&self, state: &State, node: NodeId) -> NodeVolumes {
        let index = lock(&self.0);
        let listed = [None, Some(node)].into_iter().filter_map(|key| index.names.get(&key));
        let mut names: BTreeSet<String> = listed.flatten().cloned().collect();
        let indexed = index.state.clone();
        drop(index);
        names.extend(state.volumes_moved_since(&indexed));
        NodeVolumes(names)
    }
}

fn keys(state: &State, name: &String) -> BTreeSet<Option<NodeId>> {
    let mut parts = state.volume(name).into_iter().flat_map(|volume| volume.parts.values());
    let all_nodes = parts.any(|part| part.restore.is_some()).then_some(None);
    state.nodes_at_work(slice::from_ref(name)).map(Some).chain(all_nodes).collect()
}

/// The names of the volumes for which a node may have work.
pub struct NodeVolumes(BTreeSet<String>);

impl NodeVolumes {
    pub(super) fn parts<'a>(&'a self, state: &'a State) -> impl Iterator<Item = Named<'a>> {
        let volumes = self.0.iter().filter_map(|name| Some((name.as_str(), state.volume(name)?)));
        volumes.flat_map(|(name, volume)| {
            volume.parts.iter().map(move |(part, kept)| Named { name, volume, part: *part, kept })
        })
    }

    pub fn has_transfers(&self, state: &State) -> bool {
        self.parts(state).any(|part| part.kept.transfer.is_some())
    }
}
