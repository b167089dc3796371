//! The labels that a deploy puts on the objects of a stack, and functions that read them.

use std::collections::BTreeSet;

use cluster_pb::types::v1 as pb;

/// The label that names the stack to which an object belongs. Docker uses the same label.
pub const STACK_LABEL: &str = "com.docker.stack.namespace";
/// The service label that holds the items of the Compose key `expose`, separated by commas.
pub const EXPOSE_LABEL: &str = "cluster.expose";
/// Maximum number of exposed ports of one container. Without the limit, a single range could expand to 65,535 ports.
const MAX_EXPOSED_PORTS: usize = 1024;

pub fn name_of(service: &pb::Service) -> &str {
    service.spec.as_ref().map_or("", |spec| spec.name.as_str())
}

pub fn stack_of(service: &pb::Service) -> Option<&str> {
    service.spec.as_ref()?.labels.get(STACK_LABEL).map(String::as_str)
}

/// Returns the numbers and protocols of the ports that an image and a service expose. Invalid items are skipped.
pub fn exposed_ports<'a>(
    image_ports: &'a [String],
    spec: Option<&'a pb::ServiceSpec>,
) -> BTreeSet<(u32, &'a str)> {
    let parse = |item: &'a str| {
        let (range, protocol) = item.split_once('/').unwrap_or((item, "tcp"));
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        let numbers = first.parse::<u16>().ok()?..=last.parse().ok()?;
        Some(numbers.map(move |number| (u32::from(number), protocol)))
    };
    let label = spec.and_then(|spec| spec.labels.get(EXPOSE_LABEL));
    let service_ports = label.into_iter().flat_map(|value| value.split(','));
    let items = image_ports.iter().map(String::as_str).chain(service_ports);
    items.filter_map(parse).flatten().take(MAX_EXPOSED_PORTS).collect()
}
