//! What users asked and what they were told.

use std::sync::{Arc, Mutex};

use cluster_daemon::lock;

use crate::os;

/// What became of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome<T> {
    Done(T),
    /// It did not happen and will not.
    Refused,
    /// It may have happened, or may yet.
    Unknown,
}

/// One request of a user.
#[derive(Clone, Debug)]
pub struct Call {
    pub begun: u64,
    pub over: u64,
    pub what: What,
}

#[derive(Clone, Debug)]
pub enum What {
    /// Answers id and version.
    Create {
        name: String,
        replicas: u32,
        outcome: Outcome<(String, u64)>,
    },
    /// Answers the new version.
    Update {
        id: String,
        base: u64,
        outcome: Outcome<u64>,
    },
    /// Told when the request is sent: from then on the service may be gone.
    RemovalAsked {
        id: String,
    },
    Remove {
        id: String,
        outcome: Outcome<()>,
    },
    /// A linearizable read: the version, or that there is no such service.
    Read {
        id: String,
        outcome: Outcome<Option<u64>>,
    },
    /// What one watch saw of a service, in order: index and version.
    Watch {
        id: String,
        seen: Vec<(u64, u64)>,
    },
}

/// Everything users did; clones share it.
#[derive(Clone, Default)]
pub struct History(Arc<Mutex<Vec<Call>>>);

impl History {
    pub(super) fn add(&self, begun: u64, what: What) {
        let call = Call { begun, over: os::elapsed(), what };
        lock(&self.0).push(call);
    }

    /// Runs something on what happened since the `from`th call.
    pub fn since<T>(&self, from: usize, look: impl FnOnce(&[Call]) -> T) -> T {
        let calls = lock(&self.0);
        look(calls.get(from..).unwrap_or_default())
    }
}
