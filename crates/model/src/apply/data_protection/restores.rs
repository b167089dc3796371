//! Restores parts from a backup, a snapshot or set-aside data (replaced data that is kept for a limited time).
//!
//! An *epoch* numbers one copy of a part. A *dump* is a backup that a
//! command in the task writes and reads.

use super::part_precondition_error;
use crate::ClusterVersion;
use crate::apply::ApplyContext;
use crate::command::ApplyError;
use crate::id::NodeId;
use crate::volume::backups::BackupMethod;
use crate::volume::change::{PartAtEpoch, RestorePoint};
use crate::volume::restore::{
    AsideCause, DumpProgress, PartRestore, RestoreOrigin, RestoreSet, SetAsideData,
};
use crate::volume::{OperationOutcome, Part, PartName, PartScope, Volume, VolumeSpec};

impl ApplyContext<'_> {
    pub(super) fn begin_restore(
        &mut self,
        at: &PartAtEpoch,
        from: &RestorePoint,
        (requested_node, home_is_off): (Option<NodeId>, bool),
        operation_id: u64,
        at_ms: u64,
    ) -> Result<(), ApplyError> {
        let (origin, source_node) = self.resolve_origin(&at.volume, at.part, from)?;
        let (_, part) = self.current_part(at)?;
        let is_restoring =
            part.restore.iter().any(|restore| !self.may_block_forever(part, restore));
        if is_restoring || part.transfer.is_some() || part.takeover().is_some() {
            return Err(part_precondition_error(
                at,
                "is being moved, restored or taken over; wait for the end",
            ));
        }
        let is_home_down = self.state.is_home_down(part);
        if is_home_down && !part.lost && !home_is_off {
            let home = self.node_name(part.home);
            return Err(part_precondition_error(
                at,
                &format!(
                    "may still be written on {home}, which is down; make sure that it is off, and add \
                     --home-is-off"
                ),
            ));
        }
        let node = source_node.or(requested_node).or((!is_home_down).then_some(part.home));
        node.map(|node| self.check_restore_node(node)).transpose()?;
        let is_on_home = !is_home_down && part.epoch > 0 && node == Some(part.home);
        if origin.is_dump() && !is_home_down && node != Some(part.home) {
            return Err(part_precondition_error(
                at,
                "gets a dump in its task; move it first, or name no node",
            ));
        }
        let in_place = is_on_home
            && match &origin {
                RestoreOrigin::Backup { .. } | RestoreOrigin::Mask => origin.is_dump(),
                RestoreOrigin::Snapshot { copies, .. } | RestoreOrigin::Aside { copies, .. } => {
                    copies.iter().any(|copy| copy.epoch == part.epoch)
                }
            };
        // `is_needed` means that the part has no data without the restore. This stays true even if a task wrote to the
        // empty part while it waited for its dump.
        let was_needed = part
            .restore
            .iter()
            .any(|restore| restore.has_no_other_data || restore.dump.may_have_begun);
        // A part with some of a dump stays closed if this restore fails too.
        let is_partly_loaded =
            part.restore.iter().any(|restore| restore.dump != DumpProgress::default());
        let dump = DumpProgress { may_have_begun: false, failed_loads: is_partly_loaded.into() };
        for task in part.tasks.clone().into_iter().filter(|_| is_home_down) {
            self.mark_task_lost(task, at_ms, "its data was restored elsewhere");
        }
        self.abort_restore(at, "another restore began", at_ms);
        self.edit_part_and_prune(&at.volume, at.part, at_ms, |volume, part| {
            let exists = !part.lost && part.epoch > 0;
            let is_needed = was_needed || !exists || !part.written;
            // A task that is still starting may have written.
            let has_data = exists && (part.written || part.is_attached());
            // Only btrfs can set data aside during an in-place restore. For a part on another file system, the old data
            // is kept as a backup before the dump is loaded.
            let keeps_old_data = has_data && (!in_place || part.is_btrfs());
            let (epoch, form) = if in_place {
                (part.epoch, part.storage)
            } else {
                (volume.next_epoch(), volume.next_storage(part))
            };
            let sets_aside = if keeps_old_data { volume.next_epoch() } else { 0 };
            part.backups.end_run(Some("a restore began".to_owned()), at_ms);
            let set = RestoreSet::default();
            part.restore = Some(PartRestore {
                operation_id,
                origin,
                node: None,
                epoch,
                storage: form,
                set_aside_number: sets_aside,
                has_no_other_data: is_needed,
                set,
                dump,
            });
            node.into_iter()
                .for_each(|node| start_restore_on(volume, part, node, is_home_down, at_ms));
        });
        Ok(())
    }

    /// Returns whether the restore might never finish: it is retried until it succeeds, has no node, has a node that is
    /// down, or needs a serving task to load its dump.
    fn may_block_forever(&self, part: &Part, restore: &PartRestore) -> bool {
        let mut tasks = part.tasks.iter().filter_map(|id| self.state.task(*id));
        restore.must_be_retried()
            || restore.node.is_none_or(|node| self.state.is_node_down(node))
            || restore.is_dump() && !tasks.any(|task| task.is_serving())
    }

    /// Aborts a restore without a report from its node. An in-place restore is assumed to have modified the data.
    pub(super) fn abort_restore(&mut self, at: &PartAtEpoch, reason: &str, at_ms: u64) {
        self.edit_part_and_prune(&at.volume, at.part, at_ms, |_, part| {
            let in_place = part.is_restored_in_place();
            let Some(restore) = part.restore.take() else { return };
            part.last_restore = Some(OperationOutcome {
                operation_id: restore.operation_id,
                at_ms,
                error: Some(reason.to_owned()),
            });
            if in_place {
                record_in_place_restore(part, &restore, at_ms);
            }
        });
    }

    pub(super) fn attempt_restore(
        &mut self,
        at: &PartAtEpoch,
        node: NodeId,
        operation_id: u64,
        at_ms: u64,
    ) -> Result<(), ApplyError> {
        let (_, part) = self.current_part(at)?;
        self.check_restore_node(node)?;
        let restore = part.restore.as_ref().filter(|restore| restore.node.is_none());
        let restore =
            restore.ok_or_else(|| part_precondition_error(at, "has no restore that waits"))?;
        let is_home_down = self.state.is_home_down(part);
        // The first attempt keeps its operation id, because the requesting client waits for that operation id.
        let was_attempted = restore.operation_id == 0
            || part
                .last_restore
                .as_ref()
                .is_some_and(|last| last.operation_id == restore.operation_id);
        self.edit_part_and_prune(&at.volume, at.part, at_ms, |volume, part| {
            if let Some(restore) = part.restore.as_mut().filter(|_| was_attempted) {
                restore.operation_id = operation_id;
                // The partial data of the last attempt is discarded under its epoch, so this attempt needs a new epoch.
                if restore.epoch != part.epoch || part.lost {
                    restore.epoch = volume.next_epoch();
                }
            }
            start_restore_on(volume, part, node, is_home_down, at_ms);
        });
        Ok(())
    }

    pub(super) fn finish_restore(&mut self, at: &PartAtEpoch, error: Option<String>, at_ms: u64) {
        let Ok((_, part)) = self.current_part(at) else { return };
        let is_home_down = self.state.is_home_down(part);
        let is_repeated_error = part.last_restore.as_ref().is_some_and(|last| last.error == error);
        let is_mask =
            part.restore.as_ref().is_some_and(|restore| restore.origin == RestoreOrigin::Mask);
        let needs_mask = error.is_none() && !is_mask && self.state.mask_of(&at.volume).is_some();
        let action = if is_mask { "masked" } else { "restored" };
        match &error {
            None => self.record_volume_note(&at.volume, &format!("{at} was {action}"), at_ms),
            Some(_) if is_repeated_error => {}
            Some(error) => {
                self.record_volume_note(
                    &at.volume,
                    &format!("{at} was not {action}: {error}"),
                    at_ms,
                );
            }
        }
        self.edit_part_and_prune(&at.volume, at.part, at_ms, |volume, part| {
            let Some(restore) = part.restore.take() else { return };
            let (has_failed, operation_id) = (error.is_some(), restore.operation_id);
            part.last_restore = Some(OperationOutcome { operation_id, at_ms, error });
            if has_failed && restore.must_be_retried() {
                part.restore = Some(PartRestore { node: None, ..restore });
            } else if restore.set.undoes.is_some() {
                record_in_place_restore(part, &restore, at_ms);
                part.last_restore = restore.set.undoes;
            } else if restore.epoch == part.epoch {
                // An interrupted dump has also modified the part.
                if !has_failed || restore.is_dump() {
                    record_in_place_restore(part, &restore, at_ms);
                }
            } else if let Some(node) = restore.node.filter(|_| !has_failed) {
                swap_in_restored_copy(volume, part, &restore, (node, is_home_down), at_ms);
            }
            // The same command begins the mask, so the restore gate never opens in between.
            if needs_mask {
                part.restore = Some(mask_step(part, operation_id));
            }
        });
    }

    /// Undoes an in-place restore by restoring the data that it set aside. No task may start with the part meanwhile.
    pub(super) fn undo_restore(&mut self, at: &PartAtEpoch, reason: &str, at_ms: u64) {
        self.record_volume_note(
            &at.volume,
            &format!("the restore of {at} is undone: {reason}"),
            at_ms,
        );
        self.edit_part_and_prune(&at.volume, at.part, at_ms, |volume, part| {
            let Some(undone) = part.restore.take() else { return };
            record_in_place_restore(part, &undone, at_ms);
            let copies = vec![volume.part_copy(&at.volume, at.part, part.epoch)];
            let outcome = OperationOutcome {
                operation_id: undone.operation_id,
                at_ms,
                error: Some(reason.to_owned()),
            };
            part.restore = Some(PartRestore {
                // The first attempt gets its operation id when it is assigned a node.
                operation_id: 0,
                node: None,
                origin: RestoreOrigin::Aside { copies, number: undone.set_aside_number },
                set_aside_number: volume.next_epoch(),
                set: RestoreSet { undoes: Some(outcome), ..RestoreSet::default() },
                ..undone
            });
        });
    }

    pub(super) fn roll_back_part(
        &mut self,
        at: &PartAtEpoch,
        number: u64,
        operation_id: u64,
        at_ms: u64,
    ) -> Result<(), ApplyError> {
        if self.state.is_home_down(self.current_part(at)?.1) {
            return Err(part_precondition_error(at, "has its snapshots on a node that is down"));
        }
        self.begin_restore(at, &RestorePoint::Snapshot(number), (None, false), operation_id, at_ms)
    }

    /// Begins the mask of a branch's volume anew, unless its data is still being restored.
    pub(in crate::apply) fn mask_again(&mut self, volume: &str) {
        let index = self.index;
        self.edit_parts(volume, |part| {
            if part.restore.as_ref().is_none_or(|restore| restore.origin == RestoreOrigin::Mask) {
                part.restore = Some(mask_step(part, index));
            }
        });
    }

    /// Creates the volume `name` and restores a part of another volume into it.
    pub(in crate::apply) fn restore_to_new_volume(
        &mut self,
        (name, spec): (&str, &VolumeSpec),
        (volume, part, from): (&str, PartName, &RestorePoint),
        node: NodeId,
        operation_id: u64,
        at_ms: u64,
    ) -> Result<(), ApplyError> {
        let (origin, source_node) = self.resolve_origin(volume, part, from)?;
        let node = source_node.unwrap_or(node);
        self.check_restore_node(node)?;
        self.create_volume(name, spec, None, at_ms)?;
        let first_part =
            if spec.per == Some(PartScope::All) { PartName::All } else { PartName::Slot(1) };
        self.state.edit_volume(name, |volume| volume.parts.insert(first_part, Part::new(node, 0)));
        self.edit_part_and_prune(name, first_part, at_ms, |volume, part| {
            let (epoch, form) = (volume.next_epoch(), volume.spec.initial_storage());
            let (sets_aside, is_needed) = (0, true);
            let set = RestoreSet::default();
            part.restore = Some(PartRestore {
                operation_id,
                origin,
                node: None,
                epoch,
                storage: form,
                set_aside_number: sets_aside,
                has_no_other_data: is_needed,
                set,
                dump: DumpProgress::default(),
            });
            start_restore_on(volume, part, node, false, at_ms);
        });
        Ok(())
    }

    /// Removes all workers after a disaster recovery, and starts to restore each part from its newest backup.
    pub(super) fn recover_without_workers(&mut self, at_ms: u64) -> Result<(), ApplyError> {
        // The volumes of branches have no backups, and would wait for a user.
        for (stack, _) in self.state.clone().branches() {
            self.remove_branch(stack, None)?;
        }
        let names: Vec<String> = self.state.volumes().map(|(name, _)| name.to_owned()).collect();
        // Parts without a backup are marked lost too, so that their tasks wait for a user instead of starting with
        // empty data.
        for name in &names {
            let parts =
                self.state.volume(name).map(|volume| volume.parts.clone()).unwrap_or_default();
            let has_data = |name: &PartName, part: &Part| {
                !matches!(name, PartName::Node(_)) && (part.written || part.restore.is_some())
            };
            for (part_name, _) in parts.iter().filter(|(name, part_name)| has_data(name, part_name))
            {
                self.edit_part(name, *part_name, |part| part.lost = true);
            }
        }
        let nodes: Vec<NodeId> = self.state.nodes().map(|node| node.id).collect();
        for node in nodes {
            self.remove_node(node, true, at_ms)?;
        }
        for name in &names {
            let Some(volume) = self.state.volume(name).cloned() else { continue };
            for (part_name, stored_part) in &volume.parts {
                let Some(from) = newest_backup(&volume.spec, stored_part) else { continue };
                let at = PartAtEpoch {
                    volume: name.clone(),
                    part: *part_name,
                    epoch: stored_part.epoch,
                };
                // The first attempt gets its operation id when it is assigned a node.
                self.begin_restore(&at, &from, (None, true), 0, at_ms)?;
            }
            // Failures on the lost hosts are irrelevant to the restores that start now.
            self.edit_parts(name, |part| {
                if let Some(restore) = &mut part.restore {
                    (restore.operation_id, part.last_restore) = (0, None);
                }
            });
        }
        Ok(())
    }

    /// Returns the origin of the data to restore, and its node if the data exists on only one node.
    fn resolve_origin(
        &self,
        name: &str,
        part_name: PartName,
        from: &RestorePoint,
    ) -> Result<(RestoreOrigin, Option<NodeId>), ApplyError> {
        let missing = |kind: &str, id| ApplyError::NotFound { kind: kind.to_owned(), id };
        match from {
            RestorePoint::Backup { id, command } => {
                if self.state.data_settings().backup_to.is_empty() {
                    return Err(ApplyError::NotNow("backups have no place any more".to_owned()));
                }
                let (volume, id, command) = (name.to_owned(), id.clone(), command.clone());
                Ok((RestoreOrigin::Backup { volume, part: part_name, id, command }, None))
            }
            RestorePoint::Snapshot(number) => {
                let (volume, stored_part) = self.existing_part(name, part_name)?;
                if stored_part.lost
                    || !stored_part.snapshots.iter().any(|snapshot| snapshot.number == *number)
                {
                    return Err(missing("snapshot", format!("{number} of {name}/{part_name}")));
                }
                let copies = vec![volume.part_copy(name, part_name, stored_part.epoch)];
                Ok((RestoreOrigin::Snapshot { copies, number: *number }, Some(stored_part.home)))
            }
            RestorePoint::Aside(number) => {
                let (volume, stored_part) = self.existing_part(name, part_name)?;
                let aside = stored_part.set_aside.iter().find(|aside| aside.number == *number);
                let aside =
                    aside.ok_or_else(|| missing("data", format!("{name}/{part_name}~{number}")))?;
                let copies = aside
                    .epochs
                    .iter()
                    .rev()
                    .map(|epoch| volume.part_copy(name, part_name, *epoch));
                Ok((
                    RestoreOrigin::Aside { copies: copies.collect(), number: *number },
                    Some(aside.node),
                ))
            }
        }
    }

    fn check_restore_node(&self, id: NodeId) -> Result<(), ApplyError> {
        let node = self.available_node(id)?;
        if node.supports(ClusterVersion::V0_3) {
            Ok(())
        } else {
            Err(ApplyError::NotNow(format!("upgrade the worker of {} first", node.name)))
        }
    }
}

