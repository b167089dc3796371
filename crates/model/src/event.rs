//! Cluster events as structured records. `apply` writes them, so all managers have the same events.
//!
//! Events contain names instead of ids, because they outlive their objects. They are stored by field name.

mod audit;
mod history;
mod text;

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::id::TaskId;
use crate::node::NodeAvailability;
use crate::service::{JobOutcome, RolloutKind, RolloutState, Service};
use crate::task::RescheduleCause;

pub use audit::{AUDIT_RETENTION_MS, AuditTrail};
pub(crate) use history::StoredHistory;
pub use history::{EVENT_RETENTION_MS, EventHistory, EventTopic, MAX_EVENTS, MAX_HISTORY_BYTES};

/// The position of an event: the log index of its command, and its sequence number within that command.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct EventCursor(pub u64, pub u32);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    pub at_ms: u64,
    pub kind: EventKind,
    /// The name of the object, such as `web`, `web.2` or `worker-1`. Empty for the cluster as a whole.
    pub name: String,
    /// The type of the event and its parameters.
    #[serde(rename = "happened")]
    pub detail: EventDetail,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub service: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub stack: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub node: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub task: Option<TaskId>,
    /// The user whose command caused the event. Empty if the cluster acted on its own.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub user: String,
    /// The cursor of the earlier event that caused this event.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "follows")]
    pub caused_by: Option<EventCursor>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub repeats: Option<EventRepeats>,
    /// The names of the fields that a user changed. Only the audit trail has them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub fields: Vec<String>,
}

/// The number of consecutive occurrences of an event, including this occurrence, and the time of the first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventRepeats {
    pub count: u32,
    pub first_at_ms: u64,
}

/// The category of an event, by which users filter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EventKind {
    Service,
    Rollout,
    Task,
    /// Tasks are pending.
    Waiting,
    /// Tasks were rescheduled to other nodes.
    Moved,
    Node,
    Manager,
    Network,
    Volume,
    Secret,
    Config,
    Certificate,
    Access,
    Cluster,
}

/// The type of an event and its parameters. A `why` field holds the reason as text for users.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EventDetail {
    Created,
    Changed,
    Removed,
    /// A service got a new revision, or a secret or config got a new version.
    Updated {
        to: u32,
    },
    Scaled {
        from: u32,
        to: u32,
    },
    RolledBack {
        to: u32,
    },
    Rollout {
        kind: RolloutKind,
        state: RolloutState,
        to: u32,
        why: Arc<str>,
    },
    JobEnded {
        outcome: JobOutcome,
    },
    /// A free-form note, for events that are too rare to have their own variant.
    Noted {
        text: Arc<str>,
    },
    /// A task exited unexpectedly, or failed to start.
    Failed {
        exit_code: Option<i32>,
        why: Arc<str>,
    },
    OutOfMemory,
    Unhealthy {
        why: Arc<str>,
    },
    Healthy,
    /// A task was killed after its stop grace period.
    Killed {
        why: Arc<str>,
    },
    /// Tasks are pending.
    Waits {
        tasks: u32,
        why: Arc<str>,
    },
    WaitEnded,
    /// Tasks were lost with their node.
    Lost {
        tasks: u32,
    },
    /// Tasks were rescheduled. `to` lists the first few destination nodes, and `to_more` is set if there are more.
    Moved {
        tasks: u32,
        why: RescheduleCause,
        to: Vec<String>,
        to_more: bool,
    },
    /// A volume's data was moved to the node `to`.
    DataMoved {
        to: String,
    },
    Joined,
    Down {
        why: Arc<str>,
    },
    /// A node that was down is ready again.
    Back,
    Availability {
        to: NodeAvailability,
    },
    /// A manager became the leader.
    Leads {
        term: u64,
    },
    Recovered,
    /// Many nodes became unreachable at once. `down` is their number, and `of` is the total with which it is compared.
    Storm {
        down: u32,
        of: u32,
    },
    StormEnded,
    /// A certificate was issued.
    Issued,
    NotIssued {
        why: Arc<str>,
    },
    Rotated,
    /// A user viewed a token or key.
    Read,
    Exec,
    /// A user copied files from or to a task.
    Copied,
    /// A user's request was refused for lack of rights. Only the audit trail has such events.
    Refused {
        why: Arc<str>,
    },
}

impl Event {
    pub fn new(at_ms: u64, kind: EventKind, name: impl Into<String>, detail: EventDetail) -> Self {
        Self {
            at_ms,
            kind,
            name: name.into(),
            detail,
            service: String::new(),
            stack: String::new(),
            node: String::new(),
            task: None,
            user: String::new(),
            caused_by: None,
            repeats: None,
            fields: Vec::new(),
        }
    }

    pub fn for_service(
        at_ms: u64,
        kind: EventKind,
        service: &Service,
        detail: EventDetail,
    ) -> Self {
        Self {
            service: service.spec.name.clone(),
            stack: service.stack_name().unwrap_or_default().to_owned(),
            ..Self::new(at_ms, kind, &service.spec.name, detail)
        }
    }

    pub fn occurrences(&self) -> u32 {
        self.repeats.map_or(1, |repeats| repeats.count)
    }
}

impl EventKind {
    pub const ALL: [EventKind; 14] = [
        EventKind::Service,
        EventKind::Rollout,
        EventKind::Task,
        EventKind::Waiting,
        EventKind::Moved,
        EventKind::Node,
        EventKind::Manager,
        EventKind::Network,
        EventKind::Volume,
        EventKind::Secret,
        EventKind::Config,
        EventKind::Certificate,
        EventKind::Access,
        EventKind::Cluster,
    ];

    pub const fn as_str(self) -> &'static str {
        match self {
            EventKind::Service => "service",
            EventKind::Rollout => "rollout",
            EventKind::Task => "task",
            EventKind::Waiting => "waiting",
            EventKind::Moved => "moved",
            EventKind::Node => "node",
            EventKind::Manager => "manager",
            EventKind::Network => "network",
            EventKind::Volume => "volume",
            EventKind::Secret => "secret",
            EventKind::Config => "config",
            EventKind::Certificate => "certificate",
            EventKind::Access => "access",
            EventKind::Cluster => "cluster",
        }
    }
}

impl FromStr for EventKind {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let unknown =
            || format!("is no kind of event; use {}", Self::ALL.map(Self::as_str).join(", "));
        Self::ALL.into_iter().find(|kind| kind.as_str() == text).ok_or_else(unknown)
    }
}

impl fmt::Display for EventCursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.0, self.1)
    }
}

impl FromStr for EventCursor {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parse = || {
            let (index, number) = text.split_once('.')?;
            Some(Self(index.parse().ok()?, number.parse().ok()?))
        };
        parse().ok_or("is no cursor; take one such as 812.0 from `clusterctl events --output json`")
    }
}
