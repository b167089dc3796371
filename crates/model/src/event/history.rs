//! The retained events: an ordered, bounded history in which repeats are counted.

use std::ops::Bound;
use std::sync::Arc;

use imbl::OrdMap;
use serde::{Deserialize, Serialize};

use super::{Event, EventCursor, EventDetail, EventKind, EventRepeats};
use crate::service::{JobOutcome, RolloutState};

pub const EVENT_RETENTION_MS: u64 = 24 * 60 * 60 * 1000;
pub const MAX_EVENTS: usize = 20_000;
pub const MAX_HISTORY_BYTES: usize = 4 << 20;
/// The size that is charged for each event in addition to its strings.
const EVENT_OVERHEAD_BYTES: usize = 128;
/// Maximum length of an event's text. Some texts come from workers, registries and CAs.
const MAX_TEXT_BYTES: usize = 500;
/// Number of repeats that are kept as separate events. Further repeats are collapsed into one event.
const MAX_SEPARATE_REPEATS: u32 = 3;
/// Maximum gap between two events that count as repeats. It exceeds the longest restart back-off.
const REPEAT_WINDOW_MS: u64 = 10 * 60 * 1000;
/// Maximum number of destination nodes listed in an event about moved tasks.
const MAX_LISTED_NODES: usize = 3;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "StoredHistory", into = "StoredHistory")]
pub struct EventHistory {
    stored: StoredHistory,
    // The remaining fields are derived from the stored events: the latest event of each topic, and the total size.
    latest: OrdMap<EventTopic, EventCursor>,
    bytes: usize,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct StoredHistory {
    #[serde(with = "crate::format::rows")]
    pub events: OrdMap<EventCursor, Arc<Event>>,
    /// The time after which the history is complete.
    pub since_ms: u64,
    /// The cursor of the newest evicted event.
    #[serde(rename = "forgotten")]
    pub last_evicted: EventCursor,
    pub leader_term: u64,
}

/// A group of related events. The history indexes the latest event of each topic, to count repeats, find causes and
/// avoid duplicates.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum EventTopic {
    /// The pending tasks of a service. This variant must stay first, because [`EventHistory::pending_events`] reads
    /// only the start of the sorted topics.
    Waiting(String),
    /// The start and the end of an outage in which many nodes became unreachable at once.
    Storm,
    /// Node events that can cause tasks to leave the node.
    Node(String),
    /// Tasks of a service that leave a node.
    Leaving { service: String, node: String, is_lost: bool },
    /// Events that are counted when they repeat.
    Repeating {
        kind: EventKind,
        object: String,
        action: &'static str,
        /// Further data that must be equal for two events to count as repeats.
        detail: String,
        user: String,
    },
}

impl Event {
    fn topic(&self) -> Option<EventTopic> {
        let leaving = |is_lost| EventTopic::Leaving {
            service: self.service.clone(),
            node: self.node.clone(),
            is_lost,
        };
        let repeating = |detail| EventTopic::Repeating {
            kind: self.kind,
            object: if self.service.is_empty() { &self.name } else { &self.service }.clone(),
            action: self.detail.action(),
            detail,
            user: self.user.clone(),
        };
        Some(match &self.detail {
            EventDetail::Waits { .. } | EventDetail::WaitEnded => {
                EventTopic::Waiting(self.service.clone())
            }
            EventDetail::Storm { .. } | EventDetail::StormEnded => EventTopic::Storm,
            EventDetail::Down { .. } | EventDetail::Availability { .. } | EventDetail::Removed
                if self.kind == EventKind::Node =>
            {
                EventTopic::Node(self.name.clone())
            }
            EventDetail::Lost { .. } => leaving(true),
            EventDetail::Moved { .. } => leaving(false),
            EventDetail::Failed { exit_code, .. } => repeating(format!("{exit_code:?}")),
            EventDetail::NotIssued { .. }
            | EventDetail::Read
            | EventDetail::Exec
            | EventDetail::Copied => repeating(String::new()),
            _ if self.kind == EventKind::Task => repeating(String::new()),
            // The events below occur every minute or for every slot when no user causes them. If they were not
            // collapsed into counts, they would evict all other events.
            _ if !self.user.is_empty() => return None,
            EventDetail::JobEnded { outcome } if self.name != self.service => {
                repeating(format!("{outcome:?}"))
            }
            EventDetail::Noted { text } if self.kind == EventKind::Service => {
                repeating(letters_only(text))
            }
            EventDetail::Rollout { state: RolloutState::Running, to, why, .. } => {
                repeating(format!("{to} {}", letters_only(why)))
            }
            _ => return None,
        })
    }

