//! Determines which services a pass must reconcile after a change that does not concern a node.

use std::collections::BTreeSet;

use cluster_model::{Service, ServiceId, State, StateDiff};

/// Returns the services that changed since `previous` or whose tasks changed, and the services that share a volume with
/// them, because the data may have become free to move or may be moving now. If the queue of deferred service updates
/// changed, the services with queued updates are included too.
pub fn affected_services(
    previous: &State,
    current: &State,
    changes: &StateDiff,
) -> BTreeSet<ServiceId> {
    let tasks = changes.tasks.iter().map(|task| task.service);
    let mut services: BTreeSet<ServiceId> = changes.services.iter().copied().chain(tasks).collect();
    let versions = services.iter().flat_map(|id| [previous.service(*id), current.service(*id)]);
    let mut volumes: BTreeSet<&str> = versions.flatten().flat_map(service_volumes).collect();
    volumes.extend(changes.volumes.iter().map(String::as_str));
    services.extend(services_using(current, &volumes));
    if !current.has_same_queue(previous) {
        services.extend(current.queue().map(|queued| queued.change.id()));
    }
    services
}

/// Returns the services that use one of the volumes.
pub(crate) fn services_using(state: &State, volume_names: &BTreeSet<&str>) -> BTreeSet<ServiceId> {
    let services = volume_names.iter().flat_map(|volume| state.services_with_volume(volume));
    services.map(|service| service.id).collect()
}

/// Returns the volumes of all revisions of a service, because tasks of older revisions may still use theirs.
pub(crate) fn service_volumes(service: &Service) -> impl Iterator<Item = &str> {
    service.revisions.values().flat_map(|revision| revision.task.volumes())
}
