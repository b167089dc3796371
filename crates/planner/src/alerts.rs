//! Which troubles are open, and who is told what: (state, warnings, now) → a [`Record`] with messages.
//!
//! *Flow:* `services`, `jobs`, `machines` and `warnings` find what is wrong at this moment. What has been so for long
//! enough begins as a trouble, and what has not been so for long enough ends. `telling` makes messages of that, which
//! `pace` holds back where they would flood a target.
//!
//! *Guarantees:* a trouble is recorded when it begins, is told, changes its cause or ends, never when it repeats. What
//! the [`Lookout`] remembers is measured by the leader's uptime, so a clock that is set begins and ends nothing; a new
//! leader only waits anew.

mod degraded;
mod ending;
mod finding;
mod jobs;
mod launches;
mod machines;
mod pace;
mod services;
mod telling;
mod warnings;
mod words;

use std::collections::BTreeMap;

use cluster_model::alerts::{Kind, Record, TROUBLES_MAX, Trouble, Warning};
use cluster_model::{ServiceId, State};

use self::finding::Finding;
use self::telling::Telling;
use crate::Now;

const SECOND_MS: u64 = 1_000;
const MINUTE_MS: u64 = 60 * SECOND_MS;
const HOUR_MS: u64 = 60 * MINUTE_MS;
/// A service that fails is well again when all its slots were ready for so long.
const CALM_MS: u64 = 5 * MINUTE_MS;
/// A trouble of a service follows from another of the same service only if that began so recently: an outage long
/// after the first crash is news.
const FOLLOWS_WITHIN_MS: u64 = 5 * MINUTE_MS;
/// What followed from a trouble gets so long to end after it, before it has a message of its own.
const AFTERMATH_MS: u64 = MINUTE_MS;
/// For so long a message is tried.
const DELIVERY_MS: u64 = HOUR_MS;
/// Troubles that begin, that end, and that are told in one look: a record has to fit into the log.
const STEPS_MAX: usize = 100;
/// The remaining room is for troubles of nodes and services that have messages of their own.
const FOLLOWERS_UP_TO: usize = TROUBLES_MAX * 4 / 5;

/// What the leader remembers from one look to the next.
#[derive(Debug, Default)]
pub struct Lookout {
    services: BTreeMap<ServiceId, services::Memory>,
    schedules: BTreeMap<ServiceId, launches::Memory>,
    warnings: warnings::Memory,
    has_looked: bool,
    /// By the key of a trouble, as all below: since when it is found with which mark, or not found.
    since: BTreeMap<String, (Option<u64>, u64)>,
    /// Since when its cause explains it no more.
    unexplained: BTreeMap<String, u64>,
    failures: BTreeMap<String, u32>,
}

/// What a look is made of.
#[derive(Clone, Copy)]
struct Look<'a> {
    state: &'a State,
    now: Now,
    uptime_ms: u64,
}

impl<'a> Look<'a> {
    fn open(self, kind: Kind, object: &str) -> Option<&'a Trouble> {
        let troubles = &self.state.monitoring().alerts.troubles;
        if troubles.is_empty() { None } else { troubles.get(&kind.key(object)).map(AsRef::as_ref) }
    }
}

type Findings = BTreeMap<String, Finding>;
type Troubles = BTreeMap<String, Trouble>;

