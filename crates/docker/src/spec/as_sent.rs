//! Lets a spec come back as it was sent, although only ours is stored.
//!
//! A label of the service has, for each field that was sent otherwise than we would show it, a patch and a hash of what
//! we would show. When `clusterctl` or a rollback changes that field, its patch lapses and the others stay.

use std::collections::BTreeMap;

use cluster_model::spec::DOCKER_API_LABEL;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use super::types::{Labels, Spec};
use super::{AS_SENT_LABEL, patch};

/// Of the value of a label.
pub const NOTE_BYTES_MAX: usize = 4096;

/// The objects whose fields are patched one by one, each with its letter in the note.
const PARTS: [(&str, &str); 3] =
    [("s", ""), ("t", "/TaskTemplate"), ("c", "/TaskTemplate/ContainerSpec")];
/// Always shown as they are stored. Variables must not get into a label.
const NEVER_PATCHED: [&str; 5] = ["TaskTemplate", "ContainerSpec", "Env", "Image", "Labels"];

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Note {
    /// The value of the label that grants rights on the Docker socket, if it was sent.
    #[serde(skip_serializing_if = "Option::is_none")]
    grant: Option<String>,
    /// By `LETTER.FIELD`: the hash and the patch.
    fields: BTreeMap<String, (String, Value)>,
}

/// It only has to notice a change.
pub fn hash(value: &Value) -> String {
    hex::encode(&Sha256::digest(value.to_string())[..4])
}

fn guard(derived: &Value, part: &str, field: &str) -> String {
    // Networks in their older place stand for those of the task.
    let part = if field == "Networks" { "/TaskTemplate" } else { part };
    hash(derived.pointer(part).map_or(&Value::Null, |part| &part[field]))
}

/// Writes the label. If not all fits, the largest patches are left out: those fields come back in our words.
pub fn remember(sent: &Spec, derived: &Spec, labels: &mut Labels) {
    let mut note = Note { grant: sent.labels.get(DOCKER_API_LABEL).cloned(), ..Note::default() };
    let (sent, derived) = (json!(sent), json!(derived));
    for (letter, part) in PARTS {
        let Some((from, to)) = derived.pointer(part).zip(sent.pointer(part)) else { continue };
        let Value::Object(changes) = patch::between(from, to) else { continue };
        for (field, change) in
            changes.into_iter().filter(|(it, _)| !NEVER_PATCHED.contains(&it.as_str()))
        {
            note.fields
                .insert(format!("{letter}.{field}"), (guard(&derived, part, &field), change));
        }
    }
    while note.grant.is_some() || !note.fields.is_empty() {
        let text = json!(note).to_string();
        if text.len() <= NOTE_BYTES_MAX {
            labels.insert(AS_SENT_LABEL.to_owned(), text);
            return;
        }
        let largest = note.fields.iter().max_by_key(|(_, (_, change))| change.to_string().len());
        let Some(largest) = largest.map(|(key, _)| key.clone()) else { return };
        note.fields.remove(&largest);
    }
}

/// `labels` are the stored ones. Users can write any label, so one that leads to no spec is passed over.
pub fn restore(mut derived: Spec, labels: &Labels) -> Spec {
    let note = labels.get(AS_SENT_LABEL).and_then(|text| serde_json::from_str::<Note>(text).ok());
    let Some(note) = note else { return derived };
    if let Some(grant) = note.grant.filter(|grant| labels.get(DOCKER_API_LABEL) == Some(grant)) {
        derived.labels.insert(DOCKER_API_LABEL.to_owned(), grant);
    }
    let mut spec = json!(derived);
    let in_force = note.fields.into_iter().filter_map(|(key, (hash, change))| {
        let (letter, field) = key.split_once('.')?;
        let (_, part) = PARTS.into_iter().find(|(known, _)| *known == letter)?;
        (!NEVER_PATCHED.contains(&field) && guard(&spec, part, field) == hash)
            .then(|| (part, json!({ field: change })))
    });
    for (part, change) in in_force.collect::<Vec<_>>() {
        if let Some(part) = spec.pointer_mut(part) {
            patch::apply(part, &change);
        }
    }
    serde_json::from_value(spec).unwrap_or(derived)
}
