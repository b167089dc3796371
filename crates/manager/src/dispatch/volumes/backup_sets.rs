//! Adds the other members of a backup set to a worker's assignments.

use std::cell::LazyCell;

use cluster_model::State;
use cluster_model::volume::backups::Run;
use cluster_model::volume::{Part, PartName};
use cluster_pb::dispatcher::v1 as pb;
use cluster_pb::dispatcher::v1::restore_part::Source;
use cluster_planner::data::backup_sets::candidates;
use cluster_planner::data::group::Groups;

use super::repository;

/// The parts whose tasks are stopped for this run or for its set.
pub(super) fn closed_parts<'a>(state: &'a State, part: &'a Part, run: &Run) -> Vec<&'a Part> {
    let members = run.set.iter().filter_map(|at| state.volume(&at.volume)?.parts.get(&at.part));
    let is_closed = |part: &&Part| {
        part.backups.run.iter().any(|other| other.set == run.set && other.closes_part())
    };
    members.chain([part]).filter(is_closed).collect()
}

/// After the loss of all machines, each part gets its newest backup. The machines may have been lost in the middle of a
/// set, so the worker looks into the repositories of the task's other volumes before it chooses.
pub(super) fn add_partners(state: &State, restores: &mut [pb::RestorePart]) {
    let groups = LazyCell::new(|| Groups::of(state));
    for restore in restores {
        let Some(Source::Backup(from)) = &mut restore.source else { continue };
        let Some(copy) = restore.to.as_ref().and_then(|to| to.copy.as_ref()) else { continue };
        let Ok(part) = copy.part.parse::<PartName>() else { continue };
        if !from.id.is_empty() || !from.command.is_empty() {
            continue;
        }
        let Some(group) = groups.with(&copy.volume, part) else { continue };
        for at in candidates(group, &copy.volume, part) {
            from.partners.insert(at.to_string(), repository(state, &at.volume, at.part));
        }
    }
}
