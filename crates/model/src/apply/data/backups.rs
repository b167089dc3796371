//! Backups, checks and trial restores begin and end.

use super::not_now;
use crate::apply::Step;
use crate::command::Refusal;
use crate::validate::Invalid;
use crate::volume::backups::{Backup, Backups, Run, Work};
use crate::volume::change::PartAt;
use crate::volume::restoring::Origin;
use crate::volume::{Outcome, Part};

impl Step<'_> {
    pub(super) fn begin_run(
        &mut self,
        at: &PartAt,
        run: &Run,
        after: Option<u64>,
    ) -> Result<(), Refusal> {
        let (_, part) = self.part_at(at)?;
        self.existing_node(run.node)?;
        if let Some(other) = &part.backups.run {
            return Err(not_now(at, &format!("has a {} under way; wait for its end", other.work)));
        }
        let is_next = part.backups.backed_up.as_ref().map(|outcome| outcome.ticket) == after;
        let has_it = run.node == part.home || part.second.iter().any(|it| it.node == run.node);
        let can_be_read = run.work != Work::Backup || part.is_settled() && has_it;
        if !is_next || !can_be_read || self.state.data_settings().backup_to.is_empty() {
            return Err(not_now(at, "has changed meanwhile; try again"));
        }
        self.edit_part(&at.volume, at.part, |part| {
            if part.backups.since_ms == 0 {
                part.backups.since_ms = run.begun_at_ms;
            }
            part.backups.run = Some(run.clone());
        });
        Ok(())
    }

    pub(super) fn finish_run(
        &mut self,
        at: &PartAt,
        ticket: u64,
        error: Option<String>,
        backup: Option<&Backup>,
        at_ms: u64,
    ) -> Result<(), Refusal> {
        let backups = &self.part_at(at)?.1.backups;
        let run = backups.run.clone().filter(|run| run.ticket == ticket);
        let run = run.ok_or_else(|| not_now(at, "has no such work under way"))?;
        let before = if run.work == Work::Backup { &backups.backed_up } else { &backups.checked };
        let has_failed = |outcome: &Outcome| outcome.error.is_some();
        // One event for a target that is away for days.
        if let Some(error) = error.as_ref().filter(|_| !before.as_ref().is_some_and(has_failed)) {
            self.tell_owner(&at.volume, &format!("{} of {at} failed: {error}", run.work), at_ms);
        }
        self.edit_part(&at.volume, at.part, |part| {
            if let Some(backup) = backup.filter(|_| run.work == Work::Backup) {
                part.backups.last = Some(Backup { at_ms: run.begun_at_ms, ..backup.clone() });
            }
            part.backups.end_run(error, at_ms);
        });
        Ok(())
    }

    pub(super) fn remember_target(&mut self) {
        let target = self.state.data_settings().backup_to.clone();
        let names: Vec<String> = self.state.volumes().map(|(name, _)| name.to_owned()).collect();
        for name in names {
            self.edit_parts(&name, |part: &mut Part| {
                if part.backups.last.is_some() {
                    part.former_backup_target.clone_from(&target);
                }
            });
        }
    }

    /// Backups go to another target from now on, which has none of them yet.
    pub(super) fn leave_target(&mut self, next: &str) -> Result<(), Refusal> {
        let scheduled = self.state.volumes().find(|(_, it)| it.spec.protection.backup_every_ms > 0);
        if let Some((name, _)) = scheduled.filter(|_| next.is_empty()) {
            let problem = format!("volume `{name}` has regular backups; turn those off first");
            return Err(Refusal::Invalid(Invalid { field: "backup_to".to_owned(), problem }));
        }
        let reads = |part: &Part| {
            part.restore.iter().any(|restore| matches!(restore.origin, Origin::Backup { .. }))
        };
        let restored = self.state.volumes().find(|(_, it)| it.parts.values().any(reads));
        if let Some((name, _)) = restored.filter(|_| next.is_empty()) {
            let why = format!("volume `{name}` is being restored from a backup; wait for the end");
            return Err(Refusal::NotNow(why));
        }
        let names: Vec<String> = self.state.volumes().map(|(name, _)| name.to_owned()).collect();
        for name in names {
            self.edit_parts(&name, |part: &mut Part| part.backups = Backups::default());
        }
        Ok(())
    }
}
