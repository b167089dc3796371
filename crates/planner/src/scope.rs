//! What a pass has to look at after a change that is none of a node.

use std::collections::BTreeSet;

use cluster_model::{Changes, Service, ServiceId, State};

/// Services that changed since `last`, whose tasks did, or that share data with one of these: what kept
/// the data where it is may be gone, or it may be on its way now. Also those with queued changes, when the
/// queue changed.
pub fn concerned(last: &State, now: &State, changes: &Changes) -> BTreeSet<ServiceId> {
    let tasks = changes.tasks.iter().map(|task| task.service);
    let mut services: BTreeSet<ServiceId> = changes.services.iter().copied().chain(tasks).collect();
    let known = services.iter().flat_map(|id| [last.service(*id), now.service(*id)]);
    let mut volumes: BTreeSet<&str> = known.flatten().flat_map(volumes).collect();
    volumes.extend(changes.volumes.iter().map(String::as_str));
    services.extend(having(now, &volumes));
    if !now.has_queue_of(last) {
        services.extend(now.queue().map(|queued| queued.change.id()));
    }
    services
}

/// Services that have one of the volumes.
pub(crate) fn having(state: &State, wanted: &BTreeSet<&str>) -> BTreeSet<ServiceId> {
    let services = wanted.iter().flat_map(|volume| state.services_with_volume(volume));
    services.map(|service| service.id).collect()
}

/// Those of older revisions too: tasks may still have them.
pub(crate) fn volumes(service: &Service) -> impl Iterator<Item = &str> {
    service.revisions.values().flat_map(|revision| revision.task.volumes())
}
