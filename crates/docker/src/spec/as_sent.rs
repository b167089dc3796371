//! Returns a spec in the form in which the client sent it, although only our own spec is stored.
//!
//! The *derived* spec is the Docker spec that `to_docker` computes from our stored spec. For each field in which the
//! sent spec differs from the derived spec, a service label stores a patch and a hash of the derived value. When
//! `clusterctl` or a rollback changes a field, its hash no longer matches, and only that field's patch is ignored.

use std::collections::BTreeMap;

use cluster_model::spec::DOCKER_API_LABEL;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use super::types::{Labels, Spec};
use super::{AS_SENT_LABEL, patch};

/// Maximum size of a label's value.
pub const MAX_LABEL_BYTES: usize = 4096;

/// The JSON objects whose fields are patched individually: each object's key prefix in [`AsSentRecord::fields`], and
/// its JSON pointer.
const SECTIONS: [(&str, &str); 3] =
    [("s", ""), ("t", "/TaskTemplate"), ("c", "/TaskTemplate/ContainerSpec")];
/// Fields that are always returned as stored. Environment variables must never be copied into a label.
const NEVER_PATCHED: [&str; 5] = ["TaskTemplate", "ContainerSpec", "Env", "Image", "Labels"];

/// The value of the label [`AS_SENT_LABEL`].
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct AsSentRecord {
    /// The value of the label that grants access to the Docker socket, if the client sent that label.
    #[serde(skip_serializing_if = "Option::is_none")]
    grant: Option<String>,
    /// The hash and the patch of each field, keyed by `PREFIX.FIELD`.
    fields: BTreeMap<String, (String, Value)>,
}

/// Returns a short hash, which only has to detect changes.
pub fn short_hash(value: &Value) -> String {
    hex::encode(&Sha256::digest(value.to_string())[..4])
}

fn field_hash(derived: &Value, section: &str, field: &str) -> String {
    // The deprecated top-level `Networks` field corresponds to the task template's networks.
    let section = if field == "Networks" { "/TaskTemplate" } else { section };
    short_hash(derived.pointer(section).map_or(&Value::Null, |section| &section[field]))
}

/// Adds [`AS_SENT_LABEL`] to `labels`. If the record is too large, the largest patches are dropped, and clients then
/// get the derived values of these fields.
pub fn write_label(sent: &Spec, derived: &Spec, labels: &mut Labels) {
    let mut record = AsSentRecord {
        grant: sent.labels.get(DOCKER_API_LABEL).cloned(),
        ..AsSentRecord::default()
    };
    let (sent, derived) = (json!(sent), json!(derived));
    for (prefix, section) in SECTIONS {
        let Some((from, to)) = derived.pointer(section).zip(sent.pointer(section)) else {
            continue;
        };
        let Value::Object(changes) = patch::diff(from, to) else { continue };
        for (field, change) in
            changes.into_iter().filter(|(name, _)| !NEVER_PATCHED.contains(&name.as_str()))
        {
            record.fields.insert(
                format!("{prefix}.{field}"),
                (field_hash(&derived, section, &field), change),
            );
        }
    }
    while record.grant.is_some() || !record.fields.is_empty() {
        let text = json!(record).to_string();
        if text.len() <= MAX_LABEL_BYTES {
            labels.insert(AS_SENT_LABEL.to_owned(), text);
            return;
        }
        let largest = record.fields.iter().max_by_key(|(_, (_, change))| change.to_string().len());
        let Some(largest) = largest.map(|(key, _)| key.clone()) else { return };
        record.fields.remove(&largest);
    }
}

/// Applies the patches in the stored `labels` to `derived`. Users can write any label, so an invalid record is ignored.
pub fn restore(mut derived: Spec, labels: &Labels) -> Spec {
    let record =
        labels.get(AS_SENT_LABEL).and_then(|text| serde_json::from_str::<AsSentRecord>(text).ok());
    let Some(record) = record else { return derived };
    if let Some(grant) = record.grant.filter(|grant| labels.get(DOCKER_API_LABEL) == Some(grant)) {
        derived.labels.insert(DOCKER_API_LABEL.to_owned(), grant);
    }
    let mut spec = json!(derived);
    let valid_patches = record.fields.into_iter().filter_map(|(key, (hash, change))| {
        let (prefix, field) = key.split_once('.')?;
        let (_, section) = SECTIONS.into_iter().find(|(candidate, _)| *candidate == prefix)?;
        (!NEVER_PATCHED.contains(&field) && field_hash(&spec, section, field) == hash)
            .then(|| (section, json!({ field: change })))
    });
    for (section, change) in valid_patches.collect::<Vec<_>>() {
        if let Some(section) = spec.pointer_mut(section) {
            patch::apply(section, &change);
        }
    }
    serde_json::from_value(spec).unwrap_or(derived)
}
