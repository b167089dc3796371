//! What holds in the miniature whatever happens.

use std::collections::{BTreeMap, BTreeSet};

use cluster_model::spec::Disconnect;
use cluster_model::testing::round_trip;
use cluster_model::{Command, Desired, Observed, ServiceId, State, Task, TaskId};

use super::World;

impl World {
    /// The log alone gives this state, and the state survives a snapshot with its indexes.
    pub fn check_replay(&self) {
        let mut replayed = State::default();
        for (index, command) in (1u64..).zip(&self.log) {
            // Refused then, refused now.
            let _ = cluster_model::apply(&mut replayed, index, command);
        }
        assert_eq!(replayed, self.state, "the same log gives another state");
        let read = round_trip(&self.state);
        assert_eq!(read, self.state, "indexes drifted from the tables");
    }

    pub(super) fn observe(&mut self, command: &Command) {
        // An operator's word that nothing runs there.
        if let Command::RemoveNode { id, .. } = command
            && self.state.node(*id).is_none()
        {
            self.live.retain(|_, node| node != id);
        }
        let Command::RecordStatus { reports } = command else { return };
        for (node, report) in reports {
            if report.state.is_terminal() {
                self.live.remove(&report.task);
            } else if report.state == Observed::Running
                && self.state.task(report.task).is_some_and(|t| !t.status.state.is_terminal())
            {
                self.live.insert(report.task, *node);
            }
        }
    }

    /// Unless losses are replaced at once, no slot has two live tasks, wherever they run.
    pub(super) fn check_live(&self) {
        let mut slots: BTreeMap<(ServiceId, u32), TaskId> = BTreeMap::new();
        for id in self.live.keys() {
            let Some(task) = self.state.task(*id) else { continue };
            let Some(service) = self.state.service(task.service) else { continue };
            if service.spec.disconnect == Disconnect::Replace {
                continue;
            }
            let other = slots.insert((task.service, task.slot), *id);
            assert_eq!(other, None, "two live: {:#?}", self.tasks(task.service));
        }
    }
}

/// What may never happen, whatever is applied.
pub(super) fn check_step(before: &State, after: &State) {
    let mut slots = BTreeSet::new();
    for change in after.changes(before).tasks {
        let Some(new) = after.task(change.task) else { continue };
        slots.insert((new.service, new.slot));
        if let Some(old) = before.task(change.task) {
            assert!(new.desired >= old.desired, "desired went back: {old:?} {new:?}");
            let (from, to) = (old.status.state, new.status.state);
            assert!(from == to || from.can_advance_to(to), "{old:?} {new:?}");
            assert!(old.node.is_none() || old.node == new.node, "moved: {old:?} {new:?}");
        }
    }
    for (service, slot) in slots {
        let tasks: Vec<&Task> = after.tasks_of_slot(service, slot).collect();
        let fill: Vec<&&Task> = tasks.iter().filter(|task| task.fills_slot()).collect();
        let pair = matches!(fill[..], [one, other] if one.is_beside(other));
        assert!(fill.len() <= 1 || pair, "filled twice: {tasks:#?}");
        for one in tasks.iter().filter(|t| t.desired == Desired::Running && t.fills_slot()) {
            let barred = |other: &&&Task| other.id != one.id && !one.is_beside(other);
            let other = tasks.iter().filter(barred).find(|task| task.holds_resources());
            assert!(other.is_none(), "may run twice: {tasks:#?}");
        }
    }
    crate::holdings::check(before, after);
    for node in after.nodes() {
        let (held, room) = (after.usage(node.id).reserved, node.description.capacity);
        assert!(held.memory_bytes <= room.memory_bytes, "memory of {node:?} overbooked: {held:?}");
        assert!(held.cpu_nanos <= room.cpu_nanos, "CPU of {node:?} overbooked: {held:?}");
    }
}
