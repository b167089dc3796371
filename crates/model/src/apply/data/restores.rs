//! Parts get earlier data: from a backup, a snapshot, or what was set aside.

use super::not_now;
use crate::ClusterVersion;
use crate::apply::Step;
use crate::command::Refusal;
use crate::id::NodeId;
use crate::volume::backups::Method;
use crate::volume::change::{Earlier, PartAt};
use crate::volume::restoring::{Aside, AsideCause, Origin, Restore, RestoreSet};
use crate::volume::{Outcome, Part, PartName, Per, Volume, VolumeSpec};

impl Step<'_> {
    pub(super) fn begin_restore(
        &mut self,
        at: &PartAt,
        from: &Earlier,
        (asked, home_is_off): (Option<NodeId>, bool),
        ticket: u64,
        at_ms: u64,
    ) -> Result<(), Refusal> {
        let (origin, has_it) = self.origin(&at.volume, at.part, from)?;
        let (_, part) = self.part_at(at)?;
        let is_restored = part.restore.iter().any(|restore| !self.may_never_end(part, restore));
        if is_restored || part.transfer.is_some() || part.takeover().is_some() {
            return Err(not_now(at, "is being moved, restored or taken over; wait for the end"));
        }
        let is_away = self.state.is_away(part);
        if is_away && !part.lost && !home_is_off {
            let home = self.node_name(part.home);
            return Err(not_now(
                at,
                &format!(
                    "may still be written on {home}, which is down; make sure that it is off, and add \
                     --home-is-off"
                ),
            ));
        }
        let node = has_it.or(asked).or((!is_away).then_some(part.home));
        node.map(|node| self.restoring_node(node)).transpose()?;
        let is_here = !is_away && part.epoch > 0 && node == Some(part.home);
        if origin.is_dump() && !is_away && node != Some(part.home) {
            return Err(not_now(at, "gets a dump in its task; move it first, or name no node"));
        }
        let in_place = is_here
            && match &origin {
                Origin::Backup { .. } => origin.is_dump(),
                Origin::Snapshot { copies, .. } | Origin::Aside { copies, .. } => {
                    copies.iter().any(|copy| copy.epoch == part.epoch)
                }
            };
        // What a task has made of an empty part while it waited for its dump is not the part's data.
        let was_needed = part.restore.iter().any(|restore| restore.is_needed);
        for task in part.tasks.clone().into_iter().filter(|_| is_away) {
            self.lose_task(task, at_ms, "its data was restored elsewhere");
        }
        self.give_up_restore(at, "another restore began", at_ms);
        self.change_part(&at.volume, at.part, at_ms, |volume, part| {
            let is_there = !part.lost && part.epoch > 0;
            let is_needed = was_needed || !is_there || !part.written;
            // A task that is still starting may have written.
            let has_data = is_there && (part.written || part.is_held());
            // A dump that is read into what is not on btrfs is kept as a backup instead.
            let sets_aside = has_data && (!in_place || part.is_btrfs());
            let (epoch, form) = match in_place {
                true => (part.epoch, part.form),
                false => (volume.next_epoch(), volume.next_form(part)),
            };
            let sets_aside = if sets_aside { volume.next_epoch() } else { 0 };
            part.backups.end_run(Some("a restore began".to_owned()), at_ms);
            let set = RestoreSet::default();
            part.restore = Some(Restore {
                ticket,
                origin,
                node: None,
                epoch,
                form,
                sets_aside,
                is_needed,
                set,
            });
            node.into_iter().for_each(|node| start_on(volume, part, node, is_away, at_ms));
        });
        Ok(())
    }

    /// It is tried until it works, or waits for a node, for one that is down, or for a task that serves.
    fn may_never_end(&self, part: &Part, restore: &Restore) -> bool {
        let mut tasks = part.tasks.iter().filter_map(|id| self.state.task(*id));
        restore.is_retried()
            || restore.node.is_none_or(|node| self.state.is_down(node))
            || restore.is_dump() && !tasks.any(|task| task.serves())
    }

    /// Ends a restore without its node's word: what it was to do in place may have been done.
    pub(super) fn give_up_restore(&mut self, at: &PartAt, why: &str, at_ms: u64) {
        self.change_part(&at.volume, at.part, at_ms, |_, part| {
            let in_place = part.is_restored_in_place();
            let Some(restore) = part.restore.take() else { return };
            part.restored =
                Some(Outcome { ticket: restore.ticket, at_ms, error: Some(why.to_owned()) });
            if in_place {
                changed_in_place(part, &restore, at_ms);
            }
        });
    }

    pub(super) fn try_restore(
        &mut self,
        at: &PartAt,
        node: NodeId,
        ticket: u64,
        at_ms: u64,
    ) -> Result<(), Refusal> {
        let (_, part) = self.part_at(at)?;
        self.restoring_node(node)?;
        let restore = part.restore.as_ref().filter(|restore| restore.node.is_none());
        let restore = restore.ok_or_else(|| not_now(at, "has no restore that waits"))?;
        let is_away = self.state.is_away(part);
        // The user of the first try waits for its ticket.
        let was_tried = restore.ticket == 0
            || part.restored.as_ref().is_some_and(|last| last.ticket == restore.ticket);
        self.change_part(&at.volume, at.part, at_ms, |volume, part| {
            if let Some(restore) = part.restore.as_mut().filter(|_| was_tried) {
                restore.ticket = ticket;
                // What the last try left was given up by its name.
                if restore.epoch != part.epoch || part.lost {
                    restore.epoch = volume.next_epoch();
                }
            }
            start_on(volume, part, node, is_away, at_ms);
        });
        Ok(())
    }

    pub(super) fn finish_restore(&mut self, at: &PartAt, error: Option<String>, at_ms: u64) {
        let Ok((_, part)) = self.part_at(at) else { return };
        let is_away = self.state.is_away(part);
        let is_repeated = part.restored.as_ref().is_some_and(|last| last.error == error);
        match &error {
            None => self.tell_owner(&at.volume, &format!("{at} was restored"), at_ms),
            Some(_) if is_repeated => {}
            Some(error) => {
                self.tell_owner(&at.volume, &format!("{at} was not restored: {error}"), at_ms);
            }
        }
        self.change_part(&at.volume, at.part, at_ms, |volume, part| {
            let Some(restore) = part.restore.take() else { return };
            let has_failed = error.is_some();
            part.restored = Some(Outcome { ticket: restore.ticket, at_ms, error });
            if has_failed && restore.is_retried() {
                part.restore = Some(Restore { node: None, ..restore });
            } else if restore.set.undoes.is_some() {
                changed_in_place(part, &restore, at_ms);
                part.restored = restore.set.undoes;
            } else if restore.epoch == part.epoch {
                // A dump that broke off has changed the part, too.
                if !has_failed || restore.is_dump() {
                    changed_in_place(part, &restore, at_ms);
                }
            } else if let Some(node) = restore.node.filter(|_| !has_failed) {
                replace(volume, part, &restore, (node, is_away), at_ms);
            }
        });
    }

    /// Replaces a restore that was done in place by one of the data that it set aside. The part stays closed.
    pub(super) fn undo_restore(&mut self, at: &PartAt, why: &str, at_ms: u64) {
        self.tell_owner(&at.volume, &format!("the restore of {at} is undone: {why}"), at_ms);
        self.change_part(&at.volume, at.part, at_ms, |volume, part| {
            let Some(done) = part.restore.take() else { return };
            changed_in_place(part, &done, at_ms);
            let copies = vec![volume.copy(&at.volume, at.part, part.epoch)];
            let outcome = Outcome { ticket: done.ticket, at_ms, error: Some(why.to_owned()) };
            part.restore = Some(Restore {
                // Its first try gets a ticket with its node.
                ticket: 0,
                node: None,
                origin: Origin::Aside { copies, number: done.sets_aside },
                sets_aside: volume.next_epoch(),
                set: RestoreSet { undoes: Some(outcome), ..RestoreSet::default() },
                ..done
            });
        });
    }

    pub(super) fn roll_back_part(
        &mut self,
        at: &PartAt,
        number: u64,
        ticket: u64,
        at_ms: u64,
    ) -> Result<(), Refusal> {
        if self.state.is_away(self.part_at(at)?.1) {
            return Err(not_now(at, "has its snapshots on a node that is down"));
        }
        self.begin_restore(at, &Earlier::Snapshot(number), (None, false), ticket, at_ms)
    }

    pub(super) fn restore_as(
        &mut self,
        (name, spec): (&str, &VolumeSpec),
        (volume, part, from): (&str, PartName, &Earlier),
        node: NodeId,
        ticket: u64,
        at_ms: u64,
    ) -> Result<(), Refusal> {
        let (origin, has_it) = self.origin(volume, part, from)?;
        let node = has_it.unwrap_or(node);
        self.restoring_node(node)?;
        self.create_volume(name, spec, None, at_ms)?;
        let first = if spec.per == Some(Per::All) { PartName::All } else { PartName::Slot(1) };
        self.state.edit_volume(name, |volume| volume.parts.insert(first, Part::new(node, 0)));
        self.change_part(name, first, at_ms, |volume, part| {
            let (epoch, form) = (volume.next_epoch(), volume.spec.new_form());
            let (sets_aside, is_needed) = (0, true);
            let set = RestoreSet::default();
            part.restore = Some(Restore {
                ticket,
                origin,
                node: None,
                epoch,
                form,
                sets_aside,
                is_needed,
                set,
            });
            start_on(volume, part, node, false, at_ms);
        });
        Ok(())
    }

    pub(super) fn lose_machines(&mut self, at_ms: u64) -> Result<(), Refusal> {
        let names: Vec<String> = self.state.volumes().map(|(name, _)| name.to_owned()).collect();
        // Also those without a backup: their tasks wait for a user rather than begin with nothing.
        for name in &names {
            let parts = self.state.volume(name).map(|it| it.parts.clone()).unwrap_or_default();
            let has_data = |name: &PartName, part: &Part| {
                !matches!(name, PartName::Node(_)) && (part.written || part.restore.is_some())
            };
            for (part, _) in parts.iter().filter(|(name, part)| has_data(name, part)) {
                self.edit_part(name, *part, |part| part.lost = true);
            }
        }
        let nodes: Vec<NodeId> = self.state.nodes().map(|node| node.id).collect();
        for node in nodes {
            self.remove_node(node, true, at_ms)?;
        }
        for name in &names {
            let Some(volume) = self.state.volume(name).cloned() else { continue };
            for (part, kept) in &volume.parts {
                let Some(from) = newest_backup(&volume.spec, kept) else { continue };
                let at = PartAt { volume: name.clone(), part: *part, epoch: kept.epoch };
                // Its first try gets a ticket with its node.
                self.begin_restore(&at, &from, (None, true), 0, at_ms)?;
            }
            // Failures on the lost machines say nothing about the restores that begin now.
            self.edit_parts(name, |part| {
                if let Some(restore) = &mut part.restore {
                    (restore.ticket, part.restored) = (0, None);
                }
            });
        }
        Ok(())
    }

    /// Where earlier data is, and the node that has it if only one does.
    fn origin(
        &self,
        name: &str,
        part: PartName,
        from: &Earlier,
    ) -> Result<(Origin, Option<NodeId>), Refusal> {
        let missing = |kind: &str, id| Refusal::NotFound { kind: kind.to_owned(), id };
        match from {
            Earlier::Backup { id, command } => {
                if self.state.data_settings().backup_to.is_empty() {
                    return Err(Refusal::NotNow("backups have no place any more".to_owned()));
                }
                let (volume, id, command) = (name.to_owned(), id.clone(), command.clone());
                Ok((Origin::Backup { volume, part, id, command }, None))
            }
            Earlier::Snapshot(number) => {
                let (volume, kept) = self.existing_part(name, part)?;
                if kept.lost || !kept.snapshots.iter().any(|it| it.number == *number) {
                    return Err(missing("snapshot", format!("{number} of {name}/{part}")));
                }
                let copies = vec![volume.copy(name, part, kept.epoch)];
                Ok((Origin::Snapshot { copies, number: *number }, Some(kept.home)))
            }
            Earlier::Aside(number) => {
                let (volume, kept) = self.existing_part(name, part)?;
                let aside = kept.asides.iter().find(|aside| aside.number == *number);
                let aside =
                    aside.ok_or_else(|| missing("data", format!("{name}/{part}~{number}")))?;
                let copies = aside.epochs.iter().rev().map(|epoch| volume.copy(name, part, *epoch));
                Ok((Origin::Aside { copies: copies.collect(), number: *number }, Some(aside.node)))
            }
        }
    }

    fn restoring_node(&self, id: NodeId) -> Result<(), Refusal> {
        let node = self.working_node(id)?;
        match node.supports(ClusterVersion::V0_3) {
            true => Ok(()),
            false => Err(Refusal::NotNow(format!("upgrade the worker of {} first", node.name))),
        }
    }
}

