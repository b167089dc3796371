//! What is wrong with a service that is to keep running: it fails, is down, waits, or its update failed.
//!
//! A failure is new when this leader has not seen its task fail before, so no worker's clock is trusted.

use std::collections::BTreeSet;

use cluster_model::ClusterVersion;
use cluster_model::alerts::Kind;
use cluster_model::task::Moved;
use cluster_model::{
    Desired, Observed, Reason, RolloutKind, RolloutState, Service, State, Task, TaskId,
};

use super::finding::Finding;
use super::{CALM_MS, Look, MINUTE_MS, SECOND_MS, degraded, machines, words};
use crate::slots::{Slot, Slots};
use crate::{SilentTasks, restart, schedule};

/// A rollout judges a failure within a moment, and its verdict is the better message.
const JUDGED_MS: u64 = SECOND_MS / 2;
const DOWN_MS: u64 = 5 * SECOND_MS;
const WAITS_MS: u64 = MINUTE_MS;
/// For pulling, starting and moving data; as long as a rollout may make no progress.
pub(super) const EXPECTED_MS: u64 = 10 * MINUTE_MS;
/// What a node reports of its old tasks so soon after its return happened while it was away.
const RETURNED_MS: u64 = MINUTE_MS;

#[derive(Debug, Default)]
pub(super) struct Memory {
    /// The failures in the service's history at the look before.
    failed: BTreeSet<TaskId>,
    /// Uptime at the last new one.
    failed_ms: Option<u64>,
    /// No trouble has been open since.
    is_untold: bool,
    /// The last task that was seen ready.
    served: Option<TaskId>,
    /// Whether the service listened on any port before its outage.
    has_listened: bool,
    degraded: degraded::Memory,
}

impl Memory {
    pub fn find(
        &mut self,
        look: Look<'_>,
        service: &Service,
        is_first_look: bool,
        found: &mut Vec<Finding>,
    ) {
        let slots = Slots::of(look.state, service.id);
        let failed = || tasks(&slots).filter(|task| has_failed(task));
        let last_failed = failed().max_by_key(|task| task.version);
        found.extend(update(look.state, service, last_failed));
        found.extend(self.fails(look, service, &slots, is_first_look));
        found.extend(waits(look, service, &slots));
        found.extend(self.down(look, service, &slots));
        self.failed = failed().map(|task| task.id).collect();
    }

    fn fails(
        &mut self,
        look: Look<'_>,
        service: &Service,
        slots: &Slots<'_>,
        is_first_look: bool,
    ) -> Option<Finding> {
        let (state, name) = (look.state, &service.spec.name);
        let open = look.open(Kind::ServiceFails, name);
        let is_replaced = |task: &Task| is_left_behind(service, task.revision);
        let (mut new, mut lasting, mut last) = (0u32, None, None::<&Task>);
        for slot in slots.iter() {
            let is_ill =
                |task: &&Task| task.is_unhealthy() && is_there(state, task) && task.is_up();
            let spent = spent(&slot).filter(|task| has_failed(task));
            lasting = lasting.or(spent).or_else(|| slot.tasks().find(is_ill));
            for task in slot.tasks().filter(|task| has_failed(task) && !is_replaced(task)) {
                let is_new = match is_first_look {
                    true => open.is_none() && is_recent(look, &slot, task),
                    false => !self.failed.contains(&task.id),
                };
                new += u32::from(is_new && !ended_with_its_node(look, task));
                last = last.filter(|last| last.version > task.version).or(Some(task));
            }
        }
        self.degraded.forget_ended(look);
        for task in tasks(slots).filter(|task| task.oom_kills().is_some()) {
            // A new leader cannot tell how long ago the processes were killed.
            let killed = self.degraded.new_oom_kills(task);
            new = new.saturating_add(if is_first_look { 0 } else { killed });
            last = last.filter(|last| last.version > task.version).or(Some(task));
        }
        let lasting = lasting.or(self.degraded.not_ready(look, service, slots, is_first_look));
        if new > 0 {
            (self.failed_ms, self.is_untold) = (Some(look.uptime_ms), true);
        }
        let failed_within =
            |ms: u64| self.failed_ms.is_some_and(|at| look.uptime_ms.saturating_sub(at) < ms);
        self.is_untold &= open.is_none() && failed_within(CALM_MS);
        let is_ready = || slots.iter().all(|slot| slot.holder().is_none_or(|it| serves(state, it)));
        let is_news = new > 0 || self.is_untold || lasting.is_some();
        if !is_news && (open.is_none() || is_ready()) {
            return None;
        }
        if let Some(open) = open.filter(|_| is_first_look) {
            // What the leader before counted is recorded only with its messages.
            let holders = slots.iter().filter_map(|slot| slot.holder());
            let in_a_row = holders.fold(0u32, |sum, task| sum.saturating_add(task.restarts));
            new = in_a_row.saturating_sub(open.failures);
        }
        let task = if new > 0 { last.or(lasting) } else { lasting.or(last) };
        let text = match task {
            Some(task) => format!("fails: {}", words::failure(state, task)),
            None => open.map(|_| "has tasks that are not ready since it failed".to_owned())?,
        };
        Some(Finding {
            hold_ms: JUDGED_MS,
            is_fading: !is_news && !failed_within(MINUTE_MS),
            causes: [Kind::UpdateFailed, Kind::ServiceDown].map(|kind| kind.key(name)).into(),
            task: task.map(|task| task.id),
            revision: task.map_or(service.revision, |task| task.revision),
            new_failures: new,
            ..Finding::of_service(Kind::ServiceFails, service, &text)
        })
    }

