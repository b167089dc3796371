//! Handles the `expose` key. It opens no ports, but clients of the Docker API use it to discover a container's ports.

use cluster_values::stack::EXPOSE_LABEL;

use super::StackService;
use super::field::YamlField;

const MAX_LABEL_BYTES: usize = 4096;

/// Stores the exposed ports in a label. A job gets no label, because a change of the label would run the job again.
pub fn add_label(service: &YamlField<'_>, member: &mut StackService) {
    let items =
        service.get("expose").and_then(|field| field.string_items().ok()).unwrap_or_default();
    let value = items.join(",");
    if !value.is_empty() && value.len() <= MAX_LABEL_BYTES && !member.is_job() {
        member.spec.labels.insert(EXPOSE_LABEL.to_owned(), value);
    }
}