/// Returns the step that masks restored data. It has its own operation id, so that a repeated report of the restore
/// cannot end it.
fn mask_step(part: &Part, restore_operation_id: u64) -> PartRestore {
    PartRestore {
        operation_id: !restore_operation_id,
        origin: RestoreOrigin::Mask,
        node: Some(part.home),
        epoch: part.epoch,
        storage: part.storage,
        set_aside_number: 0,
        has_no_other_data: true,
        set: RestoreSet::default(),
        dump: DumpProgress::default(),
    }
}

/// Assigns the restore to a node. A dump is loaded by a task, so an empty part is created on that node immediately.
fn start_restore_on(
    volume: &mut Volume,
    part: &mut Part,
    node: NodeId,
    is_home_down: bool,
    at_ms: u64,
) {
    let Some(mut restore) = part.restore.take() else { return };
    if restore.is_dump() && restore.epoch != part.epoch {
        swap_in_restored_copy(volume, part, &restore, (node, is_home_down), at_ms);
        part.written = false;
        (restore.set_aside_number, restore.has_no_other_data) = (0, true);
        restore.dump = DumpProgress::default();
    }
    part.restore = Some(PartRestore { node: Some(node), ..restore });
}

/// Makes the restored copy the part's current data, and sets aside the whole previous copy.
fn swap_in_restored_copy(
    volume: &mut Volume,
    part: &mut Part,
    restore: &PartRestore,
    (node, is_home_down): (NodeId, bool),
    at_ms: u64,
) {
    let aside = |number, node, epochs| SetAsideData {
        number,
        node,
        epochs,
        at_ms,
        cause: AsideCause::Restore,
    };
    if restore.set_aside_number > 0 && !part.lost {
        part.set_aside.push(aside(restore.set_aside_number, part.home, vec![part.epoch]));
    }
    // The second copy has the replaced data, so it must never take over. It duplicates the data that the home sets
    // aside, so it is kept only if the home is down, when the second copy has the newest reachable data.
    if let Some(second) = part.second.take().filter(|second| is_home_down && second.is_consistent())
    {
        let epochs = second.reused_epochs.iter().copied().chain([second.epoch]).collect();
        part.set_aside.push(aside(volume.next_epoch(), second.node, epochs));
    }
    part.set_home(node, restore.epoch, at_ms);
    part.storage = restore.storage;
    part.snapshots.clear();
}

