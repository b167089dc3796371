//! Which snapshots a rollback with data goes back to.

use cluster_model::volume::change::PartAt;
use cluster_model::volume::restoring::Snapshot;
use cluster_model::volume::{Part, PartName};
use cluster_model::{RolloutKind, Service, State};

/// For each part that the service writes, the snapshot from when revision `to` had last had it; or why there is none.
pub fn snapshots_to_go_back<'a>(
    state: &'a State,
    service: &Service,
    to: u32,
) -> Result<Vec<(PartAt, &'a Snapshot)>, String> {
    let name = &service.spec.name;
    let spec =
        service.task_spec(to).ok_or_else(|| format!("revision {to} of `{name}` is not kept"))?;
    let mut written: Vec<&str> = spec.volumes().filter(|it| spec.writes_volume(it)).collect();
    written.sort_unstable();
    written.dedup();
    let mut going = Vec::new();
    for volume in written {
        let without = |what: &str| {
            format!(
                "{what} has no snapshot of revision {to}; roll back without --with-data, or restore a \
                 backup. `clusterctl volume update {volume} --snapshots 3` keeps some from now on"
            )
        };
        let kept = state.volume(volume).ok_or_else(|| without(volume))?;
        for (part, kept) in &kept.parts {
            let at = PartAt { volume: volume.to_owned(), part: *part, epoch: kept.epoch };
            let is_beyond =
                matches!(part, PartName::Slot(slot) if *slot > service.replicas().max(1));
            let is_it = |it: &&Snapshot| (it.service, it.of_revision) == (service.id, to);
            match kept.snapshots.iter().rfind(is_it) {
                _ if is_beyond || is_untouched(state, service, kept, to) => {}
                Some(snapshot) => going.push((at, snapshot)),
                None => return Err(without(&at.to_string())),
            }
        }
    }
    match going.is_empty() {
        true => Err(format!(
            "no data of `{name}` has changed since revision {to}; leave --with-data out"
        )),
        false => Ok(going),
    }
}

/// The update that is taken back has not reached the part, so a snapshot of revision `to` is from an earlier one.
fn is_untouched(state: &State, service: &Service, part: &Part, to: u32) -> bool {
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
