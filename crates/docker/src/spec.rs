//! Translates between Docker's `ServiceSpec` and ours. This module does no I/O.
//!
//! *Flow.* For responses, `to_docker` derives Docker's spec from ours, and `as_sent` restores the form in which the
//! client sent it. For requests, `defaults` fills in Swarm's defaults, `from_docker` converts the spec to ours, and
//! `merge` applies only the client's changes.
//!
//! *Guarantees.* Posting an inspected spec back unchanged replaces no task. Settings for which Docker has no field are
//! never lost.

mod as_sent;
mod defaults;
mod from_docker;
mod merge;
mod patch;
mod prepare;
mod previous;
mod to_docker;
mod types;

use cluster_input::image_name;
use cluster_model::network::AddressRange;
use cluster_model::spec::DOCKER_API_LABEL;
pub use cluster_model::spec::{
    DOCKER_AS_SENT_LABEL as AS_SENT_LABEL, DOCKER_PREVIOUS_LABEL as PREVIOUS_LABEL,
};
use cluster_pb::control::v1::{Network, StoredFile};
use cluster_pb::types::v1 as pb;
use cluster_wire::states::{HasState, RolloutKind, RolloutState};
use serde_json::{Value, json};

pub use self::defaults::insert_defaults;
pub use self::prepare::{PreparedSpec, create, finish_rollback, to_docker_error, update};
pub use self::to_docker::port;
use self::types::{Labels, Task};
pub use self::types::{Port, Spec};
use crate::access::{AccessScope, CallerRights};

/// `docker stack deploy` records the Compose file's image in this label, and keeps the service's current image as long
/// as the file matches the label.
const STACK_IMAGE_LABEL: &str = "com.docker.stack.image";

const SECRETS_DIR: &str = "/run/secrets/";

/// The objects that a spec can reference.
pub struct ReferencedObjects<'a> {
    pub networks: &'a [Network],
    pub secrets: &'a [StoredFile],
    pub configs: &'a [StoredFile],
}

/// Renders a `TaskTemplate`, which is also the `Spec` of a task.
pub fn task_template(task: &pb::TaskSpec, networks: &[Network], rights: &CallerRights) -> Value {
    let mut template = to_docker::task(task, networks);
    redact(&mut template, rights);
    json!(template)
}

/// For the scope `discover`, removes secret references and masks environment values and driver options. Driver options
/// hold the passwords of network shares and log servers.
pub fn redact(task: &mut Task, rights: &CallerRights) {
    if rights.scope > AccessScope::Discover {
        return;
    }
    let Some(container) = &mut task.container_spec else { return };
    container.secrets.clear();
    container.env.iter_mut().for_each(|variable| *variable = rights.redact_variable(variable));
    let volumes = container.mounts.iter_mut().filter_map(|mount| mount.volume_options.as_mut());
    let drivers =
        volumes.filter_map(|options| options.driver_config.as_mut()).chain(&mut task.log_driver);
    drivers.flat_map(|driver| driver.options.values_mut()).for_each(|value| *value = "***".into());
}

/// Returns the service's labels without our internal labels.
pub fn user_labels(spec: &pb::ServiceSpec) -> Labels {
    let is_internal = |key: &str| [AS_SENT_LABEL, PREVIOUS_LABEL, DOCKER_API_LABEL].contains(&key);
    let labels = spec.labels.iter().filter(|(key, _)| !is_internal(key));
    labels.map(|(key, value)| (key.clone(), value.clone())).collect()
}

