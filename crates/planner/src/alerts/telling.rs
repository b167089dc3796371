//! Who gets which message: filters, what follows from other troubles, reminders.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use cluster_input::duration;
use cluster_model::Service;
use cluster_model::alerts::{
    Kind, MESSAGES_MAX, Message, Outgoing, Pace, Phase, TargetSpec, Trouble,
};
use cluster_model::spec::Mode;

use super::finding::{Finding, matches};
use super::services::serves;
use super::{Findings, HOUR_MS, Look, STEPS_MAX, Troubles, machines, pace, words};

/// Lines below a title.
const DETAILS_MAX: usize = 10;
const OBJECTS_MAX: usize = 50;
const FIRST_REMINDER_MS: u64 = HOUR_MS;
const REMINDER_MS: u64 = 24 * HOUR_MS;

/// The messages of one look.
pub(super) struct Telling<'a> {
    look: Look<'a>,
    findings: &'a Findings,
    failures: &'a BTreeMap<String, u32>,
    /// By target, still without ids.
    messages: BTreeMap<String, Vec<Message>>,
}

type Affected<'a> = [(&'a Service, String)];

impl<'a> Telling<'a> {
    pub fn new(
        look: Look<'a>,
        findings: &'a Findings,
        failures: &'a BTreeMap<String, u32>,
    ) -> Self {
        Self { look, findings, failures, messages: BTreeMap::new() }
    }

    /// It has been well for `well_ms`, which is no part of its duration.
    pub fn ended(&mut self, trouble: &Trouble, text: &str, well_ms: u64) {
        let title = format!("{text}, after {}", self.extent(trouble, well_ms));
        let details = vec![format!("It was: {}", trouble.text)];
        let message = Message { details, ..self.message(trouble, Phase::Ended, title) };
        for target in &trouble.told {
            self.messages.entry(target.clone()).or_default().push(message.clone());
        }
    }

    /// Tells targets of the troubles that they do not know yet, and reminds them of those that they do.
    pub fn tell(&mut self, troubles: &mut Troubles) {
        let mut keys: Vec<(Kind, String)> =
            troubles.iter().map(|(key, it)| (it.kind, key.clone())).collect();
        keys.sort_unstable();
        let mut steps = 0;
        for (_, key) in keys {
            let Some(finding) = self.findings.get(&key).filter(|_| steps < STEPS_MAX) else {
                continue;
            };
            let Some(told) = self.tell_of(&troubles[&key], finding, troubles) else { continue };
            troubles.insert(key, told);
            steps += 1;
        }
    }

    /// The trouble as it is afterwards; none if nobody was told anything.
    fn tell_of(
        &mut self,
        trouble: &Trouble,
        finding: &Finding,
        troubles: &Troubles,
    ) -> Option<Trouble> {
        let (state, now) = (self.look.state, self.look.now);
        let period_ms = if trouble.reminders == 0 { FIRST_REMINDER_MS } else { REMINDER_MS };
        let reminds = !trouble.told.is_empty() && now.until(trouble.told_ms, period_ms).is_none();
        let mut after = Trouble { text: finding.text.clone(), ..trouble.clone() };
        let mut affected = None;
        for (name, target) in state.monitoring().alerts.recipients() {
            let knows = trouble.told.contains(name);
            // A cause that has ended still covers its aftermath.
            let knows_cause =
                |cause: &String| troubles.get(cause).is_none_or(|it| it.told.contains(name));
            let is_covered = finding.is_fading || trouble.cause.as_ref().is_some_and(knows_cause);
            if knows && !reminds || !knows && is_covered {
                continue;
            }
            let affected = affected.get_or_insert_with(|| machines::affected(state, finding));
            let message = if knows {
                let title = format!("still, after {}: {}", self.extent(trouble, 0), finding.text);
                self.message(trouble, Phase::Reminder, title)
            } else if self.is_wanted(name, &target.spec, finding, affected, troubles) {
                after.told.insert(name.clone());
                self.message(trouble, Phase::Began, finding.text.clone())
            } else {
                continue;
            };
            let message = self.detailed(message, &target.spec, finding, affected, troubles);
            self.messages.entry(name.clone()).or_default().push(message);
        }
        if !reminds && after.told == trouble.told {
            return None;
        }
        if reminds || trouble.told.is_empty() {
            (after.told_ms, after.reminders) = (now.ms, trouble.reminders + u32::from(reminds));
        }
        after.failures = self.failures(trouble);
        Some(after)
    }

