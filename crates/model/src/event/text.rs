//! Formats events as a sentence for users and as an action keyword for programs. Neither is stored.

use std::fmt;

use super::{Event, EventDetail, EventKind, EventRepeats};
use crate::legacy::messages;
use crate::node::NodeAvailability;
use crate::service::{JobOutcome, RolloutKind, RolloutState};
use crate::task::RescheduleCause;

impl EventDetail {
    /// Returns the stable action keyword that programs rely on.
    pub fn action(&self) -> &'static str {
        match self {
            Self::Created => "created",
            Self::Changed => "changed",
            Self::Removed => "removed",
            Self::Updated { .. } => "updated",
            Self::Scaled { .. } => "scaled",
            Self::RolledBack { .. } => "rolled-back",
            Self::Rollout { state, .. } => match state {
                RolloutState::Running => "running",
                RolloutState::AwaitingPromotion => "awaiting-promotion",
                RolloutState::Paused | RolloutState::PausedByUser => "paused",
                RolloutState::Completed => "completed",
            },
            Self::JobEnded { outcome: JobOutcome::Succeeded } => "succeeded",
            Self::Failed { exit_code: Some(0), why } if why.is_empty() => "ended",
            Self::JobEnded { .. } | Self::Failed { .. } => "failed",
            Self::Noted { .. } => "noted",
            Self::OutOfMemory => "out-of-memory",
            Self::Unhealthy { .. } => "unhealthy",
            Self::Healthy => "healthy",
            Self::Killed { .. } => "killed",
            Self::Waits { .. } => "waits",
            Self::WaitEnded => "wait-ended",
            Self::Lost { .. } => "lost",
            Self::Moved { .. } | Self::DataMoved { .. } => "moved",
            Self::Joined => "joined",
            Self::Down { .. } => "down",
            Self::Back => "back",
            Self::Availability { to: NodeAvailability::Active } => "activated",
            Self::Availability { to: NodeAvailability::Pause } => "paused",
            Self::Availability { to: NodeAvailability::Drain } => "drained",
            Self::Leads { .. } => "leads",
            Self::Recovered => "recovered",
            Self::Storm { .. } => "storm",
            Self::StormEnded => "storm-ended",
            Self::Issued => "issued",
            Self::NotIssued { .. } => "not-issued",
            Self::Rotated => "rotated",
            Self::Read => "read",
            Self::Exec => "exec",
            Self::Copied => "copied",
            Self::Refused { .. } => "refused",
        }
    }
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.sentence())?;
        if !self.fields.is_empty() {
            write!(f, " ({})", self.fields.join(", "))?;
        }
        let Some(EventRepeats { count, first_at_ms }) = self.repeats else { return Ok(()) };
        let period = match self.at_ms.saturating_sub(first_at_ms).div_ceil(1000).max(1) {
            seconds @ ..120 => format!("{seconds} s"),
            seconds @ ..7200 => format!("{} min", seconds.div_ceil(60)),
            seconds => format!("{} h", seconds.div_ceil(3600)),
        };
        let is_task_or_job = !self.service.is_empty() && self.name != self.service;
        let service_suffix =
            if is_task_or_job { format!(" for {}", self.service) } else { String::new() };
        write!(f, " ({count} times in {period}{service_suffix})")
    }
}

