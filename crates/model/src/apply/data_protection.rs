//! Applies data protection commands. This file handles backup settings and *live imports*, which copy external data
//! while it is still in use. Changes to a single part are dispatched to the submodules.
//!
//! An *epoch* numbers one copy of a part. An *aside* is replaced data that is
//! kept for a limited time.

mod backup_sets;
mod backups;
mod cancel_restore;
mod dump_loads;
mod replication;
mod restores;
mod set_aside;

use super::ApplyContext;
use crate::cluster::Secret;
use crate::command::{ApplyError, ApplyReply};
use crate::event::EventDetail;
use crate::id::NodeId;
use crate::secrets::FileKind;
use crate::validate;
use crate::volume::change::{DataChange, KeyRotation, PartAtEpoch, PartChange};
use crate::volume::restore::PartSnapshot;
use crate::volume::transfer::ImportLocation;
use crate::volume::{Part, Volume, VolumeSpec};

impl ApplyContext<'_> {
    pub(super) fn change_data_protection(
        &mut self,
        change: &DataChange,
        at_ms: u64,
    ) -> Result<ApplyReply, ApplyError> {
        // Some changes affect several parts and must be atomic, so the state is restored on failure.
        let before = self.state.clone();
        self.state.mark_protection_used();
        let result = self.apply_data_change(change, at_ms);
        if result.is_err() {
            *self.state = before;
        }
        result
    }

    fn apply_data_change(
        &mut self,
        change: &DataChange,
        at_ms: u64,
    ) -> Result<ApplyReply, ApplyError> {
        match change {
            DataChange::Settings { backup_to, backup_credentials, second_copy, key } => {
                self.set_data_settings(backup_to, backup_credentials, *second_copy, key)?;
            }
            DataChange::RotateKey(rotation) => self.rotate_backup_key(rotation)?,
            DataChange::RememberBackupTarget => self.remember_backup_target(),
            DataChange::StateBackedUp { target, error } => {
                self.state.edit_data_settings(|settings| {
                    if settings.backup_to == *target {
                        settings.state_backup_error.clone_from(error);
                        if error.is_none() {
                            settings.state_backup_at_ms = at_ms;
                        }
                    }
                });
            }
            DataChange::SeparatePasswords => {
                self.state.edit_data_settings(|settings| settings.separate_passwords = true);
            }
            DataChange::ImportLive { name, spec, source, operation_id } => {
                self.import_live(name, spec, (source.clone(), *operation_id), at_ms)?;
            }
            DataChange::FinishImport { name } => self.finish_import(name)?,
            DataChange::Part { at, change } => self.apply_part_change(at, change, at_ms)?,
            DataChange::PromoteReplacements { parts, node } => {
                for at in parts {
                    self.promote_replacement(at, *node, at_ms)?;
                }
            }
            DataChange::OrderTakeover { parts, cause, accepts_loss } => {
                for at in parts {
                    self.request_takeover(at, *cause, *accepts_loss, at_ms)?;
                }
            }
            DataChange::TakeOver { parts, order, operation_id } => {
                for (offset, at) in (0..).zip(parts) {
                    self.complete_takeover(at, *order, operation_id.wrapping_add(offset), at_ms)?;
                }
            }
            DataChange::RestoreAs { name, spec, volume, part, from, node, operation_id } => {
                self.restore_to_new_volume(
                    (name, spec),
                    (volume, *part, from),
                    *node,
                    *operation_id,
                    at_ms,
                )?;
            }
            DataChange::RollBack { id, version, to, parts, operation_id }
            | DataChange::RollBackSets { id, version, to, parts, operation_id } => {
                // The service may already have been rolled back automatically.
                let reply = if self.service_at_version(*id, *version)?.revision == *to {
                    ApplyReply::Service { id: *id, version: *version }
                } else {
                    self.roll_back_service(*id, *version, Some(*to), at_ms)?
                };
                for (offset, (at, number)) in (0..).zip(parts) {
                    self.roll_back_part(at, *number, operation_id.wrapping_add(offset), at_ms)?;
                    self.edit_part(&at.volume, at.part, |part| part.rolled_back = Some(*id));
                }
                if matches!(change, DataChange::RollBackSets { .. }) {
                    self.group_rollbacks(parts)?;
                }
                return Ok(reply);
            }
            DataChange::DeclareWorkersLost => self.recover_without_workers(at_ms)?,
            DataChange::CancelRestores { restores } => {
                for (at, operation_id) in restores {
                    self.cancel_restore(at, *operation_id, at_ms)?;
                }
            }
            DataChange::BeginBackups { runs } => self.begin_backups(runs)?,
            DataChange::RestoreSet { parts, home_is_off, operation_id } => {
                self.begin_set_restore(parts, *home_is_off, *operation_id, at_ms)?;
            }
        }
        Ok(ApplyReply::Done)
    }

    fn apply_part_change(
        &mut self,
        at: &PartAtEpoch,
        change: &PartChange,
        at_ms: u64,
    ) -> Result<(), ApplyError> {
        let (volume, part) = self.current_part(at)?;
        match change {
            PartChange::Convert { operation_id } => {
                if !volume.needs_conversion(part) || !part.is_settled() {
                    return Err(part_precondition_error(at, "is not to be converted now"));
                }
                self.begin_transfer(&at.volume, at.part, part.home, *operation_id, at_ms);
            }
            PartChange::PlaceSecond { node, leased, operation_id } => {
                self.place_secondary(at, *node, *leased, *operation_id, at_ms)?;
            }
            PartChange::PlaceReplacement { node, operation_id } => {
                self.place_replacement_copy(at, *node, *operation_id, at_ms)?;
            }
            PartChange::DropSecond => self.drop_secondary(at, at_ms)?,
            PartChange::ReplicationReport { operation_id, state, trouble, home_failed } => {
                self.record_replication_status(
                    at,
                    *operation_id,
                    (*state, trouble.as_deref()),
                    *home_failed,
                    at_ms,
                )?;
            }
            PartChange::TakeoverResponse { order, is_late, error } => {
                self.record_takeover_readiness(at, *order, *is_late, error.as_deref(), at_ms)?;
            }
            PartChange::CancelTakeover { order } => self.cancel_takeover(at, *order)?,
            PartChange::Snapshots { kept, for_room } => {
                self.record_snapshots(at, kept, *for_room, at_ms);
            }
            PartChange::DropAside { number } => {
                self.edit_part_and_prune(&at.volume, at.part, at_ms, |_, part| {
                    part.set_aside.retain(|aside| aside.number != *number);
                });
            }
            PartChange::RemoveAside { number } => self.remove_aside(at, *number, at_ms)?,
            PartChange::BeginRun { run, after } => self.begin_backup_run(at, run, *after)?,
            PartChange::RepositoryOpened { operation_id } => {
                self.mark_repository_open(at, *operation_id)?
            }
            PartChange::Restore { from, node, home_is_off, operation_id } => {
                self.begin_restore(at, from, (*node, *home_is_off), *operation_id, at_ms)?;
            }
            PartChange::DumpLoad(report) => match &report.error {
                None => self.begin_dump_load(at, report.operation_id)?,
                Some(error) => self.fail_dump_load(at, report.operation_id, error, at_ms)?,
            },
            PartChange::TryRestore { node, operation_id } => {
                self.attempt_restore(at, *node, *operation_id, at_ms)?;
            }
            PartChange::Finished { operation_id, error, backup } => {
                if part
                    .restore
                    .as_ref()
                    .is_some_and(|restore| restore.operation_id == *operation_id)
                {
                    self.finish_or_stage_restore(at, error.clone(), at_ms)
                } else {
                    self.finish_backup_run(
                        at,
                        *operation_id,
                        error.clone(),
                        backup.as_ref(),
                        at_ms,
                    )?
                }
            }
        }
        Ok(())
    }

    fn set_data_settings(
        &mut self,
        target: &Option<String>,
        credentials: &Option<String>,
        second_copy: Option<bool>,
        backup_key: &Secret,
    ) -> Result<(), ApplyError> {
        if let Some(name) = credentials.as_ref().filter(|name| !name.is_empty())
            && self.state.file(FileKind::Secret, name).is_none()
        {
            return Err(ApplyError::NotFound { kind: "secret".into(), id: name.clone() });
        }
        let mut settings = self.state.data_settings().clone();
        if let Some(target) = target.as_ref().filter(|target| **target != settings.backup_to) {
            self.reset_backup_history(target)?;
            settings.backup_to.clone_from(target);
            (settings.state_backup_at_ms, settings.state_backup_error) = (0, None);
        }
        if !settings.backup_to.is_empty() {
            settings.backup_key.get_or_insert_with(|| backup_key.clone());
        }
        settings.backup_credentials = credentials.clone().unwrap_or(settings.backup_credentials);
        settings.second_copy = second_copy.unwrap_or(settings.second_copy);
        validate::data_settings(&settings).map_err(ApplyError::Invalid)?;
        self.state.edit_data_settings(|stored| *stored = settings);
        Ok(())
    }

    fn rotate_backup_key(&mut self, rotation: &KeyRotation) -> Result<(), ApplyError> {
        let KeyRotation { backup_to, backup_credentials, key } = rotation;
        let current = self.state.data_settings().backup_to.trim_end_matches('/');
        if backup_to.is_empty() || backup_to.trim_end_matches('/') == current {
            return Err(ApplyError::NotNow(format!(
                "a new key needs a new, empty target, because the backups at {current} keep their key; if you have just \
                 rotated it, `clusterctl cluster backup-key` prints the new key"
            )));
        }
        let needs_backup =
            |part: &Part| part.lost || part.restore.is_some() || self.state.is_home_down(part);
        // The data of a branch is disposable, and its mask may keep failing.
        let mut volumes =
            self.state.volumes().filter(|(name, _)| self.state.branch_of_volume(name).is_none());
        let waiting = volumes.find(|(_, volume)| volume.parts.values().any(needs_backup));
        drop(volumes);
        if let Some((name, _)) = waiting {
            return Err(ApplyError::NotNow(format!(
                "volume `{name}` is lost, is being restored or is on a node that is down, and may need the present key; bring it back first"
            )));
        }
        self.remember_backup_target();
        self.set_data_settings(&Some(backup_to.clone()), backup_credentials, None, key)?;
        self.state.edit_data_settings(|settings| {
            (settings.backup_key, settings.separate_passwords) = (Some(key.clone()), true);
        });
        Ok(())
    }

    fn import_live(
        &mut self,
        name: &str,
        spec: &VolumeSpec,
        from: (ImportLocation, u64),
        at_ms: u64,
    ) -> Result<(), ApplyError> {
        self.create_volume(name, spec, Some(&from), at_ms)?;
        self.edit_parts(name, |part| {
            part.transfer.iter_mut().for_each(|transfer| transfer.closed = false);
        });
        Ok(())
    }

    fn finish_import(&mut self, name: &str) -> Result<(), ApplyError> {
        let volume = self.existing_volume(name)?;
        let is_aborted = |part: &&Part| part.epoch == 0 && part.transfer.is_none();
        if let Some(error) = volume
            .parts
            .values()
            .find(is_aborted)
            .and_then(|aborted| aborted.transfer_failure.as_ref())
        {
            return Err(ApplyError::NotNow(format!(
                "the import of `{name}` has failed: {}; remove the volume and begin again",
                error.message
            )));
        }
        self.edit_parts(name, |part| {
            if let Some(transfer) =
                part.transfer.as_mut().filter(|pending| pending.source.is_some())
            {
                (transfer.closed, transfer.awaits_finish) = (true, false);
            }
        });
        Ok(())
    }

    fn record_snapshots(
        &mut self,
        at: &PartAtEpoch,
        snapshots: &[PartSnapshot],
        to_free_space: bool,
        at_ms: u64,
    ) {
        self.edit_part(&at.volume, at.part, |part| part.snapshots = snapshots.to_vec());
        if to_free_space {
            let text = format!("a snapshot of {at} was removed: the volume is nearly full");
            self.record_volume_note(&at.volume, &text, at_ms);
        }
    }

    /// Returns the part, unless its epoch has changed since the command was proposed.
    fn current_part(&self, at: &PartAtEpoch) -> Result<(&Volume, &Part), ApplyError> {
        let (volume, part) = self.existing_part(&at.volume, at.part)?;
        if part.epoch == at.epoch {
            Ok((volume, part))
        } else {
            Err(part_precondition_error(at, "has changed meanwhile; try again"))
        }
    }

    fn edit_parts(&mut self, name: &str, edit: impl Fn(&mut Part)) {
        let parts = self.state.volume(name).map(|volume| volume.parts.clone()).unwrap_or_default();
        parts.keys().for_each(|part| self.edit_part(name, *part, &edit));
    }

    /// Records an event for a volume, and adds the same text to the history of the service that owns the volume.
    pub(super) fn record_volume_note(&mut self, volume: &str, text: &str, at_ms: u64) {
        let event = self.volume_event(volume, EventDetail::Noted { text: text.into() });
        self.record_event(event);
        let owner =
            self.state.volume(volume).and_then(|volume| self.state.service_named(&volume.owner));
        if let Some(mut service) = owner.and_then(|id| self.state.service(id)).cloned() {
            service.record_event(at_ms, text);
            self.store_service(service);
        }
    }

    fn node_name(&self, id: NodeId) -> String {
        self.state.node(id).map_or_else(|| "its removed home".to_owned(), |node| node.name.clone())
    }
}

/// Returns a refusal whose message is the part's name followed by `problem`.
fn part_precondition_error(at: &PartAtEpoch, problem: &str) -> ApplyError {
    ApplyError::NotNow(format!("{at} {problem}"))
}
