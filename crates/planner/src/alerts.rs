//! Alert evaluation: computes from (state, warnings, now) an [`AlertUpdate`] with the alerts that open or resolve and
//! the notifications to send. Users know an open alert as a *trouble*. A *storm* is an outage of many nodes at once.
//!
//! *Flow:* `services`, `jobs`, `infrastructure` and `warnings` report the conditions that hold now, as findings. A
//! finding that has lasted long enough opens an alert, and an alert whose finding has been absent long enough resolves.
//! `notifications` turns these changes into messages, and `rate_limit` holds messages back that would flood a target.
//!
//! *Guarantees:* an alert is written to the Raft log when it opens, is notified, changes its cause or resolves, but not
//! when its condition repeats. The [`AlertEvaluator`] measures durations by the manager's uptime, so a clock adjustment
//! opens and resolves nothing.

mod degraded;
mod finding;
mod infrastructure;
mod jobs;
mod launches;
mod messages;
mod notifications;
mod rate_limit;
mod resolution;
mod services;
mod warnings;

use std::collections::BTreeMap;

use cluster_model::alerts::{Alert, AlertKind, AlertUpdate, ClusterWarning, MAX_OPEN_ALERTS};
use cluster_model::{ServiceId, State};

use self::finding::AlertFinding;
use self::notifications::Notifier;
use crate::PlanTime;

const SECOND_MS: u64 = 1_000;
const MINUTE_MS: u64 = 60 * SECOND_MS;
const HOUR_MS: u64 = 60 * MINUTE_MS;
/// A failing service has recovered when all its slots have been ready for this long.
const RECOVERY_MS: u64 = 5 * MINUTE_MS;
/// An alert of a service counts as the cause of another alert of that service only if it opened within this window. An
/// outage long after the first crash needs its own notification.
const CAUSE_WINDOW_MS: u64 = 5 * MINUTE_MS;
/// Time within which a dependent alert (one that another alert caused) may resolve after its cause has resolved. After
/// that, the dependent alert gets its own notification.
const DEPENDENT_GRACE_MS: u64 = MINUTE_MS;
/// Duration for which the delivery of a message is retried.
const DELIVERY_TIMEOUT_MS: u64 = HOUR_MS;
/// Maximum number of alerts that one evaluation opens, resolves or notifies (each), so that the [`AlertUpdate`] fits
/// into a Raft log entry.
const MAX_CHANGES_PER_EVAL: usize = 100;
/// Warnings and dependent alerts open only while fewer alerts than this are open. The remaining capacity is reserved
/// for node and service alerts that have their own notifications.
const MINOR_ALERT_LIMIT: usize = MAX_OPEN_ALERTS * 4 / 5;

/// Evaluates the alert conditions, and holds the manager's in-memory state between evaluations.
#[derive(Debug, Default)]
pub struct AlertEvaluator {
    services: BTreeMap<ServiceId, services::ServiceTracker>,
    schedules: BTreeMap<ServiceId, launches::LaunchTracker>,
    warnings: warnings::WarningTracker,
    has_evaluated: bool,
    /// For each alert key: the fingerprint of its finding (`None` if there is no finding), and the uptime since which
    /// that has been unchanged. The maps below use the same keys.
    unchanged_since: BTreeMap<String, (Option<u64>, u64)>,
    /// The uptime since which an alert's recorded cause no longer applies.
    cause_gone_since: BTreeMap<String, u64>,
    failure_counts: BTreeMap<String, u32>,
}

/// The inputs of one evaluation.
#[derive(Clone, Copy)]
struct AlertEvaluation<'a> {
    state: &'a State,
    now: PlanTime,
    uptime_ms: u64,
}

impl<'a> AlertEvaluation<'a> {
    fn find_open_alert(self, kind: AlertKind, object: &str) -> Option<&'a Alert> {
        let open_alerts = &self.state.monitoring().alerts.troubles;
        if open_alerts.is_empty() {
            None
        } else {
            open_alerts.get(&kind.key(object)).map(AsRef::as_ref)
        }
    }
}

type FindingMap = BTreeMap<String, AlertFinding>;
type OpenAlertMap = BTreeMap<String, Alert>;

