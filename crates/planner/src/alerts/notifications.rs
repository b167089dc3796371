//! Decides which target receives which notification: applies filters, groups dependent alerts under their cause, and
//! sends reminders.
//!
//! A *finding* is a problem that the current evaluation has detected. In a stored alert, `notified_targets` is the set
//! of targets that have been notified, and `notified_at_ms` is the time of the first notification or the last reminder.
//! A target's `rate_limit` is the state of its rate limiter, and its `only` lists its service filters.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use cluster_input::duration;
use cluster_model::Service;
use cluster_model::alerts::{
    Alert, AlertKind, AlertMessage, AlertPhase, AlertTargetSpec, MAX_OUTBOX_MESSAGES, OutboxEntry,
    RateLimitState,
};
use cluster_model::spec::ServiceMode;

use super::finding::{AlertFinding, matches_filters};
use super::services::is_serving;
use super::{
    AlertEvaluation, FindingMap, HOUR_MS, MAX_CHANGES_PER_EVAL, OpenAlertMap, infrastructure,
    messages, rate_limit,
};

/// Maximum number of detail lines below a title.
const MAX_DETAIL_LINES: usize = 10;
/// Maximum number of object names in a message: the alert's own object and the affected services.
const MAX_OBJECTS: usize = 50;
const FIRST_REMINDER_MS: u64 = HOUR_MS;
const REMINDER_INTERVAL_MS: u64 = 24 * HOUR_MS;

/// Collects the notifications of one evaluation.
pub(super) struct Notifier<'a> {
    eval: AlertEvaluation<'a>,
    findings: &'a FindingMap,
    failure_counts: &'a BTreeMap<String, u32>,
    /// The messages for each target. Their ids are not assigned yet.
    messages: BTreeMap<String, Vec<AlertMessage>>,
}

/// Services, each with a line that describes how it is affected.
type AffectedServices<'a> = [(&'a Service, String)];

impl<'a> Notifier<'a> {
    pub fn new(
        eval: AlertEvaluation<'a>,
        findings: &'a FindingMap,
        failure_counts: &'a BTreeMap<String, u32>,
    ) -> Self {
        Self { eval, findings, failure_counts, messages: BTreeMap::new() }
    }

    /// Queues the resolution of an alert. `absent_ms` is the time since its condition cleared, which does not count
    /// towards its duration.
    pub fn notify_resolved(&mut self, alert: &Alert, text: &str, absent_ms: u64) {
        let title =
            format!("{text}, after {}", self.describe_duration_and_failures(alert, absent_ms));
        let details = vec![format!("It was: {}", alert.text)];
        let message = AlertMessage { details, ..self.new_message(alert, AlertPhase::Ended, title) };
        for target in &alert.notified_targets {
            self.messages.entry(target.clone()).or_default().push(message.clone());
        }
    }

    /// Notifies targets of the alerts that are new to them, and sends the reminders that are due.
    pub fn notify_all(&mut self, open_alerts: &mut OpenAlertMap) {
        let mut keys: Vec<(AlertKind, String)> =
            open_alerts.iter().map(|(key, alert)| (alert.kind, key.clone())).collect();
        keys.sort_unstable();
        let mut notified = 0;
        for (_, key) in keys {
            let Some(finding) = self.findings.get(&key).filter(|_| notified < MAX_CHANGES_PER_EVAL)
            else {
                continue;
            };
            let Some(updated) = self.notify_alert(&open_alerts[&key], finding, open_alerts) else {
                continue;
            };
            open_alerts.insert(key, updated);
            notified += 1;
        }
    }

