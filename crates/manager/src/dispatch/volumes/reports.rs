//! Converts a worker's report on second copies, snapshots, backups and restores into state changes. Workers resend
//! their reports, so only new information is recorded, and only if it comes from the node that was assigned the work.
//!
//! A *takeover* is the failover to the second copy.

use cluster_model::ClusterVersion;
use cluster_model::volume::backups::BackupRecord;
use cluster_model::volume::change::DumpLoadReport;
use cluster_model::volume::change::{DataChange, PartChange};
use cluster_model::volume::copies::{CopyState, SecondCopy};
use cluster_model::volume::restore::PartSnapshot;
use cluster_model::{NodeId, State};
use cluster_pb::dispatcher::v1 as pb;

use super::NodeVolumes;
use super::protection::NamedPart;

/// Maximum number of characters of a worker's message that are stored in the state.
const MAX_TEXT_CHARS: usize = 500;
/// Maximum number of snapshots per part in the state. Volumes retain fewer than this.
const MAX_SNAPSHOTS: usize = 32;

pub(super) fn to_changes(
    state: &State,
    node: NodeId,
    volumes: &NodeVolumes,
    report: &pb::VolumeReport,
    now_ms: u64,
) -> Vec<DataChange> {
    let mut changes = Vec::new();
    for part in volumes.parts(state).take_while(|_| state.has_had_protection()) {
        let is_home = part.record.home == node;
        let replication =
            part.record.replicas().map(|replica| replication_change(replica, report, now_ms));
        let from_home = replication.chain([snapshots_change(part, report, now_ms)]);
        let from_any_node = [
            takeover_change(part, node, report),
            repository_change(part, node, report),
            completion_change(state, part, node, report),
        ];
        let updates = from_home.filter(|_| is_home).chain(from_any_node).flatten();
        changes.extend(updates.map(|change| {
            DataChange::for_part(part.volume_name, part.part_name, part.record.epoch, change)
        }));
    }
    changes
}

fn bounded_text(message: &str) -> Option<String> {
    (!message.is_empty()).then(|| message.chars().take(MAX_TEXT_CHARS).collect())
}

fn replication_change(
    secondary: &SecondCopy,
    report: &pb::VolumeReport,
    now_ms: u64,
) -> Option<PartChange> {
    let is_match = |status: &&pb::ShippedPart| status.ticket == secondary.operation_id;
    let status = report.shipped.iter().find(is_match)?;
    let state = match status.state() {
        pb::shipped_part::State::Filling => CopyState::Filling,
        pb::shipped_part::State::Current => CopyState::Current,
        pb::shipped_part::State::Late => {
            let is_age_known = status.age_ms > 0;
            CopyState::Late { as_of_ms: is_age_known.then(|| now_ms.saturating_sub(status.age_ms)) }
        }
    };
    let (trouble, home_failed) = (bounded_text(&status.trouble), status.home_failed);
    let has_changed = (secondary.state_after_report(state), &trouble, home_failed)
        != (secondary.state, &secondary.error, secondary.home_failed);
    has_changed.then_some(PartChange::ReplicationReport {
        operation_id: secondary.operation_id,
        state,
        trouble,
        home_failed,
    })
}

fn snapshots_change(
    part: NamedPart<'_>,
    report: &pb::VolumeReport,
    now_ms: u64,
) -> Option<PartChange> {
    let reported = report
        .snapshots
        .iter()
        .find(|reported| reported.copy == part.copy_at_epoch(part.record.epoch))?;
    let recorded = &part.record.snapshots;
    let retained = reported.snapshots.iter().take(MAX_SNAPSHOTS).filter_map(|reported| {
        recorded.iter().find(|recorded| recorded.number == reported.number).cloned().or_else(|| {
            Some(PartSnapshot {
                number: reported.number,
                at_ms: now_ms.saturating_sub(reported.age_ms),
                service: reported.service_id.parse().ok()?,
                of_revision: reported.of_revision,
                before_revision: reported.before_revision,
            })
        })
    });
    let retained: Vec<PartSnapshot> = retained.collect();
    // `for_room` is true if snapshots were deleted to free space.
    (retained != *recorded)
        .then_some(PartChange::Snapshots { kept: retained, for_room: reported.for_room })
}

fn takeover_change(
    part: NamedPart<'_>,
    node: NodeId,
    report: &pb::VolumeReport,
) -> Option<PartChange> {
    let secondary = part.record.second.as_ref().filter(|secondary| secondary.node == node)?;
    let order = secondary.takeover.as_ref().filter(|takeover| !takeover.ready)?.order;
    // Parts that are taken over together share one takeover id (`order`), so the copy must match too.
    let is_match = |ready: &&pb::ReadyPart| {
        ready.takeover == order && ready.copy == part.copy_at_epoch(secondary.epoch)
    };
    let ready = report.ready.iter().find(is_match)?;
    Some(PartChange::TakeoverResponse {
        order,
        is_late: ready.late,
        error: bounded_text(&ready.error),
    })
}

fn repository_change(
    part: NamedPart<'_>,
    node: NodeId,
    report: &pb::VolumeReport,
) -> Option<PartChange> {
    let run =
        part.record.backups.run.as_ref().filter(|run| run.node == node && run.awaits_repository)?;
    let opened =
        report.finished.iter().find(|work| work.ticket == run.open_repository_operation_id())?;
    Some(match bounded_text(&opened.error) {
        None => PartChange::RepositoryOpened { operation_id: run.operation_id },
        error => PartChange::Finished { operation_id: run.operation_id, error, backup: None },
    })
}

fn completion_change(
    state: &State,
    part: NamedPart<'_>,
    node: NodeId,
    report: &pb::VolumeReport,
) -> Option<PartChange> {
    let backup_operation_id =
        part.record.backups.run.iter().filter(|run| run.node == node).map(|run| run.operation_id);
    let restore = part
        .record
        .restore
        .iter()
        .filter(|pending| pending.node == Some(node) && !pending.set.is_staged);
    let mut operation_ids = backup_operation_id.chain(restore.map(|restore| restore.operation_id));
    let finished = operation_ids
        .find_map(|operation_id| report.finished.iter().find(|work| work.ticket == operation_id))?;
    if finished.is_partly_loaded && state.version() >= ClusterVersion::V0_5 {
        let error = Some(bounded_text(&finished.error).unwrap_or_default());
        return Some(PartChange::DumpLoad(DumpLoadReport { operation_id: finished.ticket, error }));
    }
    let backup = finished.backup.as_ref().and_then(|created| {
        let method = created.method.parse().ok()?;
        Some(BackupRecord {
            id: bounded_text(&created.id)?,
            at_ms: 0,
            bytes: created.bytes,
            method,
        })
    });
    Some(PartChange::Finished {
        operation_id: finished.ticket,
        error: bounded_text(&finished.error),
        backup,
    })
}
