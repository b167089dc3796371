//! The tasks that a worker must cut off from their clients, because they wait for a restore or read a dump.

use std::collections::{BTreeMap, BTreeSet};

use cluster_model::network::ipv6_prefix;
use cluster_model::{Changes, NodeId, State, Task, TaskId};
use cluster_pb::dispatcher::v1 as pb;

use super::protection::parts;

/// Includes tasks that have not started, and those between two attempts of a restore.
pub(super) fn isolated_tasks(state: &State, node: NodeId) -> Vec<pb::IsolatedTask> {
    let restored = parts(state).map(|part| part.kept).filter(|part| part.restore.is_some());
    let tasks = restored.flat_map(|part| part.tasks.iter()).filter_map(|id| state.task(*id));
    let tasks = tasks.filter(|task| task.node == Some(node) && state.awaits_restore(task));
    // A task can have several parts that are being restored.
    let tasks: BTreeMap<TaskId, &Task> = tasks.map(|task| (task.id, task)).collect();
    tasks.into_values().map(|task| isolated_task(state, task)).collect()
}

fn isolated_task(state: &State, task: &Task) -> pb::IsolatedTask {
    let peers = state.tasks_of_service(task.service).filter(|peer| peer.id != task.id);
    let addresses = peers.flat_map(|peer| state.addresses_of_task(peer));
    pb::IsolatedTask {
        task_id: task.id.to_string(),
        peers: addresses.map(|(_, address)| address.to_string()).collect(),
        ipv6_prefix: state.cluster().map(|cluster| ipv6_prefix(cluster.id)).unwrap_or_default(),
    }
}

/// The nodes with an isolated task whose peers may have changed. Tasks of one service have parts of the same volumes.
pub(super) fn nodes_with_changed_peers(state: &State, changes: &Changes) -> BTreeSet<NodeId> {
    let changed = changes.tasks.iter().filter_map(|change| state.task(change.task));
    let volumes: BTreeSet<&str> =
        changed.flat_map(|task| state.parts_of_task(task)).map(|(name, ..)| name).collect();
    let volumes = volumes.into_iter().filter_map(|name| state.volume(name));
    let parts = volumes.flat_map(|volume| volume.parts.values());
    parts.filter(|part| part.restore.is_some()).map(|part| part.home).collect()
}
