//! The key `expose`. It opens nothing, but programs that read Docker's API find a container's ports by it.

use std::collections::BTreeSet;

use cluster_pb::types::v1 as pb;

use super::StackService;
use super::part::Part;

/// The label of a service that holds the items of `expose`, separated by commas.
pub const EXPOSE_LABEL: &str = "cluster.expose";
const LABEL_BYTES_MAX: usize = 4096;
/// Maximum number of ports of one container. One range can name 65,535.
const PORTS_MAX: usize = 1024;

/// A job gets no label, because changing the label would run it again.
pub fn add_label(service: &Part<'_>, member: &mut StackService) {
    let items = service.get("expose").and_then(|part| part.texts().ok()).unwrap_or_default();
    let value = items.join(",");
    if !value.is_empty() && value.len() <= LABEL_BYTES_MAX && !member.is_job() {
        member.spec.labels.insert(EXPOSE_LABEL.to_owned(), value);
    }
}

/// Returns the numbers and protocols of the ports that an image and a service expose. Invalid items are skipped.
pub fn exposed_ports<'a>(
    of_image: &'a [String],
    spec: Option<&'a pb::ServiceSpec>,
) -> BTreeSet<(u32, &'a str)> {
    let parse = |item: &'a str| {
        let (range, protocol) = item.split_once('/').unwrap_or((item, "tcp"));
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        let numbers = first.parse::<u16>().ok()?..=last.parse().ok()?;
        Some(numbers.map(move |number| (u32::from(number), protocol)))
    };
    let label = spec.and_then(|spec| spec.labels.get(EXPOSE_LABEL));
    let of_service = label.into_iter().flat_map(|value| value.split(','));
    let items = of_image.iter().map(String::as_str).chain(of_service);
    items.filter_map(parse).flatten().take(PORTS_MAX).collect()
}
