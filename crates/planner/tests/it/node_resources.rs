//! Invariants for host ports, generic resources and `max_per_node`, checked independently of the code under test.

use std::collections::{BTreeMap, BTreeSet};

use cluster_model::node::{GenericCapacity, NodeDescription};
use cluster_model::{Command, NodeId, State, Task, TaskSpec};

use crate::world::TestWorld;

/// Edits the node description that a worker reports.
pub fn edit_node(world: &mut TestWorld, id: NodeId, edit: impl FnOnce(&mut NodeDescription)) {
    let mut description = world.state.node(id).expect("exists").description.clone();
    edit(&mut description);
    let at_ms = world.now_ms;
    let command = Command::NodeReady { id, description: Box::new(description), at_ms };
    world.apply(command).expect("ready");
}

fn task_spec<'a>(state: &'a State, task: &Task) -> &'a TaskSpec {
    state.service(task.service).expect("exists").task_spec(task.revision).expect("exists")
}

/// Asserts that no node is overbooked; runs after every command. A task holds its resources until its exit is reported.
pub fn assert_no_overbooking(before: &State, after: &State) {
    let changed_nodes: BTreeSet<NodeId> =
        after.changes(before).tasks.iter().filter_map(|change| change.node).collect();
    for node in changed_nodes.into_iter().filter_map(|id| after.node(id)) {
        let live: Vec<&Task> =
            after.tasks_of_node(node.id).filter(|task| task.holds_resources()).collect();
        let mut ports = BTreeSet::new();
        let mut held_names: BTreeSet<(&str, &str)> = BTreeSet::new();
        let mut held_counts: BTreeMap<&str, u64> = BTreeMap::new();
        for task in &live {
            let spec = task_spec(after, task);
            for port in &spec.host_ports {
                assert!(ports.insert(port.published), "port {port:?} twice: {live:#?}");
            }
            for (kind, count) in &spec.generic {
                *held_counts.entry(kind).or_default() += count;
            }
            for (kind, names) in &task.extras.generic {
                assert_eq!(names.len() as u64, spec.generic[kind], "{task:?}");
                for name in names {
                    assert!(held_names.insert((kind, name)), "{kind} {name} held twice: {live:#?}");
                }
            }
        }
        for (kind, held) in held_counts {
            let total = node.description.generic.get(kind).map_or(0, GenericCapacity::count);
            assert!(held <= total, "{kind} of {node:?} overbooked: {held}");
        }
        for task in &live {
            let is_newly_placed = before.task(task.id).is_none_or(|old| old.node.is_none());
            if is_newly_placed && max_per_node(after, task) > 0 {
                // The same command may also place tasks of other revisions, which have other limits. These tasks do not
                // count.
                let is_counted = |other: &&&Task| {
                    let was_placed = before.task(other.id).is_some_and(|old| old.node.is_some());
                    was_placed || other.revision == task.revision
                };
                let live: Vec<&Task> = live.iter().filter(is_counted).copied().collect();
                check_max_per_node(after, task, &live);
            }
        }
    }
}

fn max_per_node(state: &State, task: &Task) -> usize {
    let service = state.service(task.service).expect("exists");
    service.placement_spec(task.revision).expect("exists").placement.max_per_node as usize
}

/// Asserts that the service of a newly placed task has at most `max_per_node` slots on its node.
fn check_max_per_node(state: &State, task: &Task, live: &[&Task]) {
    let max = max_per_node(state, task);
    let slots: BTreeSet<u32> =
        live.iter().filter(|other| other.service == task.service).map(|other| other.slot).collect();
    assert!(slots.len() <= max, "{} slots, {max} allowed", slots.len());
}
