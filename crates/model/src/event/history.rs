//! The events that are kept: in order, bounded, and with repeats counted.

use std::ops::Bound;
use std::sync::Arc;

use imbl::OrdMap;
use serde::{Deserialize, Serialize};

use super::{Cursor, Event, Happened, Kind, Repeats};
use crate::service::{JobOutcome, RolloutState};

pub const KEPT_MS: u64 = 24 * 60 * 60 * 1000;
pub const EVENTS_MAX: usize = 20_000;
pub const BYTES_MAX: usize = 4 << 20;
/// What an event counts for beside its texts.
const BYTES_EACH: usize = 128;
/// Workers, registries and CAs choose some of the texts.
const TEXT_MAX: usize = 500;
/// Repeats after these share one event.
const ALONE_MAX: u32 = 3;
/// After a longer pause the same is no repeat. It exceeds the longest delay of restarts.
const REPEAT_WITHIN_MS: u64 = 10 * 60 * 1000;
/// Nodes that an event of moved tasks names.
const NODES_NAMED: usize = 3;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "StoredHistory", into = "StoredHistory")]
pub struct History {
    stored: StoredHistory,
    // Derived from the events.
    latest: OrdMap<Topic, Cursor>,
    bytes: usize,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct StoredHistory {
    #[serde(with = "crate::format::rows")]
    pub events: OrdMap<Cursor, Arc<Event>>,
    pub since_ms: u64,
    pub forgotten: Cursor,
    pub leader_term: u64,
}

/// Events of which the latest matters: to count repeats, to find a cause, or to say nothing twice.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Topic {
    /// By service. It stays first, see [`History::waiting`].
    Waiting(String),
    Storm,
    /// Why tasks may leave a node.
    Node(String),
    /// Tasks of a service that leave a node.
    Leaving {
        service: String,
        node: String,
        is_lost: bool,
    },
    /// Counted when it repeats.
    Repeating {
        kind: Kind,
        object: String,
        action: &'static str,
        /// What else must be equal.
        detail: String,
        user: String,
    },
}

impl Event {
    fn topic(&self) -> Option<Topic> {
        let leaving = |is_lost| Topic::Leaving {
            service: self.service.clone(),
            node: self.node.clone(),
            is_lost,
        };
        let repeating = |detail| Topic::Repeating {
            kind: self.kind,
            object: if self.service.is_empty() { &self.name } else { &self.service }.clone(),
            action: self.happened.action(),
            detail,
            user: self.user.clone(),
        };
        Some(match &self.happened {
            Happened::Waits { .. } | Happened::WaitEnded => Topic::Waiting(self.service.clone()),
            Happened::Storm { .. } | Happened::StormEnded => Topic::Storm,
            Happened::Down { .. } | Happened::Availability { .. } | Happened::Removed
                if self.kind == Kind::Node =>
            {
                Topic::Node(self.name.clone())
            }
            Happened::Lost { .. } => leaving(true),
            Happened::Moved { .. } => leaving(false),
            Happened::Failed { exit_code, .. } => repeating(format!("{exit_code:?}")),
            Happened::NotIssued { .. } | Happened::Read | Happened::Exec | Happened::Copied => {
                repeating(String::new())
            }
            _ if self.kind == Kind::Task => repeating(String::new()),
            // What the cluster does by the minute or by the slot would push out all else.
            _ if !self.user.is_empty() => return None,
            Happened::JobEnded { outcome } if self.name != self.service => {
                repeating(format!("{outcome:?}"))
            }
            Happened::Noted { text } if self.kind == Kind::Service => repeating(wording(text)),
            Happened::Rollout { state: RolloutState::Running, to, why, .. } => {
                repeating(format!("{to} {}", wording(why)))
            }
            _ => return None,
        })
    }

    /// Since when it stands for events that were replaced by it.
    pub fn stands_since_ms(&self) -> u64 {
        let replacing = self.repeats.filter(|repeats| repeats.count > ALONE_MAX + 1);
        replacing.map_or(self.at_ms, |repeats| repeats.first_at_ms)
    }

    fn bytes(&self) -> usize {
        let names = [&self.name, &self.service, &self.stack, &self.node, &self.user];
        let others = match &self.happened {
            Happened::Moved { to, .. } => to.iter().map(String::len).sum(),
            Happened::DataMoved { to } => to.len(),
            other => other.text().map_or(0, |text| text.len()),
        };
        BYTES_EACH + names.iter().map(|name| name.len()).sum::<usize>() + others
    }
}

/// A text without its numbers.
fn wording(text: &str) -> String {
    text.chars().filter(char::is_ascii_alphabetic).collect()
}

impl Happened {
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
            | Self::NotIssued { why } => Some(why),
            _ => None,
        }
    }

    /// Adds the tasks of another event. False: the two do not add up.
    fn add(&mut self, other: &Self) -> bool {
        match (self, other) {
            (Self::Lost { tasks }, Self::Lost { tasks: more }) => *tasks += more,
            (
                Self::Moved { tasks, why, to, to_more },
                Self::Moved { tasks: more, why: also, to: nodes, .. },
            ) if why == also => {
                *tasks += more;
                for node in nodes {
                    match to.contains(node) {
                        true => {}
                        false if to.len() < NODES_NAMED => to.push(node.clone()),
                        false => *to_more = true,
                    }
                }
            }
            _ => return false,
        }
        true
    }
}

impl History {
    pub(crate) fn since(since_ms: u64) -> Self {
        StoredHistory { since_ms, ..StoredHistory::default() }.into()
    }

    /// Nothing that happened after this moment is missing.
    pub fn since_ms(&self) -> u64 {
        self.stored.since_ms
    }

