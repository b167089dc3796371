//! What a container is called: by Docker's clients, and by its own kernel.

use super::Container;
use crate::ids;

const HOSTNAME_MAX: usize = 63;

impl Container<'_> {
    /// Also of its task: `web.1.ID`, with the node's id where there is no slot.
    pub fn name(&self) -> String {
        let place = self.slot().map_or_else(|| self.task.node_id.clone(), |slot| slot.to_string());
        format!("{}.{place}.{}", self.task.service_name, ids::task(&self.task.id))
    }

    /// As its worker sets it: see `hostname` in crate `network`, and `as_hostname` in `model`.
    pub fn hostname(&self) -> String {
        let plain = |text: &str, kept: &str, length: usize| -> String {
            let plain =
                |c: char| if c.is_ascii_alphanumeric() || kept.contains(c) { c } else { '-' };
            text.chars().map(plain).take(length).collect()
        };
        let given = self.spec.hostname.as_deref().unwrap_or_default();
        let given = plain(&self.filled(given), "._", HOSTNAME_MAX);
        match given.trim_matches(['-', '.', '_']) {
            "" => {
                let end = format!("-{}", self.task.slot);
                plain(&self.task.service_name, "", HOSTNAME_MAX - end.len()) + &end
            }
            given => given.to_owned(),
        }
    }

    /// With this task's values in place of placeholders such as `{{.Task.Slot}}`.
    pub fn filled(&self, text: &str) -> String {
        let mut pieces = text.split("{{");
        let first = pieces.next().unwrap_or_default().to_owned();
        pieces.fold(first, |filled, piece| {
            let inside = piece.split_once("}}");
            match inside.and_then(|(name, rest)| Some((self.value(name.trim())?, rest))) {
                Some((value, rest)) => filled + &value + rest,
                None => filled + "{{" + piece,
            }
        })
    }

    fn value(&self, placeholder: &str) -> Option<String> {
        let task = self.task;
        Some(match placeholder {
            ".Service.Name" => task.service_name.clone(),
            ".Service.ID" => task.service_id.clone(),
            ".Task.Name" => format!("{}.{}", task.service_name, task.slot),
            ".Task.Slot" => task.slot.to_string(),
            ".Task.ID" => task.id.clone(),
            ".Node.Hostname" => task.node_name.clone(),
            ".Node.ID" => task.node_id.clone(),
            other => {
                let (key, node) = (other.strip_prefix(".Node.Labels.")?, self.node()?);
                let told = || node.description.as_ref()?.labels.get(key);
                node.labels.get(key).or_else(told).cloned().unwrap_or_default()
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use cluster_pb::types::v1::ContainerSpec;

    use super::*;
    use crate::containers::samples::{cluster, task};

    #[test]
    fn a_host_name_has_its_placeholders_filled_and_is_never_empty() {
        let (objects, task) = (cluster(Vec::new()), task(2, "running"));
        let hostname = |given: &str| {
            let spec = ContainerSpec { hostname: Some(given.to_owned()), ..Default::default() };
            Container { spec: &spec, ..Container::of(&objects, &task) }.hostname()
        };
        assert_eq!(hostname("{{.Node.Hostname}}.{{ .Task.Slot }}"), "worker-1.2");
        assert_eq!(hostname("{{.Node.Labels.zone}}"), "shop-web-2");
    }
}
