//! Which snapshots a rollback with data goes back to.

use std::collections::BTreeSet;

use cluster_model::fit::Seeker;
use cluster_model::volume::change::PartAt;
use cluster_model::volume::restoring::{AsideCause, Snapshot};
use cluster_model::volume::{Part, PartName};
use cluster_model::{RolloutKind, Service, State, TaskSpec};

/// For each part that the service writes, the snapshot from when revision `to` had last had it; or why there is none.
pub fn snapshots_to_go_back<'a>(
    state: &'a State,
    service: &Service,
    to: u32,
) -> Result<Vec<(PartAt, &'a Snapshot)>, String> {
    let name = &service.spec.name;
    let spec =
        service.task_spec(to).ok_or_else(|| format!("revision {to} of `{name}` is not kept"))?;
    let abandoned = abandoned_revision(service, to);
    let reached = abandoned.map(|it| reached_parts(state, service, to, it)).unwrap_or_default();
    let (mut going, mut skipped) = (Vec::new(), None);
    for volume in written_volumes(spec) {
        let without = |what: &str| {
            format!(
                "{what} has no snapshot of revision {to}; roll back without --with-data, restore a \
                 backup, or take single parts back with `clusterctl volume restore --snapshot`. \
                 `clusterctl volume update {volume} --snapshots 3` keeps some from now on"
            )
        };
        let kept = state.volume(volume).ok_or_else(|| without(volume))?;
        // Since 0.3.0, a volume that keeps no snapshots does not hold up the others once the software is back.
        let may_stay = service.revision == to && kept.spec.protection.snapshots_kept() == 0;
        for (part, kept) in &kept.parts {
            let at = PartAt { volume: volume.to_owned(), part: *part, epoch: kept.epoch };
            let is_beyond =
                matches!(part, PartName::Slot(slot) if *slot > service.replicas().max(1));
            let is_touched =
                reached.contains(&(volume, *part)) || !seems_untouched(state, service, kept, to);
            match snapshot_of(service, kept, to, abandoned) {
                _ if is_beyond || !is_touched => {}
                Some(snapshot) => going.push((at, snapshot)),
                None if may_stay => skipped = Some(without(&at.to_string())),
                None => return Err(without(&at.to_string())),
            }
        }
    }
    match going.is_empty() {
        true => Err(skipped.unwrap_or_else(|| {
            format!("no data of `{name}` has changed since revision {to}; leave --with-data out")
        })),
        false => Ok(going),
    }
}

/// The volumes that revision `to` writes and that keep no snapshots, so that a rollback leaves them as they are.
pub fn volumes_without_snapshots(state: &State, service: &Service, to: u32) -> Vec<String> {
    let written = service.task_spec(to).map(|spec| written_volumes(spec)).unwrap_or_default();
    let keeps_none =
        |name: &&str| state.volume(name).is_some_and(|it| it.spec.protection.snapshots_kept() == 0);
    written.into_iter().filter(keeps_none).map(str::to_owned).collect()
}

/// The commands that end the wait of a service after [`State::failed_rollback`].
pub fn failed_rollback_remedy(service: &Service) -> String {
    let (name, to) = (&service.spec.name, service.revision);
    format!(
        "try again with `clusterctl service rollback --with-data --to {to} {name}`, restore other data with \
         `clusterctl volume restore`, or run revision {to} on the present data with `clusterctl service \
         restart {name}`"
    )
}

fn written_volumes(spec: &TaskSpec) -> BTreeSet<&str> {
    spec.volumes().filter(|name| spec.writes_volume(name)).collect()
}

/// The revision of the update that is taken back. There is none if the service came to its present revision by a
/// rollback, because the tasks and snapshots of that revision may then be from long before.
fn abandoned_revision(service: &Service, to: u32) -> Option<u32> {
    let rollout = service.rollout.as_ref()?;
    match rollout.kind {
        RolloutKind::Rollback if service.revision == to => Some(rollout.from),
        RolloutKind::Update if service.revision != to => Some(service.revision),
        RolloutKind::Rollback | RolloutKind::Update => None,
    }
}

