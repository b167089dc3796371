//! How far a service is from what was asked: a pure function of what the managers told.
//!
//! *Flow.* [`Tracker::observe`] takes each state of the service and its tasks with the moment it
//! came; [`Tracker::verdict`] says whether to go on waiting; [`Tracker::picture`] is what people
//! see, drawn by [`draw`].
//! *Guarantees.* It never waits for ever while nothing happens: a slot that stands still for the
//! patience given, or that failed [`FAILURES_MAX`] times, ends the wait with the reason.

pub mod draw;
mod rollout;
mod slot;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use cluster_pb::types::v1 as pb;
use cluster_pb::types::v1::service_spec::Mode;
use cluster_wire::states::{HasState, JobOutcome, Observed};

pub use self::rollout::Before;
use self::rollout::Moving;
use self::slot::{Seen, Slot, fills, has_failed, slot_numbers, stops, stuck};

/// Failures of one slot after which it is not expected to run.
const FAILURES_MAX: usize = 3;
/// Once a task has failed, new ones must stay up for ten times as long, but no longer than this for it.
const SETTLE_AFTER_FAILURE_MAX: Duration = Duration::from_secs(10);
/// Slots looked at one by one; of larger services the managers show no more tasks than about
/// this, and the counts on the service tell the rest.
const SLOTS_MAX: u32 = 1500;
/// How long a service with a slot for each node may show no task at all before that is believed.
const NO_NODES_AFTER: Duration = Duration::from_secs(2);
/// Workers take a program for ready after ten seconds, also if nobody in it listens on the port that its image names.
const LISTENING_MAX: Duration = Duration::from_secs(15);
/// Of services that do not say otherwise.
const GRACE_USUAL: Duration = Duration::from_secs(10);
/// Nobody waits here for longer, whatever a service allows.
const STOP_TIME_MAX: Duration = Duration::from_secs(24 * 3600);
const EXHAUSTED: &str = "restart policy allows no further attempt";

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ProgressVerdict {
    /// Look again when something comes, or at this moment.
    Waiting {
        until: Option<Instant>,
    },
    Converged,
    /// As far as it goes without a user's word: canaries wait for promotion.
    Awaiting,
    /// An update that was paused before the change still is.
    StillPaused {
        reason: String,
    },
    /// Programs end by themselves, and well: they are no service's.
    Ending {
        reason: String,
    },
    /// Tasks fail: more time alone will not help.
    Failing {
        reason: String,
        /// What the user can do now, if the service is not simply as asked.
        ways_on: Option<String>,
    },
    /// Nothing moves.
    Stuck {
        reason: String,
    },
}

/// What one slot shows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Line {
    pub slot: u32,
    /// The slot's node, of services with a slot for each.
    pub node: String,
    pub state: String,
    /// Where it runs, why it waits.
    pub detail: String,
    /// What failed last. Whoever waits sees it; the end of the wait tells it for good.
    pub failure: String,
}

cluster_wire::state_fields! { Line { state: Observed } }

/// What people see.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Picture {
    pub wanted: u32,
    pub running: u32,
    /// Tasks of older revisions or of slots that are no longer wanted.
    pub leaving: u32,
    /// Of jobs: slots that are done.
    pub completed: Option<u32>,
    /// What an update waits for or ends with.
    pub rollout: String,
    pub lines: Vec<Line>,
    /// What is waited for although all run.
    pub watched: String,
}

#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// How long a slot may stand still.
    pub patience: Duration,
    /// How long a health check may take to say what it finds of a program that has begun.
    pub check: Duration,
    /// How long a started task of a rollout may stay not ready. The rollout usually fails before that.
    pub rollout_start: Duration,
    /// How long to wait for a job. `None` waits until it ends.
    pub job: Option<Duration>,
    /// How long all replicas must stay running before that is believed: a program that cannot
    /// work mostly ends within moments.
    pub settle: Duration,
    /// Tasks that end well have done what they are for, although the service is no job.
    pub may_end: bool,
    /// It is enough that each slot's program has begun.
    pub only_started: bool,
}

