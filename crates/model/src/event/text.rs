//! Events in words: a sentence for people, and one word for programs. Neither is stored.

use std::fmt;

use super::{Event, Happened, Kind, Repeats};
use crate::legacy::messages;
use crate::node::Availability;
use crate::service::{JobOutcome, RolloutKind, RolloutState};
use crate::task::Moved;

impl Happened {
    /// Programs rely on these.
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
            Self::Availability { to: Availability::Active } => "activated",
            Self::Availability { to: Availability::Pause } => "paused",
            Self::Availability { to: Availability::Drain } => "drained",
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
        }
    }
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.sentence())?;
        let Some(Repeats { count, first_at_ms }) = self.repeats else { return Ok(()) };
        let within = match self.at_ms.saturating_sub(first_at_ms).div_ceil(1000).max(1) {
            seconds @ ..120 => format!("{seconds} s"),
            seconds @ ..7200 => format!("{} min", seconds.div_ceil(60)),
            seconds => format!("{} h", seconds.div_ceil(3600)),
        };
        let is_of_many = !self.service.is_empty() && self.name != self.service;
        let whose = if is_of_many { format!(" for {}", self.service) } else { String::new() };
        write!(f, " ({count} times in {within}{whose})")
    }
}

impl Event {
    fn sentence(&self) -> String {
        let Self { name, node, .. } = self;
        let on =
            if node.is_empty() || node == name { String::new() } else { format!(" on {node}") };
        match &self.happened {
            Happened::Created => self.done("created", ""),
            Happened::Changed => self.done("changed", ""),
            Happened::Removed => self.done("removed", ""),
            Happened::Rotated => self.done("rotated", ""),
            Happened::Read => self.done("read", ""),
            Happened::Updated { to } if self.kind == Kind::Service => {
                self.done("updated", &format!(" to revision {to}"))
            }
            Happened::Updated { to } => self.done("updated", &format!(" to version {to}")),
            Happened::Scaled { from, to } => self.done("scaled", &format!(" from {from} to {to}")),
            Happened::RolledBack { to } => self.done("rolled back", &format!(" to revision {to}")),
            Happened::Availability { .. } => self.done(self.happened.action(), ""),
            Happened::Rollout { kind, state, to, why } => {
                let why = messages::with_user(why, self.who());
                format!("{name}: {}: {why}", rollout(*kind, *state, *to))
            }
            Happened::JobEnded { outcome } => match outcome {
                JobOutcome::Succeeded => format!("job {name} succeeded"),
                JobOutcome::TimedOut => format!("job {name} ran longer than it may"),
                JobOutcome::Failed | JobOutcome::Unfinished => format!("job {name} failed"),
            },
            Happened::Noted { text } if self.user.is_empty() => format!("{name}: {text}"),
            Happened::Noted { text } => format!("{name}: {text} (by {})", self.user),
            Happened::Failed { exit_code: Some(0), why } if why.is_empty() => {
                format!("{name} ended{on} with exit code 0")
            }
            Happened::Failed { why, .. } => format!("{name} failed{on}: {why}"),
            Happened::OutOfMemory => format!("{name} ran out of memory{on} and was killed"),
            Happened::Unhealthy { why } if why.is_empty() => format!("{name} is unhealthy{on}"),
            Happened::Unhealthy { why } => format!("{name} is unhealthy{on}: {why}"),
            Happened::Healthy => format!("{name} is healthy again"),
            Happened::Killed { why } => format!("{name}{on} {why}"),
            Happened::Waits { tasks: 1, why } => format!("{name} waits: {why}"),
            Happened::Waits { tasks, why } => {
                format!("{}: {tasks} tasks wait: {why}", self.service)
            }
            Happened::WaitEnded => format!("{name} waits no longer"),
            Happened::Lost { tasks } => format!("{name}: {} lost with {node}", counted(*tasks)),
            Happened::Moved { tasks, why, to, to_more } => {
                let from = if node.is_empty() { String::new() } else { format!(" from {node}") };
                let to = listed(to, *to_more);
                format!("{name}: {} moved{from} to {to} ({})", counted(*tasks), cause(*why))
            }
            Happened::DataMoved { to } => format!("volume {name} moved from {node} to {to}"),
            Happened::Joined => format!("{} joined", self.object()),
            Happened::Down { why } => format!("{name} is down: {why}"),
            Happened::Back => format!("{name} is back"),
            Happened::Leads { term } => format!("manager {name} leads (term {term})"),
            Happened::Recovered => format!("the cluster was recovered on manager {name}"),
            Happened::Storm { down, of } => {
                format!(
                    "storm: {down} of {of} nodes went silent at once, so their tasks are not replaced"
                )
            }
            Happened::StormEnded => "the storm is over".to_owned(),
            Happened::Issued => format!("{} was issued", self.object()),
            Happened::NotIssued { why } => format!("{} cannot be issued: {why}", self.object()),
            Happened::Exec => format!("{} ran a program in {name}{on}", self.who()),
            Happened::Copied => format!("{} copied files from or to {name}{on}", self.who()),
        }
    }

    fn done(&self, verb: &str, rest: &str) -> String {
        match self.user.as_str() {
            "" => format!("{} was {verb}{rest}", self.object()),
            user => format!("{user} {verb} {}{rest}", self.object()),
        }
    }

    fn who(&self) -> &str {
        if self.user.is_empty() { "a user" } else { &self.user }
    }

    fn object(&self) -> String {
        match self.kind {
            // Their names say what they are.
            Kind::Access | Kind::Cluster => self.name.clone(),
            Kind::Rollout => format!("service {}", self.name),
            Kind::Certificate => format!("the certificate of {}", self.name),
            kind => format!("{} {}", kind.as_str(), self.name),
        }
    }
}

fn rollout(kind: RolloutKind, state: RolloutState, to: u32) -> String {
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

fn counted(tasks: u32) -> String {
    if tasks == 1 { "1 task".to_owned() } else { format!("{tasks} tasks") }
}

fn listed(nodes: &[String], more: bool) -> String {
    match nodes {
        _ if more => format!("{} and others", nodes.join(", ")),
        [first @ .., last] if !first.is_empty() => format!("{} and {last}", first.join(", ")),
        _ => nodes.concat(),
    }
}

fn cause(why: Moved) -> &'static str {
    match why {
        Moved::NodeDown => "node down",
        Moved::NodeDrained => "node drained",
        Moved::NodeRemoved => "node removed",
        Moved::ConstraintsNotMet => "constraints no longer met",
        Moved::Preempted => "preempted",
        Moved::Volume => "for its volume",
    }
}