impl Lookout {
    /// To be called about every second. `uptime_ms` never goes back. None: there is nothing to record.
    pub fn plan(
        &mut self,
        state: &State,
        warnings: &[Warning],
        now: Now,
        uptime_ms: u64,
        mint: &mut impl FnMut() -> u64,
    ) -> Option<Record> {
        let alerts = &state.monitoring().alerts;
        if alerts.recipients().next().is_none() {
            *self = Self::default();
            return None;
        }
        let look = Look { state, now, uptime_ms };
        let mut findings = self.find(look, warnings);
        // Another revision that fails is another trouble: it begins when the one before has ended.
        findings.retain(|key, finding| {
            let is_other = |open: &Trouble| open.revision != finding.revision;
            finding.kind != Kind::UpdateFailed
                || !alerts.troubles.get(key).is_some_and(|it| is_other(it))
        });
        let mut troubles: Troubles =
            alerts.troubles.iter().map(|(key, it)| (key.clone(), (**it).clone())).collect();
        self.keep_time(look, &findings, &troubles);
        let mut telling = Telling::new(look, &findings, &self.failures);
        let ended = self.end(look, &findings, &mut troubles, &mut telling);
        for key in by_kind(&findings) {
            let is_due = self.lasted_ms(look, key) >= findings[key].hold_ms;
            let begun = (troubles.len() + ended.len()).saturating_sub(alerts.troubles.len());
            if is_due && begun < STEPS_MAX && !troubles.contains_key(key) {
                begin(look, key, &findings[key], &mut troubles, mint());
            }
        }
        explain(&mut self.unexplained, look, &findings, &mut troubles);
        telling.tell(&mut troubles);
        let (messages, paces) = telling.finish(mint);
        let is_changed = |(key, trouble): &(String, Trouble)| {
            alerts.troubles.get(key).is_none_or(|recorded| **recorded != *trouble)
        };
        let overdue = alerts.outbox.iter().map(|outgoing| &outgoing.message);
        let overdue = overdue.filter(|message| now.until(message.at_ms, DELIVERY_MS).is_none());
        let record = Record {
            version: alerts.version,
            ended,
            troubles: troubles.into_iter().filter(is_changed).map(|(_, it)| it).collect(),
            paces,
            messages,
            given_up: overdue.map(|message| message.id).collect(),
        };
        (record != Record { version: alerts.version, ..Record::default() }).then_some(record)
    }

    fn find(&mut self, look: Look<'_>, warnings: &[Warning]) -> Findings {
        let mut found = machines::find(look);
        self.warnings.find(look, warnings, &mut found);
        let mut visited = 0;
        for service in look.state.services().filter(|it| !it.removed && it.parent.is_none()) {
            visited += 1;
            if service.spec.mode.is_job() {
                let missed = self.schedules.entry(service.id).or_default().find(look, service);
                jobs::find(look, service, missed, &mut found);
            } else {
                let memory = self.services.entry(service.id).or_default();
                memory.find(look, service, !self.has_looked, &mut found);
            }
        }
        if self.services.len() + self.schedules.len() > visited {
            let exists = |id: &ServiceId| look.state.service(*id).is_some_and(|it| !it.removed);
            self.services.retain(|id, _| exists(id));
            self.schedules.retain(|id, _| exists(id));
        }
        self.has_looked = true;
        found.into_iter().map(|finding| (finding.kind.key(&finding.object), finding)).collect()
    }

    fn keep_time(&mut self, look: Look<'_>, findings: &Findings, troubles: &Troubles) {
        let is_known = |key: &String| findings.contains_key(key) || troubles.contains_key(key);
        self.since.retain(|key, _| is_known(key));
        self.failures.retain(|key, _| is_known(key));
        for key in findings.keys().chain(troubles.keys()) {
            let mark = findings.get(key).map(|finding| finding.mark);
            if self.since.get(key).is_none_or(|(before, _)| *before != mark) {
                self.since.insert(key.clone(), (mark, look.uptime_ms));
            }
        }
        for (key, finding) in findings.iter().filter(|(_, finding)| finding.new_failures > 0) {
            let recorded = troubles.get(key).map_or(0, |trouble| trouble.failures);
            let failures = self.failures.entry(key.clone()).or_insert(recorded);
            *failures = failures.saturating_add(finding.new_failures);
        }
    }

    /// For how long it has been found, or not found.
    fn lasted_ms(&self, look: Look<'_>, key: &str) -> u64 {
        self.since.get(key).map_or(0, |(_, since_ms)| look.uptime_ms.saturating_sub(*since_ms))
    }

    /// Returns the keys of those that ended.
    fn end(
        &self,
        look: Look<'_>,
        findings: &Findings,
        troubles: &mut Troubles,
        telling: &mut Telling<'_>,
    ) -> Vec<String> {
        let mut ended = Vec::new();
        for (key, trouble) in troubles.iter().filter(|(key, _)| !findings.contains_key(*key)) {
            let (ending, well_ms) = (ending::of(look, trouble), self.lasted_ms(look, key));
            if well_ms >= ending.after_ms && ended.len() < STEPS_MAX {
                telling.ended(trouble, &ending.text, well_ms);
                ended.push(key.clone());
            }
        }
        troubles.retain(|key, _| !ended.contains(key));
        ended
    }
}