#[derive(Debug)]
pub struct Tracker {
    limits: Limits,
    began: Instant,
    /// Failures of this revision from before do not count: somebody knew of them.
    revision_before: Option<u32>,
    known_failures: Option<BTreeSet<String>>,
    seen: bool,
    /// The service as it was last observed.
    service: pb::Service,
    mode: Mode,
    wanted: u32,
    running: u32,
    leaving: u32,
    completed: u32,
    /// Of jobs: how the run ended.
    outcome: Option<JobOutcome>,
    moving: Moving,
    /// When anything moved last: slots that wait for their turn in an update move with the others.
    moved: Instant,
    slots: BTreeMap<u32, Slot>,
    all_running_since: Option<Instant>,
    /// How long a task that is asked to end may take.
    stop_time: Duration,
    /// Slots that run on as they did before the change: they have nothing to prove.
    proven: BTreeSet<u32>,
    in_doubt: bool,
    any_failed: bool,
}

impl Tracker {
    /// `before`: the service before the change, if it existed.
    pub fn new(limits: Limits, before: Before, now: Instant) -> Self {
        Self {
            limits,
            began: now,
            revision_before: before.revision,
            in_doubt: before.in_doubt,
            known_failures: None,
            seen: false,
            service: pb::Service::default(),
            mode: Mode::Unspecified,
            wanted: 0,
            running: 0,
            leaving: 0,
            completed: 0,
            outcome: None,
            moving: Moving::new(before),
            moved: now,
            slots: BTreeMap::new(),
            all_running_since: None,
            stop_time: Duration::ZERO,
            proven: BTreeSet::new(),
            any_failed: false,
        }
    }

    pub fn observe(&mut self, service: &pb::Service, tasks: &[pb::Task], now: Instant) {
        let is_first = !self.seen;
        self.seen = true;
        self.service.clone_from(service);
        self.mode = service.spec.as_ref().map_or(Mode::Unspecified, pb::ServiceSpec::mode);
        self.wanted = service.desired;
        self.stop_time = stop_time(service.spec.as_ref());
        self.completed = service.completed;
        self.outcome = service.run.as_ref().and_then(HasState::typed);
        self.moving.observe(service);
        // Of several revisions that run the same, the service counts none as outdated.
        let current = |task: &&pb::Task| {
            task.revision == service.revision || (service.outdated == 0 && fills(task))
        };
        let leaving = self.count_leaving(tasks, current);
        if leaving != self.leaving {
            self.moved = now;
        }
        self.leaving = leaving;
        let revision_before = self.revision_before;
        let may_end = self.is_job() || self.limits.may_end;
        // A task that completed did what it was for.
        let has_failed =
            |task: &pb::Task| has_failed(task) && !(may_end && task.is(Observed::Complete));
        let known = self.known_failures.get_or_insert_with(|| {
            let before = revision_before == Some(service.revision);
            let ended = tasks.iter().filter(current).filter(|task| before && has_failed(task));
            ended.map(|task| task.id.clone()).collect()
        });
        let shown = service.desired.min(SLOTS_MAX);
        let mut by_slot: BTreeMap<u32, Seen<'_>> = BTreeMap::new();
        let numbers = slot_numbers(tasks, shown);
        for task in tasks.iter().filter(|task| numbers.contains(&task.slot)) {
            let seen = by_slot.entry(task.slot).or_default();
            seen.stopping = seen.stopping.or(Some(task).filter(|task| stops(task)));
            if !current(&task) {
                seen.outdated = seen.outdated.or(Some(task)).filter(|task| fills(task));
                continue;
            }
            seen.current.push(task);
            if has_failed(task) && !known.contains(&task.id) {
                seen.failed.push(task);
            }
        }
        self.slots.retain(|slot, _| numbers.contains(slot));
        for slot in numbers {
            let seen = by_slot.remove(&slot).unwrap_or_default();
            let seen = Seen { has_end: self.is_job(), ..seen };
            if self.slots.entry(slot).or_insert_with(|| Slot::new(slot, now)).observe(&seen, now) {
                self.moved = now;
            }
        }
        let running = self.slots.iter().filter(|(_, slot)| slot.running).map(|(number, _)| *number);
        let ran_before = is_first && revision_before == Some(service.revision);
        self.proven = match ran_before && !self.in_doubt {
            true => running.collect(),
            false => running.filter(|number| self.proven.contains(number)).collect(),
        };
        self.count_running(service, shown == service.desired, now);
    }

    pub fn service(&self) -> &pb::Service {
        &self.service
    }

    /// Tasks of older revisions, and slots beyond those that are wanted.
    fn count_leaving(&self, tasks: &[pb::Task], current: impl Fn(&&pb::Task) -> bool) -> u32 {
        let old = count(tasks.iter().filter(|task| fills(task) && !current(task)));
        let slots: BTreeSet<u32> = tasks
            .iter()
            .filter(|task| fills(task))
            .filter(&current)
            .map(|task| task.slot)
            .collect();
        old + count(slots.into_iter()).saturating_sub(self.wanted)
    }

