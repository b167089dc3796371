//! A Docker event, and the filters of `docker events`.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use crate::filters::QueryFilters;
use crate::time::ms_to_nanos;

pub const FILTERS: &[&str] = &[
    "config",
    "container",
    "daemon",
    "event",
    "image",
    "label",
    "network",
    "node",
    "plugin",
    "scope",
    "secret",
    "service",
    "type",
    "volume",
];
/// Filters that match a prefix of the object's ID or name, regardless of the event's type.
const OBJECT_FILTERS: [&str; 9] =
    ["config", "container", "daemon", "network", "node", "plugin", "secret", "service", "volume"];

#[derive(Clone, Debug)]
pub struct DockerEvent {
    pub at_ms: u64,
    /// The object type, which Docker calls `Type`.
    pub kind: &'static str,
    pub action: &'static str,
    pub id: String,
    pub attributes: BTreeMap<String, String>,
}

impl DockerEvent {
    pub fn new(at_ms: u64, kind: &'static str, action: &'static str, id: &str, name: &str) -> Self {
        let attributes = [("name".to_owned(), name.to_owned())].into();
        Self { at_ms, kind, action, id: id.to_owned(), attributes }
    }

    fn scope(&self) -> &'static str {
        if matches!(self.kind, "container" | "volume") { "local" } else { "swarm" }
    }

    pub fn matches_filters(&self, filters: &QueryFilters) -> bool {
        let attribute = |key: &str| self.attributes.get(key).map_or("", String::as_str);
        let matches_object =
            |prefix: &str| self.id.starts_with(prefix) || attribute("name").starts_with(prefix);
        let matches_image = |image: &str| {
            let rest = attribute("image").strip_prefix(image);
            rest.is_some_and(|rest| rest.is_empty() || rest.starts_with([':', '@']))
        };
        // The filter `health_status` matches every action such as `health_status: healthy`.
        let action_prefix = self.action.split(':').next();
        filters.matches_exact("type", self.kind)
            && filters.matches_exact("scope", self.scope())
            && filters.matches_any("event", |action| {
                action == self.action || Some(action) == action_prefix
            })
            && filters.matches_any("image", matches_image)
            && filters.matches_labels("label", &self.attributes)
            && OBJECT_FILTERS.iter().all(|filter| filters.matches_any(filter, matches_object))
    }

    pub fn into_json(self) -> Value {
        // Container events also have the fields from before API 1.22, which clients still read.
        let legacy = Some(&self).filter(|event| event.kind == "container");
        json!({
            "status": legacy.map(|event| event.action),
            "id": legacy.map(|event| &event.id),
            "from": legacy.and_then(|event| event.attributes.get("image")),
            "Type": self.kind,
            "Action": self.action,
            "Actor": { "ID": self.id, "Attributes": self.attributes },
            "scope": self.scope(),
            "time": self.at_ms / 1000,
            "timeNano": ms_to_nanos(self.at_ms),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn event_filters_match_docker_behavior() {
        let mut event =
            DockerEvent::new(1, "container", "health_status: healthy", "abc", "web.1.x");
        event.attributes.insert("image".into(), "web:1".into());
        for (filters, expected) in [
            (r#"{"event":["health_status"],"scope":["local"]}"#, true),
            (r#"{"event":["health_status: unhealthy","start"]}"#, false),
            (r#"{"container":["web.1"],"image":["web"]}"#, true),
            (r#"{"container":["ab"],"label":["image=web:1"]}"#, true),
            (r#"{"image":["we"]}"#, false),
            (r#"{"type":["service"]}"#, false),
        ] {
            assert_eq!(
                event.matches_filters(&QueryFilters::parse(Some(filters), FILTERS).unwrap()),
                expected,
                "{filters}"
            );
        }
    }
}
