//! What is wrong with a job: its run failed, its attempts keep failing, or it waits for a node.
//!
//! All launches of a schedule are one object, so a job that fails every minute is one trouble until a launch succeeds.

use cluster_model::alerts::Kind;
use cluster_model::event::Happened;
use cluster_model::spec::ATTENDED_LABEL;
use cluster_model::{JobOutcome, Service, State, Task};

use super::finding::Finding;
use super::services::{has_failed, waits};
use super::{Look, words};
use crate::slots::Slots;

/// A job may try again by itself, but one without a limit of attempts would never fail.
const ATTEMPTS_MAX: u32 = 5;

/// `missed` is the finding about a missed launch. A failure takes precedence, because it names a cause.
pub(super) fn find(
    look: Look<'_>,
    service: &Service,
    missed: Option<Finding>,
    found: &mut Vec<Finding>,
) {
    // Somebody sits in front of it.
    if service.spec.task.container.labels.contains_key(ATTENDED_LABEL) {
        return;
    }
    let mut runs: Vec<&Service> = match service.spec.job.schedule {
        Some(_) => look.state.children(service.id).filter(|run| !run.removed).collect(),
        None => vec![service],
    };
    runs.sort_unstable_by_key(|run| (run.created_at_ms, run.id));
    let mut unfinished = runs.iter().filter(|run| run.run.outcome == JobOutcome::Unfinished);
    found.extend(unfinished.find_map(|run| waits(look, service, &Slots::of(look.state, run.id))));
    // A launch that succeeded and was not kept leaves only its moment. One that still runs ends no trouble yet.
    let keeps_none = service.spec.job.schedule.as_ref().is_some_and(|it| it.keep_succeeded == 0);
    let is_running = |run: &&Service| run.run.outcome == JobOutcome::Unfinished;
    let is_open = look.open(Kind::JobFailed, &service.spec.name).is_some();
    if keeps_none && !(is_open && runs.iter().any(is_running)) {
        runs.retain(|run| is_running(run) || run.run.finished_at_ms >= service.last_launch_ms);
    }
    let since_success = runs.iter().rev().take_while(|it| it.run.outcome != JobOutcome::Succeeded);
    let failure = since_success.filter_map(|run| failed(look.state, service, run)).next();
    found.extend(failure.or(missed).or_else(|| failed_and_gone(look, service)));
}

/// A launch that failed may be removed before the next look, or long before the next launch.
fn failed_and_gone(look: Look<'_>, service: &Service) -> Option<Finding> {
    let (state, name) = (look.state, &service.spec.name);
    service.spec.job.schedule.as_ref()?;
    let last = state.events()?.last_launch(name).filter(|it| it.at_ms >= service.created_at_ms);
    let Some(last) = last else {
        // Its event is forgotten after a day.
        let open = look.open(Kind::JobFailed, name)?;
        return Some(Finding::of_service_verbatim(Kind::JobFailed, service, &open.text));
    };
    let has_failed = last.happened != Happened::JobEnded { outcome: JobOutcome::Succeeded };
    let text = format!("failed: its launch {} is not kept", last.name);
    (has_failed && state.service_named(&last.name).is_none())
        .then(|| Finding::of_service(Kind::JobFailed, service, &text))
}

fn failed(state: &State, service: &Service, run: &Service) -> Option<Finding> {
    let tasks = || state.tasks_of_service(run.id).filter(|task| task.revision == run.revision);
    let retries = |task: &Task| task.is_wanted() && task.restarts >= ATTEMPTS_MAX;
    let what = match run.run.outcome {
        JobOutcome::Failed => "failed",
        JobOutcome::TimedOut => "ran longer than it may",
        JobOutcome::Unfinished if tasks().any(retries) => "keeps failing",
        JobOutcome::Unfinished | JobOutcome::Succeeded => return None,
    };
    let failure = tasks().filter(|task| has_failed(task)).max_by_key(|task| task.version);
    let why = failure.map(|task| format!(": {}", words::failure(state, task))).unwrap_or_default();
    Some(Finding {
        task: failure.or_else(|| tasks().max_by_key(|task| task.version)).map(|task| task.id),
        more: format!("clusterctl explain {}", run.spec.name),
        ..Finding::of_service(Kind::JobFailed, service, &format!("{what}{why}"))
    })
}
