//! What protects the data of volumes: settings, imports, and the way to each part's own changes.

mod asides;
mod backup_sets;
mod backups;
mod cancelling;
mod copies;
mod restores;

use super::Step;
use crate::cluster::Secret;
use crate::command::{Refusal, Reply};
use crate::event::Happened;
use crate::id::NodeId;
use crate::secrets::FileKind;
use crate::validate;
use crate::volume::change::{DataChange, PartAt, PartChange};
use crate::volume::moving::Source;
use crate::volume::restoring::Snapshot;
use crate::volume::{Part, Volume, VolumeSpec};

impl Step<'_> {
    pub(super) fn change_data(
        &mut self,
        change: &DataChange,
        at_ms: u64,
    ) -> Result<Reply, Refusal> {
        // Several of them change more than one part, and are all or nothing.
        let before = self.state.clone();
        self.state.begin_protection();
        let done = self.make_data_change(change, at_ms);
        if done.is_err() {
            *self.state = before;
        }
        done
    }

    fn make_data_change(&mut self, change: &DataChange, at_ms: u64) -> Result<Reply, Refusal> {
        match change {
            DataChange::Settings { backup_to, backup_credentials, second_copy, key } => {
                self.set_data_settings(backup_to, backup_credentials, *second_copy, key)?;
            }
            DataChange::RememberBackupTarget => self.remember_target(),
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
            DataChange::ImportLive { name, spec, source, ticket } => {
                self.import_live(name, spec, (source.clone(), *ticket), at_ms)?;
            }
            DataChange::FinishImport { name } => self.finish_import(name)?,
            DataChange::Part { at, change } => self.change_protected(at, change, at_ms)?,
            DataChange::PromoteReplacements { parts, node } => {
                for at in parts {
                    self.promote_replacement(at, *node, at_ms)?;
                }
            }
            DataChange::OrderTakeover { parts, cause, accepts_loss } => {
                for at in parts {
                    self.order_takeover(at, *cause, *accepts_loss, at_ms)?;
                }
            }
            DataChange::TakeOver { parts, order, ticket } => {
                for (place, at) in (0..).zip(parts) {
                    self.take_over(at, *order, ticket.wrapping_add(place), at_ms)?;
                }
            }
            DataChange::RestoreAs { name, spec, volume, part, from, node, ticket } => {
                self.restore_as((name, spec), (volume, *part, from), *node, *ticket, at_ms)?;
            }
            DataChange::RollBack { id, version, to, parts, ticket }
            | DataChange::RollBackSets { id, version, to, parts, ticket } => {
                // The software may have gone back by itself.
                let reply = match self.service_at(*id, *version)?.revision == *to {
                    true => Reply::Service { id: *id, version: *version },
                    false => self.roll_back_service(*id, *version, Some(*to), at_ms)?,
                };
                for (place, (at, number)) in (0..).zip(parts) {
                    self.roll_back_part(at, *number, ticket.wrapping_add(place), at_ms)?;
                    self.edit_part(&at.volume, at.part, |part| part.rolled_back = Some(*id));
                }
                if matches!(change, DataChange::RollBackSets { .. }) {
                    self.link_rollbacks(parts)?;
                }
                return Ok(reply);
            }
            DataChange::LoseMachines => self.lose_machines(at_ms)?,
            DataChange::CancelRestores { restores } => {
                for (at, ticket) in restores {
                    self.cancel_restore(at, *ticket, at_ms)?;
                }
            }
            DataChange::BeginBackups { runs } => self.begin_backups(runs)?,
            DataChange::RestoreSet { parts, home_is_off, ticket } => {
                self.begin_set_restore(parts, *home_is_off, *ticket, at_ms)?;
            }
        }
        Ok(Reply::Done)
    }

    fn change_protected(
        &mut self,
        at: &PartAt,
        change: &PartChange,
        at_ms: u64,
    ) -> Result<(), Refusal> {
        let (volume, part) = self.part_at(at)?;
        match change {
            PartChange::Convert { ticket } => {
                if !volume.is_to_convert(part) || !part.is_settled() {
                    return Err(not_now(at, "is not to be converted now"));
                }
                self.begin_transfer(&at.volume, at.part, part.home, *ticket, at_ms);
            }
            PartChange::PlaceSecond { node, leased, ticket } => {
                self.place_second(at, *node, *leased, *ticket, at_ms)?;
            }
            PartChange::PlaceReplacement { node, ticket } => {
                self.place_replacement(at, *node, *ticket, at_ms)?;
            }
            PartChange::DropSecond => self.drop_second(at, at_ms)?,
            PartChange::Shipped { ticket, state, trouble, home_failed } => {
                self.shipped(at, *ticket, (*state, trouble.as_deref()), *home_failed, at_ms)?;
            }
            PartChange::Ready { order, is_late, error } => {
                self.ready(at, *order, *is_late, error.as_deref(), at_ms)?;
            }
            PartChange::CallOffTakeover { order } => self.call_off_takeover(at, *order)?,
            PartChange::Snapshots { kept, for_room } => {
                self.record_snapshots(at, kept, *for_room, at_ms);
            }
            PartChange::DropAside { number } => {
                self.change_part(&at.volume, at.part, at_ms, |_, part| {
                    part.asides.retain(|aside| aside.number != *number);
                });
            }
            PartChange::RemoveAside { number } => self.remove_aside(at, *number, at_ms)?,
            PartChange::BeginRun { run, after } => self.begin_run(at, run, *after)?,
            PartChange::RepositoryOpened { ticket } => self.repository_opened(at, *ticket)?,
            PartChange::Restore { from, node, home_is_off, ticket } => {
                self.begin_restore(at, from, (*node, *home_is_off), *ticket, at_ms)?;
            }
            PartChange::TryRestore { node, ticket } => {
                self.try_restore(at, *node, *ticket, at_ms)?;
            }
            PartChange::Finished { ticket, error, backup } => {
                match part.restore.as_ref().is_some_and(|restore| restore.ticket == *ticket) {
                    true => self.finish_or_stage_restore(at, error.clone(), at_ms),
                    false => self.finish_run(at, *ticket, error.clone(), backup.as_ref(), at_ms)?,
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
        key: &Secret,
    ) -> Result<(), Refusal> {
        if let Some(name) = credentials.as_ref().filter(|name| !name.is_empty())
            && self.state.file(FileKind::Secret, name).is_none()
        {
            return Err(Refusal::NotFound { kind: "secret".into(), id: name.clone() });
        }
        let mut settings = self.state.data_settings().clone();
        if let Some(target) = target.as_ref().filter(|target| **target != settings.backup_to) {
            self.leave_target(target)?;
            settings.backup_to.clone_from(target);
            (settings.state_backup_at_ms, settings.state_backup_error) = (0, None);
        }
        if !settings.backup_to.is_empty() {
            settings.backup_key.get_or_insert_with(|| key.clone());
        }
        settings.backup_credentials = credentials.clone().unwrap_or(settings.backup_credentials);
        settings.second_copy = second_copy.unwrap_or(settings.second_copy);
        validate::data_settings(&settings).map_err(Refusal::Invalid)?;
        self.state.edit_data_settings(|kept| *kept = settings);
        Ok(())
    }

    fn import_live(
        &mut self,
        name: &str,
        spec: &VolumeSpec,
        from: (Source, u64),
        at_ms: u64,
    ) -> Result<(), Refusal> {
        self.create_volume(name, spec, Some(&from), at_ms)?;
        self.edit_parts(name, |part| {
            part.transfer.iter_mut().for_each(|transfer| transfer.closed = false);
        });
        Ok(())
    }

    fn finish_import(&mut self, name: &str) -> Result<(), Refusal> {
        let volume = self.existing_volume(name)?;
        let is_off = |part: &&Part| part.epoch == 0 && part.transfer.is_none();
        if let Some(trouble) = volume.parts.values().find(is_off).and_then(|it| it.trouble.as_ref())
        {
            return Err(Refusal::NotNow(format!(
                "the import of `{name}` has failed: {}; remove the volume and begin again",
                trouble.message
            )));
        }
        self.edit_parts(name, |part| {
            if let Some(transfer) = part.transfer.as_mut().filter(|it| it.source.is_some()) {
                (transfer.closed, transfer.awaits_finish) = (true, false);
            }
        });
        Ok(())
    }

    fn record_snapshots(&mut self, at: &PartAt, kept: &[Snapshot], for_room: bool, at_ms: u64) {
        self.edit_part(&at.volume, at.part, |part| part.snapshots = kept.to_vec());
        if for_room {
            let text = format!("a snapshot of {at} was removed: the volume is nearly full");
            self.tell_owner(&at.volume, &text, at_ms);
        }
    }

    /// The part, if it is still as its proposer saw it.
    fn part_at(&self, at: &PartAt) -> Result<(&Volume, &Part), Refusal> {
        let (volume, part) = self.existing_part(&at.volume, at.part)?;
        match part.epoch == at.epoch {
            true => Ok((volume, part)),
            false => Err(not_now(at, "has changed meanwhile; try again")),
        }
    }

    fn edit_parts(&mut self, name: &str, edit: impl Fn(&mut Part)) {
        let parts = self.state.volume(name).map(|volume| volume.parts.clone()).unwrap_or_default();
        parts.keys().for_each(|part| self.edit_part(name, *part, &edit));
    }

    /// An event of a volume, and of the service whose slots have it.
    fn tell_owner(&mut self, volume: &str, text: &str, at_ms: u64) {
        let event = self.event_of_volume(volume, Happened::Noted { text: text.into() });
        self.record(event);
        let owner = self.state.volume(volume).and_then(|it| self.state.service_named(&it.owner));
        if let Some(mut service) = owner.and_then(|id| self.state.service(id)).cloned() {
            service.note(at_ms, text);
            self.store_service(service);
        }
    }

    fn node_name(&self, id: NodeId) -> String {
        self.state.node(id).map_or_else(|| "its removed home".to_owned(), |node| node.name.clone())
    }
}

fn not_now(at: &PartAt, what: &str) -> Refusal {
    Refusal::NotNow(format!("{at} {what}"))
}
