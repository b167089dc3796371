//! Selects the snapshots that `service rollback --with-data` restores, one for each part (node-local instance of a
//! volume).
//!
//! A snapshot holds the data as revision `of_revision` left it, and was taken before revision `before_revision` first
//! used the part.

use std::collections::BTreeSet;

use cluster_model::fit::PlacementRequest;
use cluster_model::volume::change::PartAtEpoch;
use cluster_model::volume::restore::{AsideCause, PartSnapshot};
use cluster_model::volume::{Part, PartName};
use cluster_model::{RolloutKind, Service, State, TaskSpec};

/// Returns, for each part that the service writes, the snapshot of the data as revision `to` last left it, or the
/// reason why there is none.
pub fn select_rollback_snapshots<'a>(
    state: &'a State,
    service: &Service,
    to: u32,
) -> Result<Vec<(PartAtEpoch, &'a PartSnapshot)>, String> {
    let name = &service.spec.name;
    let spec =
        service.task_spec(to).ok_or_else(|| format!("revision {to} of `{name}` is not kept"))?;
    let abandoned = abandoned_revision(service, to);
    let touched =
        abandoned.map(|revision| touched_parts(state, service, to, revision)).unwrap_or_default();
    let (mut selected, mut skipped_error) = (Vec::new(), None);
    for volume in written_volumes(spec) {
        let missing_error = |subject: &str| {
            format!(
                "{subject} has no snapshot of revision {to}; roll back without --with-data, restore a \
                 backup, or take single parts back with `clusterctl volume restore --snapshot`. \
                 `clusterctl volume update {volume} --snapshots 3` keeps some from now on"
            )
        };
        let stored_volume = state.volume(volume).ok_or_else(|| missing_error(volume))?;
        // Once the service runs revision `to` again, a volume that keeps no snapshots does not block the rollback of
        // the others. Version 0.3.0 behaves the same.
        let may_skip =
            service.revision == to && stored_volume.spec.protection.snapshots_kept() == 0;
        for (part, stored_part) in &stored_volume.parts {
            let part_ref =
                PartAtEpoch { volume: volume.to_owned(), part: *part, epoch: stored_part.epoch };
            let is_unused_slot =
                matches!(part, PartName::Slot(slot) if *slot > service.replicas().max(1));
            let is_touched = touched.contains(&(volume, *part))
                || !seems_untouched(state, service, stored_part, to);
            match find_snapshot(service, stored_part, to, abandoned) {
                _ if is_unused_slot || !is_touched => {}
                Some(snapshot) => selected.push((part_ref, snapshot)),
                None if may_skip => skipped_error = Some(missing_error(&part_ref.to_string())),
                None => return Err(missing_error(&part_ref.to_string())),
            }
        }
    }
    if selected.is_empty() {
        Err(skipped_error.unwrap_or_else(|| {
            format!("no data of `{name}` has changed since revision {to}; leave --with-data out")
        }))
    } else {
        Ok(selected)
    }
}

/// Returns the volumes that revision `to` writes and that keep no snapshots, so that a rollback leaves them unchanged.
pub fn volumes_without_snapshots(state: &State, service: &Service, to: u32) -> Vec<String> {
    let written = service.task_spec(to).map(|spec| written_volumes(spec)).unwrap_or_default();
    let keeps_none = |name: &&str| {
        state.volume(name).is_some_and(|volume| volume.spec.protection.snapshots_kept() == 0)
    };
    written.into_iter().filter(keeps_none).map(str::to_owned).collect()
}

/// Returns the commands that unblock a service after [`State::failed_rollback`].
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

/// Returns the revision of the update that is being rolled back. There is none if the service reached its current
/// revision by a rollback, because the tasks and snapshots of that revision may then be much older.
fn abandoned_revision(service: &Service, to: u32) -> Option<u32> {
    let rollout = service.rollout.as_ref()?;
    match rollout.kind {
        RolloutKind::Rollback if service.revision == to => Some(rollout.from),
        RolloutKind::Update if service.revision != to => Some(service.revision),
        RolloutKind::Rollback | RolloutKind::Update => None,
    }
}