/// The restore gets its node. A dump needs a task, and so an empty part there at once.
fn start_on(volume: &mut Volume, part: &mut Part, node: NodeId, is_away: bool, at_ms: u64) {
    let Some(mut restore) = part.restore.take() else { return };
    if restore.is_dump() && restore.epoch != part.epoch {
        replace(volume, part, &restore, (node, is_away), at_ms);
        part.written = false;
        (restore.sets_aside, restore.is_needed) = (0, true);
    }
    part.restore = Some(Restore { node: Some(node), ..restore });
}

/// Another copy becomes the part, and the one that was is set aside whole.
fn replace(
    volume: &mut Volume,
    part: &mut Part,
    restore: &Restore,
    (node, is_away): (NodeId, bool),
    at_ms: u64,
) {
    let aside =
        |number, node, epochs| Aside { number, node, epochs, at_ms, cause: AsideCause::Restore };
    if restore.sets_aside > 0 && !part.lost {
        part.asides.push(aside(restore.sets_aside, part.home, vec![part.epoch]));
    }
    // The second copy has the replaced data, so it must never take over. It duplicates what the home sets aside, and is
    // kept only if the home is away, because it then has the newest data that is reachable.
    if let Some(second) = part.second.take().filter(|second| is_away && second.is_whole()) {
        let epochs = second.continues.iter().copied().chain([second.epoch]).collect();
        part.asides.push(aside(volume.next_epoch(), second.node, epochs));
    }
    part.settle(node, restore.epoch, at_ms);
    part.form = restore.form;
    part.snapshots.clear();
}

fn changed_in_place(part: &mut Part, restore: &Restore, at_ms: u64) {
    if restore.sets_aside > 0 {
        let cause = match restore.origin {
            Origin::Snapshot { .. } => AsideCause::Rollback,
            Origin::Backup { .. } | Origin::Aside { .. } => AsideCause::Restore,
        };
        let (number, node, epochs) = (restore.sets_aside, part.home, vec![part.epoch]);
        part.asides.push(Aside { number, node, epochs, at_ms, cause });
    }
    // It has what was replaced, and must not take over by itself with that.
    part.second.iter_mut().for_each(|second| second.begin_again(restore.ticket, at_ms));
}

/// The state may be an hour older than the newest backup, so the volume's wishes count beside what it knows.
fn newest_backup(spec: &VolumeSpec, part: &Part) -> Option<Earlier> {
    let protection = &spec.protection;
    let is_dump = match &part.backups.last {
        Some(last) => last.method == Method::Dump,
        None if protection.backup_every_ms > 0 => !protection.backup_command.is_empty(),
        None => return None,
    };
    let command = if is_dump { protection.restore_command.clone() } else { String::new() };
    (part.lost && is_dump != command.is_empty())
        .then_some(Earlier::Backup { id: String::new(), command })
}
