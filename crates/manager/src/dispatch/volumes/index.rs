//! An index of the volumes that involve each node. Without it, every session would scan all volumes whenever it wakes.

use std::collections::{BTreeMap, BTreeSet};
use std::slice;
use std::sync::Mutex;

use cluster_daemon::lock;
use cluster_model::{NodeId, State};

use super::protection::NamedPart;

#[derive(Default)]
pub struct VolumeIndex(Mutex<VolumeIndexInner>);

#[derive(Default)]
struct VolumeIndexInner {
    state: State,
    /// Volume names by node. Volumes with a restore are also listed under `None`, which means all nodes, because their
    /// tasks may still be on a node that no longer stores the data.
    names: BTreeMap<Option<NodeId>, BTreeSet<String>>,
}

impl VolumeIndex {
    /// Updates the index. `changed` names the volumes that differ from the state of the previous call.
    pub fn update(&self, state: &State, changed: &[String]) {
        let mut index = lock(&self.0);
        let old = std::mem::replace(&mut index.state, state.clone());
        for name in changed {
            for key in index_keys(&old, name) {
                let names = index.names.entry(key).or_default();
                names.remove(name);
                if names.is_empty() {
                    index.names.remove(&key);
                }
            }
            for key in index_keys(state, name) {
                index.names.entry(key).or_default().insert(name.clone());
            }
        }
    }

    pub fn has_restores(&self) -> bool {
        lock(&self.0).names.contains_key(&None)
    }

    /// Returns a superset of the volumes that involve the node in `state`. That state may be older or newer than the
    /// indexed state.
    pub fn for_node(&self, state: &State, node: NodeId) -> NodeVolumes {
        let index = lock(&self.0);
        let listed = [None, Some(node)].into_iter().filter_map(|key| index.names.get(&key));
        let mut names: BTreeSet<String> = listed.flatten().cloned().collect();
        let indexed_state = index.state.clone();
        drop(index);
        names.extend(state.volumes_changed_since(&indexed_state));
        NodeVolumes(names)
    }
}

fn index_keys(state: &State, name: &String) -> BTreeSet<Option<NodeId>> {
    let mut parts = state.volume(name).into_iter().flat_map(|volume| volume.parts.values());
    let all_nodes = parts.any(|part| part.restore.is_some()).then_some(None);
    state.nodes_with_volume_work(slice::from_ref(name)).map(Some).chain(all_nodes).collect()
}

/// The names of the volumes for which a node may have work.
pub struct NodeVolumes(BTreeSet<String>);

impl NodeVolumes {
    pub(super) fn parts<'a>(&'a self, state: &'a State) -> impl Iterator<Item = NamedPart<'a>> {
        let volumes = self.0.iter().filter_map(|name| Some((name.as_str(), state.volume(name)?)));
        volumes.flat_map(|(name, volume)| {
            volume.parts.iter().map(move |(part_name, record)| NamedPart {
                volume_name: name,
                volume,
                part_name: *part_name,
                record,
            })
        })
    }

    pub fn has_transfers(&self, state: &State) -> bool {
        self.parts(state).any(|part| part.record.transfer.is_some())
    }
}
