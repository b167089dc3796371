//! Which snapshots a rollback with data goes back to.

use cluster_model::volume::change::PartAt;
use cluster_model::volume::restoring::Snapshot;
use cluster_model::{Service, State};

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
            let tasks = || kept.tasks.iter().filter_map(|id| state.task(*id));
            let own = || tasks().filter(|task| task.service == service.id);
            // The update has not reached its slot, so a snapshot of that revision is from an earlier one.
            let is_untouched = own().any(|task| task.revision == to && task.has_started());
            let is_it = |it: &&Snapshot| (it.service, it.of_revision) == (service.id, to);
            let is_beyond = match part {
                cluster_model::volume::PartName::Slot(slot) => *slot > service.replicas().max(1),
                _ => false,
            };
            match kept.snapshots.iter().rfind(is_it) {
                _ if is_untouched || is_beyond => {}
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
