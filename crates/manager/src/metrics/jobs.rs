//! The leader's metrics of jobs. Launches count for their scheduled service.

use cluster_daemon::metrics::Exposition;
use cluster_model::event::Happened;
use cluster_model::{JobOutcome, Service, State};
use cluster_planner::cron::next_after;

use super::seconds;
use crate::usage::sums::listed;

pub(super) fn write(text: &mut Exposition, state: &State, now_ms: u64) {
    for job in listed(state).filter(|service| service.spec.mode.is_job()) {
        let (labels, runs) = ([job.spec.name.as_str()], finished_runs(state, job));
        let has_failed = runs.iter().max().is_some_and(|(_, succeeded)| !succeeded);
        text.add(super::JOB_FAILED, &labels, has_failed.into());
        let success_ms =
            runs.iter().filter_map(|(at_ms, succeeded)| succeeded.then_some(*at_ms)).max();
        if let Some(at_ms) = success_ms {
            text.add(super::JOB_LAST_SUCCESS, &labels, seconds(at_ms));
        }
        let Some(schedule) = &job.spec.job.schedule else { continue };
        // Without kept launches, a success may have left no trace.
        if success_ms.is_some() || schedule.keep_succeeded > 0 {
            let first_ms = next_after(schedule, success_ms.unwrap_or(job.created_at_ms));
            let second_ms = first_ms.and_then(|at_ms| next_after(schedule, at_ms));
            text.add(super::JOB_OVERDUE, &labels, second_ms.is_some_and(|it| it < now_ms).into());
        }
    }
}

/// Returns when each known run ended, and whether it succeeded. The last launch may be known only from its event.
fn finished_runs(state: &State, job: &Service) -> Vec<(u64, bool)> {
    let kept =
        state.children(job.id).chain([job]).map(|it| (it.run.finished_at_ms, it.run.outcome));
    let event = state.events().and_then(|events| events.last_launch(&job.spec.name));
    let recorded = event.and_then(|event| match event.happened {
        // An older event belongs to a removed job of the same name.
        Happened::JobEnded { outcome } if event.at_ms >= job.created_at_ms => {
            Some((event.at_ms, outcome))
        }
        _ => None,
    });
    let finished = kept.chain(recorded).filter(|(_, outcome)| *outcome != JobOutcome::Unfinished);
    finished.map(|(at_ms, outcome)| (at_ms, outcome == JobOutcome::Succeeded)).collect()
}
