//! Docker's `ServiceSpec` to ours and back. Values in, values out.
//!
//! *Flow.* Out: `show` derives Docker's spec from ours, and `as_sent` restores the client's own words. In: `complete`
//! fills in what a swarm would, `read` makes ours of it, and `merge` applies only what the client changed.
//!
//! *Guarantees.* A spec that is posted back as it was read replaces no task. What Docker has no field for is never
//! lost.

mod as_sent;
mod complete;
mod merge;
mod patch;
mod previous;
mod read;
mod show;
mod types;
mod write;

use cluster_input::image_name;
use cluster_model::network::Range;
use cluster_model::spec::DOCKER_API_LABEL;
use cluster_pb::control::v1::{Network, StoredFile};
use cluster_pb::types::v1 as pb;
use cluster_wire::states::{HasState, RolloutKind, RolloutState};
use serde_json::{Value, json};

pub use self::complete::with_defaults;
pub use self::show::port;
use self::types::{Labels, Task};
pub use self::types::{Port, Spec};
pub use self::write::{Written, create, finish_rollback, in_their_words, update};
use crate::access::{Rights, Scope};

/// A service's label for what a client sent otherwise than we would show it.
pub const AS_SENT_LABEL: &str = "cluster.docker-as-sent";
/// A service's label for what the last update through Docker's API changed beside the task.
pub const PREVIOUS_LABEL: &str = "cluster.docker-previous";
/// `docker stack deploy` notes the image of the file here, and keeps the service's while the file has the same.
const STACK_IMAGE_LABEL: &str = "com.docker.stack.image";

const SECRETS_FOLDER: &str = "/run/secrets/";

/// The objects that a spec can name.
pub struct Known<'a> {
    pub networks: &'a [Network],
    pub secrets: &'a [StoredFile],
    pub configs: &'a [StoredFile],
}

/// A `TaskTemplate`, which is also the `Spec` of a task.
pub fn task_template(task: &pb::TaskSpec, networks: &[Network], rights: &Rights) -> Value {
    let mut shown = show::task(task, networks);
    conceal(&mut shown, rights);
    json!(shown)
}

/// Masks variables, and the options of drivers, which hold the passwords of shares and log servers.
pub fn conceal(task: &mut Task, rights: &Rights) {
    if rights.scope > Scope::Discover {
        return;
    }
    let Some(container) = &mut task.container_spec else { return };
    container.secrets.clear();
    container.env.iter_mut().for_each(|variable| *variable = rights.variable(variable));
    let volumes = container.mounts.iter_mut().filter_map(|mount| mount.volume_options.as_mut());
    let drivers = volumes.filter_map(|it| it.driver_config.as_mut()).chain(&mut task.log_driver);
    drivers.flat_map(|driver| driver.options.values_mut()).for_each(|value| *value = "***".into());
}

/// Without those that are ours.
pub fn labels(spec: &pb::ServiceSpec) -> Labels {
    let is_ours = |key: &str| [AS_SENT_LABEL, PREVIOUS_LABEL, DOCKER_API_LABEL].contains(&key);
    let labels = spec.labels.iter().filter(|(key, _)| !is_ours(key));
    labels.map(|(key, value)| (key.clone(), value.clone())).collect()
}

/// The spec as clients see it.
pub fn present(service: &pb::Service, networks: &[Network]) -> Spec {
    let task = service.spec.as_ref().and_then(|spec| spec.task.as_ref());
    let mut shown = task.map(|task| with_task(service, task, networks)).unwrap_or_default();
    // A rollback leaves the labels, and the next deploy of the same file would take the older image for its own.
    if service.rollout.as_ref().is_some_and(|rollout| rollout.is(RolloutKind::Rollback))
        && let Some(noted) = shown.labels.get_mut(STACK_IMAGE_LABEL)
        && let Some(container) = &shown.task_template.container_spec
    {
        let tagged = container.image.split('@').next().unwrap_or_default();
        let is_it = |image| image_name::parse(image) == image_name::parse(noted);
        if !is_it(tagged) && !is_it(&container.image) {
            tagged.clone_into(noted);
        }
    }
    shown
}

fn with_task(service: &pb::Service, task: &pb::TaskSpec, networks: &[Network]) -> Spec {
    let Some(spec) = &service.spec else { return Spec::default() };
    let mut shown = as_sent::restore(show::service(spec, task, networks), &spec.labels);
    // Docker's CLI waits until this many run.
    if let Some(replicated) = shown.mode.replicated.as_mut().filter(|_| follows_requests(service)) {
        replicated.replicas = Some(service.desired);
    }
    shown
}

fn follows_requests(service: &pb::Service) -> bool {
    service.routing.as_ref().is_some_and(|routing| routing.scaling.is_some())
}

/// The spec before the last update.
pub struct Previous {
    pub spec: Spec,
    /// The update made no revision.
    pub is_same_task: bool,
}

/// `shown` is the present spec; `revision` the one that a rollback goes to.
pub fn previous(
    service: &pb::Service,
    shown: &Spec,
    revision: Option<&pb::TaskSpec>,
    networks: &[Network],
) -> Option<Previous> {
    let note = previous::Note::of(service, shown);
    let is_same_task = note.as_ref().is_some_and(|note| note.is_same_task);
    let mut spec =
        if is_same_task { shown.clone() } else { with_task(service, revision?, networks) };
    if let Some(rest) = note.and_then(|note| note.rest(shown)) {
        spec = previous::with_rest_of(spec, rest);
    }
    Some(Previous { spec, is_same_task })
}

/// Whether the last update only scaled the service, while the rollout of an earlier update was paused.
///
/// A swarm forgets that rollout. Docker's CLI therefore takes a pause for the failure of its own command, and waits until
/// all tasks are up to date. A repetition of the failed update is no scaling, and still fails.
pub fn was_scaled_while_paused(service: &pb::Service) -> bool {
    let was_paused = |it: &pb::Rollout| is_paused(it) && it.since_ms < service.updated_at_ms;
    if !service.rollout.as_ref().is_some_and(was_paused) {
        return false;
    }
    let shown = present(service, &[]);
    previous(service, &shown, None, &[])
        .is_some_and(|it| it.is_same_task && it.spec.mode != shown.mode)
}

fn is_paused(rollout: &pb::Rollout) -> bool {
    !rollout.is_any(&[RolloutState::Running, RolloutState::Completed])
}

/// With the length of its subnet. One address without it makes Prometheus lose all targets.
pub fn cidr(address: &pb::NetworkAddress, networks: &[Network]) -> String {
    let network = networks.iter().find(|network| network.id == address.network_id);
    let subnets = network.into_iter().flat_map(|network| &network.subnets);
    let mut subnets = subnets.filter_map(|subnet| subnet.parse::<Range>().ok());
    let own = address.address.parse().ok().and_then(|own| subnets.find(|it| it.contains(own)));
    format!("{}/{}", address.address, own.map_or(32, Range::prefix))
}

#[cfg(test)]
mod tests;
