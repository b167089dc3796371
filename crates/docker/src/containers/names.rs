//! The Docker name and the hostname of a container.

use super::TaskContainer;
use crate::ids;

const MAX_HOSTNAME_LEN: usize = 63;

impl TaskContainer<'_> {
    /// Returns the name of the container and of its task: `SERVICE.SLOT.TASK_ID`. For a task without a slot, the node's
    /// ID replaces `SLOT`.
    pub fn name(&self) -> String {
        let slot_or_node =
            self.swarm_slot().map_or_else(|| self.task.node_id.clone(), |slot| slot.to_string());
        format!("{}.{slot_or_node}.{}", self.task.service_name, ids::reverse_task_id(&self.task.id))
    }

    /// Returns the hostname that the worker sets. See `hostname` in crate `network` and `sanitize_hostname` in crate
    /// `model`.
    pub fn hostname(&self) -> String {
        let sanitize = |text: &str, extra_chars: &str, max_len: usize| -> String {
            let sanitize_char = |c: char| {
                if c.is_ascii_alphanumeric() || extra_chars.contains(c) { c } else { '-' }
            };
            text.chars().map(sanitize_char).take(max_len).collect()
        };
        let configured = self.spec.hostname.as_deref().unwrap_or_default();
        let configured = sanitize(&self.expand_template(configured), "._", MAX_HOSTNAME_LEN);
        match configured.trim_matches(['-', '.', '_']) {
            "" => {
                let suffix = format!("-{}", self.task.slot);
                sanitize(&self.task.service_name, "", MAX_HOSTNAME_LEN - suffix.len()) + &suffix
            }
            configured => configured.to_owned(),
        }
    }

    /// Replaces placeholders such as `{{.Task.Slot}}` with this task's values.
    pub fn expand_template(&self, text: &str) -> String {
        let mut pieces = text.split("{{");
        let first = pieces.next().unwrap_or_default().to_owned();
        pieces.fold(first, |expanded, piece| {
            let placeholder = piece.split_once("}}");
            match placeholder
                .and_then(|(name, rest)| Some((self.placeholder_value(name.trim())?, rest)))
            {
                Some((value, rest)) => expanded + &value + rest,
                None => expanded + "{{" + piece,
            }
        })
    }

    fn placeholder_value(&self, placeholder: &str) -> Option<String> {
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
                let worker_label = || node.description.as_ref()?.labels.get(key);
                node.labels.get(key).or_else(worker_label).cloned().unwrap_or_default()
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use cluster_pb::types::v1::ContainerSpec;

    use super::*;
    use crate::containers::fixtures::{cluster, task};

    #[test]
    fn hostname_expands_placeholders_and_is_never_empty() {
        let (objects, task) = (cluster(Vec::new()), task(2, "running"));
        let hostname = |configured: &str| {
            let spec =
                ContainerSpec { hostname: Some(configured.to_owned()), ..Default::default() };
            TaskContainer { spec: &spec, ..TaskContainer::new(&objects, &task) }.hostname()
        };
        assert_eq!(hostname("{{.Node.Hostname}}.{{ .Task.Slot }}"), "worker-1.2");
        assert_eq!(hostname("{{.Node.Labels.zone}}"), "shop-web-2");
    }
}
