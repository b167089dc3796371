//! Scheduled jobs that do not succeed although no task fails: launches are skipped, replaced or pile up.

use cluster_model::alerts::Kind;
use cluster_model::event::{Event, Happened, KEPT_MS};
use cluster_model::spec::{Overlap, Schedule};
use cluster_model::{JobOutcome, Service, State};

use super::finding::Finding;
use super::{Look, MINUTE_MS};

/// With overlap `allow`, this many unfinished launches without a success in between are a trouble.
const UNFINISHED_MAX: usize = 10;

#[derive(Debug, Default)]
pub(super) struct Memory {
    is_initialized: bool,
    /// The name of the newest unfinished launch at the previous evaluation.
    running: Option<String>,
    missed: Option<Missed>,
}

#[derive(Debug)]
struct Missed {
    /// A success from this moment on resolves it.
    at_ms: u64,
    /// The alert's text, which begins with the job's name.
    text: String,
}

impl Memory {
    pub fn find(&mut self, look: Look<'_>, job: &Service) -> Option<Finding> {
        let (state, name) = (look.state, &job.spec.name);
        let schedule = job.spec.job.schedule.as_ref()?;
        if !std::mem::replace(&mut self.is_initialized, true) {
            self.missed = look.open(Kind::JobFailed, name).map(|open| Missed {
                at_ms: look.now.since(open.began_ms),
                text: open.text.clone(),
            });
        }
        let is_running = |it: &&Service| !it.removed && it.run.outcome == JobOutcome::Unfinished;
        let mut running: Vec<&Service> = state.children(job.id).filter(is_running).collect();
        running.sort_unstable_by_key(|it| (it.created_at_ms, it.id));
        let previous =
            std::mem::replace(&mut self.running, running.last().map(|it| it.spec.name.clone()));
        let overlapping = match schedule.overlap {
            Overlap::Forbid => None,
            Overlap::Replace => previous.and_then(|it| replaced(state, job, &it, running.last()?)),
            Overlap::Allow => running.iter().nth_back(UNFINISHED_MAX - 1).map(|it| Missed {
                at_ms: it.created_at_ms,
                text: format!("{name} has {} launches that have not finished", running.len()),
            }),
        };
        let missed = overlapping.or_else(|| skipped(look, job, schedule, running.last().copied()));
        self.missed = missed
            .or(self.missed.take())
            .filter(|it| !successes(state, job).any(|(_, at_ms)| at_ms >= it.at_ms));
        let text = &self.missed.as_ref()?.text;
        let task = running
            .first()
            .and_then(|it| state.tasks_of_service(it.id).max_by_key(|task| task.version));
        Some(Finding {
            task: task.map(|it| it.id),
            ..Finding::of_service_verbatim(Kind::JobFailed, job, text)
        })
    }
}

/// Whether the launch for the schedule's latest moment has succeeded.
pub(super) fn latest_succeeded(state: &State, job: &Service) -> bool {
    let latest = latest_name(job);
    successes(state, job).any(|(name, _)| name == latest)
}

fn latest_name(job: &Service) -> String {
    format!("{}-{}", job.spec.name, job.last_launch_ms / MINUTE_MS)
}

fn last_end<'a>(state: &'a State, job: &Service) -> Option<&'a Event> {
    state.events()?.last_launch(&job.spec.name).filter(|it| it.at_ms >= job.created_at_ms)
}

/// The names and end times of successful launches. A launch that is not kept leaves only an event.
fn successes<'a>(state: &'a State, job: &Service) -> impl Iterator<Item = (&'a str, u64)> {
    let outcome = JobOutcome::Succeeded;
    let kept = state.children(job.id).filter(move |it| it.run.outcome == outcome);
    let event = last_end(state, job).filter(|it| it.happened == Happened::JobEnded { outcome });
    kept.map(|it| (it.spec.name.as_str(), it.run.finished_at_ms))
        .chain(event.map(|it| (it.name.as_str(), it.at_ms)))
}

fn exists_or_ended(state: &State, job: &Service, launch: &str) -> bool {
    state.children(job.id).any(|it| !it.removed && it.spec.name == launch)
        || last_end(state, job).is_some_and(|it| it.name == launch)
}

fn replaced(state: &State, job: &Service, previous: &str, successor: &Service) -> Option<Missed> {
    (!exists_or_ended(state, job, previous)).then(|| Missed {
        at_ms: successor.created_at_ms,
        text: format!("{} replaced its launch {previous}, which had not finished", job.spec.name),
    })
}

/// The state records a skipped launch only as a moment of the schedule for which there is no launch.
fn skipped(
    look: Look<'_>,
    job: &Service,
    schedule: &Schedule,
    running: Option<&Service>,
) -> Option<Missed> {
    let (state, name, at_ms) = (look.state, &job.spec.name, job.last_launch_ms);
    // Creating the job or changing its schedule also sets the moment.
    let was_due =
        at_ms.is_multiple_of(MINUTE_MS) && ![job.created_at_ms, job.updated_at_ms].contains(&at_ms);
    if !was_due || exists_or_ended(state, job, &latest_name(job)) {
        return None;
    }
    if let Some(running) = running.filter(|_| schedule.overlap == Overlap::Forbid) {
        let text = format!("{name} skipped a launch: {} has not finished", running.spec.name);
        return Some(Missed { at_ms, text });
    }
    // A launch that ran leaves no trace once it has been removed and its event has expired.
    let would_leave_trace = look.now.date_ms.saturating_sub(at_ms) < KEPT_MS / 2
        && (schedule.keep_succeeded > 0 || last_end(state, job).is_some());
    would_leave_trace.then(|| Missed { at_ms, text: format!("{name} missed its latest launch") })
}