    fn down(&mut self, look: Look<'_>, service: &Service, slots: &Slots<'_>) -> Option<Finding> {
        let (state, name) = (look.state, &service.spec.name);
        // An outage does not end with a task that is ready, but listens on the port of none of its routes. Published ports
        // may be unused on purpose, so a service without routes must listen only if it did before the outage.
        let is_down = look.open(Kind::ServiceDown, name).is_some();
        let listens = |task: &Task| {
            let routed = service.route_ports();
            if routed.is_empty() {
                return !(self.has_listened && task.open_ports().is_empty());
            }
            routed.iter().any(|port| task.closed_route_port(service, *port).is_none())
        };
        if let Some(task) =
            tasks(slots).find(|task| serves(state, task) && (!is_down || listens(task)))
        {
            self.served = Some(task.id);
            if !is_down {
                // Older workers report a task as ready before they have checked its ports.
                let node = task.node.and_then(|node| state.node(node));
                self.has_listened = !task.open_ports().is_empty()
                    && node.is_some_and(|it| it.supports(ClusterVersion::V0_4));
            }
            return None;
        }
        // One that ended well and is not to be restarted has done its work.
        let wanted = |slot: Slot<'_>| {
            let task = slot.lead().or_else(|| spent(&slot).filter(|task| has_failed(task)))?;
            state.task(task.id)
        };
        let wanted: Vec<&Task> = slots.iter().filter_map(wanted).collect();
        let is_expected = |task: &&Task| {
            let is_on_its_way = task.fills_slot() && is_there(state, task);
            is_on_its_way && is_asked_for(&task.reason) && self.served != Some(task.id)
        };
        let unexpected = wanted.iter().copied().find(|task| !is_expected(task));
        let task = unexpected.or(wanted.first().copied())?;
        let has_waited = look.open(Kind::ServiceWaits, name).is_some();
        let hold_ms = match unexpected {
            Some(_) => DOWN_MS,
            None if has_waited => 0,
            None => EXPECTED_MS,
        };
        let (why, speaker) = why_not_ready(look, task);
        // A node that took some of its tasks, perhaps days ago, does not explain what became of the others.
        let is_explained =
            |task: &&Task| is_expected(task) || machines::cause_of(look, task).is_some();
        let nodes = wanted.iter().find_map(|task| machines::cause_of(look, task));
        let nodes = nodes.filter(|_| wanted.iter().all(is_explained));
        let own = [Kind::ServiceFails, Kind::ServiceWaits].map(|kind| kind.key(name));
        Some(Finding {
            hold_ms,
            mark: hold_ms,
            is_expected: unexpected.is_none(),
            causes: nodes.into_iter().flatten().chain(own).collect(),
            task: Some(speaker.id),
            ..Finding::of_service(Kind::ServiceDown, service, &format!("is down: {why}"))
        })
    }
}

fn tasks<'a>(slots: &'a Slots<'_>) -> impl Iterator<Item = &'a Task> {
    slots.iter().flat_map(|slot| slot.tasks())
}

pub(super) fn is_there(state: &State, task: &Task) -> bool {
    !task.node.is_some_and(|node| state.is_down(node))
}

pub(super) fn serves(state: &State, task: &Task) -> bool {
    task.serves() && is_there(state, task)
}

/// It ended with an error while it was wanted; not: it was being stopped, or given up with its node.
pub(super) fn has_failed(task: &Task) -> bool {
    let is_followed = matches!(
        task.reason,
        Reason::Restart | Reason::Exhausted | Reason::Update | Reason::Withdrawn
    );
    matches!(task.status.state, Observed::Failed | Observed::Rejected)
        && (task.is_wanted() || task.desired == Desired::Shutdown && is_followed)
}

/// All slots have moved on from the revision.
pub(super) fn is_left_behind(service: &Service, revision: u32) -> bool {
    service.rollout.as_ref().is_some_and(|rollout| rollout.state.is_over())
        && !service.is_current(revision)
}

/// The last task of a slot that its restart policy leaves empty.
fn spent<'a>(slot: &Slot<'a>) -> Option<&'a Task> {
    let is_last = |task: &&Task| slot.newest().is_some_and(|newest| newest.id == task.id);
    slot.exhausted().filter(|task| slot.holder().is_none() && is_last(task))
}