    fn count_running(&mut self, service: &pb::Service, all_shown: bool, now: Instant) {
        self.any_failed |= self.slots.values().any(|slot| !slot.failed.is_empty());
        self.running = match all_shown {
            true => count(self.slots.values().filter(|slot| self.is_good(slot))),
            false => service.running.saturating_sub(service.outdated),
        };
        let all = self.leaving == 0
            && self.running >= self.wanted
            && self.slots.values().all(|slot| self.is_good(slot));
        self.all_running_since = match (all, self.all_running_since) {
            (false, _) => None,
            (true, since) => Some(since.unwrap_or(now)),
        };
    }

    /// It runs, or is over as it should be.
    fn is_good(&self, slot: &Slot) -> bool {
        slot.running || self.has_ended(slot) || self.limits.only_started && slot.started
    }

    fn has_ended(&self, slot: &Slot) -> bool {
        self.limits.may_end && slot.done && slot.exhausted
    }

    fn is_job(&self) -> bool {
        matches!(self.mode, Mode::ReplicatedJob | Mode::GlobalJob)
    }

    pub fn verdict(&self, now: Instant) -> ProgressVerdict {
        if !self.seen {
            let until = self.began + self.limits.patience;
            if now < until {
                return ProgressVerdict::Waiting { until: Some(until) };
            }
            return ProgressVerdict::Stuck {
                reason: "no manager has applied the change yet".to_owned(),
            };
        }
        if self.is_job() {
            return self.job_verdict(now);
        }
        if let Some(verdict) = self.moving.verdict() {
            return verdict;
        }
        if let Some(since) = self.all_running_since {
            return self.settled(since, now);
        }
        // What fails is the update's business while it lasts: its policy says what comes of it.
        if !self.moving.is_active()
            && let Some(verdict) = self.failing()
        {
            return verdict;
        }
        self.patience(now)
    }

    fn job_verdict(&self, now: Instant) -> ProgressVerdict {
        let mut failures = self.slots.values().rev().map(|slot| slot.last_failure.as_str());
        let last = failures.find(|failure| !failure.is_empty()).map(|last| format!(": {last}"));
        match self.outcome {
            Some(JobOutcome::Succeeded) => ProgressVerdict::Converged,
            _ if self.limits.only_started && self.slots.values().any(|slot| slot.started) => {
                ProgressVerdict::Converged
            }
            Some(JobOutcome::Failed) => {
                let reason = format!("the job failed{}", last.unwrap_or_default());
                ProgressVerdict::Failing { reason, ways_on: None }
            }
            Some(JobOutcome::TimedOut) => ProgressVerdict::Failing {
                reason: "the job ran longer than --max-run-duration allows".to_owned(),
                ways_on: None,
            },
            // No node takes it: the wait would last until one joins.
            _ if self.mode == Mode::GlobalJob && self.wanted == 0 => {
                self.settled(self.all_running_since.unwrap_or(now), now)
            }
            _ => self.unfinished_job(now),
        }
    }

    fn unfinished_job(&self, now: Instant) -> ProgressVerdict {
        let verdict = self.patience(now);
        let deadline = self.limits.job.and_then(|limit| self.began.checked_add(limit));
        let (ProgressVerdict::Waiting { until }, Some(deadline)) = (&verdict, deadline) else {
            return verdict;
        };
        if now < deadline {
            return ProgressVerdict::Waiting {
                until: Some(until.map_or(deadline, |it| it.min(deadline))),
            };
        }
        ProgressVerdict::Stuck {
            reason: "the job has not finished within --wait-timeout".to_owned(),
        }
    }

    fn settled(&self, since: Instant, now: Instant) -> ProgressVerdict {
        if self.moving.is_active() {
            // Watched for the policy's monitor time; the managers end that.
            return ProgressVerdict::Waiting { until: None };
        }
        let settle = self.settle();
        match now >= since + settle {
            true => ProgressVerdict::Converged,
            false => ProgressVerdict::Waiting { until: Some(since + settle) },
        }
    }

