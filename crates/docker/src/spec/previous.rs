//! `PreviousSpec`: the whole spec before the last update.
//!
//! Our revisions have the task alone, and an update that leaves the task makes none. Programs compare both specs to
//! learn whether their update changed anything, and `docker service rollback` after `scale` must not bring back an
//! older image. So a label says what the last update through this API changed beside the task. It lapses when
//! `clusterctl` changes the service.

use cluster_model::spec::DOCKER_API_LABEL;
use cluster_pb::types::v1 as pb;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::as_sent::{NOTE_BYTES_MAX, hash};
use super::types::{Labels, Spec};
use super::{PREVIOUS_LABEL, patch};

#[derive(Serialize, Deserialize)]
pub struct Note {
    /// Before the update.
    revision: u32,
    pub is_same_task: bool,
    /// Of the fields beside the task, after the update.
    hash: String,
    /// Leads back from these.
    patch: Value,
}

/// Without the grant: no rollback brings back one that was taken away.
fn beside_task(spec: &Spec) -> Value {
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

/// `spec` with all that `other` has beside its task.
pub fn with_rest_of(spec: Spec, other: Spec) -> Spec {
    let Spec { mut labels, mode, update_config, rollback_config, endpoint_spec, .. } = other;
    labels.remove(DOCKER_API_LABEL);
    labels.extend(
        spec.labels.get_key_value(DOCKER_API_LABEL).map(|(key, it)| (key.clone(), it.clone())),
    );
    Spec { labels, mode, update_config, rollback_config, endpoint_spec, ..spec }
}

/// `before` and `after` are the specs as clients see them.
pub fn remember(
    revision: u32,
    is_same_task: bool,
    before: &Spec,
    after: &Spec,
    labels: &mut Labels,
) {
    let (before, after) = (beside_task(before), beside_task(after));
    let mut note =
        Note { revision, is_same_task, hash: hash(&after), patch: patch::between(&after, &before) };
    if json!(note).to_string().len() > NOTE_BYTES_MAX {
        note.patch = json!({});
    }
    labels.insert(PREVIOUS_LABEL.to_owned(), json!(note).to_string());
}

impl Note {
    /// None if there is none, or it has lapsed.
    pub fn of(service: &pb::Service, shown: &Spec) -> Option<Self> {
        let note: Self =
            serde_json::from_str(service.spec.as_ref()?.labels.get(PREVIOUS_LABEL)?).ok()?;
        let revision = if note.is_same_task { service.revision } else { service.previous };
        (note.revision == revision && note.hash == hash(&beside_task(shown))).then_some(note)
    }

    /// What the spec had beside its task.
    pub fn rest(&self, shown: &Spec) -> Option<Spec> {
        let mut rest = beside_task(shown);
        patch::apply(&mut rest, &self.patch);
        serde_json::from_value(rest).ok()
    }
}