    /// Returns the start of the period that this event covers, including the repeats that were collapsed into it.
    pub fn covers_since_ms(&self) -> u64 {
        let collapsed = self.repeats.filter(|repeats| repeats.count > MAX_SEPARATE_REPEATS + 1);
        collapsed.map_or(self.at_ms, |repeats| repeats.first_at_ms)
    }

    pub(super) fn truncate_text(&mut self) {
        if let Some(text) = self.detail.text_mut().filter(|text| text.len() > MAX_TEXT_BYTES) {
            let text_end = text.floor_char_boundary(MAX_TEXT_BYTES);
            *text = format!("{}…", &text[..text_end]).into();
        }
    }

    pub(super) fn size_bytes(&self) -> usize {
        let names = [&self.name, &self.service, &self.stack, &self.node, &self.user];
        let detail_bytes = match &self.detail {
            EventDetail::Moved { to, .. } => to.iter().map(String::len).sum(),
            EventDetail::DataMoved { to } => to.len(),
            other => other.text().map_or(0, |text| text.len()),
        };
        EVENT_OVERHEAD_BYTES
            + names.into_iter().chain(&self.fields).map(String::len).sum::<usize>()
            + detail_bytes
    }
}

/// Strips everything but letters, so that texts that differ only in numbers compare equal.
fn letters_only(text: &str) -> String {
    text.chars().filter(char::is_ascii_alphabetic).collect()
}

impl EventDetail {
    fn text(&self) -> Option<Arc<str>> {
        self.clone().text_mut().cloned()
    }

    fn text_mut(&mut self) -> Option<&mut Arc<str>> {
        match self {
            Self::Rollout { why, .. }
            | Self::Noted { text: why }
            | Self::Failed { why, .. }
            | Self::Unhealthy { why }
            | Self::Killed { why }
            | Self::Waits { why, .. }
            | Self::Down { why }
            | Self::Refused { why }
            | Self::NotIssued { why } => Some(why),
            _ => None,
        }
    }

    /// Adds the tasks of another event to this event. Returns `false` if the two cannot be merged.
    fn merge(&mut self, other: &Self) -> bool {
        match (self, other) {
            (Self::Lost { tasks }, Self::Lost { tasks: other_tasks }) => *tasks += other_tasks,
            (
                Self::Moved { tasks, why, to, to_more },
                Self::Moved { tasks: other_tasks, why: other_why, to: other_nodes, .. },
            ) if why == other_why => {
                *tasks += other_tasks;
                for node in other_nodes {
                    match to.contains(node) {
                        true => {}
                        false if to.len() < MAX_LISTED_NODES => to.push(node.clone()),
                        false => *to_more = true,
                    }
                }
            }
            _ => return false,
        }
        true
    }
}

impl EventHistory {
    pub(crate) fn starting_at(since_ms: u64) -> Self {
        StoredHistory { since_ms, ..StoredHistory::default() }.into()
    }

    /// Returns the time after which the history is complete.
    pub fn since_ms(&self) -> u64 {
        self.stored.since_ms
    }

    /// Returns the cursor of the newest evicted event.
    pub fn last_evicted(&self) -> EventCursor {
        self.stored.last_evicted
    }

    /// Returns the term of the last leader event, even if that event was evicted.
    pub fn leader_term(&self) -> u64 {
        self.stored.leader_term
    }

    /// Returns the cursor of the newest event.
    pub fn end_cursor(&self) -> EventCursor {
        self.stored.events.get_max().map_or(self.stored.last_evicted, |(cursor, _)| *cursor)
    }

    pub fn after(
        &self,
        cursor: EventCursor,
    ) -> impl DoubleEndedIterator<Item = (EventCursor, &Event)> {
        let later = self.stored.events.range((Bound::Excluded(cursor), Bound::Unbounded));
        later.map(|(cursor, event)| (*cursor, &**event))
    }

    pub fn latest(&self, topic: &EventTopic) -> Option<(EventCursor, &Event)> {
        let cursor = *self.latest.get(topic)?;
        Some((cursor, &**self.stored.events.get(&cursor)?))
    }

    /// Returns the event of the most recently finished job that a scheduled service launched.
    pub fn last_job_result(&self, service: &str) -> Option<&Event> {
        let outcomes = [JobOutcome::Succeeded, JobOutcome::Failed, JobOutcome::TimedOut];
        let results = outcomes.into_iter().filter_map(|outcome| {
            let template = Event::new(0, EventKind::Service, "", EventDetail::JobEnded { outcome });
            self.latest(&Event { service: service.to_owned(), ..template }.topic()?)
        });
        results.max_by_key(|(cursor, _)| *cursor).map(|(_, event)| event)
    }