    /// Queues the messages about one alert. Returns the updated alert, or `None` if no target was notified.
    fn notify_alert(
        &mut self,
        alert: &Alert,
        finding: &AlertFinding,
        open_alerts: &OpenAlertMap,
    ) -> Option<Alert> {
        let (state, now) = (self.eval.state, self.eval.now);
        let period_ms = if alert.reminders == 0 { FIRST_REMINDER_MS } else { REMINDER_INTERVAL_MS };
        let is_reminder_due = !alert.notified_targets.is_empty()
            && now.pending_deadline(alert.notified_at_ms, period_ms).is_none();
        let mut updated = Alert { text: finding.text.clone(), ..alert.clone() };
        let mut affected = None;
        for (name, target) in state.monitoring().alerts.message_targets() {
            let was_notified = alert.notified_targets.contains(name);
            // A dependent alert is suppressed for a target that was notified of its cause. If the cause has resolved,
            // the alert stays suppressed during its grace period (`DEPENDENT_GRACE_MS`).
            let cause_was_notified = |cause: &String| {
                open_alerts.get(cause).is_none_or(|parent| parent.notified_targets.contains(name))
            };
            let is_suppressed =
                finding.is_muted || alert.cause.as_ref().is_some_and(cause_was_notified);
            if was_notified && !is_reminder_due || !was_notified && is_suppressed {
                continue;
            }
            let affected =
                affected.get_or_insert_with(|| infrastructure::affected_services(state, finding));
            let message = if was_notified {
                let title = format!(
                    "still, after {}: {}",
                    self.describe_duration_and_failures(alert, 0),
                    finding.text
                );
                self.new_message(alert, AlertPhase::Reminder, title)
            } else if self.should_notify(name, &target.spec, finding, affected, open_alerts) {
                updated.notified_targets.insert(name.clone());
                self.new_message(alert, AlertPhase::Began, finding.text.clone())
            } else {
                continue;
            };
            let message = self.with_details(message, &target.spec, finding, affected, open_alerts);
            self.messages.entry(name.clone()).or_default().push(message);
        }
        if !is_reminder_due && updated.notified_targets == alert.notified_targets {
            return None;
        }
        if is_reminder_due || alert.notified_targets.is_empty() {
            (updated.notified_at_ms, updated.reminders) =
                (now.ms, alert.reminders + u32::from(is_reminder_due));
        }
        updated.failures = self.failure_count(alert);
        Some(updated)
    }

    fn should_notify(
        &self,
        target_name: &str,
        spec: &AlertTargetSpec,
        finding: &AlertFinding,
        affected: &AffectedServices<'_>,
        open_alerts: &OpenAlertMap,
    ) -> bool {
        let state = self.eval.state;
        let finding_caused_outage = |service: &Service| {
            let down = open_alerts.get(&AlertKind::ServiceDown.key(&service.spec.name));
            // A global service without nodes has no alert for being down, because it is not supposed to run anywhere.
            let runs_nowhere = || {
                service.spec.mode == ServiceMode::Global
                    && !state.tasks_of_service(service.id).any(|task| is_serving(state, task))
            };
            down.is_some_and(|alert| alert.cause == Some(finding.kind.key(&finding.object)))
                || runs_nowhere()
        };
        let is_relevant = |service: &Service| {
            matches_filters(&spec.only, service)
                && (!spec.only_when_down || finding_caused_outage(service))
        };
        match finding.kind {
            AlertKind::TargetFails => finding.object != target_name,
            // If one of these conditions leaves the service without a ready task, a `ServiceDown` alert opens too, and
            // the target receives that one.
            AlertKind::ServiceFails | AlertKind::ServiceWaits | AlertKind::UpdateFailed
                if spec.only_when_down =>
            {
                false
            }
            _ => {
                self.matches_target(spec, finding)
                    || affected.iter().any(|(impacted, _)| is_relevant(impacted))
            }
        }
    }

    fn matches_target(&self, spec: &AlertTargetSpec, finding: &AlertFinding) -> bool {
        let state = self.eval.state;
        let mut services =
            finding.services.iter().filter_map(|name| state.service(state.service_named(name)?));
        spec.only.is_empty() || services.any(|service| matches_filters(&spec.only, service))
    }

