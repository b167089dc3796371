//! Records the requests of simulated users and their responses, for the invariant checks.

use std::sync::{Arc, Mutex};

use cluster_daemon::lock;

use crate::os;

/// The result of a request, as far as the client knows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RequestOutcome<T> {
    Done(T),
    /// The request was not applied and never will be.
    Refused,
    /// The request may have been applied, or may be applied later.
    Unknown,
}

/// One request of a user. Times are nanoseconds since the start of the simulation.
#[derive(Clone, Debug)]
pub struct HistoryEntry {
    pub started_at: u64,
    pub finished_at: u64,
    pub operation: Operation,
}

#[derive(Clone, Debug)]
pub enum Operation {
    /// On success, the outcome holds the ID and the version of the new service.
    Create {
        name: String,
        replicas: u32,
        outcome: RequestOutcome<(String, u64)>,
    },
    /// On success, the outcome holds the new version.
    Update {
        id: String,
        base_version: u64,
        outcome: RequestOutcome<u64>,
    },
    /// Recorded before the removal request is sent, because the service may be gone at any time after that.
    RemovalRequested {
        id: String,
    },
    Remove {
        id: String,
        outcome: RequestOutcome<()>,
    },
    /// A linearizable read. The outcome holds the version, or `None` if the service does not exist.
    Read {
        id: String,
        outcome: RequestOutcome<Option<u64>>,
    },
    /// The log index and the service version of each event that one watch received, in order.
    Watch {
        id: String,
        events: Vec<(u64, u64)>,
    },
}

/// The requests of all users. Clones share the same history.
#[derive(Clone, Default)]
pub struct RequestHistory(Arc<Mutex<Vec<HistoryEntry>>>);

impl RequestHistory {
    pub(super) fn record(&self, started_at: u64, operation: Operation) {
        let entry = HistoryEntry { started_at, finished_at: os::elapsed(), operation };
        lock(&self.0).push(entry);
    }

    /// Calls `visit` with the entries from index `from` on.
    pub fn with_entries_since<T>(
        &self,
        from: usize,
        visit: impl FnOnce(&[HistoryEntry]) -> T,
    ) -> T {
        let entries = lock(&self.0);
        visit(entries.get(from..).unwrap_or_default())
    }
}
