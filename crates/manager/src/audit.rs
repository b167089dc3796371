//! Audit events for user actions that do not change the state: running commands in tasks, copying files and reading
//! keys.
//!
//! Events are written at most once a second. A user action never waits for its event, so that an exec also works while
//! the cluster has no leader. An action whose event cannot be written appears only in this manager's log.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cluster_daemon::{OnError, lock};
use cluster_model::Command;
use cluster_model::event::{Event, EventDetail, EventKind};

use crate::context::ManagerContext;
use crate::store;

const FLUSH_INTERVAL: Duration = Duration::from_secs(1);
const REPEAT_INTERVAL_MS: u64 = 60_000;
const RECENT_KEYS_MAX: usize = 10_000;
const QUEUED_EVENTS_MAX: usize = 1000;
/// Number of attempts to write a batch, enough to outlast a leader election.
const WRITE_ATTEMPTS: u32 = 3;

/// Audit events that wait to be written. `events` is `None` while no writer task is running.
#[derive(Default)]
pub struct AuditQueue {
    events: Mutex<Option<Vec<Event>>>,
    /// The rate-limited events of the last [`REPEAT_INTERVAL_MS`], each with its user and its time.
    recent: Mutex<BTreeMap<(Arc<str>, RateLimitKey), u64>>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum RateLimitKey {
    Refusal,
    /// A comparison with the masked values of this object.
    Comparison(String),
}

impl ManagerContext {
    pub fn record_access(&self, event: Event) {
        if self.raft.view().state.events().is_none() {
            return;
        }
        let mut queue = lock(&self.audit.events);
        if queue.is_none() {
            self.dispatch.request_scope.spawn("accesses", OnError::Log, flush_events(self.clone()));
        }
        let queue = queue.get_or_insert_default();
        if queue.len() < QUEUED_EVENTS_MAX {
            queue.push(Event { user: self.user.to_string(), ..event });
        }
    }

    /// Records that the user lacked rights, at most once a minute.
    pub fn record_refusal(&self, reason: &str) {
        if self.is_due(RateLimitKey::Refusal) {
            self.record_access(Event::new(
                self.clock.now_ms(),
                EventKind::Access,
                &*self.user,
                EventDetail::Refused { why: reason.into() },
            ));
        }
    }

    /// Records that a request wrote out fields whose stored values the user may not read, at most once a minute for each
    /// object. The response reveals whether the values are equal, even if nothing is changed.
    pub fn record_comparison(&self, object: &str, fields: &[String]) {
        if !fields.is_empty() && self.is_due(RateLimitKey::Comparison(object.to_owned())) {
            let fields = fields.join(", ");
            self.record_action(object, &format!("masked values were compared: {fields}"));
        }
    }

    fn is_due(&self, key: RateLimitKey) -> bool {
        let (key, now_ms) = ((self.user.clone(), key), self.clock.now_ms());
        let mut recent = lock(&self.audit.recent);
        recent.retain(|_, at_ms| now_ms < *at_ms + REPEAT_INTERVAL_MS);
        let is_due = !recent.contains_key(&key);
        if is_due && recent.len() < RECENT_KEYS_MAX {
            recent.insert(key, now_ms);
        }
        is_due
    }

    /// Records a change that is not a command, such as the loading of images.
    pub fn record_action(&self, object: &str, text: &str) {
        let detail = EventDetail::Noted { text: text.into() };
        self.record_access(Event::new(self.clock.now_ms(), EventKind::Access, object, detail));
    }

    /// Records that the user read a token or a key.
    pub fn record_secret_read(&self, secret_name: &str) {
        self.record_access(Event::new(
            self.clock.now_ms(),
            EventKind::Access,
            secret_name,
            EventDetail::Read,
        ));
    }
}

async fn flush_events(context: ManagerContext) {
    while let Some(events) = context.audit.take_batch() {
        let command = Command::RecordEvents { events, at_ms: context.clock.now_ms() };
        for _ in 0..WRITE_ATTEMPTS {
            let result = store::propose(&context.raft, command.clone()).await;
            tokio::time::sleep(FLUSH_INTERVAL).await;
            match result {
                Ok(_) => break,
                Err(failure) => {
                    tracing::warn!(reason = %failure, "failed to write audit events")
                }
            }
        }
    }
}

impl AuditQueue {
    /// Takes the queued events. Returns `None` if there are none, and the writer task must then exit.
    fn take_batch(&self) -> Option<Vec<Event>> {
        let mut queue = lock(&self.events);
        let events = queue.take().filter(|events| !events.is_empty())?;
        *queue = Some(Vec::new());
        Some(events)
    }
}