    /// Adds the dependent alerts and the affected services that match the target's filters.
    fn with_details(
        &self,
        mut message: AlertMessage,
        spec: &AlertTargetSpec,
        finding: &AlertFinding,
        affected: &AffectedServices<'_>,
        open_alerts: &OpenAlertMap,
    ) -> AlertMessage {
        let key = finding.kind.key(&finding.object);
        let dependents = open_alerts.iter().filter(|(_, other)| other.cause.as_ref() == Some(&key));
        let dependents = dependents.filter_map(|(key, _)| self.findings.get(key));
        let dependents: Vec<&AlertFinding> =
            dependents.filter(|dependent| self.matches_target(spec, dependent)).collect();
        let affected = affected.iter().filter(|(service, _)| matches_filters(&spec.only, service));
        let mut details: Vec<String> =
            dependents.iter().map(|dependent| dependent.text.clone()).collect();
        for (service, impact) in affected {
            let name = &service.spec.name;
            if message.phase == AlertPhase::Began
                && dependents.iter().all(|dependent| dependent.object != *name)
            {
                details.push(impact.clone());
            }
            if message.objects.len() < MAX_OBJECTS && !message.objects.contains(name) {
                message.objects.push(name.clone());
            }
        }
        if details.len() > MAX_DETAIL_LINES + 1 {
            let omitted = details.split_off(MAX_DETAIL_LINES).len();
            details.push(format!("and {omitted} more"));
        }
        AlertMessage {
            details,
            task: finding.task,
            details_command: finding.details_command.clone(),
            ..message
        }
    }

    fn new_message(&self, alert: &Alert, phase: AlertPhase, title: String) -> AlertMessage {
        AlertMessage {
            id: 0,
            phase,
            trouble: Some((alert.id, alert.kind)),
            objects: vec![alert.object.clone()],
            at_ms: self.eval.now.ms,
            title,
            details: Vec::new(),
            details_command: String::new(),
            task: None,
        }
    }

    fn failure_count(&self, alert: &Alert) -> u32 {
        self.failure_counts.get(&alert.kind.key(&alert.object)).copied().unwrap_or(alert.failures)
    }

    /// Formats the duration and the failure count of an alert, such as `12 min and 34 failures`.
    fn describe_duration_and_failures(&self, alert: &Alert, excluded_ms: u64) -> String {
        let now = self.eval.now;
        let duration = duration::format_rounded(
            now.ms.saturating_sub(now.corrected_ms(alert.began_ms)).saturating_sub(excluded_ms),
        );
        match self.failure_count(alert) {
            0 => duration,
            failures => {
                format!("{duration} and {}", messages::pluralize(failures as usize, "failure"))
            }
        }
    }

    /// Returns the messages to send now and the rate limiter states that changed. Targets that receive identical
    /// messages share one outbox entry.
    pub fn finish(
        mut self,
        new_id: &mut impl FnMut() -> u64,
    ) -> (Vec<OutboxEntry>, BTreeMap<String, RateLimitState>) {
        let (mut outbox, mut limiters) =
            (Vec::<(AlertMessage, BTreeSet<String>)>::new(), BTreeMap::new());
        for (name, target) in self.eval.state.monitoring().alerts.message_targets() {
            let mut limiter = target.rate_limit.clone();
            let messages = self.messages.remove(name).unwrap_or_default();
            // A message may share only an outbox entry that comes after the entry of this target's previous message, so
            // that each target receives its messages in order.
            let mut position = 0;
            for message in rate_limit::admit(&mut limiter, messages, self.eval.now) {
                let duplicate_offset =
                    outbox[position..].iter().position(|(other, _)| *other == message);
                position = duplicate_offset.map_or(outbox.len(), |offset| position + offset);
                if duplicate_offset.is_none() {
                    outbox.push((message, BTreeSet::new()));
                }
                outbox[position].1.insert(name.clone());
            }
            if limiter != target.rate_limit {
                limiters.insert(name.clone(), limiter);
            }
        }
        // The outbox would drop the excess anyway, and the evaluation's result must fit into one Raft log entry.
        outbox.drain(..outbox.len().saturating_sub(MAX_OUTBOX_MESSAGES));
        let to_entry = |(message, targets)| OutboxEntry {
            message: Arc::new(AlertMessage { id: new_id(), ..message }),
            targets,
        };
        (outbox.into_iter().map(to_entry).collect(), limiters)
    }
}
