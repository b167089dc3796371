//! The key `expose`. It opens nothing, but programs that read Docker's API find a container's ports by it.

use cluster_values::stack::EXPOSE_LABEL;

use super::StackService;
use super::part::Part;

const LABEL_BYTES_MAX: usize = 4096;

/// A job gets no label, because changing the label would run it again.
pub fn add_label(service: &Part<'_>, member: &mut StackService) {
    let items = service.get("expose").and_then(|part| part.texts().ok()).unwrap_or_default();
    let value = items.join(",");
    if !value.is_empty() && value.len() <= LABEL_BYTES_MAX && !member.is_job() {
        member.spec.labels.insert(EXPOSE_LABEL.to_owned(), value);
    }
}
