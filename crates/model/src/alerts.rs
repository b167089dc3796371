//! Replicated alerting state: the alert targets, the open alerts, and the outbox of undelivered messages. Users and
//! stored field names call an alert a *trouble*.
//!
//! A message is written to the Raft log before it is sent, so a new leader resends it under the same id. A task's
//! output never enters the Raft log, so a message holds only the task's id, and the task's log lines are attached on
//! delivery.
//!
//! All types here are stored by field name.

pub mod mail;
pub mod target;
mod warning;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::id::TaskId;

pub use mail::{MailChange, MailSettings};
pub use target::{
    AlertDestination, AlertFilter, AlertTarget, AlertTargetSpec, DeliveryFailure, RateLimitState,
    WebhookFormat,
};
pub use warning::{ClusterWarning, WarningKind};

pub const MAX_ALERT_TARGETS: usize = 100;
pub const MAX_OPEN_ALERTS: usize = 1_000;
/// Maximum number of messages in the outbox. The oldest message is dropped on overflow.
pub const MAX_OUTBOX_MESSAGES: usize = 500;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AlertState {
    pub targets: BTreeMap<String, Arc<AlertTarget>>,
    pub mail: MailSettings,
    /// The open alerts, keyed by [`AlertKind::key`]. Empty while no target accepts messages.
    pub troubles: BTreeMap<String, Arc<Alert>>,
    /// The undelivered messages, oldest first.
    pub outbox: Vec<OutboxEntry>,
    /// Log index of the last change that invalidates an earlier [`AlertUpdate`].
    pub version: u64,
}

impl AlertState {
    pub(crate) fn is_unused(&self) -> bool {
        *self == Self::default()
    }

    /// Returns the targets that accept messages, which excludes heartbeat-only targets.
    pub fn message_targets(&self) -> impl Iterator<Item = (&String, &Arc<AlertTarget>)> {
        self.targets.iter().filter(|(_, target)| target.spec.accepts_messages())
    }

    /// Returns the open alert, if any, for the warning of this kind about `name`.
    pub fn open_warning(&self, kind: WarningKind, name: &str) -> Option<&Alert> {
        if self.troubles.is_empty() {
            return None;
        }
        self.troubles
            .get(&AlertKind::Warning.key(&kind.qualify_object(&kind.object(name))))
            .map(AsRef::as_ref)
    }

    /// Returns the messages that have not been delivered to `target` yet, oldest first.
    pub fn pending_messages<'a>(
        &'a self,
        target: &'a str,
    ) -> impl Iterator<Item = &'a Arc<AlertMessage>> {
        self.outbox
            .iter()
            .filter(move |entry| entry.targets.contains(target))
            .map(|entry| &entry.message)
    }
}

/// The condition that an alert reports. Root causes sort before their possible consequences.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AlertKind {
    /// Many nodes became unreachable at once.
    Storm,
    NodeDown,
    /// A manager is unreachable.
    ManagerSilent,
    UpdateFailed,
    JobFailed,
    ServiceFails,
    /// A service has tasks that stay pending.
    ServiceWaits,
    ServiceDown,
    TargetFails,
    Warning,
}

impl AlertKind {
    pub const ALL: [AlertKind; 10] = [
        AlertKind::Storm,
        AlertKind::NodeDown,
        AlertKind::ManagerSilent,
        AlertKind::UpdateFailed,
        AlertKind::JobFailed,
        AlertKind::ServiceFails,
        AlertKind::ServiceWaits,
        AlertKind::ServiceDown,
        AlertKind::TargetFails,
        AlertKind::Warning,
    ];

    /// Returns the stable name that webhook receivers and scripts rely on.
    pub fn name(self) -> &'static str {
        match self {
            AlertKind::Storm => "storm",
            AlertKind::NodeDown => "node_down",
            AlertKind::ManagerSilent => "manager_silent",
            AlertKind::UpdateFailed => "update_failed",
            AlertKind::JobFailed => "job_failed",
            AlertKind::ServiceFails => "service_fails",
            AlertKind::ServiceWaits => "service_waits",
            AlertKind::ServiceDown => "service_down",
            AlertKind::TargetFails => "target_fails",
            AlertKind::Warning => "warning",
        }
    }

    /// Returns the key that identifies the alert of this kind about `object`.
    pub fn key(self, object: &str) -> String {
        format!("{}/{object}", self.name())
    }
}

/// An open alert, as the leader last recorded it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Alert {
    pub id: u64,
    pub kind: AlertKind,
    /// The affected object. For a warning, this includes the warning's kind: see [`WarningKind::qualify_object`].
    pub object: String,
    pub began_ms: u64,
    pub text: String,
    /// The CLI command that shows more details.
    #[serde(rename = "more")]
    pub details_command: String,
    /// The key of the alert that caused this alert.
    pub cause: Option<String>,
    /// The revision that failed, or 0 if the alert concerns no revision.
    pub revision: u32,
    pub failures: u32,
    /// The targets that were notified of this alert individually. They also receive its reminders and its resolution.
    #[serde(rename = "told")]
    pub notified_targets: BTreeSet<String>,
    /// Time of the first notification, or of the last reminder.
    #[serde(rename = "told_ms")]
    pub notified_at_ms: u64,
    pub reminders: u32,
}

/// The stage of an alert that a message reports, or the purpose of a message that belongs to no alert.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AlertPhase {
    Began,
    Reminder,
    Ended,
    Summary,
    Test,
}

impl AlertPhase {
    /// Returns the stable name that webhook receivers rely on.
    pub fn name(self) -> &'static str {
        match self {
            AlertPhase::Began => "began",
            AlertPhase::Reminder => "reminder",
            AlertPhase::Ended => "ended",
            AlertPhase::Summary => "summary",
            AlertPhase::Test => "test",
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct AlertMessage {
    pub id: u64,
    pub phase: AlertPhase,
    /// The id and kind of the alert. `None` for summaries and test messages.
    pub trouble: Option<(u64, AlertKind)>,
    /// The alert's object, followed by the affected services.
    pub objects: Vec<String>,
    pub at_ms: u64,
    pub title: String,
    pub details: Vec<String>,
    /// The CLI command that shows more details.
    #[serde(rename = "more")]
    pub details_command: String,
    /// The task whose last log lines are attached on delivery.
    pub task: Option<TaskId>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutboxEntry {
    pub message: Arc<AlertMessage>,
    /// The targets that have not received the message yet.
    pub targets: BTreeSet<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AlertChange {
    Create {
        name: String,
        spec: Box<AlertTargetSpec>,
    },
    Remove {
        name: String,
    },
    SetMail(Box<MailChange>),
    /// Stores the result of the leader's alert evaluation.
    Record(Box<AlertUpdate>),
    /// Records a successful delivery. `message` is `None` for a test message or a heartbeat request.
    Delivered {
        target: String,
        message: Option<u64>,
    },
    Failed {
        target: String,
        reason: String,
    },
}

/// The result of one alert evaluation by the leader.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AlertUpdate {
    /// The [`AlertState::version`] that the evaluation was based on.
    pub version: u64,
    /// Keys of the resolved alerts.
    pub ended: Vec<String>,
    /// The new and changed alerts.
    pub troubles: Vec<Alert>,
    /// The new rate limit states, by target name.
    #[serde(rename = "paces")]
    pub rate_limits: BTreeMap<String, RateLimitState>,
    pub messages: Vec<OutboxEntry>,
    /// Ids of the messages whose delivery is no longer retried.
    #[serde(rename = "given_up")]
    pub abandoned_ids: Vec<u64>,
}