pub(super) fn record_in_place_restore(part: &mut Part, restore: &PartRestore, at_ms: u64) {
    if restore.set_aside_number > 0 {
        let cause = match restore.origin {
            RestoreOrigin::Snapshot { .. } => AsideCause::Rollback,
            RestoreOrigin::Backup { .. } | RestoreOrigin::Aside { .. } | RestoreOrigin::Mask => {
                AsideCause::Restore
            }
        };
        let (number, node, epochs) = (restore.set_aside_number, part.home, vec![part.epoch]);
        part.set_aside.push(SetAsideData { number, node, epochs, at_ms, cause });
    }
    // The second copy still has the replaced data, so it must not take over automatically.
    part.second.iter_mut().for_each(|second| second.reset(restore.operation_id, at_ms));
}

/// Returns the backup from which to restore a lost part. The recovered cluster state may be an hour older than the
/// newest backup and not list it, so a part with a backup schedule is assumed to have a backup.
fn newest_backup(spec: &VolumeSpec, part: &Part) -> Option<RestorePoint> {
    let protection = &spec.protection;
    let is_dump = match &part.backups.last {
        Some(last) => last.method == BackupMethod::Dump,
        None if protection.backup_every_ms > 0 => !protection.backup_command.is_empty(),
        None => return None,
    };
    let command = if is_dump { protection.restore_command.clone() } else { String::new() };
    // A dump can be restored only if the volume has a restore command.
    (part.lost && is_dump != command.is_empty())
        .then_some(RestorePoint::Backup { id: String::new(), command })
}
