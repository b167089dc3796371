//! Supports `PreviousSpec`, the complete spec before the last update.
//!
//! Our revisions contain only the task spec, and an update that leaves the task spec unchanged creates no revision.
//! That is not enough for Docker: clients compare `Spec` with `PreviousSpec` to detect whether their update changed
//! anything, and `docker service rollback` after `scale` must undo the scaling instead of restoring an older image.
//!
//! A label therefore records the changes that the last Docker API update made outside the task spec. The record becomes
//! invalid when `clusterctl` changes the service.

use cluster_model::spec::{DOCKER_API_LABEL, STACK_NAME_LABEL};
use cluster_pb::types::v1 as pb;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::as_sent::{MAX_LABEL_BYTES, short_hash};
use super::types::{Labels, Spec};
use super::{PREVIOUS_LABEL, patch};

#[derive(Serialize, Deserialize)]
pub struct UpdateRecord {
    /// The service's revision before the update.
    revision: u32,
    /// Whether the update left the task spec unchanged.
    pub is_same_task: bool,
    /// Hash of the service-level fields after the update.
    hash: String,
    /// Patch that restores the previous service-level fields.
    patch: Value,
}

/// Returns the service-level fields, which are the fields outside the task spec. `DOCKER_API_LABEL`, which grants
/// access to the Docker socket, is excluded, so that a rollback cannot restore revoked access.
fn service_fields(spec: &Spec) -> Value {
    let mut labels = spec.labels.clone();
    labels.remove(DOCKER_API_LABEL);
    json!(Spec {
        labels,
        mode: spec.mode.clone(),
        update_config: spec.update_config.clone(),
        rollback_config: spec.rollback_config.clone(),
        endpoint_spec: spec.endpoint_spec.clone(),
        ..Spec::default()
    })
}

/// Returns `spec` with the service-level fields of `other`. The Docker socket's label and the stack are kept, because
/// only admins may change them, whereas other users can write the record.
pub fn with_service_fields_of(spec: Spec, other: Spec) -> Spec {
    let Spec { mut labels, mode, update_config, rollback_config, endpoint_spec, .. } = other;
    for key in [DOCKER_API_LABEL, STACK_NAME_LABEL] {
        labels.remove(key);
        labels.extend(spec.labels.get(key).map(|value| (key.to_owned(), value.clone())));
    }
    Spec { labels, mode, update_config, rollback_config, endpoint_spec, ..spec }
}

/// Records an update in [`PREVIOUS_LABEL`]. `revision` is the service's revision before the update. `before` and
/// `after` are the specs as Docker's clients see them.
pub fn write_label(
    revision: u32,
    is_same_task: bool,
    before: &Spec,
    after: &Spec,
    labels: &mut Labels,
) {
    let (before, after) = (service_fields(before), service_fields(after));
    let mut record = UpdateRecord {
        revision,
        is_same_task,
        hash: short_hash(&after),
        patch: patch::diff(&after, &before),
    };
    if json!(record).to_string().len() > MAX_LABEL_BYTES {
        record.patch = json!({});
    }
    labels.insert(PREVIOUS_LABEL.to_owned(), json!(record).to_string());
}

impl UpdateRecord {
    /// Returns `None` if the service has no record or the record is out of date.
    pub fn from_service(service: &pb::Service, current: &Spec) -> Option<Self> {
        let record: Self =
            serde_json::from_str(service.spec.as_ref()?.labels.get(PREVIOUS_LABEL)?).ok()?;
        let revision = if record.is_same_task { service.revision } else { service.previous };
        (record.revision == revision && record.hash == short_hash(&service_fields(current)))
            .then_some(record)
    }

    /// Returns the service-level fields as they were before the update.
    pub fn previous_fields(&self, current: &Spec) -> Option<Spec> {
        let mut fields = service_fields(current);
        patch::apply(&mut fields, &self.patch);
        serde_json::from_value(fields).ok()
    }
}
