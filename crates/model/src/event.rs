//! Events: what happened in the cluster, as kinds, names and numbers. `apply` writes them, so all managers have the same.
//!
//! They hold names rather than ids, because they outlive their objects. They are stored by the names of their fields.

mod history;
mod text;

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::id::TaskId;
use crate::node::Availability;
use crate::service::{JobOutcome, RolloutKind, RolloutState, Service};
use crate::task::Moved;

pub(crate) use history::StoredHistory;
pub use history::{BYTES_MAX, EVENTS_MAX, History, KEPT_MS, Topic};

/// The place of an event: the log index of its command, and its number within that.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Cursor(pub u64, pub u32);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    pub at_ms: u64,
    pub kind: Kind,
    /// Of the object: `web`, `web.2`, `worker-1`. Empty for the cluster as a whole.
    pub name: String,
    pub happened: Happened,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub service: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub stack: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub node: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub task: Option<TaskId>,
    /// Whose command led to it. Empty: the cluster's own.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub user: String,
    /// The event that caused this one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub follows: Option<Cursor>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub repeats: Option<Repeats>,
}

/// How often the same happened in a row, this event included.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Repeats {
    pub count: u32,
    pub first_at_ms: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    Service,
    Rollout,
    Task,
    Waiting,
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

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Happened {
    Created,
    Changed,
    Removed,
    /// To a revision of a service, or a version of a secret or config.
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
    /// What is too rare for a variant of its own.
    Noted {
        text: Arc<str>,
    },
    /// A task that was to go on, or that never started.
    Failed {
        exit_code: Option<i32>,
        why: Arc<str>,
    },
    OutOfMemory,
    Unhealthy {
        why: Arc<str>,
    },
    Healthy,
    /// After its grace period.
    Killed {
        why: Arc<str>,
    },
    Waits {
        tasks: u32,
        why: Arc<str>,
    },
    WaitEnded,
    Lost {
        tasks: u32,
    },
    /// `to` has the first few nodes.
    Moved {
        tasks: u32,
        why: Moved,
        to: Vec<String>,
        to_more: bool,
    },
    DataMoved {
        to: String,
    },
    Joined,
    Down {
        why: Arc<str>,
    },
    Back,
    Availability {
        to: Availability,
    },
    Leads {
        term: u64,
    },
    Recovered,
    Storm {
        down: u32,
        of: u32,
    },
    StormEnded,
    Issued,
    NotIssued {
        why: Arc<str>,
    },
    Rotated,
    /// A token or key was shown.
    Read,
    Exec,
    Copied,
}

impl Event {
    pub fn new(at_ms: u64, kind: Kind, name: impl Into<String>, happened: Happened) -> Self {
        Self {
            at_ms,
            kind,
            name: name.into(),
            happened,
            service: String::new(),
            stack: String::new(),
            node: String::new(),
            task: None,
            user: String::new(),
            follows: None,
            repeats: None,
        }
    }

    pub fn of_service(at_ms: u64, kind: Kind, service: &Service, happened: Happened) -> Self {
        Self {
            service: service.spec.name.clone(),
            stack: service.application().unwrap_or_default().to_owned(),
            ..Self::new(at_ms, kind, &service.spec.name, happened)
        }
    }

    pub fn count(&self) -> u32 {
        self.repeats.map_or(1, |repeats| repeats.count)
    }
}

impl Kind {
    pub const ALL: [Kind; 14] = [
        Kind::Service,
        Kind::Rollout,
        Kind::Task,
        Kind::Waiting,
        Kind::Moved,
        Kind::Node,
        Kind::Manager,
        Kind::Network,
        Kind::Volume,
        Kind::Secret,
        Kind::Config,
        Kind::Certificate,
        Kind::Access,
        Kind::Cluster,
    ];

    pub const fn as_str(self) -> &'static str {
        match self {
            Kind::Service => "service",
            Kind::Rollout => "rollout",
            Kind::Task => "task",
            Kind::Waiting => "waiting",
            Kind::Moved => "moved",
            Kind::Node => "node",
            Kind::Manager => "manager",
            Kind::Network => "network",
            Kind::Volume => "volume",
            Kind::Secret => "secret",
            Kind::Config => "config",
            Kind::Certificate => "certificate",
            Kind::Access => "access",
            Kind::Cluster => "cluster",
        }
    }
}

impl FromStr for Kind {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let unknown =
            || format!("is no kind of event; use {}", Self::ALL.map(Self::as_str).join(", "));
        Self::ALL.into_iter().find(|kind| kind.as_str() == text).ok_or_else(unknown)
    }
}

impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.0, self.1)
    }
}

impl FromStr for Cursor {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let read = || {
            let (index, number) = text.split_once('.')?;
            Some(Self(index.parse().ok()?, number.parse().ok()?))
        };
        read().ok_or("is no cursor; take one such as 812.0 from `clusterctl events --output json`")
    }
}
