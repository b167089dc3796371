//! Builds a worker's work for replication, backups and restores.
//!
//! An *epoch* identifies one copy of a part. *Set-aside* data is earlier content that was
//! kept when it was replaced.

use std::collections::BTreeSet;

use cluster_model::secrets::FileKind;
use cluster_model::volume::backup_hosts;
use cluster_model::volume::backups::{BackupOperation, BackupRetention, CHECK_SUBSETS};
use cluster_model::volume::copies::{CopyState, SecondCopy, TakeoverCause};
use cluster_model::volume::protection::StorageKind;
use cluster_model::volume::restore::RestoreOrigin;
use cluster_model::volume::{Part, PartName, Volume};
use cluster_model::{NodeId, State, StateDiff};
use cluster_pb::dispatcher::v1 as pb;
use cluster_planner::data::backups::serving_task;

use super::{NodeVolumes, backup_sets, images_for_part, isolation, part_copy_to_pb};

/// A part together with its volume and the names of both.
#[derive(Clone, Copy)]
pub(super) struct NamedPart<'a> {
    pub volume_name: &'a str,
    pub volume: &'a Volume,
    pub part_name: PartName,
    pub record: &'a Part,
}

impl NamedPart<'_> {
    pub fn copy_at_epoch(&self, epoch: u64) -> Option<pb::PartCopy> {
        Some(part_copy_to_pb(&self.volume.part_copy(self.volume_name, self.part_name, epoch)))
    }

    pub fn stored_copy(&self, epoch: u64, storage: Option<StorageKind>) -> pb::StoredCopy {
        let size_bytes = self.volume.spec.size_limit(storage);
        pb::StoredCopy {
            copy: self.copy_at_epoch(epoch),
            size_bytes,
            btrfs: storage == Some(StorageKind::Btrfs),
        }
    }

    /// Returns the numbers of the part's set-aside copies on a node.
    pub fn set_aside_numbers(&self, node: NodeId) -> Vec<u64> {
        let on_node = self.record.set_aside.iter().filter(|aside| aside.node == node);
        on_node.map(|aside| aside.number).collect()
    }
}

pub(super) fn all_parts(state: &State) -> impl Iterator<Item = NamedPart<'_>> {
    state.volumes().flat_map(|(name, volume)| {
        volume.parts.iter().map(move |(part, record)| NamedPart {
            volume_name: name,
            volume,
            part_name: *part,
            record,
        })
    })
}

pub(super) fn add_protection_work(
    state: &State,
    node: NodeId,
    volumes: &NodeVolumes,
    work: &mut pb::VolumeWork,
) {
    for part in volumes.parts(state) {
        for secondary in part.record.replicas() {
            // `ship` lists the parts that this node replicates as primary, and `hold` the parts that it receives as
            // secondary.
            work.ship.extend(
                (part.record.home == node).then(|| primary_work(state, part, secondary)).flatten(),
            );
            work.hold
                .extend((secondary.node == node).then(|| secondary_work(state, part, secondary)));
        }
        work.back_up.extend(backup_work(state, part, node));
        work.restore.extend(restore_work(state, part, node));
    }
}

fn primary_work(
    state: &State,
    part: NamedPart<'_>,
    secondary: &SecondCopy,
) -> Option<pb::ShipPart> {
    let destination = &state.node(secondary.node)?.description;
    let recorded_status = pb::ShippedPart {
        ticket: secondary.operation_id,
        state: match secondary.state {
            CopyState::Current => pb::shipped_part::State::Current,
            // A home overwrites a copy that is filling, without checking which of the two is newer.
            CopyState::Late { .. } if secondary.confirmed || secondary.was_confirmed => {
                pb::shipped_part::State::Late
            }
            CopyState::Late { .. } | CopyState::Filling => pb::shipped_part::State::Filling,
        }
        .into(),
        age_ms: 0,
        trouble: secondary.error.clone().unwrap_or_default(),
        home_failed: secondary.home_failed,
    };
    Some(pb::ShipPart {
        ticket: secondary.operation_id,
        from: part.copy_at_epoch(part.record.epoch),
        to: part.copy_at_epoch(secondary.epoch),
        size_bytes: part.volume.spec.size_bytes,
        node_id: secondary.node.to_string(),
        address: destination.address.clone(),
        mesh_port: destination.mesh_port.into(),
        max_loss_ms: part.volume.spec.protection.max_loss_ms(),
        leased: secondary.leased,
        known: Some(recorded_status),
    })
}

