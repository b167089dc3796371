//! Events that no command causes: who leads, what has waited too long, storms. Each is found by comparing the state
//! with the latest event of its topic, so a new leader repeats nothing.

use std::collections::BTreeMap;

use cluster_model::event::{Event, Happened, History, Kind, Topic};
use cluster_model::{Desired, NodeId, ServiceId, State, Task};

use crate::{restart, storm};

/// Shorter waits are part of ordinary updates.
const WAIT_MS: u64 = 5_000;
/// The rest follows with the next look.
const AT_ONCE: usize = 500;

/// What the manager that leads in `term` should record.
pub fn unrecorded(state: &State, leader: NodeId, term: u64, now_ms: u64) -> Vec<Event> {
    let Some(history) = state.events() else { return Vec::new() };
    let mut events = Vec::new();
    let manager = state.cluster().and_then(|cluster| cluster.managers.get(&leader));
    if let Some(manager) = manager.filter(|_| history.leader_term() != term) {
        events.push(Event::new(now_ms, Kind::Manager, &manager.name, Happened::Leads { term }));
    }
    let told = history.latest(&Topic::Storm).map(|(_, event)| &event.happened);
    let storm = match (storm::assess(state, now_ms), told) {
        (None, Some(Happened::Storm { .. })) => Some(Happened::StormEnded),
        (None, _) | (Some(_), Some(Happened::Storm { .. })) => None,
        (Some(storm), _) => {
            Some(Happened::Storm { down: count(storm.down), of: count(storm.total) })
        }
    };
    events.extend(storm.map(|happened| Event::new(now_ms, Kind::Node, "", happened)));
    events.extend(waits(state, history, now_ms).take(AT_ONCE));
    events
}

fn waits(state: &State, history: &History, now_ms: u64) -> impl Iterator<Item = Event> {
    // By service: how many tasks have no node, and the one that has waited longest.
    let mut unplaced: BTreeMap<ServiceId, (u32, &Task)> = BTreeMap::new();
    for task in state.unassigned_tasks().filter(|task| task.is_wanted()) {
        // A successor whose turn has not come waits for nothing but that.
        let is_due = task.desired == Desired::Running || task.status.details.message.is_some();
        // Nor is the pause between attempts a wait: the failure is the event.
        if is_due && restart::delay::waits_until(state, task, now_ms).is_none() {
            let (tasks, first) = unplaced.entry(task.service).or_insert((0, task));
            *tasks += 1;
            *first = std::cmp::min_by_key(*first, task, |task| due_ms(task));
        }
    }
    let mut waiting: BTreeMap<String, Option<Event>> = BTreeMap::new();
    for (tasks, first) in unplaced.into_values() {
        let why = first.status.details.message.clone().unwrap_or_else(|| "no suitable node".into());
        let Some(event) =
            Event::of_task(state, now_ms, Kind::Waiting, first, Happened::Waits { tasks, why })
        else {
            continue;
        };
        let is_long = now_ms.saturating_sub(due_ms(first)) >= WAIT_MS;
        let entry = waiting.entry(event.service.clone()).or_default();
        *entry = entry.take().or(is_long.then_some(event));
    }
    let mut ended = Vec::new();
    for told in history.waiting().filter(|told| waiting.remove(&told.service).is_none()) {
        let Event { service, stack, .. } = told.clone();
        let event = Event::new(now_ms, Kind::Waiting, &service, Happened::WaitEnded);
        ended.push(Event { service, stack, ..event });
    }
    ended.into_iter().chain(waiting.into_values().flatten())
}

fn due_ms(task: &Task) -> u64 {
    task.status.at_ms.max(task.extras.not_before_ms)
}

fn count(length: usize) -> u32 {
    u32::try_from(length).unwrap_or(u32::MAX)
}
