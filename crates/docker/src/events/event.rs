//! One event, and the filters of `docker events`.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use crate::filters::Filters;
use crate::time::nanos;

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
/// These filters take the beginning of an id or a name, whatever the type of the event.
const BY_NAME: [&str; 9] =
    ["config", "container", "daemon", "network", "node", "plugin", "secret", "service", "volume"];

#[derive(Clone, Debug)]
pub struct Event {
    pub at_ms: u64,
    /// Docker's `Type`.
    pub kind: &'static str,
    pub action: &'static str,
    pub id: String,
    pub attributes: BTreeMap<String, String>,
}

impl Event {
    pub fn new(at_ms: u64, kind: &'static str, action: &'static str, id: &str, name: &str) -> Self {
        let attributes = [("name".to_owned(), name.to_owned())].into();
        Self { at_ms, kind, action, id: id.to_owned(), attributes }
    }

    fn scope(&self) -> &'static str {
        if matches!(self.kind, "container" | "volume") { "local" } else { "swarm" }
    }

    pub fn meets(&self, filters: &Filters) -> bool {
        let attribute = |key: &str| self.attributes.get(key).map_or("", String::as_str);
        let is_meant =
            |start: &str| self.id.starts_with(start) || attribute("name").starts_with(start);
        let is_of_image = |wanted: &str| {
            let rest = attribute("image").strip_prefix(wanted);
            rest.is_some_and(|rest| rest.is_empty() || rest.starts_with([':', '@']))
        };
        // `health_status` stands for `health_status: healthy` and the others.
        let verb = self.action.split(':').next();
        filters.admit_equal("type", self.kind)
            && filters.admit_equal("scope", self.scope())
            && filters.admit("event", |action| action == self.action || Some(action) == verb)
            && filters.admit("image", is_of_image)
            && filters.admit_labels("label", &self.attributes)
            && BY_NAME.iter().all(|filter| filters.admit(filter, is_meant))
    }

    pub fn into_json(self) -> Value {
        // The fields of the API before 1.22, which programs still read.
        let old = Some(&self).filter(|event| event.kind == "container");
        json!({
            "status": old.map(|event| event.action),
            "id": old.map(|event| &event.id),
            "from": old.and_then(|event| event.attributes.get("image")),
            "Type": self.kind,
            "Action": self.action,
            "Actor": { "ID": self.id, "Attributes": self.attributes },
            "scope": self.scope(),
            "time": self.at_ms / 1000,
            "timeNano": nanos(self.at_ms),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filters_choose_as_docker_s_do() {
        let mut event = Event::new(1, "container", "health_status: healthy", "abc", "web.1.x");
        event.attributes.insert("image".into(), "web:1".into());
        for (filters, meets) in [
            (r#"{"event":["health_status"],"scope":["local"]}"#, true),
            (r#"{"event":["health_status: unhealthy","start"]}"#, false),
            (r#"{"container":["web.1"],"image":["web"]}"#, true),
            (r#"{"container":["ab"],"label":["image=web:1"]}"#, true),
            (r#"{"image":["we"]}"#, false),
            (r#"{"type":["service"]}"#, false),
        ] {
            assert_eq!(
                event.meets(&Filters::parse(Some(filters), FILTERS).unwrap()),
                meets,
                "{filters}"
            );
        }
    }
}
