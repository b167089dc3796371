//! The history of client requests and their responses, with timestamps from a single clock.
//!
//! Every write carries a unique *write id* in a label, so that a later read shows which write produced the object's
//! state. A failure that does not guarantee that nothing changed is [`OpOutcome::Unknown`]: the write may have been
//! applied, or may still be applied later.

use std::collections::BTreeMap;

/// Microseconds since the start of the run.
pub type Micros = u64;

/// Identifies the write that produced an object's state. It is 0 if no client of this run wrote the object.
pub type WriteId = u64;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum ObjectKind {
    Service,
    /// Managers also write nodes, so a node's version can change without a client request.
    Node,
}

/// One client request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OpRequest {
    Create {
        name: String,
        write_id: WriteId,
    },
    /// A conditional update, which succeeds only if the object still has the version that was read.
    Update {
        kind: ObjectKind,
        id: String,
        read_version: u64,
        write_id: WriteId,
    },
    Remove {
        id: String,
        read_version: u64,
    },
    /// A linearizable read by name.
    Read {
        kind: ObjectKind,
        name: String,
    },
}

impl OpRequest {
    /// Returns the name of the request's row in the verdict.
    pub fn label(&self) -> &'static str {
        match self {
            Self::Create { .. } => "create",
            Self::Update { kind: ObjectKind::Service, .. } => "update",
            Self::Update { kind: ObjectKind::Node, .. } => "drain",
            Self::Remove { .. } => "remove",
            Self::Read { .. } => "read",
        }
    }

    pub fn is_write(&self) -> bool {
        !matches!(self, Self::Read { .. })
    }
}

/// The state of an object as a read or a watch returned it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ObjectSnapshot {
    pub id: String,
    pub version: u64,
    pub write_id: WriteId,
    /// Log index of the cluster state that the object was read from.
    pub index: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OpOutcome {
    Created {
        id: String,
        version: u64,
    },
    Updated {
        version: u64,
    },
    Removed,
    Found(ObjectSnapshot),
    Missing,
    /// The request definitely changed nothing.
    Rejected(RejectionReason),
    Unknown,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RejectionReason {
    VersionConflict,
    NotFound,
    NameTaken,
    /// The request was not attempted: there was no leader or no reachable manager, or the manager was overloaded.
    Unavailable,
    Other(&'static str),
}

impl OpOutcome {
    pub fn is_acknowledged(&self) -> bool {
        !matches!(self, Self::Rejected(_) | Self::Unknown)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientOp {
    pub client: u32,
    pub invoked: Micros,
    /// Time at which the response arrived or the client timed out.
    pub returned: Micros,
    pub request: OpRequest,
    pub outcome: OpOutcome,
}

/// An object state that a watch delivered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchEvent {
    pub at: Micros,
    pub state: ObjectSnapshot,
}

#[derive(Clone, Debug, Default)]
pub struct RunHistory {
    pub ops: Vec<ClientOp>,
    pub watch_events: Vec<WatchEvent>,
}

/// Number of requests of one kind, by outcome.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OutcomeCounts {
    pub acknowledged: u64,
    pub rejected: u64,
    pub unknown: u64,
}

impl RunHistory {
    pub fn counts(&self) -> BTreeMap<&'static str, OutcomeCounts> {
        let mut counts: BTreeMap<&'static str, OutcomeCounts> = BTreeMap::new();
        for op in &self.ops {
            let row = counts.entry(op.request.label()).or_default();
            match op.outcome {
                OpOutcome::Rejected(_) => row.rejected += 1,
                OpOutcome::Unknown => row.unknown += 1,
                _ => row.acknowledged += 1,
            }
        }
        counts
    }

    /// Returns the time from `start` to the first acknowledgement of a write that was sent at or after `start`, or
    /// `None` if there was no such write.
    pub fn time_to_next_ack(&self, start: Micros) -> Option<Micros> {
        let acks = self.ops.iter().filter(|op| {
            op.request.is_write() && op.outcome.is_acknowledged() && op.invoked >= start
        });
        acks.map(|op| op.returned - start).min()
    }
}