/// Returns the service's current spec as Docker's clients see it.
pub fn to_docker_spec(service: &pb::Service, networks: &[Network]) -> Spec {
    let task = service.spec.as_ref().and_then(|spec| spec.task.as_ref());
    let mut current =
        task.map(|task| spec_for_revision(service, task, networks)).unwrap_or_default();
    // A rollback does not restore labels, so `STACK_IMAGE_LABEL` still names the newer image. Report the running image
    // instead. Otherwise the next deploy of the same file would match the label, and keep the older image.
    if service.rollout.as_ref().is_some_and(|rollout| rollout.is(RolloutKind::Rollback))
        && let Some(label_image) = current.labels.get_mut(STACK_IMAGE_LABEL)
        && let Some(container) = &current.task_template.container_spec
    {
        let tagged = container.image.split('@').next().unwrap_or_default();
        let matches_label = |image| image_name::parse(image) == image_name::parse(label_image);
        if !matches_label(tagged) && !matches_label(&container.image) {
            tagged.clone_into(label_image);
        }
    }
    current
}

fn spec_for_revision(service: &pb::Service, task: &pb::TaskSpec, networks: &[Network]) -> Spec {
    let Some(spec) = &service.spec else { return Spec::default() };
    let mut docker_spec = as_sent::restore(to_docker::service(spec, task, networks), &spec.labels);
    // Report the autoscaler's replica count, because Docker's CLI waits until this many tasks run.
    if let Some(replicated) =
        docker_spec.mode.replicated.as_mut().filter(|_| is_autoscaled(service))
    {
        replicated.replicas = Some(service.desired);
    }
    docker_spec
}

fn is_autoscaled(service: &pb::Service) -> bool {
    service.routing.as_ref().is_some_and(|routing| routing.scaling.is_some())
}

/// The spec before the last update.
pub struct PreviousSpec {
    pub spec: Spec,
    /// Whether the update left the task spec unchanged, and so created no revision.
    pub is_same_task: bool,
}

/// Reconstructs the spec before the last update. `current` is the current spec, and `previous_task` is the task spec
/// that a rollback would restore.
pub fn previous_spec(
    service: &pb::Service,
    current: &Spec,
    previous_task: Option<&pb::TaskSpec>,
    networks: &[Network],
) -> Option<PreviousSpec> {
    let record = previous::UpdateRecord::from_service(service, current);
    let is_same_task = record.as_ref().is_some_and(|record| record.is_same_task);
    let mut spec = if is_same_task {
        current.clone()
    } else {
        spec_for_revision(service, previous_task?, networks)
    };
    if let Some(service_fields) = record.and_then(|record| record.previous_fields(current)) {
        spec = previous::with_service_fields_of(spec, service_fields);
    }
    Some(PreviousSpec { spec, is_same_task })
}

/// Whether the last update only scaled the service, while the rollout of an earlier update was paused.
///
/// Swarm discards a paused rollout when a service is scaled, but we keep it. If the paused rollout were reported,
/// Docker's CLI would take the pause for a failure of its own scale command, and would wait until all tasks are up to
/// date. Repeating the update that caused the pause does not count as scaling, and is still reported as a failure.
pub fn was_scaled_while_paused(service: &pb::Service) -> bool {
    let was_paused =
        |rollout: &pb::Rollout| is_paused(rollout) && rollout.since_ms < service.updated_at_ms;
    if !service.rollout.as_ref().is_some_and(was_paused) {
        return false;
    }
    let current = to_docker_spec(service, &[]);
    previous_spec(service, &current, None, &[])
        .is_some_and(|previous| previous.is_same_task && previous.spec.mode != current.mode)
}

fn is_paused(rollout: &pb::Rollout) -> bool {
    !rollout.is_any(&[RolloutState::Running, RolloutState::Completed])
}

/// Formats an address with the prefix length of its subnet. Prometheus drops all targets if even one address lacks a
/// prefix length.
pub fn cidr(address: &pb::NetworkAddress, networks: &[Network]) -> String {
    let network = networks.iter().find(|network| network.id == address.network_id);
    let subnets = network.into_iter().flat_map(|network| &network.subnets);
    let mut subnets = subnets.filter_map(|subnet| subnet.parse::<AddressRange>().ok());
    let own_subnet =
        address.address.parse().ok().and_then(|ip| subnets.find(|range| range.contains(ip)));
    format!("{}/{}", address.address, own_subnet.map_or(32, AddressRange::prefix))
}

#[cfg(test)]
mod tests;