/// The open troubles, causes first. They are recorded only while a target takes messages; without one, these are all
/// that is wrong at this moment, with 0 for their beginning.
pub fn open_troubles(state: &State, warnings: &[Warning], now: Now) -> Vec<Trouble> {
    let alerts = &state.monitoring().alerts;
    let look = Look { state, now, uptime_ms: 0 };
    let findings = Lookout::default().find(look, warnings);
    let mut troubles = Troubles::new();
    if alerts.recipients().next().is_none() {
        for key in by_kind(&findings).filter(|key| !findings[*key].is_expected) {
            begin(look, key, &findings[key], &mut troubles, 0);
        }
        troubles.values_mut().for_each(|trouble| trouble.began_ms = 0);
    }
    for (key, recorded) in &alerts.troubles {
        let text = findings.get(key).map_or(&recorded.text, |finding| &finding.text).clone();
        let began_ms = now.since(recorded.began_ms);
        troubles.insert(key.clone(), Trouble { text, began_ms, ..(**recorded).clone() });
    }
    let mut troubles: Vec<Trouble> = troubles.into_values().collect();
    troubles.sort_by_key(|trouble| trouble.kind);
    troubles
}

fn by_kind(findings: &Findings) -> impl Iterator<Item = &String> {
    let mut keys: Vec<_> = findings.iter().map(|(key, finding)| (finding.kind, key)).collect();
    keys.sort_unstable();
    keys.into_iter().map(|(_, key)| key)
}

fn is_of_machines(trouble: &Trouble) -> bool {
    matches!(trouble.kind, Kind::Storm | Kind::NodeDown)
}

fn begin(look: Look<'_>, key: &str, finding: &Finding, troubles: &mut Troubles, id: u64) {
    let explains = |cause: &Trouble| {
        is_of_machines(cause) || look.now.until(cause.began_ms, FOLLOWS_WITHIN_MS).is_some()
    };
    let cause = finding.causes.iter().find(|key| troubles.get(*key).is_some_and(explains));
    let is_minor = cause.is_some() || finding.kind == Kind::Warning;
    let room = if is_minor { FOLLOWERS_UP_TO } else { TROUBLES_MAX };
    // A storm stands for its nodes, which may be thousands.
    if troubles.len() >= room || cause.is_some() && finding.kind == Kind::NodeDown {
        return;
    }
    let trouble = Trouble {
        id,
        kind: finding.kind,
        object: finding.object.clone(),
        began_ms: look.now.ms.saturating_sub(finding.hold_ms),
        text: finding.text.clone(),
        more: finding.more.clone(),
        cause: cause.cloned(),
        revision: finding.revision,
        failures: 0,
        told: Default::default(),
        told_ms: 0,
        reminders: 0,
    };
    troubles.insert(key.to_owned(), trouble);
}

/// Takes from troubles the causes that explain them no more.
fn explain(
    unexplained: &mut BTreeMap<String, u64>,
    look: Look<'_>,
    findings: &Findings,
    troubles: &mut Troubles,
) {
    let before = std::mem::take(unexplained);
    for (key, finding) in findings {
        let Some(cause) = troubles.get(key).and_then(|it| it.cause.as_ref()) else { continue };
        let explains = |other: &String| {
            troubles.get(other).is_some_and(|it| other == cause || is_of_machines(it))
        };
        let cause = match finding.causes.iter().find(|other| explains(other)) {
            Some(other) => Some(other.clone()),
            None => {
                let since_ms = before.get(key).copied().unwrap_or(look.uptime_ms);
                unexplained.insert(key.clone(), since_ms);
                // A service that then both waits and is down is still one message.
                let is_wait = |other: &&String| {
                    let waits = troubles.get(*other).filter(|it| it.kind == Kind::ServiceWaits);
                    findings.contains_key(*other)
                        && waits.is_some_and(|it| it.cause.as_ref() != Some(key))
                };
                match look.uptime_ms.saturating_sub(since_ms) < AFTERMATH_MS {
                    true => Some(cause.clone()),
                    false => finding.causes.iter().find(is_wait).cloned(),
                }
            }
        };
        troubles.entry(key.clone()).and_modify(|trouble| trouble.cause = cause);
    }
}