    /// The newest event that is no longer kept.
    pub fn forgotten(&self) -> Cursor {
        self.stored.forgotten
    }

    /// Of the last leader that had an event, also if that is forgotten.
    pub fn leader_term(&self) -> u64 {
        self.stored.leader_term
    }

    /// The newest event.
    pub fn end(&self) -> Cursor {
        self.stored.events.get_max().map_or(self.stored.forgotten, |(cursor, _)| *cursor)
    }

    pub fn after(&self, cursor: Cursor) -> impl DoubleEndedIterator<Item = (Cursor, &Event)> {
        let later = self.stored.events.range((Bound::Excluded(cursor), Bound::Unbounded));
        later.map(|(cursor, event)| (*cursor, &**event))
    }

    pub fn latest(&self, topic: &Topic) -> Option<(Cursor, &Event)> {
        let cursor = *self.latest.get(topic)?;
        Some((cursor, &**self.stored.events.get(&cursor)?))
    }

    /// The end of the launch of a scheduled service that ended last.
    pub fn last_launch(&self, service: &str) -> Option<&Event> {
        let outcomes = [JobOutcome::Succeeded, JobOutcome::Failed, JobOutcome::TimedOut];
        let ends = outcomes.into_iter().filter_map(|outcome| {
            let like = Event::new(0, Kind::Service, "", Happened::JobEnded { outcome });
            self.latest(&Event { service: service.to_owned(), ..like }.topic()?)
        });
        ends.max_by_key(|(cursor, _)| *cursor).map(|(_, event)| event)
    }

    /// The waits that have begun and not ended.
    pub fn waiting(&self) -> impl Iterator<Item = &Event> {
        let topics = self.latest.keys().take_while(|topic| matches!(topic, Topic::Waiting(_)));
        let events = topics.filter_map(|topic| Some(self.latest(topic)?.1));
        events.filter(|event| matches!(event.happened, Happened::Waits { .. }))
    }

    /// A command whose answer was lost is applied twice, with few others between.
    pub(crate) fn has_just_had(&self, event: &Event) -> bool {
        self.after(Cursor::default()).rev().take(256).any(|(_, had)| {
            had.at_ms == event.at_ms && *had == Event { repeats: had.repeats, ..event.clone() }
        })
    }

    pub(crate) fn add(&mut self, index: u64, mut event: Event) {
        if let Some(text) = event.happened.text_mut().filter(|text| text.len() > TEXT_MAX) {
            let end = (0..=TEXT_MAX).rfind(|end| text.is_char_boundary(*end)).unwrap_or(0);
            *text = format!("{}…", &text[..end]).into();
        }
        if let Happened::Leads { term } = event.happened {
            // The word of a deposed leader may reach the log through its successor.
            if term <= self.stored.leader_term {
                return;
            }
            self.stored.leader_term = term;
        }
        let end = self.end();
        let mut cursor = if end.0 == index { Cursor(index, end.1 + 1) } else { Cursor(index, 0) };
        let topic = event.topic();
        let latest = topic.as_ref().and_then(|topic| self.latest(topic));
        match (&topic, latest.map(|(at, latest)| (at, latest.clone()))) {
            (Some(Topic::Repeating { .. }), Some((at, latest)))
                if event.at_ms.abs_diff(latest.at_ms) <= REPEAT_WITHIN_MS =>
            {
                let first_at_ms = latest.repeats.map_or(latest.at_ms, |it| it.first_at_ms);
                event.repeats =
                    Some(Repeats { count: latest.count().saturating_add(1), first_at_ms });
                // The new count gets a new cursor, so that those who follow see it.
                if latest.count() > ALONE_MAX {
                    self.remove(at);
                }
            }
            // Nobody has seen what the same command wrote.
            (_, Some((at, mut latest))) => {
                if at.0 == index && latest.happened.add(&event.happened) {
                    self.remove(at);
                    (cursor, event) = (at, latest);
                }
            }
            (_, None) => {}
        }
        self.note(cursor, &event);
        self.stored.events.insert(cursor, Arc::new(event));
        while self.stored.events.len() > EVENTS_MAX || self.bytes > BYTES_MAX {
            self.forget_oldest();
        }
    }

    pub(crate) fn forget_old(&mut self, now_ms: u64) {
        let is_old = |(_, event): (_, &Event)| event.at_ms.saturating_add(KEPT_MS) < now_ms;
        while self.stored.events.get_min().is_some_and(|(at, event)| is_old((*at, &**event))) {
            self.forget_oldest();
        }
    }

    fn forget_oldest(&mut self) {
        let Some((cursor, oldest)) = self.stored.events.get_min() else { return };
        let (cursor, at_ms) = (*cursor, oldest.at_ms);
        self.stored.since_ms = self.stored.since_ms.max(at_ms);
        self.stored.forgotten = cursor;
        self.remove(cursor);
    }

    fn note(&mut self, cursor: Cursor, event: &Event) {
        self.bytes += event.bytes();
        self.latest.extend(event.topic().map(|topic| (topic, cursor)));
    }

    fn remove(&mut self, cursor: Cursor) {
        let Some(event) = self.stored.events.remove(&cursor) else { return };
        self.bytes -= event.bytes();
        if let Some(topic) = event.topic().filter(|topic| self.latest.get(topic) == Some(&cursor)) {
            self.latest.remove(&topic);
        }
    }
}

impl From<StoredHistory> for History {
    fn from(stored: StoredHistory) -> Self {
        let mut history = Self { stored: stored.clone(), ..Self::default() };
        stored.events.iter().for_each(|(cursor, event)| history.note(*cursor, event));
        history
    }
}

impl From<History> for StoredHistory {
    fn from(history: History) -> Self {
        history.stored
    }
}