    /// How long all must have been running.
    fn settle(&self) -> Duration {
        let once = self.limits.settle;
        let has_nothing_to_prove =
            |(number, slot): (&u32, &Slot)| self.proven.contains(number) || self.has_ended(slot);
        match (self.mode, self.wanted) {
            (Mode::Global | Mode::GlobalJob, 0) => NO_NODES_AFTER,
            // Nothing has to prove itself where nothing is wanted.
            (_, 0) => Duration::ZERO,
            _ if self.slots.iter().all(has_nothing_to_prove) => Duration::ZERO,
            _ if self.any_failed => (once * 10).min(once.max(SETTLE_AFTER_FAILURE_MAX)),
            _ => once,
        }
    }

    fn watched(&self) -> String {
        let settle = self.settle();
        let all_run = self.wanted > 0 && self.all_running_since.is_some();
        match all_run && !self.moving.is_active() && settle >= Duration::from_secs(1) {
            true => format!("all run; they must stay up for {} s", settle.as_secs()),
            false => String::new(),
        }
    }

    fn failing(&self) -> Option<ProgressVerdict> {
        let is_spent = |slot: &Slot| slot.exhausted && !self.has_ended(slot);
        let spent = self.slots.iter().find(|(_, slot)| is_spent(slot));
        let (number, slot) = spent
            .or_else(|| self.slots.iter().find(|(_, slot)| slot.failed.len() >= FAILURES_MAX))?;
        let (times, last) = (slot.failed.len(), &slot.last_failure);
        let reason = match (spent, slot.ended_well) {
            (Some(_), _) => format!("slot {number}: {last}; its {EXHAUSTED}"),
            (None, true) => format!("slot {number} ended {times} times, last: {last}"),
            (None, false) => format!("slot {number} failed {times} times, last: {last}"),
        };
        Some(match slot.ended_well {
            true => ProgressVerdict::Ending { reason },
            false => ProgressVerdict::Failing { reason, ways_on: None },
        })
    }

    /// The slot that stands still for longest decides.
    fn patience(&self, now: Instant) -> ProgressVerdict {
        // Some waits are asked for: a turn in an update or among a job's tasks, a back-off, a job's
        // own time.
        let asked_for = |slot: &Slot| match (self.is_job(), self.moving.is_active()) {
            (true, _) => slot.waits_its_turn || slot.waits_for_start || slot.done,
            (false, true) => slot.waits_its_turn,
            (false, false) => false,
        };
        let still = |slot: &Slot| match (slot.waits_its_turn, slot.waits_for_stop) {
            (true, _) => self.moved,
            (false, true) => slot.since + self.stop_time,
            (false, false) => slot.since,
        };
        let behind = self.slots.iter().filter(|(_, slot)| !slot.running && !asked_for(slot));
        let mut patience = self.limits.patience;
        let (since, reason) = match behind.min_by_key(|(_, slot)| still(slot)) {
            Some((number, slot)) => {
                if slot.is_checked {
                    patience = patience.max(self.limits.check);
                }
                if slot.is_checked && self.moving.is_active() {
                    patience = patience.max(self.limits.rollout_start);
                }
                if slot.awaits_listener {
                    patience = patience.max(LISTENING_MAX);
                }
                (still(slot), stuck(*number, slot))
            }
            None if self.is_job() || self.moving.is_active() => {
                return ProgressVerdict::Waiting { until: None };
            }
            None => (self.moved, draw::overall(&self.picture())),
        };
        if now >= since + patience {
            return ProgressVerdict::Stuck { reason };
        }
        ProgressVerdict::Waiting { until: Some(since + patience) }
    }

    /// What people see while they wait.
    pub fn picture(&self) -> Picture {
        let is_shown = |slot: &&Slot| !(self.is_job() && (slot.waits_its_turn || slot.done));
        Picture {
            wanted: self.wanted,
            running: self.running,
            leaving: self.leaving,
            completed: self.is_job().then_some(self.completed),
            rollout: self.moving.describe(),
            watched: self.watched(),
            lines: self.slots.values().filter(is_shown).map(|slot| slot.line.clone()).collect(),
        }
    }
}

/// Grace after the stop signal, and before it the time for open connections.
fn stop_time(spec: Option<&pb::ServiceSpec>) -> Duration {
    let Some(task) = spec.and_then(|spec| spec.task.as_ref()) else { return GRACE_USUAL };
    let grace = task.container.as_ref().and_then(|container| container.stop_grace_period_ms);
    let grace = grace.map_or(GRACE_USUAL, Duration::from_millis);
    grace.saturating_add(Duration::from_millis(task.drain_timeout_ms)).min(STOP_TIME_MAX)
}

fn count<T>(items: impl Iterator<Item = T>) -> u32 {
    u32::try_from(items.count()).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests;