/// Returns the parts that the abandoned revision may have written, even if their slots run revision `to` again.
fn touched_parts<'a>(
    state: &'a State,
    service: &'a Service,
    to: u32,
    abandoned: u32,
) -> BTreeSet<(&'a str, PartName)> {
    let Some(spec) = service.task_spec(abandoned) else { return BTreeSet::new() };
    let mut touched = BTreeSet::new();
    let tasks = state.tasks_of_service(service.id);
    for task in tasks.filter(|task| task.revision == abandoned && task.has_started()) {
        let parts = state.parts_for(PlacementRequest { service: service.id, spec, task });
        touched.extend(parts.map(|(volume, part, _)| (volume, part)));
    }
    // The task history is short, so snapshots are evidence too: a snapshot of one part shows that the slot's other
    // parts were in use.
    let is_from_update = |snapshot: &PartSnapshot| {
        (snapshot.service, snapshot.of_revision, snapshot.before_revision)
            == (service.id, to, abandoned)
    };
    let written = written_volumes(spec);
    let volumes = written.iter().filter_map(|name| state.volume(name));
    for (part_name, part) in volumes.flat_map(|volume| &volume.parts) {
        if part.snapshots.iter().any(is_from_update) {
            touched.extend(written.iter().map(|volume| (*volume, *part_name)));
            touched.extend(written.iter().map(|volume| (*volume, PartName::All)));
        }
    }
    touched.retain(|(volume, _)| written.contains(volume));
    touched
}

/// Returns the snapshot of revision `to` from before the abandoned update, or else the newest one. There is none if
/// revision `to` used the part again between that snapshot and the abandoned update.
fn find_snapshot<'a>(
    service: &Service,
    part: &'a Part,
    to: u32,
    abandoned: Option<u32>,
) -> Option<&'a PartSnapshot> {
    let mut was_used_again = false;
    let mut snapshots =
        part.snapshots.iter().rev().filter(|candidate| candidate.service == service.id);
    while let Some(snapshot) = snapshots.next() {
        if snapshot.of_revision == to {
            return match abandoned == Some(snapshot.before_revision) {
                true if to < snapshot.before_revision => {
                    first_attempt_snapshot(part, snapshot, snapshots)
                }
                true => Some(snapshot),
                false => (!was_used_again).then_some(snapshot),
            };
        }
        was_used_again |= snapshot.before_revision == to
            && abandoned.is_some_and(|revision| revision != snapshot.of_revision);
    }
    None
}

/// Returns the snapshot of an update's first attempt. An update that is paused and resumed creates a snapshot at each
/// attempt, and only the first is free of its changes. `earlier` is sorted from newest to oldest. Returns `None` if
/// that snapshot was deleted.
fn first_attempt_snapshot<'a>(
    part: &Part,
    last: &'a PartSnapshot,
    earlier: impl Iterator<Item = &'a PartSnapshot>,
) -> Option<&'a PartSnapshot> {
    let revisions = [last.of_revision, last.before_revision];
    let is_from_update = |snapshot: &&PartSnapshot| {
        // A restore in between has removed the changes of the attempts before it.
        let mut restores =
            part.set_aside.iter().filter(|aside| aside.cause != AsideCause::Takeover);
        revisions.contains(&snapshot.of_revision)
            && revisions.contains(&snapshot.before_revision)
            && !restores.any(|aside| (snapshot.at_ms..last.at_ms).contains(&aside.at_ms))
    };
    let first = earlier.take_while(is_from_update).last().unwrap_or(last);
    (first.of_revision == last.of_revision).then_some(first)
}

/// Returns whether the part shows no sign of the update that is being rolled back. A snapshot of revision `to` is then
/// from an earlier update.
fn seems_untouched(state: &State, service: &Service, part: &Part, to: u32) -> bool {
    let mut snapshots = part.snapshots.iter().filter(|snapshot| snapshot.service == service.id);
    if service.revision == to {
        // The service's spec has already been rolled back.
        let rollback =
            service.rollout.as_ref().filter(|rollout| rollout.kind == RolloutKind::Rollback);
        let last = snapshots.rfind(|snapshot| snapshot.of_revision == to);
        return last
            .zip(rollback)
            .is_none_or(|(last, rollout)| last.before_revision != rollout.from);
    }
    let mut tasks = part.tasks.iter().filter_map(|id| state.task(*id));
    tasks.any(|task| (task.service, task.revision) == (service.id, to) && task.has_started())
        || snapshots.next_back().is_some_and(|last| last.before_revision == to)
}
