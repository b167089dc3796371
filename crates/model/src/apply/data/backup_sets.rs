//! Backup sets: the volumes of one task are backed up at one moment, and get their restored data in one step.
//!
//! The members of a set know each other by their list of parts. One command writes that list into all of them, so two
//! parts with the same list always belong to the same attempt.

use std::collections::BTreeMap;

use super::not_now;
use crate::apply::Step;
use crate::command::Refusal;
use crate::id::NodeId;
use crate::volume::backups::Run;
use crate::volume::change::{Earlier, PartAt};
use crate::volume::restoring::Restore;

impl Step<'_> {
    pub(super) fn begin_backups(
        &mut self,
        runs: &[(PartAt, Run, Option<u64>)],
    ) -> Result<(), Refusal> {
        let set: Vec<PartAt> = match runs {
            [_] => Vec::new(),
            _ => runs.iter().map(|(at, ..)| at.clone()).collect(),
        };
        let awaits_repository = runs.iter().any(|(_, run, _)| run.stops);
        for (at, run, after) in runs {
            let run = Run { set: set.clone(), awaits_repository, ..run.clone() };
            self.begin_run(at, &run, *after)?;
        }
        Ok(())
    }

    pub(super) fn repository_opened(&mut self, at: &PartAt, ticket: u64) -> Result<(), Refusal> {
        let run = self.part_at(at)?.1.backups.run.clone();
        let run = run.filter(|run| run.ticket == ticket && run.awaits_repository);
        let set =
            run.ok_or_else(|| not_now(at, "has no backup that waits for its repository"))?.set;
        for member in set.iter().chain([at]) {
            self.edit_part(&member.volume, member.part, |part| {
                if let Some(run) = part.backups.run.as_mut().filter(|run| run.set == set) {
                    run.awaits_repository = false;
                }
            });
        }
        Ok(())
    }

    pub(super) fn begin_set_restore(
        &mut self,
        parts: &[(PartAt, Earlier, Option<NodeId>)],
        home_is_off: bool,
        ticket: u64,
        at_ms: u64,
    ) -> Result<(), Refusal> {
        for (place, (at, from, node)) in (0..).zip(parts) {
            self.begin_restore(at, from, (*node, home_is_off), ticket.wrapping_add(place), at_ms)?;
        }
        self.link_restores(parts.iter().map(|(at, ..)| at.clone()).collect());
        Ok(())
    }

    /// The parts of a task have one home, so a failure does not hold up the replicas on other nodes.
    pub(super) fn link_rollbacks(&mut self, parts: &[(PartAt, u64)]) -> Result<(), Refusal> {
        let mut sets: BTreeMap<NodeId, Vec<PartAt>> = BTreeMap::new();
        for (at, _) in parts {
            sets.entry(self.part_at(at)?.1.home).or_default().push(at.clone());
        }
        for set in sets.into_values() {
            self.link_restores(set);
        }
        Ok(())
    }

    fn link_restores(&mut self, mut set: Vec<PartAt>) {
        // A part without data has nothing to keep. Its restore is repeated until it works, and its tasks wait.
        set.retain(|at| self.restore_of(at).is_some_and(|it| !it.is_needed && !it.is_dump()));
        for at in &set {
            self.edit_part(&at.volume, at.part, |part| {
                if let Some(restore) = &mut part.restore {
                    restore.set.parts.clone_from(&set);
                }
            });
        }
    }

    /// A member of a set waits until all are staged. If one fails instead, the planner ends the others.
    pub(super) fn finish_or_stage_restore(
        &mut self,
        at: &PartAt,
        error: Option<String>,
        at_ms: u64,
    ) {
        let has_new_data =
            self.restore_of(at).is_some_and(|it| it.set.is_staged && it.epoch == at.epoch);
        if has_new_data && let Some(why) = &error {
            self.undo_restore(at, why, at_ms);
            return;
        }
        let set = self.restore_of(at).map(|it| it.set.parts.clone()).unwrap_or_default();
        if set.is_empty() || error.is_some() {
            self.finish_restore(at, error, at_ms);
            return;
        }
        self.edit_part(&at.volume, at.part, |part| {
            if let Some(restore) = &mut part.restore {
                restore.set.is_staged = true;
            }
        });
        let is_staged = |restore: &Restore| restore.set.is_staged && restore.set.parts == set;
        if set.iter().all(|member| self.restore_of(member).is_some_and(is_staged)) {
            for member in &set {
                self.finish_restore(member, None, at_ms);
            }
        }
    }

    fn restore_of(&self, at: &PartAt) -> Option<&Restore> {
        self.part_at(at).ok()?.1.restore.as_ref()
    }
}