fn secondary_work(state: &State, part: NamedPart<'_>, secondary: &SecondCopy) -> pb::HoldPart {
    // A takeover is the failover to the second copy. If its cause is a failed file system, the home is not down: it
    // still reports to the managers, which wait for it to stop.
    let home_has_stopped =
        secondary.takeover.as_ref().is_some_and(|takeover| takeover.cause != TakeoverCause::Down);
    pb::HoldPart {
        ticket: secondary.operation_id,
        copy: part.copy_at_epoch(secondary.epoch),
        size_bytes: part.volume.spec.size_bytes,
        from_node_id: part.record.home.to_string(),
        continues: secondary.reused_epochs.clone(),
        set_aside: secondary.set_aside_number,
        asides: part.set_aside_numbers(secondary.node),
        removed_asides: part.record.removed_set_aside.clone(),
        images: images_for_part(state, part.record, secondary.node),
        takeover: secondary.takeover.as_ref().map_or(0, |takeover| takeover.order),
        home_has_stopped,
    }
}

fn backup_work(state: &State, part: NamedPart<'_>, node: NodeId) -> Option<pb::BackUpPart> {
    let NamedPart { volume_name: name, volume, record, .. } = part;
    let run = record.backups.run.as_ref().filter(|run| run.node == node)?;
    let quiesced = backup_sets::quiesced_parts(state, record, run);
    if quiesced.iter().any(|part| part.is_attached()) {
        return None;
    }
    let secondary = record.second.as_ref().filter(|secondary| secondary.node == node);
    let protection = &volume.spec.protection;
    let BackupRetention { last, hourly, daily, weekly, monthly, yearly } =
        protection.backup_keep.unwrap_or(BackupRetention::DEFAULT).with_default_last();
    Some(pb::BackUpPart {
        ticket: if run.awaits_repository {
            run.open_repository_operation_id()
        } else {
            run.operation_id
        },
        work: match run.work {
            BackupOperation::Backup if run.awaits_repository => pb::back_up_part::Work::Open,
            BackupOperation::Backup => pb::back_up_part::Work::Backup,
            BackupOperation::Check => pb::back_up_part::Work::Check,
            BackupOperation::Verify => pb::back_up_part::Work::Verify,
        }
        .into(),
        repository: Some(repository(state, name, part.part_name)),
        from: Some(part.stored_copy(
            secondary.map_or(record.epoch, |secondary| secondary.epoch),
            record.storage,
        )),
        keep: Some(pb::KeepBackups { last, hourly, daily, weekly, monthly, yearly }),
        command: run.task.map(|_| protection.backup_command.clone()).unwrap_or_default(),
        task_id: run.task.map(|task| task.to_string()).unwrap_or_default(),
        stopped: !quiesced.is_empty(),
        subset: record.backups.checks % CHECK_SUBSETS + 1,
        newest: record.backups.last.as_ref().map(|last| last.id.clone()).unwrap_or_default(),
        set: run.set.iter().map(ToString::to_string).collect(),
        target_has_backups: state.backup_target_has_backups(),
    })
}

