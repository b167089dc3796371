//! Metrics of volumes, their second copies (replicas) and backups, exported by the leader. Unknown values are omitted.

use cluster_daemon::metrics::Exposition;
use cluster_model::State;
use cluster_model::volume::copies::CopyState;
use cluster_model::volume::{OperationOutcome, Part, PartName, Volume};
use cluster_planner::data::backups::is_overdue;

use super::ms_to_seconds;
use crate::dispatch::volumes::PartMeasurements;

pub(super) fn write(
    page: &mut Exposition,
    state: &State,
    measurements: &PartMeasurements,
    now_ms: u64,
) {
    for (name, volume) in state.volumes() {
        write_volume(page, state, (name, volume), measurements, now_ms);
    }
    let settings = state.data_settings();
    if !settings.backup_to.is_empty() {
        page.add(super::STATE_BACKUP_FAILED, &[], settings.state_backup_error.is_some().into());
        if let at_ms @ 1.. = settings.state_backup_at_ms {
            page.add(super::STATE_BACKUP_AGE, &[], ms_to_seconds(now_ms.saturating_sub(at_ms)));
        }
    }
}

pub(super) fn write_volume(
    page: &mut Exposition,
    state: &State,
    (name, volume): (&str, &Volume),
    measurements: &PartMeasurements,
    now_ms: u64,
) {
    let protection = &volume.spec.protection;
    let failure_gauge = |outcome: &Option<OperationOutcome>| {
        outcome.as_ref().map(|result| result.error.is_some().into())
    };
    for (part_name, part) in &volume.parts {
        // The epoch identifies one copy of the part: the primary or its second copy.
        let usage_at_epoch = |epoch| measurements.get(&(name.to_owned(), *part_name, epoch));
        let space = usage_at_epoch(part.epoch).filter(|usage| usage.size_bytes > 0);
        let lag_ms = part.second.as_ref().and_then(|copy| {
            usage_at_epoch(copy.epoch).and_then(|usage| usage.age_ms).or(match copy.state {
                CopyState::Late { as_of_ms } => as_of_ms.map(|at_ms| now_ms.saturating_sub(at_ms)),
                CopyState::Filling | CopyState::Current => None,
            })
        });
        let (needs_copy, backups) = (protection.second_copy && part.written, &part.backups);
        let backup_age_ms = backups.last.as_ref().map(|last| now_ms.saturating_sub(last.at_ms));
        let overdue = (protection.backup_every_ms > 0).then(|| is_overdue(volume, part, now_ms));
        let label = part_label(state, *part_name);
        for (metric, value) in [
            (
                super::VOLUME_USED,
                space.and_then(|usage| usage.used_bytes).map(|bytes| bytes as f64),
            ),
            (super::VOLUME_SIZE, space.map(|usage| usage.size_bytes as f64)),
            (super::REPLICATION_UP, needs_copy.then(|| is_replicated(state, part).into())),
            (super::REPLICATION_LAG, lag_ms.map(ms_to_seconds)),
            (super::BACKUP_AGE, backup_age_ms.map(ms_to_seconds)),
            (super::BACKUP_OVERDUE, overdue.map(f64::from)),
            (super::BACKUP_FAILED, failure_gauge(&backups.last_attempt)),
            (super::BACKUP_CHECK_FAILED, failure_gauge(&backups.last_check)),
        ] {
            value.into_iter().for_each(|value| page.add(metric, &[name, &label], value));
        }
    }
}

fn is_replicated(state: &State, part: &Part) -> bool {
    part.second
        .as_ref()
        .is_some_and(|copy| copy.state == CopyState::Current && !state.is_node_down(copy.node))
}

/// Returns the name of a part (one node-local instance of a volume) as `volume ls` shows it.
fn part_label(state: &State, part: PartName) -> String {
    match part {
        PartName::Node(id) => {
            state.node(id).map_or_else(|| id.to_string(), |node| node.name.clone())
        }
        _ => part.to_string(),
    }
}
