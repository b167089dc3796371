//! What the cluster already has of a stack's services.
//!
//! Releases read some keys differently. Where they do, a deployed service keeps the reading that it was deployed with, so
//! that deploying the same file again changes nothing.

use cluster_pb::types::v1 as pb;

/// Finds a service by its name in the cluster.
pub fn find<'a>(services: &'a [pb::Service], name: &str) -> Option<&'a pb::Service> {
    services.iter().find(|service| service.spec.as_ref().is_some_and(|spec| spec.name == name))
}

pub fn container(service: &pb::Service) -> Option<&pb::ContainerSpec> {
    service.spec.as_ref()?.task.as_ref()?.container.as_ref()
}

pub fn options(service: &pb::Service) -> Option<&pb::ContainerOptions> {
    container(service)?.options.as_deref()
}

/// Whether the service is deployed with the same Traefik labels as in `spec`, but without routes.
pub fn has_labels_without_routes(services: &[pb::Service], spec: &pb::ServiceSpec) -> bool {
    find(services, &spec.name).is_some_and(|service| {
        service.routing.as_ref().is_none_or(|routing| routing.routes.is_empty())
            && service.spec.as_ref().is_some_and(|old| traefik_labels(old) == traefik_labels(spec))
    })
}

/// Returns the labels in lower case, because 0.2.0 stored an unquoted `True` as it was written.
fn traefik_labels(spec: &pb::ServiceSpec) -> Vec<String> {
    let containers = spec.task.iter().flat_map(|task| &task.container);
    let labels = containers.flat_map(|container| &container.labels).chain(&spec.labels);
    let pairs = labels.map(|(key, value)| format!("{}={value}", key.trim()).to_ascii_lowercase());
    pairs.filter(|pair| pair.starts_with("traefik.")).collect()
}