fn restore_work(state: &State, part: NamedPart<'_>, node: NodeId) -> Option<pb::RestorePart> {
    let NamedPart { volume, record, .. } = part;
    let restore = record
        .restore
        .as_ref()
        .filter(|pending| pending.node == Some(node) && !pending.set.is_staged)?;
    let task = match restore.is_dump() {
        true => Some(serving_task(state, volume, record)?),
        false if record.is_attached() => return None,
        false => None,
    };
    let from_copy = |copies: &[_], snapshot, set_aside| {
        let copies = copies.iter().map(part_copy_to_pb).collect();
        pb::restore_part::Source::Copy(pb::FromCopy { copies, snapshot, set_aside })
    };
    let source = match &restore.origin {
        RestoreOrigin::Backup { volume: source_volume, part, id, command } => {
            let dumps_before_restore =
                restore.is_dump() && !restore.has_no_other_data && restore.set_aside_number == 0;
            let backup_command = &volume.spec.protection.backup_command;
            pb::restore_part::Source::Backup(pb::FromBackup {
                repository: Some(repository(state, source_volume, *part)),
                id: id.clone(),
                command: command.clone(),
                task_id: task.map(|task| task.id.to_string()).unwrap_or_default(),
                backup_command: if dumps_before_restore {
                    backup_command.clone()
                } else {
                    String::new()
                },
                partners: Default::default(),
                is_for_branch: state.branch_of(&volume.spec.labels).is_some(),
            })
        }
        RestoreOrigin::Mask => pb::restore_part::Source::Mask(pb::MaskData {
            command: state.mask_of(part.volume_name)?.to_owned(),
            task_id: task?.id.to_string(),
        }),
        RestoreOrigin::Snapshot { copies, number } => from_copy(copies, *number, 0),
        RestoreOrigin::Aside { copies, number } => from_copy(copies, 0, *number),
    };
    Some(pb::RestorePart {
        ticket: restore.operation_id,
        to: Some(part.stored_copy(restore.epoch, restore.storage)),
        source: Some(source),
        set_aside: if restore.epoch == record.epoch { restore.set_aside_number } else { 0 },
    })
}

/// Encodes the backup repository of a part. Only nodes with work on that repository receive it, because it contains the
/// target's credentials and the password of all volumes.
pub fn repository(state: &State, volume: &str, part: PartName) -> pb::Repository {
    let settings = state.data_settings();
    let secret = state.file(FileKind::Secret, &settings.backup_credentials);
    let credentials = secret.and_then(|secret| secret.contents.values().next_back());
    let name = format!("{volume}-{}", state.volume(volume).map_or(0, |volume| volume.id));
    pb::Repository {
        address: settings.part_repository(volume, part),
        password: crate::backup_passwords::for_workers(settings),
        credentials: credentials.map(|content| content.expose().to_vec()).unwrap_or_default(),
        host: backup_hosts::host_name(&name, &settings.recoveries_ms),
    }
}

/// Returns the nodes whose volume work may have changed although their volumes have not.
pub fn nodes_to_wake(
    old: &State,
    new: &State,
    changes: &StateDiff,
    has_restores: bool,
) -> impl Iterator<Item = NodeId> {
    let credentials = |state: &State| {
        let name = &state.data_settings().backup_credentials;
        state.file(FileKind::Secret, name).map(|secret| (secret.id, secret.newest_version()))
    };
    let credentials_changed = credentials(old) != credentials(new);
    let mut nodes = BTreeSet::new();
    for state in [old, new].into_iter().filter(|_| has_restores) {
        nodes.extend(isolation::nodes_with_changed_peers(state, changes));
    }
    let changed_tasks = changes.tasks.iter().filter_map(|change| new.task(change.task));
    for (.., part) in changed_tasks.flat_map(|task| new.parts_of_task(task)) {
        nodes.extend(part.restore.as_ref().and_then(|restore| restore.node));
        nodes.extend(part.replicas().map(|replica| replica.node));
    }
    for part in all_parts(new).take_while(|_| credentials_changed || !changes.nodes.is_empty()) {
        let Part { home, backups, restore, .. } = part.record;
        let changed_replicas =
            part.record.replicas().filter(|replica| changes.nodes.contains(&replica.node));
        nodes.extend(changed_replicas.map(|_| *home));
        let repository_users = backups.run.iter().map(|run| run.node);
        let repository_users =
            repository_users.chain(restore.as_ref().and_then(|restore| restore.node));
        nodes.extend(repository_users.filter(|_| credentials_changed));
    }
    nodes.into_iter()
}