impl AlertEvaluator {
    /// Runs one evaluation; call this about once a second. `uptime_ms` must be monotonic. Returns `None` if there is
    /// nothing to record.
    pub fn plan(
        &mut self,
        state: &State,
        warnings: &[ClusterWarning],
        now: PlanTime,
        uptime_ms: u64,
        new_id: &mut impl FnMut() -> u64,
    ) -> Option<AlertUpdate> {
        let alerts = &state.monitoring().alerts;
        if alerts.message_targets().next().is_none() {
            *self = Self::default();
            return None;
        }
        let eval = AlertEvaluation { state, now, uptime_ms };
        let mut findings = self.collect_findings(eval, warnings);
        // The failure of another revision is a separate alert, which opens after the previous one has resolved.
        findings.retain(|key, finding| {
            let is_other_revision = |open: &Alert| open.revision != finding.revision;
            finding.kind != AlertKind::UpdateFailed
                || !alerts.troubles.get(key).is_some_and(|stored| is_other_revision(stored))
        });
        let mut open_alerts: OpenAlertMap =
            alerts.troubles.iter().map(|(key, stored)| (key.clone(), (**stored).clone())).collect();
        self.update_timers(eval, &findings, &open_alerts);
        let mut notifier = Notifier::new(eval, &findings, &self.failure_counts);
        let resolved = self.resolve_alerts(eval, &findings, &mut open_alerts, &mut notifier);
        for key in keys_by_kind(&findings) {
            let is_due = self.unchanged_for_ms(eval, key) >= findings[key].min_duration_ms;
            let opened = (open_alerts.len() + resolved.len()).saturating_sub(alerts.troubles.len());
            if is_due && opened < MAX_CHANGES_PER_EVAL && !open_alerts.contains_key(key) {
                try_open_alert(eval, key, &findings[key], &mut open_alerts, new_id());
            }
        }
        update_causes(&mut self.cause_gone_since, eval, &findings, &mut open_alerts);
        notifier.notify_all(&mut open_alerts);
        let (messages, rate_limits) = notifier.finish(new_id);
        let is_changed = |(key, alert): &(String, Alert)| {
            alerts.troubles.get(key).is_none_or(|recorded| **recorded != *alert)
        };
        let overdue = alerts.outbox.iter().map(|outgoing| &outgoing.message);
        let overdue = overdue
            .filter(|message| now.pending_deadline(message.at_ms, DELIVERY_TIMEOUT_MS).is_none());
        let update = AlertUpdate {
            version: alerts.version,
            ended: resolved,
            troubles: open_alerts
                .into_iter()
                .filter(is_changed)
                .map(|(_, changed)| changed)
                .collect(),
            rate_limits,
            messages,
            abandoned_ids: overdue.map(|message| message.id).collect(),
        };
        (update != AlertUpdate { version: alerts.version, ..AlertUpdate::default() })
            .then_some(update)
    }

    fn collect_findings(
        &mut self,
        eval: AlertEvaluation<'_>,
        warnings: &[ClusterWarning],
    ) -> FindingMap {
        let mut findings = infrastructure::collect_findings(eval);
        self.warnings.collect_findings(eval, warnings, &mut findings);
        let mut service_count = 0;
        for service in eval
            .state
            .services()
            .filter(|candidate| !candidate.removed && candidate.parent.is_none())
            .filter(|candidate| eval.state.branch_of(&candidate.spec.labels).is_none())
        {
            service_count += 1;
            if service.spec.mode.is_job() {
                let missed =
                    self.schedules.entry(service.id).or_default().check_launches(eval, service);
                jobs::collect_findings(eval, service, missed, &mut findings);
            } else {
                let tracker = self.services.entry(service.id).or_default();
                tracker.collect_findings(eval, service, !self.has_evaluated, &mut findings);
            }
        }
        if self.services.len() + self.schedules.len() > service_count {
            let exists = |id: &ServiceId| {
                eval.state.service(*id).is_some_and(|candidate| !candidate.removed)
            };
            self.services.retain(|id, _| exists(id));
            self.schedules.retain(|id, _| exists(id));
        }
        self.has_evaluated = true;
        findings.into_iter().map(|finding| (finding.kind.key(&finding.object), finding)).collect()
    }

