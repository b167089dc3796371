//! Applies changes to alert targets, the mail server, open alerts and delivery status.

use std::sync::Arc;

use cluster_input::quote::{one_line, truncate_with_ellipsis};

use super::ApplyContext;
use crate::alerts::{
    AlertChange, AlertDestination, AlertState, AlertTarget, AlertTargetSpec, AlertUpdate,
    DeliveryFailure, MAX_ALERT_TARGETS, MAX_OPEN_ALERTS, MAX_OUTBOX_MESSAGES, MailChange,
    OutboxEntry, RateLimitState, mail,
};
use crate::command::{ApplyError, ApplyReply};
use crate::secrets::FileKind;
use crate::validate::{self, ValidationError};

pub(super) const TARGET_KIND: &str = "alert target";
const MAX_REASON_CHARS: usize = 300;

impl ApplyContext<'_> {
    pub(super) fn change_alerts(
        &mut self,
        change: &AlertChange,
        at_ms: u64,
    ) -> Result<ApplyReply, ApplyError> {
        let mut alerts = self.state.monitoring().alerts.clone();
        match change {
            AlertChange::Create { name, spec } => {
                self.check_header_secret(spec.header_secret.as_deref())?;
                create_target(&mut alerts, name, spec, at_ms)?;
            }
            AlertChange::Remove { name } => remove_target(&mut alerts, name)?,
            AlertChange::SetMail(change) => self.set_mail(&mut alerts, change)?,
            AlertChange::Record(update) => apply_update(&mut alerts, update)?,
            AlertChange::Delivered { target: name, message } => {
                let target = existing_target(&mut alerts, name)?;
                (target.delivered_at_ms, target.failure) = (at_ms, None);
                alerts.outbox.retain_mut(|entry| {
                    if Some(entry.message.id) == *message {
                        entry.targets.remove(name);
                    }
                    !entry.targets.is_empty()
                });
            }
            AlertChange::Failed { target, reason } => {
                let target = existing_target(&mut alerts, target)?;
                let since_ms = target.failure.as_ref().map_or(at_ms, |failure| failure.since_ms);
                let reason = truncate_with_ellipsis(&one_line(reason), MAX_REASON_CHARS);
                target.failure = Some(DeliveryFailure { since_ms, reason });
            }
        }
        // Delivery results do not bump the version. An `AlertUpdate` from the leader is refused if the version has
        // changed since the evaluation, so frequent deliveries would otherwise block every update.
        if !matches!(change, AlertChange::Delivered { .. } | AlertChange::Failed { .. }) {
            alerts.version = self.index;
        }
        self.state.edit_monitoring(|monitoring| monitoring.alerts = alerts);
        Ok(ApplyReply::Done)
    }

    fn set_mail(&self, alerts: &mut AlertState, change: &MailChange) -> Result<(), ApplyError> {
        let settings = alerts.mail.with_change(change).map_err(ApplyError::Invalid)?;
        let mut mail_targets =
            alerts.targets.iter().filter(|(_, target)| is_mail_target(&target.spec));
        if let Some((name, _)) = mail_targets.next().filter(|_| settings.server.is_empty()) {
            let problem = format!("alert target `{name}` needs it; remove that first");
            return Err(ApplyError::Invalid(ValidationError {
                field: "mail_server".into(),
                problem,
            }));
        }
        if let Some(name) = change.login.as_ref().filter(|name| !name.is_empty()) {
            let missing = || ApplyError::NotFound { kind: "secret".into(), id: name.clone() };
            let secret = self.state.file(FileKind::Secret, name).ok_or_else(missing)?;
            let content = secret.contents.get(&secret.newest_version());
            if content.and_then(|content| mail::parse_login(content.expose())).is_none() {
                let problem = format!("secret `{name}` must hold one line USER:PASSWORD");
                return Err(ApplyError::Invalid(ValidationError {
                    field: "mail_login".into(),
                    problem,
                }));
            }
        }
        alerts.mail = settings;
        Ok(())
    }
}

