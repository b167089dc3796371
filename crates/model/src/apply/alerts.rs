//! Targets of alerts, their mail server, and what the leader records of troubles and deliveries.

use std::sync::Arc;

use cluster_input::quote::{one_line, shortened};

use super::Step;
use crate::alerts::{
    AlertChange, Alerts, Destination, MESSAGES_MAX, MailChange, Outgoing, Pace, Record,
    TARGETS_MAX, TROUBLES_MAX, Target, TargetFailure, TargetSpec, mail,
};
use crate::command::{Refusal, Reply};
use crate::secrets::FileKind;
use crate::validate::{self, Invalid};

pub(super) const KIND: &str = "alert target";
const REASON_CHARS_MAX: usize = 300;

impl Step<'_> {
    pub(super) fn change_alerts(
        &mut self,
        change: &AlertChange,
        at_ms: u64,
    ) -> Result<Reply, Refusal> {
        let mut alerts = self.state.monitoring().alerts.clone();
        match change {
            AlertChange::Create { name, spec } => {
                self.check_header_secret(spec.header_secret.as_deref())?;
                create(&mut alerts, name, spec, at_ms)?;
            }
            AlertChange::Remove { name } => remove(&mut alerts, name)?,
            AlertChange::SetMail(change) => self.set_mail(&mut alerts, change)?,
            AlertChange::Record(record) => take_record(&mut alerts, record)?,
            AlertChange::Delivered { target: name, message } => {
                let target = existing(&mut alerts, name)?;
                (target.delivered_at_ms, target.failure) = (at_ms, None);
                alerts.outbox.retain_mut(|outgoing| {
                    if Some(outgoing.message.id) == *message {
                        outgoing.targets.remove(name);
                    }
                    !outgoing.targets.is_empty()
                });
            }
            AlertChange::Failed { target, reason } => {
                let target = existing(&mut alerts, target)?;
                let since_ms = target.failure.as_ref().map_or(at_ms, |failure| failure.since_ms);
                let reason = shortened(&one_line(reason), REASON_CHARS_MAX);
                target.failure = Some(TargetFailure { since_ms, reason });
            }
        }
        // Or a busy target would keep every record from being taken.
        if !matches!(change, AlertChange::Delivered { .. } | AlertChange::Failed { .. }) {
            alerts.version = self.index;
        }
        self.state.edit_monitoring(|monitoring| monitoring.alerts = alerts);
        Ok(Reply::Done)
    }

    fn set_mail(&self, alerts: &mut Alerts, change: &MailChange) -> Result<(), Refusal> {
        let settings = alerts.mail.changed(change).map_err(Refusal::Invalid)?;
        let mut mailed = alerts.targets.iter().filter(|(_, target)| is_mail(&target.spec));
        if let Some((name, _)) = mailed.next().filter(|_| settings.server.is_empty()) {
            let problem = format!("alert target `{name}` needs it; remove that first");
            return Err(Refusal::Invalid(Invalid { field: "mail_server".into(), problem }));
        }
        if let Some(name) = change.login.as_ref().filter(|name| !name.is_empty()) {
            let missing = || Refusal::NotFound { kind: "secret".into(), id: name.clone() };
            let secret = self.state.file(FileKind::Secret, name).ok_or_else(missing)?;
            let content = secret.contents.get(&secret.newest());
            if content.and_then(|content| mail::login(content.expose())).is_none() {
                let problem = format!("secret `{name}` must hold one line USER:PASSWORD");
                return Err(Refusal::Invalid(Invalid { field: "mail_login".into(), problem }));
            }
        }
        alerts.mail = settings;
        Ok(())
    }
}

fn is_mail(spec: &TargetSpec) -> bool {
    matches!(spec.destination, Destination::Mail { .. })
}

fn existing<'a>(alerts: &'a mut Alerts, name: &str) -> Result<&'a mut Target, Refusal> {
    let missing = || Refusal::NotFound { kind: KIND.into(), id: name.to_owned() };
    alerts.targets.get_mut(name).map(Arc::make_mut).ok_or_else(missing)
}

fn create(alerts: &mut Alerts, name: &str, spec: &TargetSpec, at_ms: u64) -> Result<(), Refusal> {
    let refuse = |field: &str, problem: String| {
        Err(Refusal::Invalid(Invalid { field: field.into(), problem }))
    };
    validate::name("name", name).and_then(|()| spec.check()).map_err(Refusal::Invalid)?;
    if alerts.targets.contains_key(name) {
        return Err(Refusal::NameTaken { kind: KIND.into(), name: name.to_owned() });
    }
    if alerts.targets.len() >= TARGETS_MAX {
        return refuse("name", format!("there are {TARGETS_MAX} targets already; remove one"));
    }
    if is_mail(spec) && alerts.mail.server.is_empty() {
        let fix = "`clusterctl cluster update --mail-server URL --mail-from ADDRESS` names one";
        return refuse("recipients", format!("the cluster has no mail server; {fix}"));
    }
    let target = Target {
        spec: spec.clone(),
        created_at_ms: at_ms,
        pace: Pace::default(),
        delivered_at_ms: 0,
        failure: None,
        lost: 0,
    };
    alerts.targets.insert(name.to_owned(), Arc::new(target));
    Ok(())
}

/// Nothing of it is left for another that gets its name.
fn remove(alerts: &mut Alerts, name: &str) -> Result<(), Refusal> {
    existing(alerts, name)?;
    alerts.targets.remove(name);
    alerts.outbox.retain_mut(|outgoing| {
        outgoing.targets.remove(name);
        !outgoing.targets.is_empty()
    });
    for trouble in alerts.troubles.values_mut().filter(|trouble| trouble.told.contains(name)) {
        Arc::make_mut(trouble).told.remove(name);
    }
    if alerts.recipients().next().is_none() {
        alerts.troubles.clear();
    }
    Ok(())
}

fn take_record(alerts: &mut Alerts, record: &Record) -> Result<(), Refusal> {
    if record.version != alerts.version {
        let (read, current) = (record.version, alerts.version);
        return Err(Refusal::VersionMoved { kind: "table of alerts".into(), read, current });
    }
    for key in &record.ended {
        alerts.troubles.remove(key);
    }
    for trouble in &record.troubles {
        let key = trouble.kind.key(&trouble.object);
        if alerts.troubles.len() < TROUBLES_MAX || alerts.troubles.contains_key(&key) {
            alerts.troubles.insert(key, Arc::new(trouble.clone()));
        }
    }
    for (name, pace) in &record.paces {
        existing(alerts, name)?.pace = pace.clone();
    }
    let is_given_up = |outgoing: &mut Outgoing| record.given_up.contains(&outgoing.message.id);
    let mut lost: Vec<Outgoing> = alerts.outbox.extract_if(.., is_given_up).collect();
    alerts.outbox.extend(record.messages.iter().cloned());
    lost.extend(alerts.outbox.drain(..alerts.outbox.len().saturating_sub(MESSAGES_MAX)));
    for name in lost.iter().flat_map(|outgoing| &outgoing.targets) {
        let target = existing(alerts, name)?;
        target.lost = target.lost.saturating_add(1);
    }
    Ok(())
}