    fn update_timers(
        &mut self,
        eval: AlertEvaluation<'_>,
        findings: &FindingMap,
        open_alerts: &OpenAlertMap,
    ) {
        let is_known = |key: &String| findings.contains_key(key) || open_alerts.contains_key(key);
        self.unchanged_since.retain(|key, _| is_known(key));
        self.failure_counts.retain(|key, _| is_known(key));
        for key in findings.keys().chain(open_alerts.keys()) {
            let fingerprint = findings.get(key).map(|finding| finding.fingerprint);
            if self.unchanged_since.get(key).is_none_or(|(previous, _)| *previous != fingerprint) {
                self.unchanged_since.insert(key.clone(), (fingerprint, eval.uptime_ms));
            }
        }
        for (key, finding) in findings.iter().filter(|(_, finding)| finding.new_failures > 0) {
            let recorded = open_alerts.get(key).map_or(0, |alert| alert.failures);
            let failures = self.failure_counts.entry(key.clone()).or_insert(recorded);
            *failures = failures.saturating_add(finding.new_failures);
        }
    }

    /// Returns how long the finding with this key has been present, or absent.
    fn unchanged_for_ms(&self, eval: AlertEvaluation<'_>, key: &str) -> u64 {
        self.unchanged_since
            .get(key)
            .map_or(0, |(_, since_ms)| eval.uptime_ms.saturating_sub(*since_ms))
    }

    /// Removes the alerts that have resolved and returns their keys.
    fn resolve_alerts(
        &self,
        eval: AlertEvaluation<'_>,
        findings: &FindingMap,
        open_alerts: &mut OpenAlertMap,
        notifier: &mut Notifier<'_>,
    ) -> Vec<String> {
        let mut resolved = Vec::new();
        for (key, alert) in open_alerts.iter().filter(|(key, _)| !findings.contains_key(*key)) {
            let (resolution, absent_ms) =
                (resolution::for_alert(eval, alert), self.unchanged_for_ms(eval, key));
            if absent_ms >= resolution.after_ms && resolved.len() < MAX_CHANGES_PER_EVAL {
                notifier.notify_resolved(alert, &resolution.text, absent_ms);
                resolved.push(key.clone());
            }
        }
        open_alerts.retain(|key, _| !resolved.contains(key));
        resolved
    }
}

/// Returns the open alerts, causes first. Alerts are recorded only while some target receives notifications. Without
/// such a target, the result is the current findings, with a start time of 0.
pub fn list_open_alerts(state: &State, warnings: &[ClusterWarning], now: PlanTime) -> Vec<Alert> {
    let alerts = &state.monitoring().alerts;
    let eval = AlertEvaluation { state, now, uptime_ms: 0 };
    let findings = AlertEvaluator::default().collect_findings(eval, warnings);
    let mut open_alerts = OpenAlertMap::new();
    if alerts.message_targets().next().is_none() {
        for key in keys_by_kind(&findings).filter(|key| !findings[*key].is_expected) {
            try_open_alert(eval, key, &findings[key], &mut open_alerts, 0);
        }
        open_alerts.values_mut().for_each(|alert| alert.began_ms = 0);
    }
    for (key, recorded) in &alerts.troubles {
        let text = findings.get(key).map_or(&recorded.text, |finding| &finding.text).clone();
        let began_ms = now.corrected_ms(recorded.began_ms);
        open_alerts.insert(key.clone(), Alert { text, began_ms, ..(**recorded).clone() });
    }
    let mut open_alerts: Vec<Alert> = open_alerts.into_values().collect();
    open_alerts.sort_by_key(|alert| alert.kind);
    open_alerts
}

/// Returns the alert conditions that hold at this instant, causes first, without warnings. The start time is 0 unless
/// the condition is also a recorded alert.
pub fn list_instant_alerts(state: &State, now: PlanTime) -> Vec<Alert> {
    let (eval, mut evaluator) =
        (AlertEvaluation { state, now, uptime_ms: 0 }, AlertEvaluator::default());
    let mut findings = evaluator.collect_findings(eval, &[]);
    // An evaluator reports a task that is not ready only after it has watched that task for a while.
    evaluator.has_evaluated = true;
    let later = AlertEvaluation { uptime_ms: degraded::NOT_READY_GRACE_MS, ..eval };
    for (key, finding) in evaluator.collect_findings(later, &[]) {
        findings.entry(key).or_insert(finding);
    }
    let recorded = &state.monitoring().alerts.troubles;
    let is_trouble = |key: &&String| {
        let finding = &findings[*key];
        let age_ms = |task: &cluster_model::Task| {
            now.ms.saturating_sub(now.corrected_ms(task.created_at_ms))
        };
        let is_overdue = finding
            .task
            .and_then(|id| state.task(id))
            .is_some_and(|task| age_ms(task) >= services::STARTUP_GRACE_MS);
        !finding.is_expected || is_overdue || recorded.contains_key(*key)
    };
    let mut alerts = OpenAlertMap::new();
    for key in keys_by_kind(&findings).filter(is_trouble) {
        try_open_alert(eval, key, &findings[key], &mut alerts, 0);
    }
    let with_start = |(key, alert): (String, Alert)| {
        let began_ms = recorded.get(&key).map_or(0, |open| now.corrected_ms(open.began_ms));
        Alert { began_ms, ..alert }
    };
    let mut alerts: Vec<Alert> = alerts.into_iter().map(with_start).collect();
    alerts.retain(|alert| !matches!(alert.kind, AlertKind::Warning | AlertKind::ManagerSilent));
    alerts.sort_by_key(|alert| alert.kind);
    alerts
}

