//! Alerts in the state: who is told, which troubles are open, and the messages that are still to be delivered.
//!
//! A message is recorded before it is sent, so every leader sends it under the same id. It names a task instead of
//! holding its log lines, which never go through the log. All of this is stored by the names of its fields.

pub mod mail;
pub mod target;
mod warning;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::id::TaskId;

pub use mail::{MailChange, MailSettings};
pub use target::{Destination, Format, Only, Pace, Target, TargetFailure, TargetSpec};
pub use warning::{Warning, WarningKind};

pub const TARGETS_MAX: usize = 100;
pub const TROUBLES_MAX: usize = 1_000;
/// Beyond so many, the oldest is given up.
pub const MESSAGES_MAX: usize = 500;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Alerts {
    pub targets: BTreeMap<String, Arc<Target>>,
    pub mail: MailSettings,
    /// By [`Kind::key`]. Empty while no target takes messages.
    pub troubles: BTreeMap<String, Arc<Trouble>>,
    /// The oldest first.
    pub outbox: Vec<Outgoing>,
    /// Log index of the last change that makes an earlier [`Record`] stale.
    pub version: u64,
}

impl Alerts {
    pub(crate) fn is_unused(&self) -> bool {
        *self == Self::default()
    }

    /// The targets that take messages.
    pub fn recipients(&self) -> impl Iterator<Item = (&String, &Arc<Target>)> {
        self.targets.iter().filter(|(_, target)| target.spec.takes_messages())
    }

    /// Returns the open trouble for this kind of warning about `name`.
    pub fn open_warning(&self, kind: WarningKind, name: &str) -> Option<&Trouble> {
        if self.troubles.is_empty() {
            return None;
        }
        self.troubles.get(&Kind::Warning.key(&kind.qualify(&kind.object(name)))).map(AsRef::as_ref)
    }

    /// What a target has not got yet, the oldest first.
    pub fn waiting_for<'a>(&'a self, target: &'a str) -> impl Iterator<Item = &'a Arc<Message>> {
        self.outbox.iter().filter(move |it| it.targets.contains(target)).map(|it| &it.message)
    }
}

/// Causes come before what may follow from them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    Storm,
    NodeDown,
    ManagerSilent,
    UpdateFailed,
    JobFailed,
    ServiceFails,
    ServiceWaits,
    ServiceDown,
    TargetFails,
    Warning,
}

impl Kind {
    pub const ALL: [Kind; 10] = [
        Kind::Storm,
        Kind::NodeDown,
        Kind::ManagerSilent,
        Kind::UpdateFailed,
        Kind::JobFailed,
        Kind::ServiceFails,
        Kind::ServiceWaits,
        Kind::ServiceDown,
        Kind::TargetFails,
        Kind::Warning,
    ];

    /// Promised to receivers and scripts.
    pub fn name(self) -> &'static str {
        match self {
            Kind::Storm => "storm",
            Kind::NodeDown => "node_down",
            Kind::ManagerSilent => "manager_silent",
            Kind::UpdateFailed => "update_failed",
            Kind::JobFailed => "job_failed",
            Kind::ServiceFails => "service_fails",
            Kind::ServiceWaits => "service_waits",
            Kind::ServiceDown => "service_down",
            Kind::TargetFails => "target_fails",
            Kind::Warning => "warning",
        }
    }

    /// What a trouble is known by.
    pub fn key(self, object: &str) -> String {
        format!("{}/{object}", self.name())
    }
}

/// Something that is wrong, as it was when this was last written.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trouble {
    pub id: u64,
    pub kind: Kind,
    /// For a warning, this includes its kind: see [`WarningKind::qualify`].
    pub object: String,
    pub began_ms: u64,
    pub text: String,
    /// The command that tells more.
    pub more: String,
    /// The key of the trouble that it follows from.
    pub cause: Option<String>,
    /// The revision that failed; 0: it is about none.
    pub revision: u32,
    pub failures: u32,
    /// The targets that got a message of its own, and so get its reminders and its end.
    pub told: BTreeSet<String>,
    /// When the first of them did, or when they were last reminded.
    pub told_ms: u64,
    pub reminders: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Phase {
    Began,
    Reminder,
    Ended,
    Summary,
    Test,
}

impl Phase {
    /// Promised to receivers.
    pub fn name(self) -> &'static str {
        match self {
            Phase::Began => "began",
            Phase::Reminder => "reminder",
            Phase::Ended => "ended",
            Phase::Summary => "summary",
            Phase::Test => "test",
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Message {
    pub id: u64,
    pub phase: Phase,
    /// Id and kind; none for summaries and tests.
    pub trouble: Option<(u64, Kind)>,
    /// The trouble's object, then the services that it concerns.
    pub objects: Vec<String>,
    pub at_ms: u64,
    pub title: String,
    pub details: Vec<String>,
    /// The command that tells more.
    pub more: String,
    /// Whose last lines go with it.
    pub task: Option<TaskId>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outgoing {
    pub message: Arc<Message>,
    /// Those that have not got it yet.
    pub targets: BTreeSet<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AlertChange {
    Create {
        name: String,
        spec: Box<TargetSpec>,
    },
    Remove {
        name: String,
    },
    SetMail(Box<MailChange>),
    Record(Box<Record>),
    /// No message: a test, or a call that says that the cluster is alive.
    Delivered {
        target: String,
        message: Option<u64>,
    },
    Failed {
        target: String,
        reason: String,
    },
}

/// What the leader decided in one look.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Record {
    /// The [`Alerts::version`] that it relied on.
    pub version: u64,
    pub ended: Vec<String>,
    /// New and changed ones.
    pub troubles: Vec<Trouble>,
    pub paces: BTreeMap<String, Pace>,
    pub messages: Vec<Outgoing>,
    /// Ids of messages that are tried no longer.
    pub given_up: Vec<u64>,
}
