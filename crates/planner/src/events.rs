//! Events that no command causes: a new leader, tasks that have waited too long, and storms (outages of many nodes at
//! once). Each is detected by comparing the state with the latest event of its topic, so a new leader does not repeat
//! events.

use std::collections::BTreeMap;

use cluster_model::event::{Event, EventDetail, EventHistory, EventKind, EventTopic};
use cluster_model::{DesiredState, NodeId, ServiceId, State, Task};

use crate::{restart, storm};

/// Minimum wait that causes an event. Shorter waits are part of ordinary updates.
const MIN_REPORTED_WAIT_MS: u64 = 5_000;
/// Maximum number of waiting events in one call. The next call returns the rest.
const MAX_WAIT_EVENTS: usize = 500;

/// Returns the events that the leader of `term` should record.
pub fn unrecorded_events(state: &State, leader: NodeId, term: u64, now_ms: u64) -> Vec<Event> {
    let Some(history) = state.events() else { return Vec::new() };
    let mut events = Vec::new();
    let manager = state.cluster().and_then(|cluster| cluster.managers.get(&leader));
    if let Some(manager) = manager.filter(|_| history.leader_term() != term) {
        events.push(Event::new(
            now_ms,
            EventKind::Manager,
            &manager.name,
            EventDetail::Leads { term },
        ));
    }
    let recorded = history.latest(&EventTopic::Storm).map(|(_, event)| &event.detail);
    let storm = match (storm::detect(state, now_ms), recorded) {
        (None, Some(EventDetail::Storm { .. })) => Some(EventDetail::StormEnded),
        (None, _) | (Some(_), Some(EventDetail::Storm { .. })) => None,
        (Some(storm), _) => Some(EventDetail::Storm {
            down: saturating_u32(storm.down),
            of: saturating_u32(storm.total),
        }),
    };
    events.extend(storm.map(|detail| Event::new(now_ms, EventKind::Node, "", detail)));
    events.extend(wait_events(state, history, now_ms).take(MAX_WAIT_EVENTS));
    events
}

fn wait_events(state: &State, history: &EventHistory, now_ms: u64) -> impl Iterator<Item = Event> {
    // For each service: the number of tasks without a node, and the task that has waited longest.
    let mut unplaced: BTreeMap<ServiceId, (u32, &Task)> = BTreeMap::new();
    for task in state.unassigned_tasks().filter(|task| task.should_run()) {
        // A successor that is not due to run yet is not waiting for a node.
        let is_due = task.desired == DesiredState::Running || task.status.details.message.is_some();
        // The back-off between attempts is no wait either: the failure has its own event.
        if is_due && restart::delay::delayed_until_ms(state, task, now_ms).is_none() {
            let (count, longest_waiting) = unplaced.entry(task.service).or_insert((0, task));
            *count += 1;
            *longest_waiting =
                std::cmp::min_by_key(*longest_waiting, task, |task| waiting_since_ms(task));
        }
    }
    let mut wait_started: BTreeMap<String, Option<Event>> = BTreeMap::new();
    for (tasks, longest_waiting) in unplaced.into_values() {
        let reason = longest_waiting
            .status
            .details
            .message
            .clone()
            .unwrap_or_else(|| "no suitable node".into());
        let Some(event) = Event::for_task(
            state,
            now_ms,
            EventKind::Waiting,
            longest_waiting,
            EventDetail::Waits { tasks, why: reason },
        ) else {
            continue;
        };
        let is_long =
            now_ms.saturating_sub(waiting_since_ms(longest_waiting)) >= MIN_REPORTED_WAIT_MS;
        let entry = wait_started.entry(event.service.clone()).or_default();
        *entry = entry.take().or(is_long.then_some(event));
    }
    // A service whose wait is already recorded gets no second event. If it no longer waits, its wait has ended.
    let mut ended = Vec::new();
    for recorded in
        history.pending_events().filter(|recorded| wait_started.remove(&recorded.service).is_none())
    {
        let Event { service, stack, .. } = recorded.clone();
        let event = Event::new(now_ms, EventKind::Waiting, &service, EventDetail::WaitEnded);
        ended.push(Event { service, stack, ..event });
    }
    ended.into_iter().chain(wait_started.into_values().flatten())
}

fn waiting_since_ms(task: &Task) -> u64 {
    task.status.at_ms.max(task.extras.not_before_ms)
}

fn saturating_u32(length: usize) -> u32 {
    u32::try_from(length).unwrap_or(u32::MAX)
}
