//! Job metrics, exported by the leader. A launch (one run of a scheduled job) is attributed to its parent service.

use cluster_daemon::metrics::Exposition;
use cluster_model::event::EventDetail;
use cluster_model::{JobOutcome, Service, State};
use cluster_planner::cron::next_after;

use super::ms_to_seconds;
use crate::usage::aggregate::top_level_services;

pub(super) fn write(page: &mut Exposition, state: &State, now_ms: u64) {
    for job in top_level_services(state).filter(|service| service.spec.mode.is_job()) {
        let (labels, runs) = ([job.spec.name.as_str()], finished_runs(state, job));
        let last_run_failed = runs.iter().max().is_some_and(|(_, succeeded)| !succeeded);
        page.add(super::JOB_FAILED, &labels, last_run_failed.into());
        let last_success_ms =
            runs.iter().filter_map(|(at_ms, succeeded)| succeeded.then_some(*at_ms)).max();
        if let Some(at_ms) = last_success_ms {
            page.add(super::JOB_LAST_SUCCESS, &labels, ms_to_seconds(at_ms));
        }
        let Some(schedule) = &job.spec.job.schedule else { continue };
        // If successful launches are not retained, a success may have left no record. The job could then wrongly appear
        // overdue, so the metric is omitted unless a success is known.
        if last_success_ms.is_some() || schedule.keep_succeeded > 0 {
            let first_due_ms = next_after(schedule, last_success_ms.unwrap_or(job.created_at_ms));
            let second_due_ms = first_due_ms.and_then(|at_ms| next_after(schedule, at_ms));
            page.add(
                super::JOB_OVERDUE,
                &labels,
                second_due_ms.is_some_and(|due_ms| due_ms < now_ms).into(),
            );
        }
    }
}

/// Returns when each known run ended, and whether it succeeded. The last launch may be known only from its event.
fn finished_runs(state: &State, job: &Service) -> Vec<(u64, bool)> {
    let retained = state
        .launched_jobs(job.id)
        .chain([job])
        .map(|service| (service.run.finished_at_ms, service.run.outcome));
    let event = state.events().and_then(|events| events.last_job_result(&job.spec.name));
    let from_event = event.and_then(|event| match event.detail {
        // An older event belongs to a removed job of the same name.
        EventDetail::JobEnded { outcome } if event.at_ms >= job.created_at_ms => {
            Some((event.at_ms, outcome))
        }
        _ => None,
    });
    let finished =
        retained.chain(from_event).filter(|(_, outcome)| *outcome != JobOutcome::Unfinished);
    finished.map(|(at_ms, outcome)| (at_ms, outcome == JobOutcome::Succeeded)).collect()
}