    /// Returns the latest `Waits` event of each service whose tasks are still pending.
    pub fn pending_events(&self) -> impl Iterator<Item = &Event> {
        let topics = self.latest.keys().take_while(|topic| matches!(topic, EventTopic::Waiting(_)));
        let events = topics.filter_map(|topic| Some(self.latest(topic)?.1));
        events.filter(|event| matches!(event.detail, EventDetail::Waits { .. }))
    }

    /// Returns whether the same event was recorded recently. A command whose response was lost is retried and so
    /// applied twice, with few other commands in between.
    pub(crate) fn has_recent_duplicate(&self, event: &Event) -> bool {
        self.after(EventCursor::default()).rev().take(256).any(|(_, recent)| {
            recent.at_ms == event.at_ms
                && *recent == Event { repeats: recent.repeats, ..event.clone() }
        })
    }

    pub(crate) fn add(&mut self, index: u64, mut event: Event) {
        event.truncate_text();
        if let EventDetail::Leads { term } = event.detail {
            // A deposed leader's event may reach the log through its successor.
            if term <= self.stored.leader_term {
                return;
            }
            self.stored.leader_term = term;
        }
        let newest = self.end_cursor();
        let mut cursor = if newest.0 == index {
            EventCursor(index, newest.1 + 1)
        } else {
            EventCursor(index, 0)
        };
        let topic = event.topic();
        let latest = topic.as_ref().and_then(|topic| self.latest(topic));
        match (&topic, latest.map(|(latest_cursor, latest)| (latest_cursor, latest.clone()))) {
            (Some(EventTopic::Repeating { .. }), Some((latest_cursor, latest)))
                if event.at_ms.abs_diff(latest.at_ms) <= REPEAT_WINDOW_MS =>
            {
                let first_at_ms =
                    latest.repeats.map_or(latest.at_ms, |repeats| repeats.first_at_ms);
                event.repeats = Some(EventRepeats {
                    count: latest.occurrences().saturating_add(1),
                    first_at_ms,
                });
                // The updated count gets a new cursor, so that clients that follow the events receive it.
                if latest.occurrences() > MAX_SEPARATE_REPEATS {
                    self.remove(latest_cursor);
                }
            }
            // If the current command also wrote the topic's latest event, no client has seen that event yet, so the new
            // event can be merged into it.
            (_, Some((latest_cursor, mut latest))) => {
                if latest_cursor.0 == index && latest.detail.merge(&event.detail) {
                    self.remove(latest_cursor);
                    (cursor, event) = (latest_cursor, latest);
                }
            }
            (_, None) => {}
        }
        self.index_event(cursor, &event);
        self.stored.events.insert(cursor, Arc::new(event));
        while self.stored.events.len() > MAX_EVENTS || self.bytes > MAX_HISTORY_BYTES {
            self.evict_oldest();
        }
    }

    pub(crate) fn evict_expired(&mut self, now_ms: u64) {
        let is_expired =
            |(_, event): (_, &Event)| event.at_ms.saturating_add(EVENT_RETENTION_MS) < now_ms;
        while self
            .stored
            .events
            .get_min()
            .is_some_and(|(cursor, event)| is_expired((*cursor, &**event)))
        {
            self.evict_oldest();
        }
    }

    fn evict_oldest(&mut self) {
        let Some((cursor, oldest)) = self.stored.events.get_min() else { return };
        let (cursor, at_ms) = (*cursor, oldest.at_ms);
        self.stored.since_ms = self.stored.since_ms.max(at_ms);
        self.stored.last_evicted = cursor;
        self.remove(cursor);
    }

    fn index_event(&mut self, cursor: EventCursor, event: &Event) {
        self.bytes += event.size_bytes();
        self.latest.extend(event.topic().map(|topic| (topic, cursor)));
    }

    fn remove(&mut self, cursor: EventCursor) {
        let Some(event) = self.stored.events.remove(&cursor) else { return };
        self.bytes -= event.size_bytes();
        if let Some(topic) = event.topic().filter(|topic| self.latest.get(topic) == Some(&cursor)) {
            self.latest.remove(&topic);
        }
    }
}

impl From<StoredHistory> for EventHistory {
    fn from(stored: StoredHistory) -> Self {
        let mut history = Self { stored: stored.clone(), ..Self::default() };
        stored.events.iter().for_each(|(cursor, event)| history.index_event(*cursor, event));
        history
    }
}

impl From<EventHistory> for StoredHistory {
    fn from(history: EventHistory) -> Self {
        history.stored
    }
}
