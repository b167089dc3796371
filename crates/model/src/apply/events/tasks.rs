//! Events of tasks: those that went wrong or changed nodes. An ordinary start or stop is none.

use std::sync::Arc;

use crate::apply::Step;
use crate::event::{Event, Happened, Kind, Topic};
use crate::id::NodeId;
use crate::legacy::messages::without_unhealthy_label;
use crate::state::State;
use crate::task::{FailureReason, Moved, Observed, Reason, Task};

/// Of a process that SIGKILL ended.
const KILLED: i32 = 137;

impl Step<'_> {
    /// Before a worker's report is written. `at_ms` is the report's.
    pub(in crate::apply) fn record_report(&mut self, new: &Task, at_ms: u64) {
        // Nearly all reports.
        if !new.status.state.is_terminal() && !new.is_unhealthy() {
            return;
        }
        let Some(happened) = self.trouble_of(new) else { return };
        if let Some(event) = Event::of_task(self.state, at_ms, Kind::Task, new, happened) {
            self.record(event);
        }
    }

    fn trouble_of(&self, new: &Task) -> Option<Happened> {
        // What a node tells of its lost tasks when it returns is no news.
        let old = self.state.task(new.id).filter(|old| !old.status.state.is_terminal())?;
        let details = &new.status.details;
        let (exit_code, why) = (details.exit_code, details.error.clone().unwrap_or_default());
        let unhealthy = |text: &str| {
            Some(Happened::Unhealthy { why: Arc::from(without_unhealthy_label(text)) })
        };
        match new.status.state {
            Observed::Failed if new.status.oom && exit_code == Some(KILLED) => {
                Some(Happened::OutOfMemory)
            }
            Observed::Failed | Observed::Rejected | Observed::Lost => {
                match details.conditions.failure {
                    Some(FailureReason::Unhealthy) => unhealthy(&why),
                    _ => Some(Happened::Failed { exit_code, why }),
                }
            }
            Observed::Complete => {
                let is_job = self.state.service(new.service)?.spec.mode.is_job();
                (new.is_wanted() && !is_job).then_some(Happened::Failed { exit_code, why })
            }
            Observed::Shutdown => {
                (exit_code == Some(KILLED) && !why.is_empty()).then_some(Happened::Killed { why })
            }
            _ if old.is_unhealthy() => None,
            _ => unhealthy(details.message.as_deref().unwrap_or_default()),
        }
    }

    pub(in crate::apply) fn record_lost(&mut self, task: &Task) {
        self.record_leaving(task, task.node, true, Happened::Lost { tasks: 1 });
    }

    /// A task gets its node.
    pub(in crate::apply) fn record_placed(&mut self, task: &Task, node: NodeId) {
        let Reason::Reschedule(why) = task.reason else { return };
        let Some(to) = self.state.node(node).map(|node| vec![node.name.clone()]) else { return };
        let earlier =
            self.state.tasks_of_slot(task.service, task.slot).filter(|it| it.id != task.id);
        let earlier =
            earlier.filter(|it| it.node.is_some()).max_by_key(|it| (it.created_at_ms, it.version));
        let from = earlier.and_then(|earlier| earlier.node);
        // Its node has returned, or its data was only converted.
        if from != Some(node) {
            let is_for_node = matches!(why, Moved::NodeDown | Moved::NodeDrained);
            self.record_leaving(
                task,
                from,
                is_for_node,
                Happened::Moved { tasks: 1, why, to, to_more: false },
            );
        }
    }

    fn record_leaving(
        &mut self,
        task: &Task,
        from: Option<NodeId>,
        is_for_node: bool,
        happened: Happened,
    ) {
        let (Some(history), Some(service)) =
            (self.state.events(), self.state.service(task.service))
        else {
            return;
        };
        let node = from
            .and_then(|id| self.state.node(id))
            .map(|node| node.name.clone())
            .unwrap_or_default();
        let cause = history.latest(&Topic::Node(node.clone())).filter(|_| is_for_node);
        // Who asks for a scheduled service means its jobs too.
        let service = service.parent.and_then(|id| self.state.service(id)).unwrap_or(service);
        let event = Event::of_service(self.at_ms, Kind::Moved, service, happened);
        self.record(Event { node, follows: cause.map(|(cursor, _)| cursor), ..event });
    }
}

impl Event {
    /// None: the task's service is gone.
    pub fn of_task(
        state: &State,
        at_ms: u64,
        kind: Kind,
        task: &Task,
        happened: Happened,
    ) -> Option<Self> {
        let service = state.service(task.service)?;
        let parent = service.parent.and_then(|parent| state.service(parent));
        let node = task.node.and_then(|id| state.node(id));
        Some(Self {
            name: format!("{}.{}", service.spec.name, task.slot),
            node: node.map(|node| node.name.clone()).unwrap_or_default(),
            task: Some(task.id),
            ..Self::of_service(at_ms, kind, parent.unwrap_or(service), happened)
        })
    }
}