impl Event {
    fn sentence(&self) -> String {
        let Self { name, node, .. } = self;
        let on_node =
            if node.is_empty() || node == name { String::new() } else { format!(" on {node}") };
        match &self.detail {
            EventDetail::Created => self.action_sentence("created", ""),
            EventDetail::Changed => self.action_sentence("changed", ""),
            EventDetail::Removed => self.action_sentence("removed", ""),
            EventDetail::Rotated => self.action_sentence("rotated", ""),
            EventDetail::Read => self.action_sentence("read", ""),
            EventDetail::Updated { to } if self.kind == EventKind::Service => {
                self.action_sentence("updated", &format!(" to revision {to}"))
            }
            EventDetail::Updated { to } => {
                self.action_sentence("updated", &format!(" to version {to}"))
            }
            EventDetail::Scaled { from, to } => {
                self.action_sentence("scaled", &format!(" from {from} to {to}"))
            }
            EventDetail::RolledBack { to } => {
                self.action_sentence("rolled back", &format!(" to revision {to}"))
            }
            EventDetail::Availability { .. } => self.action_sentence(self.detail.action(), ""),
            EventDetail::Rollout { kind, state, to, why } => {
                let why = messages::with_user(why, self.actor());
                format!("{name}: {}: {why}", describe_rollout(*kind, *state, *to))
            }
            EventDetail::JobEnded { outcome } => match outcome {
                JobOutcome::Succeeded => format!("job {name} succeeded"),
                JobOutcome::TimedOut => format!("job {name} ran longer than it may"),
                JobOutcome::Failed | JobOutcome::Unfinished => format!("job {name} failed"),
            },
            EventDetail::Noted { text } if self.user.is_empty() => format!("{name}: {text}"),
            EventDetail::Noted { text } => format!("{name}: {text} (by {})", self.user),
            EventDetail::Failed { exit_code: Some(0), why } if why.is_empty() => {
                format!("{name} ended{on_node} with exit code 0")
            }
            EventDetail::Failed { why, .. } => format!("{name} failed{on_node}: {why}"),
            EventDetail::OutOfMemory => format!("{name} ran out of memory{on_node} and was killed"),
            EventDetail::Unhealthy { why } if why.is_empty() => {
                format!("{name} is unhealthy{on_node}")
            }
            EventDetail::Unhealthy { why } => format!("{name} is unhealthy{on_node}: {why}"),
            EventDetail::Healthy => format!("{name} is healthy again"),
            EventDetail::Killed { why } => format!("{name}{on_node} {why}"),
            EventDetail::Waits { tasks: 1, why } => format!("{name} waits: {why}"),
            EventDetail::Waits { tasks, why } => {
                format!("{}: {tasks} tasks wait: {why}", self.service)
            }
            EventDetail::WaitEnded => format!("{name} waits no longer"),
            EventDetail::Lost { tasks } => {
                format!("{name}: {} lost with {node}", format_task_count(*tasks))
            }
            EventDetail::Moved { tasks, why, to, to_more } => {
                let from_node =
                    if node.is_empty() { String::new() } else { format!(" from {node}") };
                let to = format_node_list(to, *to_more);
                format!(
                    "{name}: {} moved{from_node} to {to} ({})",
                    format_task_count(*tasks),
                    move_reason(*why)
                )
            }
            EventDetail::DataMoved { to } => format!("volume {name} moved from {node} to {to}"),
            EventDetail::Joined => format!("{} joined", self.object_label()),
            EventDetail::Down { why } => format!("{name} is down: {why}"),
            EventDetail::Back => format!("{name} is back"),
            EventDetail::Leads { term } => format!("manager {name} leads (term {term})"),
            EventDetail::Recovered => format!("the cluster was recovered on manager {name}"),
            EventDetail::Storm { down, of } => {
                format!(
                    "storm: {down} of {of} nodes went silent at once, so their tasks are not replaced"
                )
            }
            EventDetail::StormEnded => "the storm is over".to_owned(),
            EventDetail::Issued => format!("{} was issued", self.object_label()),
            EventDetail::NotIssued { why } => {
                format!("{} cannot be issued: {why}", self.object_label())
            }
            EventDetail::Refused { why } => {
                format!("a request of {} was refused: {why}", self.actor())
            }
            EventDetail::Exec => format!("{} ran a program in {name}{on_node}", self.actor()),
            EventDetail::Copied => {
                format!("{} copied files from or to {name}{on_node}", self.actor())
            }
        }
    }

    fn action_sentence(&self, verb: &str, suffix: &str) -> String {
        match self.user.as_str() {
            "" => format!("{} was {verb}{suffix}", self.object_label()),
            user => format!("{user} {verb} {}{suffix}", self.object_label()),
        }
    }

    fn actor(&self) -> &str {
        if self.user.is_empty() { "a user" } else { &self.user }
    }

    fn object_label(&self) -> String {
        match self.kind {
            // The names of these objects are already descriptive.
            EventKind::Access | EventKind::Cluster => self.name.clone(),
            EventKind::Rollout => format!("service {}", self.name),
            EventKind::Certificate => format!("the certificate of {}", self.name),
            kind => format!("{} {}", kind.as_str(), self.name),
        }
    }
}

fn describe_rollout(kind: RolloutKind, state: RolloutState, to: u32) -> String {
    let kind = match kind {
        RolloutKind::Update => "update",
        RolloutKind::Rollback => "rollback",
    };
    let state = match state {
        RolloutState::Running => "runs",
        RolloutState::AwaitingPromotion => "waits for promotion",
        RolloutState::Paused | RolloutState::PausedByUser => "is paused",
        RolloutState::Completed => "is done",
    };
    format!("the {kind} to revision {to} {state}")
}

fn format_task_count(tasks: u32) -> String {
    if tasks == 1 { "1 task".to_owned() } else { format!("{tasks} tasks") }
}

fn format_node_list(nodes: &[String], has_more: bool) -> String {
    match nodes {
        _ if has_more => format!("{} and others", nodes.join(", ")),
        [first @ .., last] if !first.is_empty() => format!("{} and {last}", first.join(", ")),
        _ => nodes.concat(),
    }
}

fn move_reason(why: RescheduleCause) -> &'static str {
    match why {
        RescheduleCause::NodeDown => "node down",
        RescheduleCause::NodeDrained => "node drained",
        RescheduleCause::NodeRemoved => "node removed",
        RescheduleCause::ConstraintsNotMet => "constraints no longer met",
        RescheduleCause::Preempted => "preempted",
        RescheduleCause::Balance => "rebalancing",
        RescheduleCause::Volume => "for its volume",
    }
}
