//! Safety invariants of the simulated cluster.

use std::collections::{BTreeMap, BTreeSet};

use cluster_model::spec::DisconnectPolicy;
use cluster_model::testing::round_trip;
use cluster_model::{Command, DesiredState, ObservedState, ServiceId, State, Task, TaskId};

use super::TestWorld;

impl TestWorld {
    /// Asserts that replaying the log reproduces the state, and that the state and its indexes survive a snapshot round
    /// trip.
    pub fn check_replay(&self) {
        let mut replayed = State::default();
        for (index, command) in (1u64..).zip(&self.log) {
            // Commands that were rejected originally are rejected again.
            let _ = cluster_model::apply(&mut replayed, index, command);
        }
        assert_eq!(replayed, self.state, "the same log gives another state");
        let restored = round_trip(&self.state);
        assert_eq!(restored, self.state, "indexes drifted from the tables");
    }

    pub(super) fn track_containers(&mut self, command: &Command) {
        // By removing a node, the operator confirms that nothing runs on it.
        if let Command::RemoveNode { id, .. } = command
            && self.state.node(*id).is_none()
        {
            self.containers.retain(|_, node| node != id);
        }
        let Command::RecordStatus { reports } = command else { return };
        for (node, report) in reports {
            if report.state.is_terminal() {
                self.containers.remove(&report.task);
            } else if report.state == ObservedState::Running
                && self.state.task(report.task).is_some_and(|t| !t.status.state.is_terminal())
            {
                self.containers.insert(report.task, *node);
            }
        }
    }

    /// Asserts that no slot has two running containers on any nodes, unless the disconnect policy is `Replace`.
    pub(super) fn check_one_container_per_slot(&self) {
        let mut task_by_slot: BTreeMap<(ServiceId, u32), TaskId> = BTreeMap::new();
        for id in self.containers.keys() {
            let Some(task) = self.state.task(*id) else { continue };
            let Some(service) = self.state.service(task.service) else { continue };
            if service.spec.disconnect == DisconnectPolicy::Replace {
                continue;
            }
            let other = task_by_slot.insert((task.service, task.slot), *id);
            assert_eq!(other, None, "two containers in one slot: {:#?}", self.tasks(task.service));
        }
    }
}

/// Checks the invariants that must hold after every command.
pub(super) fn check_transition(before: &State, after: &State) {
    let mut changed_slots = BTreeSet::new();
    for change in after.changes(before).tasks {
        let Some(new) = after.task(change.task) else { continue };
        changed_slots.insert((new.service, new.slot));
        if let Some(old) = before.task(change.task) {
            assert!(new.desired >= old.desired, "desired went back: {old:?} {new:?}");
            let (from, to) = (old.status.state, new.status.state);
            assert!(from == to || from.can_advance_to(to), "{old:?} {new:?}");
            assert!(old.node.is_none() || old.node == new.node, "moved: {old:?} {new:?}");
        }
    }
    for (service, slot) in changed_slots {
        let tasks: Vec<&Task> = after.tasks_of_slot(service, slot).collect();
        let slot_tasks: Vec<&&Task> = tasks.iter().filter(|task| task.fills_slot()).collect();
        let is_surge_pair = matches!(slot_tasks[..], [one, other] if one.may_overlap(other));
        assert!(slot_tasks.len() <= 1 || is_surge_pair, "filled twice: {tasks:#?}");
        for running in tasks.iter().filter(|t| t.desired == DesiredState::Running && t.fills_slot())
        {
            let conflicts = |other: &&&Task| other.id != running.id && !running.may_overlap(other);
            let conflicting = tasks.iter().filter(conflicts).find(|task| task.holds_resources());
            assert!(conflicting.is_none(), "may run twice: {tasks:#?}");
        }
    }
    crate::node_resources::assert_no_overbooking(before, after);
    for node in after.nodes() {
        let (reserved, capacity) = (after.node_usage(node.id).reserved, node.description.capacity);
        assert!(
            reserved.memory_bytes <= capacity.memory_bytes,
            "memory of {node:?} overbooked: {reserved:?}"
        );
        assert!(
            reserved.cpu_nanos <= capacity.cpu_nanos,
            "CPU of {node:?} overbooked: {reserved:?}"
        );
    }
}
