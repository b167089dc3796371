//! Encodes the protection of a part for users: its second copy (replica on another node), snapshots and backups. Also
//! computes the volume size that the protection requires.
//!
//! *Set-aside* data is earlier content that was kept when it was replaced.

use cluster_model::State;
use cluster_model::volume::backups::BackupRecord;
use cluster_model::volume::copies::{CopyState, SecondCopy};
use cluster_model::volume::protection::{BTRFS_SIZE_MIN, StorageKind};
use cluster_model::volume::restore::{PartSnapshot, SetAsideData};
use cluster_model::volume::{OperationOutcome, Part, Volume, VolumeSpec};
use cluster_pb::control::v1 as pb;
use cluster_planner::data::{backups, failed_rollback_remedy, why_no_second_copy};
use cluster_wire::ApiError;

use super::node_name;
use crate::context::ManagerContext;
use crate::dispatch::volumes::measure_parts;

/// Returns a part in which only the protection fields are set. `age_ms` is the age of the second copy as its node
/// reports it.
pub(super) fn protection_to_pb(
    state: &State,
    volume: &Volume,
    part: &Part,
    age_ms: Option<u64>,
    now_ms: u64,
) -> pb::VolumePart {
    let backups = pb::PartBackups {
        last: part.backups.last.as_ref().map(backup_to_pb),
        running: part.backups.run.iter().map(|run| run.work.to_string()).collect(),
        backed_up: part.backups.last_attempt.as_ref().map(outcome_to_pb),
        checked: part.backups.last_check.as_ref().map(outcome_to_pb),
        overdue: backups::is_overdue(volume, part, now_ms),
        may_be_on_node: false,
    };
    pb::VolumePart {
        stored_as: volume.part_storage(part).to_string(),
        converting: volume.needs_conversion(part) && part.epoch > 0,
        second: part.second.as_ref().map(|copy| second_copy_to_pb(state, copy, age_ms, now_ms)),
        replacement: part
            .replacement
            .as_ref()
            .map(|copy| second_copy_to_pb(state, copy, None, now_ms)),
        lacks_second: why_no_second_copy(state, volume, part).unwrap_or_default().to_owned(),
        snapshots: part.snapshots.iter().map(snapshot_to_pb).collect(),
        set_aside: part.set_aside.iter().map(|entry| set_aside_to_pb(state, entry)).collect(),
        backups: (backups != pb::PartBackups::default()).then_some(backups),
        former_backup_target: part.former_backup_target.clone(),
        restoring: part.restore.is_some(),
        is_partly_loaded: part.restore.iter().any(|restore| restore.dump.failed_loads > 0),
        restore_waits_for_user: part.restore.iter().any(|restore| restore.waits_for_user()),
        restored: part.last_restore.as_ref().map(outcome_to_pb),
        rollback_remedy: state
            .service_with_failed_rollback(part)
            .map(failed_rollback_remedy)
            .unwrap_or_default(),
        awaits_finish: part.transfer.as_ref().is_some_and(|transfer| transfer.awaits_finish),
        lost: part.lost,
        ..pb::VolumePart::default()
    }
}

fn second_copy_to_pb(
    state: &State,
    second_copy: &SecondCopy,
    age_ms: Option<u64>,
    now_ms: u64,
) -> pb::SecondCopy {
    let as_of_ms = match second_copy.state {
        CopyState::Late { as_of_ms } => as_of_ms,
        CopyState::Filling | CopyState::Current => None,
    };
    pb::SecondCopy {
        node: node_name(state, second_copy.node),
        state: second_copy.state.to_string(),
        age_ms: age_ms.or(as_of_ms.map(|at_ms| now_ms.saturating_sub(at_ms))),
        node_down: state.is_node_down(second_copy.node),
        trouble: second_copy.error.clone().unwrap_or_default(),
        takes_over: second_copy.takeover.is_some(),
    }
}

pub(super) fn snapshot_to_pb(snapshot: &PartSnapshot) -> pb::VolumeSnapshot {
    let PartSnapshot { number, at_ms, of_revision, before_revision, .. } = *snapshot;
    pb::VolumeSnapshot { number, at_ms, of_revision, before_revision }
}

pub(super) fn set_aside_to_pb(state: &State, aside: &SetAsideData) -> pb::SetAside {
    pb::SetAside {
        number: aside.number,
        node: node_name(state, aside.node),
        at_ms: aside.at_ms,
        until_ms: aside.expires_at_ms(),
        cause: aside.cause.to_string(),
    }
}

fn backup_to_pb(backup: &BackupRecord) -> pb::Backup {
    let BackupRecord { id, at_ms, bytes, method } = backup.clone();
    pb::Backup { id, at_ms, bytes, method: method.name().to_owned(), set: Vec::new() }
}

fn outcome_to_pb(outcome: &OperationOutcome) -> pb::WorkOutcome {
    let OperationOutcome { operation_id, at_ms, error } = outcome.clone();
    pb::WorkOutcome { ticket: operation_id, at_ms, error: error.unwrap_or_default() }
}

/// Sets the size of a volume that will be converted from plain directories to btrfs: the requested size, or else twice
/// the disk usage of its largest part.
pub(super) async fn with_conversion_size(
    context: &ManagerContext,
    state: &State,
    name: &str,
    volume: &Volume,
    spec: VolumeSpec,
) -> Result<VolumeSpec, ApiError> {
    let is_directory =
        |part: &Part| volume.part_storage(part) == StorageKind::Folder && part.written;
    let newly_needs_btrfs = spec.protection.needs_btrfs() && !volume.spec.protection.needs_btrfs();
    if !newly_needs_btrfs || !volume.parts.values().any(is_directory) {
        return Ok(spec.with_valid_size());
    }
    let measurements = measure_parts(&context.dispatch.images, state).await;
    let directories = volume.parts.iter().filter(|(_, part)| is_directory(part));
    let used = directories.map(|(part, stored)| {
        measurements.get(&(name.to_owned(), *part, stored.epoch))?.used_bytes
    });
    let max_used = used.collect::<Option<Vec<u64>>>().and_then(|used| used.into_iter().max());
    let reject = |problem: &str| Err(ApiError::invalid_field("size", problem));
    match (spec.size_bytes, max_used) {
        (0, None) => reject("its data could not be measured; give a size"),
        (0, Some(max_used)) => {
            let size_bytes = max_used.saturating_mul(2).max(1).next_multiple_of(BTRFS_SIZE_MIN);
            Ok(VolumeSpec { size_bytes, ..spec })
        }
        (size, Some(max_used)) if size.max(BTRFS_SIZE_MIN) < max_used => {
            reject(&format!("a part holds {} MiB; give more", max_used >> 20))
        }
        _ => Ok(spec.with_valid_size()),
    }
}
