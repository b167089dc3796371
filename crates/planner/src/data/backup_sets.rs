//! Which parts are backed up at one moment, as a *backup set*. A database with its tables in one volume and its log in
//! another cannot start from backups of different moments.

use std::collections::BTreeSet;

use cluster_model::ClusterVersion;
use cluster_model::volume::backups::{Run, Work};
use cluster_model::volume::change::{DataChange, PartAt, PartChange};
use cluster_model::volume::restoring::Restore;
use cluster_model::volume::{Part, PartName, Volume};
use cluster_model::{NodeId, State};

use super::backups::stops_tasks;
use super::find;
use super::group::Group;

/// The other parts of the group that could be in a set with this one. If a shared volume joins several replicas into
/// one group, each slot keeps to itself, so that restoring one replica does not restore all of them.
pub fn candidates<'a>(group: &'a Group, volume: &str, part: PartName) -> Vec<&'a PartAt> {
    let mut volumes = BTreeSet::new();
    let has_replicas = group.parts.iter().any(|at| !volumes.insert(at.volume.as_str()));
    let others = group.parts.iter().filter(|at| at.volume != volume);
    others.filter(|at| !has_replicas || at.part == part).collect()
}

/// The parts that are backed up together with this one: those with the same schedule, or, if it has none, those that
/// were backed up before. An error is the rest of a sentence about the part, and says why it has to wait.
pub fn partners(
    state: &State,
    group: &Group,
    at: &PartAt,
    work: Work,
) -> Result<Vec<PartAt>, String> {
    let mut partners = Vec::new();
    let Some((volume, part)) = find(state, at) else { return Ok(partners) };
    if work != Work::Backup || !is_of_one_moment(volume, part) || !knows_sets(state, part.home) {
        return Ok(partners);
    }
    let every_ms = volume.spec.protection.backup_every_ms;
    for candidate in candidates(group, &at.volume, at.part) {
        let Some((other_volume, other)) = find(state, candidate) else { continue };
        let is_wanted = other_volume.spec.protection.backup_every_ms == every_ms
            && (every_ms > 0 || other.backups.last.is_some());
        // No task can be writing two parts that have different homes.
        let is_here = other.written && other.home == part.home;
        if !is_wanted || !is_here || !is_of_one_moment(other_volume, other) {
            continue;
        }
        if !other.is_settled() || other.backups.run.is_some() {
            return Err(format!(
                "is backed up together with {candidate}, which is being moved, restored, backed up or checked; try \
                 later"
            ));
        }
        partners.push(candidate.clone());
    }
    Ok(partners)
}

/// The change that begins `run`, and backups of the partners under the tickets that follow.
pub fn begin(state: &State, at: &PartAt, run: Run, partners: &[PartAt]) -> DataChange {
    let after = |at: &PartAt| Some(find(state, at)?.1.backups.backed_up.as_ref()?.ticket);
    let opens_first = run.stops && knows_sets(state, run.node);
    if partners.is_empty() && !opens_first {
        let change = PartChange::BeginRun { run, after: after(at) };
        return DataChange::Part { at: at.clone(), change };
    }
    let mut runs = vec![(at.clone(), run.clone(), after(at))];
    for (place, partner) in (1..).zip(partners) {
        let ticket = run.ticket.wrapping_add(place);
        let stops = find(state, partner).is_some_and(|(volume, part)| stops_tasks(volume, part));
        runs.push((partner.clone(), Run { ticket, stops, ..run.clone() }, after(partner)));
    }
    DataChange::BeginBackups { runs }
}

/// Why the restore must end: that of another member of its set has failed or was cancelled.
pub(super) fn failed_member(state: &State, restore: &Restore) -> Option<String> {
    // A member whose restore is being undone is not the one that failed.
    let is_member = |it: &Restore| it.set.parts == restore.set.parts || it.set.undoes.is_some();
    let is_pending = |part: &Part| part.restore.as_ref().is_some_and(is_member);
    let mut members = restore.set.parts.iter().map(|at| (at, find(state, at).map(|it| it.1)));
    let (at, part) = members.find(|(_, part)| !part.is_some_and(is_pending))?;
    let why = part.and_then(|part| part.restored.as_ref()?.error.as_deref());
    Some(format!("{at} of the same set was not restored: {}", why.unwrap_or("it changed")))
}

/// A dump has a moment of its own, and files that are read while in use have none.
fn is_of_one_moment(volume: &Volume, part: &Part) -> bool {
    let protection = &volume.spec.protection;
    protection.backup_command.is_empty() && (part.is_btrfs() || protection.backup_stop)
}

fn knows_sets(state: &State, node: NodeId) -> bool {
    state.node(node).is_some_and(|node| node.supports(ClusterVersion::V0_4))
}