fn keys_by_kind(findings: &FindingMap) -> impl Iterator<Item = &String> {
    let mut keys: Vec<_> = findings.iter().map(|(key, finding)| (finding.kind, key)).collect();
    keys.sort_unstable();
    keys.into_iter().map(|(_, key)| key)
}

fn is_node_outage(alert: &Alert) -> bool {
    matches!(alert.kind, AlertKind::Storm | AlertKind::NodeDown)
}

fn try_open_alert(
    eval: AlertEvaluation<'_>,
    key: &str,
    finding: &AlertFinding,
    open_alerts: &mut OpenAlertMap,
    id: u64,
) {
    let can_be_cause = |cause: &Alert| {
        is_node_outage(cause)
            || eval.now.pending_deadline(cause.began_ms, CAUSE_WINDOW_MS).is_some()
    };
    let cause = finding.causes.iter().find(|key| open_alerts.get(*key).is_some_and(can_be_cause));
    let is_minor = cause.is_some() || finding.kind == AlertKind::Warning;
    let limit = if is_minor { MINOR_ALERT_LIMIT } else { MAX_OPEN_ALERTS };
    // A storm alert replaces the alerts of its nodes, which may number thousands.
    if open_alerts.len() >= limit || cause.is_some() && finding.kind == AlertKind::NodeDown {
        return;
    }
    let alert = Alert {
        id,
        kind: finding.kind,
        object: finding.object.clone(),
        began_ms: eval.now.ms.saturating_sub(finding.min_duration_ms),
        text: finding.text.clone(),
        details_command: finding.details_command.clone(),
        cause: cause.cloned(),
        revision: finding.revision,
        failures: 0,
        notified_targets: Default::default(),
        notified_at_ms: 0,
        reminders: 0,
    };
    open_alerts.insert(key.to_owned(), alert);
}

/// Updates the cause of each open alert, and clears causes that no longer apply.
fn update_causes(
    cause_gone_since: &mut BTreeMap<String, u64>,
    eval: AlertEvaluation<'_>,
    findings: &FindingMap,
    open_alerts: &mut OpenAlertMap,
) {
    let previous = std::mem::take(cause_gone_since);
    for (key, finding) in findings {
        let Some(cause) = open_alerts.get(key).and_then(|alert| alert.cause.as_ref()) else {
            continue;
        };
        let can_be_cause = |other: &String| {
            open_alerts.get(other).is_some_and(|alert| other == cause || is_node_outage(alert))
        };
        let cause = match finding.causes.iter().find(|other| can_be_cause(other)) {
            Some(other) => Some(other.clone()),
            None => {
                let since_ms = previous.get(key).copied().unwrap_or(eval.uptime_ms);
                cause_gone_since.insert(key.clone(), since_ms);
                // A service that is both waiting for a node and down still produces only one notification.
                let is_pending_alert = |other: &&String| {
                    let waiting = open_alerts
                        .get(*other)
                        .filter(|pending| pending.kind == AlertKind::ServiceWaits);
                    findings.contains_key(*other)
                        && waiting.is_some_and(|pending| pending.cause.as_ref() != Some(key))
                };
                if eval.uptime_ms.saturating_sub(since_ms) < DEPENDENT_GRACE_MS {
                    Some(cause.clone())
                } else {
                    finding.causes.iter().find(is_pending_alert).cloned()
                }
            }
        };
        open_alerts.entry(key.clone()).and_modify(|alert| alert.cause = cause);
    }
}