fn is_mail_target(spec: &AlertTargetSpec) -> bool {
    matches!(spec.destination, AlertDestination::Mail { .. })
}

fn existing_target<'a>(
    alerts: &'a mut AlertState,
    name: &str,
) -> Result<&'a mut AlertTarget, ApplyError> {
    let missing = || ApplyError::NotFound { kind: TARGET_KIND.into(), id: name.to_owned() };
    alerts.targets.get_mut(name).map(Arc::make_mut).ok_or_else(missing)
}

fn create_target(
    alerts: &mut AlertState,
    name: &str,
    spec: &AlertTargetSpec,
    at_ms: u64,
) -> Result<(), ApplyError> {
    let refuse = |field: &str, problem: String| {
        Err(ApplyError::Invalid(ValidationError { field: field.into(), problem }))
    };
    validate::name("name", name).and_then(|()| spec.validate()).map_err(ApplyError::Invalid)?;
    if alerts.targets.contains_key(name) {
        return Err(ApplyError::NameTaken { kind: TARGET_KIND.into(), name: name.to_owned() });
    }
    if alerts.targets.len() >= MAX_ALERT_TARGETS {
        return refuse(
            "name",
            format!("there are {MAX_ALERT_TARGETS} targets already; remove one"),
        );
    }
    if is_mail_target(spec) && alerts.mail.server.is_empty() {
        let hint = "`clusterctl cluster update --mail-server URL --mail-from ADDRESS` names one";
        return refuse("recipients", format!("the cluster has no mail server; {hint}"));
    }
    let target = AlertTarget {
        spec: spec.clone(),
        created_at_ms: at_ms,
        rate_limit: RateLimitState::default(),
        delivered_at_ms: 0,
        failure: None,
        dropped_messages: 0,
    };
    alerts.targets.insert(name.to_owned(), Arc::new(target));
    Ok(())
}

/// Removes a target and all references to it, so that a new target with the same name inherits nothing.
fn remove_target(alerts: &mut AlertState, name: &str) -> Result<(), ApplyError> {
    existing_target(alerts, name)?;
    alerts.targets.remove(name);
    alerts.outbox.retain_mut(|entry| {
        entry.targets.remove(name);
        !entry.targets.is_empty()
    });
    for alert in alerts.troubles.values_mut().filter(|alert| alert.notified_targets.contains(name))
    {
        Arc::make_mut(alert).notified_targets.remove(name);
    }
    if alerts.message_targets().next().is_none() {
        alerts.troubles.clear();
    }
    Ok(())
}

fn apply_update(alerts: &mut AlertState, update: &AlertUpdate) -> Result<(), ApplyError> {
    if update.version != alerts.version {
        let (read, current) = (update.version, alerts.version);
        return Err(ApplyError::VersionMoved { kind: "table of alerts".into(), read, current });
    }
    for key in &update.ended {
        alerts.troubles.remove(key);
    }
    for alert in &update.troubles {
        let key = alert.kind.key(&alert.object);
        if alerts.troubles.len() < MAX_OPEN_ALERTS || alerts.troubles.contains_key(&key) {
            alerts.troubles.insert(key, Arc::new(alert.clone()));
        }
    }
    for (name, rate_limit) in &update.rate_limits {
        existing_target(alerts, name)?.rate_limit = rate_limit.clone();
    }
    let is_abandoned = |entry: &mut OutboxEntry| update.abandoned_ids.contains(&entry.message.id);
    let mut dropped: Vec<OutboxEntry> = alerts.outbox.extract_if(.., is_abandoned).collect();
    alerts.outbox.extend(update.messages.iter().cloned());
    dropped.extend(alerts.outbox.drain(..alerts.outbox.len().saturating_sub(MAX_OUTBOX_MESSAGES)));
    for name in dropped.iter().flat_map(|entry| &entry.targets) {
        let target = existing_target(alerts, name)?;
        target.dropped_messages = target.dropped_messages.saturating_add(1);
    }
    Ok(())
}
