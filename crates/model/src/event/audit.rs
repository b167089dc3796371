//! The audit trail: the events that users caused. It is separate from the event history, so that failing tasks cannot
//! evict its entries, and it never merges repeats.

use std::ops::Bound;
use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use serde::{Deserialize, Serialize};

use super::{Event, EventCursor, MAX_EVENTS, MAX_HISTORY_BYTES};

pub const AUDIT_RETENTION_MS: u64 = 90 * 24 * 60 * 60 * 1000;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "StoredAudit", into = "StoredAudit")]
pub struct AuditTrail {
    stored: StoredAudit,
    // The remaining fields are derived from the stored events.
    by_user: OrdMap<String, UserEntries>,
    bytes: usize,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct UserEntries {
    cursors: OrdSet<EventCursor>,
    bytes: usize,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct StoredAudit {
    #[serde(with = "crate::format::rows")]
    events: OrdMap<EventCursor, Arc<Event>>,
    /// The time after which the trail is complete for all users, or 0 before the first event.
    since_ms: u64,
    /// The cursor of the newest evicted event.
    last_evicted: EventCursor,
}

impl AuditTrail {
    pub fn since_ms(&self) -> u64 {
        self.stored.since_ms
    }

    pub fn last_evicted(&self) -> EventCursor {
        self.stored.last_evicted
    }

    /// Returns the cursor of the newest event.
    pub fn end_cursor(&self) -> EventCursor {
        let newest = self.stored.events.get_max().map(|(cursor, _)| *cursor);
        newest.unwrap_or_default().max(self.stored.last_evicted)
    }

    pub fn after(&self, cursor: EventCursor) -> impl Iterator<Item = (EventCursor, &Event)> {
        let later = self.stored.events.range((Bound::Excluded(cursor), Bound::Unbounded));
        later.map(|(cursor, event)| (*cursor, &**event))
    }

    pub(crate) fn add(&mut self, index: u64, mut event: Event) {
        event.truncate_text();
        let (newest, at_ms) = (self.end_cursor(), event.at_ms);
        let cursor = EventCursor(index, if newest.0 == index { newest.1 + 1 } else { 0 });
        if self.stored.since_ms == 0 {
            self.stored.since_ms = at_ms;
        }
        self.index_event(cursor, &event);
        // Causes are cursors of the event history, which mean nothing here.
        self.stored.events.insert(cursor, Arc::new(Event { caused_by: None, ..event }));
        while let Some(cursor) = self.next_to_evict(at_ms) {
            self.evict(cursor);
        }
    }

    /// When the trail is full, the user with the largest share loses an event, so that no user can erase the traces of
    /// another.
    fn next_to_evict(&self, now_ms: u64) -> Option<EventCursor> {
        let (oldest_cursor, oldest) = self.stored.events.get_min()?;
        if oldest.at_ms.saturating_add(AUDIT_RETENTION_MS) < now_ms {
            return Some(*oldest_cursor);
        }
        let is_full = self.stored.events.len() > MAX_EVENTS || self.bytes > MAX_HISTORY_BYTES;
        let largest =
            is_full.then(|| self.by_user.values().max_by_key(|entries| entries.bytes))??;
        largest.cursors.get_min().copied()
    }

    fn evict(&mut self, cursor: EventCursor) {
        let Some(event) = self.stored.events.remove(&cursor) else { return };
        self.stored.since_ms = self.stored.since_ms.max(event.at_ms);
        self.stored.last_evicted = self.stored.last_evicted.max(cursor);
        self.bytes -= event.size_bytes();
        let entries = self.by_user.entry(event.user.clone()).or_default();
        entries.cursors.remove(&cursor);
        entries.bytes -= event.size_bytes();
        if entries.cursors.is_empty() {
            self.by_user.remove(&event.user);
        }
    }

    fn index_event(&mut self, cursor: EventCursor, event: &Event) {
        let entries = self.by_user.entry(event.user.clone()).or_default();
        entries.cursors.insert(cursor);
        entries.bytes += event.size_bytes();
        self.bytes += event.size_bytes();
    }
}

impl From<StoredAudit> for AuditTrail {
    fn from(stored: StoredAudit) -> Self {
        let mut trail = Self { stored: stored.clone(), ..Self::default() };
        stored.events.iter().for_each(|(cursor, event)| trail.index_event(*cursor, event));
        trail
    }
}

impl From<AuditTrail> for StoredAudit {
    fn from(trail: AuditTrail) -> Self {
        trail.stored
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::event::{EventDetail, EventKind};

    fn event(user: &str, at_ms: u64) -> Event {
        Event {
            user: user.into(),
            ..Event::new(at_ms, EventKind::Access, "web.1", EventDetail::Exec)
        }
    }

    fn count(trail: &AuditTrail, user: &str) -> usize {
        trail.after(EventCursor::default()).filter(|(_, event)| event.user == user).count()
    }

    #[test]
    fn busy_user_evicts_only_their_own_events() {
        let mut trail = AuditTrail::default();
        (1..=5).for_each(|index| trail.add(index, event("ada", 1_000)));
        (6..MAX_EVENTS as u64 + 100).for_each(|index| trail.add(index, event("pipeline", 2_000)));
        assert_eq!((count(&trail, "ada"), count(&trail, "pipeline")), (5, MAX_EVENTS - 5));
        let stored = serde_json::to_string(&trail).unwrap();
        assert!(serde_json::from_str::<AuditTrail>(&stored).unwrap() == trail);
    }

    #[test]
    fn events_expire_after_90_days() {
        let mut trail = AuditTrail::default();
        trail.add(1, event("ada", 1_000));
        trail.add(2, event("pipeline", 1_000 + AUDIT_RETENTION_MS));
        assert_eq!(count(&trail, "ada"), 1);
        trail.add(3, event("pipeline", 1_001 + AUDIT_RETENTION_MS));
        assert_eq!((count(&trail, "ada"), trail.last_evicted()), (0, EventCursor(1, 0)));
    }
}