    fn is_wanted(
        &self,
        name: &str,
        spec: &TargetSpec,
        finding: &Finding,
        affected: &Affected<'_>,
        troubles: &Troubles,
    ) -> bool {
        let state = self.look.state;
        let is_taken_down = |service: &Service| {
            let down = troubles.get(&Kind::ServiceDown.key(&service.spec.name));
            // A global service is not down without nodes: it is to run nowhere.
            let is_nowhere = || {
                service.spec.mode == Mode::Global
                    && !state.tasks_of_service(service.id).any(|task| serves(state, task))
            };
            down.is_some_and(|it| it.cause == Some(finding.kind.key(&finding.object)))
                || is_nowhere()
        };
        let matters = |service: &Service| {
            matches(&spec.only, service) && (!spec.only_when_down || is_taken_down(service))
        };
        match finding.kind {
            Kind::TargetFails => finding.object != name,
            // If one of these takes the last ready task, the service is down too.
            Kind::ServiceFails | Kind::ServiceWaits | Kind::UpdateFailed if spec.only_when_down => {
                false
            }
            _ => self.concerns(spec, finding) || affected.iter().any(|(it, _)| matters(it)),
        }
    }

    fn concerns(&self, spec: &TargetSpec, finding: &Finding) -> bool {
        let state = self.look.state;
        let mut services =
            finding.services.iter().filter_map(|it| state.service(state.service_named(it)?));
        spec.only.is_empty() || services.any(|service| matches(&spec.only, service))
    }

    /// Adds what follows from the trouble, as far as the target wants to hear of it.
    fn detailed(
        &self,
        mut message: Message,
        spec: &TargetSpec,
        finding: &Finding,
        affected: &Affected<'_>,
        troubles: &Troubles,
    ) -> Message {
        let key = finding.kind.key(&finding.object);
        let followers = troubles.iter().filter(|(_, it)| it.cause.as_ref() == Some(&key));
        let followers = followers.filter_map(|(key, _)| self.findings.get(key));
        let followers: Vec<&Finding> = followers.filter(|it| self.concerns(spec, it)).collect();
        let affected = affected.iter().filter(|(service, _)| matches(&spec.only, service));
        let mut details: Vec<String> = followers.iter().map(|it| it.text.clone()).collect();
        for (service, fate) in affected {
            let name = &service.spec.name;
            if message.phase == Phase::Began && followers.iter().all(|it| it.object != *name) {
                details.push(fate.clone());
            }
            if message.objects.len() < OBJECTS_MAX && !message.objects.contains(name) {
                message.objects.push(name.clone());
            }
        }
        if details.len() > DETAILS_MAX + 1 {
            let more = details.split_off(DETAILS_MAX).len();
            details.push(format!("and {more} more"));
        }
        Message { details, task: finding.task, more: finding.more.clone(), ..message }
    }

    fn message(&self, trouble: &Trouble, phase: Phase, title: String) -> Message {
        Message {
            id: 0,
            phase,
            trouble: Some((trouble.id, trouble.kind)),
            objects: vec![trouble.object.clone()],
            at_ms: self.look.now.ms,
            title,
            details: Vec::new(),
            more: String::new(),
            task: None,
        }
    }

    fn failures(&self, trouble: &Trouble) -> u32 {
        self.failures.get(&trouble.kind.key(&trouble.object)).copied().unwrap_or(trouble.failures)
    }

    /// `12 min and 34 failures`
    fn extent(&self, trouble: &Trouble, without_ms: u64) -> String {
        let now = self.look.now;
        let span = duration::rounded(
            now.ms.saturating_sub(now.since(trouble.began_ms)).saturating_sub(without_ms),
        );
        match self.failures(trouble) {
            0 => span,
            failures => format!("{span} and {}", words::counted(failures as usize, "failure")),
        }
    }

    /// What goes out now, and the paces that changed. Targets that get the same share one message.
    pub fn finish(
        mut self,
        mint: &mut impl FnMut() -> u64,
    ) -> (Vec<Outgoing>, BTreeMap<String, Pace>) {
        let (mut all, mut paces) = (Vec::<(Message, BTreeSet<String>)>::new(), BTreeMap::new());
        for (name, target) in self.look.state.monitoring().alerts.recipients() {
            let mut pace = target.pace.clone();
            let messages = self.messages.remove(name).unwrap_or_default();
            // Only behind this target's last one, so that each gets its messages in order.
            let mut from = 0;
            for message in pace::admit(&mut pace, messages, self.look.now) {
                let same = all[from..].iter().position(|(other, _)| *other == message);
                from = same.map_or(all.len(), |place| from + place);
                if same.is_none() {
                    all.push((message, BTreeSet::new()));
                }
                all[from].1.insert(name.clone());
            }
            if pace != target.pace {
                paces.insert(name.clone(), pace);
            }
        }
        // The outbox would drop them anyway, and the record must fit into the log.
        all.drain(..all.len().saturating_sub(MESSAGES_MAX));
        let outgoing = |(message, targets)| Outgoing {
            message: Arc::new(Message { id: mint(), ..message }),
            targets,
        };
        (all.into_iter().map(outgoing).collect(), paces)
    }
}