/// Judged by its successor, which a manager's clock dated.
fn is_recent(look: Look<'_>, slot: &Slot<'_>, failed: &Task) -> bool {
    let later = slot.tasks().map(|task| task.created_at_ms).filter(|at| *at > failed.created_at_ms);
    let is_near = |at_ms: u64| at_ms.abs_diff(look.now.ms) < CALM_MS;
    failed.is_wanted() || later.min().is_some_and(is_near)
}

/// The message about the node has said it.
fn ended_with_its_node(look: Look<'_>, task: &Task) -> bool {
    task.node.and_then(|node| look.state.node(node)).is_some_and(|node| {
        task.created_at_ms < node.last_down_ms
            && look.now.until(node.state_since_ms, RETURNED_MS).is_some()
    })
}

/// A user's change made the task, not a fault.
fn is_asked_for(reason: &Reason) -> bool {
    !matches!(reason, Reason::Restart | Reason::Reschedule(Moved::NodeDown | Moved::Preempted))
}

/// With the task whose lines say more.
fn why_not_ready<'a>(look: Look<'a>, task: &'a Task) -> (String, &'a Task) {
    let (state, name) = (look.state, schedule::name(look.state, task));
    let history = state.tasks_of_slot(task.service, task.slot);
    let ended = history.filter(|it| it.status.state.is_terminal()).max_by_key(|it| it.version);
    let follows_an_end = task.reason == Reason::Restart && !task.is_up() || !task.fills_slot();
    if let Some(ended) = ended.filter(|_| follows_an_end && !is_waiting(look, task)) {
        return (words::failure(state, ended), ended);
    }
    let why = if task.node.is_none() {
        words::waiting(state, task)
    } else if is_there(state, task) {
        let message = task.status.details.message.as_ref().map(|why| format!(": {why}"));
        format!("{name} is {}{}", task.status.state, message.unwrap_or_default())
    } else {
        let why = SilentTasks::of(state, look.now.ms).why(task);
        format!("{name}: {}", why.as_deref().unwrap_or("its node is down"))
    };
    (why, task)
}

/// It needs a node, and is not just sitting out a restart delay.
fn is_waiting(look: Look<'_>, task: &Task) -> bool {
    task.node.is_none()
        && task.fills_slot()
        && restart::delay::waits_until(look.state, task, look.now.ms).is_none()
}

/// `service` is the one that users know: for a launch, the one with the schedule.
pub(super) fn waits(look: Look<'_>, service: &Service, slots: &Slots<'_>) -> Option<Finding> {
    let waiting = || tasks(slots).filter(|task| is_waiting(look, task));
    let task = waiting().min_by_key(|task| (task.created_at_ms, task.id))?;
    let others = match waiting().count() - 1 {
        0 => String::new(),
        more => format!(" with {}", words::counted(more + 1, "task")),
    };
    let text = format!("waits{others}: {}", words::waiting(look.state, task));
    // It may need the room or the port of the task before it, which has its time to stop.
    let is_stopping =
        |it: &Task| it.holds_resources() && !it.is_wanted() && is_there(look.state, it);
    let is_expected = task.reason == Reason::Reschedule(Moved::Volume)
        || look.state.tasks_of_slot(task.service, task.slot).any(is_stopping);
    let nodes = machines::cause_of(look, task).into_iter().flatten();
    Some(Finding {
        hold_ms: if is_expected { EXPECTED_MS } else { WAITS_MS },
        // Tasks that each wait briefly do not add up, nor does an expected wait with what follows it.
        mark: if is_expected { !task.id.0 } else { task.id.0 },
        is_expected,
        causes: nodes.chain([Kind::ServiceDown.key(&service.spec.name)]).collect(),
        ..Finding::of_service(Kind::ServiceWaits, service, &text)
    })
}

fn update(state: &State, service: &Service, last_failed: Option<&Task>) -> Option<Finding> {
    let rollout = service.rollout.as_ref()?;
    // A user's rollback leaves a way back, and a later change shows that a user has seen it.
    let is_by_policy =
        service.automatic_rollback().is_some_and(|(at_ms, _)| service.updated_at_ms <= at_ms);
    let (revision, what) = match (rollout.kind, rollout.state) {
        (RolloutKind::Update, RolloutState::Paused) => (rollout.to, "paused its update to"),
        (RolloutKind::Rollback, RolloutState::Paused) => (rollout.to, "paused its rollback to"),
        (RolloutKind::Rollback, _) if is_by_policy => (rollout.from, "was rolled back from"),
        _ => return None,
    };
    let failed = last_failed.filter(|task| task.revision == revision);
    let text = match (rollout.state, failed) {
        // The message of a rollback that is done no longer says why it began.
        (RolloutState::Completed, Some(task)) => {
            format!("{what} revision {revision}: {}", words::failure(state, task))
        }
        (RolloutState::Completed, None) => format!("{what} revision {revision}, which failed"),
        _ => format!("{what} revision {revision}: {}", rollout.message),
    };
    Some(Finding {
        task: failed.map(|task| task.id),
        revision,
        ..Finding::of_service(Kind::UpdateFailed, service, &text)
    })
}
