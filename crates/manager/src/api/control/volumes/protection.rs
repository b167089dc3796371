//! What protects a part, as users see it; and the size that a volume needs for that.

use cluster_model::State;
use cluster_model::volume::backups::Backup;
use cluster_model::volume::copies::{CopyState, SecondCopy};
use cluster_model::volume::protection::{BTRFS_SIZE_MIN, Form};
use cluster_model::volume::restoring::{Aside, Snapshot};
use cluster_model::volume::{Outcome, Part, Volume, VolumeSpec};
use cluster_pb::control::v1 as pb;
use cluster_planner::data::{backups, failed_rollback_remedy, why_no_second_copy};
use cluster_wire::Failure;

use super::node_name;
use crate::context::Context;
use crate::dispatch::volumes::measure;

/// The fields of a part that tell of its protection. `age_ms` is what the node of its second copy says.
pub(super) fn shown(
    state: &State,
    volume: &Volume,
    part: &Part,
    age_ms: Option<u64>,
    now_ms: u64,
) -> pb::VolumePart {
    let backups = pb::PartBackups {
        last: part.backups.last.as_ref().map(backup),
        running: part.backups.run.iter().map(|run| run.work.to_string()).collect(),
        backed_up: part.backups.backed_up.as_ref().map(outcome),
        checked: part.backups.checked.as_ref().map(outcome),
        overdue: backups::is_overdue(volume, part, now_ms),
    };
    pb::VolumePart {
        stored_as: volume.form(part).to_string(),
        converting: volume.is_to_convert(part) && part.epoch > 0,
        second: part.second.as_ref().map(|it| second(state, it, age_ms, now_ms)),
        replacement: part.replacement.as_ref().map(|it| second(state, it, None, now_ms)),
        lacks_second: why_no_second_copy(state, volume, part).unwrap_or_default().to_owned(),
        snapshots: part.snapshots.iter().map(snapshot).collect(),
        set_aside: part.asides.iter().map(|it| aside(state, it)).collect(),
        backups: (backups != pb::PartBackups::default()).then_some(backups),
        former_backup_target: part.former_backup_target.clone(),
        restoring: part.restore.is_some(),
        restored: part.restored.as_ref().map(outcome),
        rollback_remedy: state
            .failed_rollback(part)
            .map(failed_rollback_remedy)
            .unwrap_or_default(),
        awaits_finish: part.transfer.as_ref().is_some_and(|transfer| transfer.awaits_finish),
        lost: part.lost,
        ..pb::VolumePart::default()
    }
}

fn second(state: &State, second: &SecondCopy, age_ms: Option<u64>, now_ms: u64) -> pb::SecondCopy {
    let as_of_ms = match second.state {
        CopyState::Late { as_of_ms } => as_of_ms,
        CopyState::Filling | CopyState::Current => None,
    };
    pb::SecondCopy {
        node: node_name(state, second.node),
        state: second.state.to_string(),
        age_ms: age_ms.or(as_of_ms.map(|at_ms| now_ms.saturating_sub(at_ms))),
        node_down: state.is_down(second.node),
        trouble: second.trouble.clone().unwrap_or_default(),
        takes_over: second.takeover.is_some(),
    }
}

pub(super) fn snapshot(snapshot: &Snapshot) -> pb::VolumeSnapshot {
    let Snapshot { number, at_ms, of_revision, before_revision, .. } = *snapshot;
    pb::VolumeSnapshot { number, at_ms, of_revision, before_revision }
}

pub(super) fn aside(state: &State, aside: &Aside) -> pb::SetAside {
    pb::SetAside {
        number: aside.number,
        node: node_name(state, aside.node),
        at_ms: aside.at_ms,
        until_ms: aside.until_ms(),
        cause: aside.cause.to_string(),
    }
}

fn backup(backup: &Backup) -> pb::Backup {
    let Backup { id, at_ms, bytes, method } = backup.clone();
    pb::Backup { id, at_ms, bytes, method: method.name().to_owned(), set: Vec::new() }
}

fn outcome(outcome: &Outcome) -> pb::WorkOutcome {
    let Outcome { ticket, at_ms, error } = outcome.clone();
    pb::WorkOutcome { ticket, at_ms, error: error.unwrap_or_default() }
}

/// Gives a volume that is to be converted its size: what was asked for, or twice what its folders hold.
pub(super) async fn sized(
    context: &Context,
    state: &State,
    name: &str,
    volume: &Volume,
    spec: VolumeSpec,
) -> Result<VolumeSpec, Failure> {
    let is_folder = |part: &Part| volume.form(part) == Form::Folder && part.written;
    let is_new = spec.protection.needs_btrfs() && !volume.spec.protection.needs_btrfs();
    if !is_new || !volume.parts.values().any(is_folder) {
        return Ok(spec.with_size());
    }
    let measured = measure(&context.dispatch.images, state).await;
    let folders = volume.parts.iter().filter(|(_, part)| is_folder(part));
    let used =
        folders.map(|(part, it)| measured.get(&(name.to_owned(), *part, it.epoch))?.used_bytes);
    let most = used.collect::<Option<Vec<u64>>>().and_then(|used| used.into_iter().max());
    let refuse = |problem: &str| Err(Failure::invalid_field("size", problem));
    match (spec.size_bytes, most) {
        (0, None) => refuse("its data could not be measured; give a size"),
        (0, Some(most)) => {
            let size_bytes = most.saturating_mul(2).max(1).next_multiple_of(BTRFS_SIZE_MIN);
            Ok(VolumeSpec { size_bytes, ..spec })
        }
        (size, Some(most)) if size.max(BTRFS_SIZE_MIN) < most => {
            refuse(&format!("a part holds {} MiB; give more", most >> 20))
        }
        _ => Ok(spec.with_size()),
    }
}
