//! Audit events for user actions that do not change the state: running commands in tasks, copying files and reading
//! keys.
//!
//! Events are written at most once a second. A user action never waits for its event, so that an exec also works while
//! the cluster has no leader. An action whose event cannot be written appears only in this manager's log.

use std::sync::Mutex;
use std::time::Duration;

use cluster_daemon::{OnError, lock};
use cluster_model::Command;
use cluster_model::event::{Event, EventDetail, EventKind};

use crate::context::ManagerContext;
use crate::store;

const FLUSH_INTERVAL: Duration = Duration::from_secs(1);
const QUEUED_EVENTS_MAX: usize = 1000;
/// Number of attempts to write a batch, enough to outlast a leader election.
const WRITE_ATTEMPTS: u32 = 3;

/// Audit events that wait to be written. The queue is `None` while no writer task is running.
#[derive(Default)]
pub struct AuditQueue(Mutex<Option<Vec<Event>>>);

impl ManagerContext {
    pub fn record_access(&self, event: Event) {
        if self.raft.view().state.events().is_none() {
            return;
        }
        let mut queue = lock(&self.audit.0);
        if queue.is_none() {
            self.dispatch.request_scope.spawn("accesses", OnError::Log, flush_events(self.clone()));
        }
        let queue = queue.get_or_insert_default();
        if queue.len() < QUEUED_EVENTS_MAX {
            queue.push(Event { user: self.user.to_string(), ..event });
        }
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
        let mut queue = lock(&self.0);
        let events = queue.take().filter(|events| !events.is_empty())?;
        *queue = Some(Vec::new());
        Some(events)
    }
}
