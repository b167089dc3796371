//! Events of tasks that failed or moved to another node. A normal start or stop produces no event.

use std::sync::Arc;

use crate::apply::ApplyContext;
use crate::event::{Event, EventDetail, EventKind, EventTopic};
use crate::id::NodeId;
use crate::legacy::messages::without_unhealthy_label;
use crate::state::State;
use crate::task::{FailureReason, ObservedState, RescheduleCause, Task, TaskReason};

/// Exit code of a process that was killed by SIGKILL.
const SIGKILL_EXIT_CODE: i32 = 137;

impl ApplyContext<'_> {
    /// Records the failure in a worker's report, if any. Must be called before `new` is stored. `at_ms` is the time of
    /// the report.
    pub(in crate::apply) fn record_report_event(&mut self, new: &Task, at_ms: u64) {
        // Fast path for nearly all reports.
        if !new.status.state.is_terminal() && !new.is_unhealthy() {
            return;
        }
        let Some(detail) = self.failure_detail(new) else { return };
        if let Some(event) = Event::for_task(self.state, at_ms, EventKind::Task, new, detail) {
            self.record_event(event);
        }
    }

    fn failure_detail(&self, new: &Task) -> Option<EventDetail> {
        // Ignore the reports that a returning node sends for tasks that were already marked lost.
        let old = self.state.task(new.id).filter(|old| !old.status.state.is_terminal())?;
        let details = &new.status.details;
        let (exit_code, why) = (details.exit_code, details.error.clone().unwrap_or_default());
        let unhealthy = |text: &str| {
            Some(EventDetail::Unhealthy { why: Arc::from(without_unhealthy_label(text)) })
        };
        match new.status.state {
            ObservedState::Failed if new.status.oom && exit_code == Some(SIGKILL_EXIT_CODE) => {
                Some(EventDetail::OutOfMemory)
            }
            ObservedState::Failed | ObservedState::Rejected | ObservedState::Lost => {
                match details.conditions.failure {
                    Some(FailureReason::Unhealthy) => unhealthy(&why),
                    _ => Some(EventDetail::Failed { exit_code, why }),
                }
            }
            ObservedState::Complete => {
                let is_job = self.state.service(new.service)?.spec.mode.is_job();
                (new.should_run() && !is_job).then_some(EventDetail::Failed { exit_code, why })
            }
            ObservedState::Shutdown => (exit_code == Some(SIGKILL_EXIT_CODE) && !why.is_empty())
                .then_some(EventDetail::Killed { why }),
            _ if old.is_unhealthy() => None,
            _ => unhealthy(details.message.as_deref().unwrap_or_default()),
        }
    }

    pub(in crate::apply) fn record_task_lost(&mut self, task: &Task) {
        self.record_task_left_node(task, task.node, true, EventDetail::Lost { tasks: 1 });
    }

    /// Records a move if a rescheduled task is assigned to a different node than its predecessor.
    pub(in crate::apply) fn record_if_task_moved(&mut self, task: &Task, node: NodeId) {
        let TaskReason::Reschedule(why) = task.reason else { return };
        let Some(to) = self.state.node(node).map(|node| vec![node.name.clone()]) else { return };
        let previous =
            self.state.tasks_of_slot(task.service, task.slot).filter(|other| other.id != task.id);
        let previous = previous
            .filter(|other| other.node.is_some())
            .max_by_key(|other| (other.created_at_ms, other.version));
        let from = previous.and_then(|previous| previous.node);
        // The task stays on the same node if that node has come back, or if the task was restarted only to convert its
        // volume's storage format.
        if from != Some(node) {
            let is_caused_by_node =
                matches!(why, RescheduleCause::NodeDown | RescheduleCause::NodeDrained);
            self.record_task_left_node(
                task,
                from,
                is_caused_by_node,
                EventDetail::Moved { tasks: 1, why, to, to_more: false },
            );
        }
    }

    fn record_task_left_node(
        &mut self,
        task: &Task,
        from: Option<NodeId>,
        is_caused_by_node: bool,
        detail: EventDetail,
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
        let cause = history.latest(&EventTopic::Node(node.clone())).filter(|_| is_caused_by_node);
        // A query for a scheduled service includes the jobs that it launched.
        let service = service.parent.and_then(|id| self.state.service(id)).unwrap_or(service);
        let event = Event::for_service(self.at_ms, EventKind::Moved, service, detail);
        self.record_event(Event { node, caused_by: cause.map(|(cursor, _)| cursor), ..event });
    }
}

impl Event {
    /// Builds an event about a task. Returns `None` if the task's service no longer exists.
    pub fn for_task(
        state: &State,
        at_ms: u64,
        kind: EventKind,
        task: &Task,
        detail: EventDetail,
    ) -> Option<Self> {
        let service = state.service(task.service)?;
        let parent = service.parent.and_then(|parent| state.service(parent));
        let node = task.node.and_then(|id| state.node(id));
        Some(Self {
            name: format!("{}.{}", service.spec.name, task.slot),
            node: node.map(|node| node.name.clone()).unwrap_or_default(),
            task: Some(task.id),
            ..Self::for_service(at_ms, kind, parent.unwrap_or(service), detail)
        })
    }
}