/// The parts that the abandoned revision may have written, even if their slots run revision `to` again.
fn reached_parts<'a>(
    state: &'a State,
    service: &'a Service,
    to: u32,
    abandoned: u32,
) -> BTreeSet<(&'a str, PartName)> {
    let Some(spec) = service.task_spec(abandoned) else { return BTreeSet::new() };
    let mut reached = BTreeSet::new();
    let tasks = state.tasks_of_service(service.id);
    for task in tasks.filter(|task| task.revision == abandoned && task.has_started()) {
        let parts = state.parts_for(Seeker { service: service.id, spec, task });
        reached.extend(parts.map(|(volume, part, _)| (volume, part)));
    }
    // The history of tasks is short. A snapshot of one part also shows that the slot's other parts were in use.
    let is_of_update = |it: &Snapshot| {
        (it.service, it.of_revision, it.before_revision) == (service.id, to, abandoned)
    };
    let written = written_volumes(spec);
    let volumes = written.iter().filter_map(|name| state.volume(name));
    for (name, part) in volumes.flat_map(|volume| &volume.parts) {
        if part.snapshots.iter().any(is_of_update) {
            reached.extend(written.iter().map(|volume| (*volume, *name)));
            reached.extend(written.iter().map(|volume| (*volume, PartName::All)));
        }
    }
    reached.retain(|(volume, _)| written.contains(volume));
    reached
}

/// The snapshot of revision `to` from before the abandoned update, or else the newest one. There is none if revision
/// `to` came back to the part after that snapshot and before the abandoned update.
fn snapshot_of<'a>(
    service: &Service,
    part: &'a Part,
    to: u32,
    abandoned: Option<u32>,
) -> Option<&'a Snapshot> {
    let mut came_back = false;
    let mut snapshots = part.snapshots.iter().rev().filter(|it| it.service == service.id);
    while let Some(snapshot) = snapshots.next() {
        if snapshot.of_revision == to {
            return match abandoned == Some(snapshot.before_revision) {
                true if to < snapshot.before_revision => first_attempt(part, snapshot, snapshots),
                true => Some(snapshot),
                false => (!came_back).then_some(snapshot),
            };
        }
        came_back |= snapshot.before_revision == to
            && abandoned.is_some_and(|it| it != snapshot.of_revision);
    }
    None
}

/// An update that is paused and resumed makes a snapshot at each attempt, and only the first lacks its changes.
/// `earlier` goes from new to old. There is no result if the snapshot of the first attempt was deleted.
fn first_attempt<'a>(
    part: &Part,
    last: &'a Snapshot,
    earlier: impl Iterator<Item = &'a Snapshot>,
) -> Option<&'a Snapshot> {
    let revisions = [last.of_revision, last.before_revision];
    let is_of_update = |it: &&Snapshot| {
        // A restore in between has removed the changes of the attempts before it.
        let mut restores = part.asides.iter().filter(|aside| aside.cause != AsideCause::Takeover);
        revisions.contains(&it.of_revision)
            && revisions.contains(&it.before_revision)
            && !restores.any(|aside| (it.at_ms..last.at_ms).contains(&aside.at_ms))
    };
    let first = earlier.take_while(is_of_update).last().unwrap_or(last);
    (first.of_revision == last.of_revision).then_some(first)
}

/// The part itself shows no sign of the update that is taken back, so a snapshot of revision `to` is from an earlier one.
fn seems_untouched(state: &State, service: &Service, part: &Part, to: u32) -> bool {
    let mut snapshots = part.snapshots.iter().filter(|it| it.service == service.id);
    if service.revision == to {
        // The software is back already.
        let rollback = service.rollout.as_ref().filter(|it| it.kind == RolloutKind::Rollback);
        let last = snapshots.rfind(|it| it.of_revision == to);
        return last.zip(rollback).is_none_or(|(last, it)| last.before_revision != it.from);
    }
    let mut tasks = part.tasks.iter().filter_map(|id| state.task(*id));
    tasks.any(|task| (task.service, task.revision) == (service.id, to) && task.has_started())
        || snapshots.next_back().is_some_and(|last| last.before_revision == to)
}
