//! Handles service keys that are ignored, unsupported or unknown.

use super::StackNotice;
use super::container::OPTIONS;
use super::field::{YamlField, unknown_key};
use crate::ComposeError;

/// Keys that are ignored, each with its notice. The notice is empty if ignoring the key is harmless, or if another
/// module handles it.
const IGNORED_KEYS: [(&str, &str); 34] = [
    ("annotations", "not honoured: only labels are kept"),
    ("attach", ""),
    ("blkio_config", "limits of disk traffic are not honoured"),
    ("cgroup", "not honoured: each container has its own"),
    ("cgroup_parent", "not honoured"),
    ("container_name", ""),
    ("cpu_count", "not honoured; write `cpus`"),
    ("cpu_percent", "not honoured; write `cpus`"),
    ("cpu_period", "not honoured; write `cpus`"),
    ("cpu_quota", "not honoured; write `cpus`"),
    ("cpu_rt_period", "not honoured; write `cpus`"),
    ("cpu_rt_runtime", "not honoured; write `cpus`"),
    ("cpu_shares", "not honoured; write `cpus`"),
    ("cpuset", "not honoured: tasks run on any core"),
    ("develop", ""),
    ("device_cgroup_rules", "not honoured"),
    ("domainname", "not honoured"),
    ("expose", ""),
    ("gpus", ""),
    ("isolation", ""),
    ("mac_address", "not honoured"),
    ("mem_swappiness", "not honoured"),
    ("memswap_limit", "not honoured"),
    ("oom_kill_disable", "not honoured"),
    ("profiles", ""),
    ("pull_refresh_after", ""),
    ("storage_opt", "not honoured"),
    ("umask", "not honoured; set it in the entrypoint"),
    ("uts", "not honoured"),
    ("volume_driver", "not honoured"),
    ("build", ""),
    ("external_links", "join the other service's network, and use its name"),
    ("ipc", "containers share no memory with others; `shm_size` gives more of their own"),
    ("pid", "containers do not see the processes of others"),
];

/// Keys that cannot be ignored safely, each with an alternative.
const REJECTED_KEYS: [(&str, &str); 7] = [
    (
        "pre_start",
        "write it as a service, and wait for it in `depends_on` with `condition: service_completed_successfully`",
    ),
    ("post_start", "put it into the entrypoint, or into a service with `restart: \"no\"`"),
    ("pre_stop", "let the program do it when it gets the stop signal"),
    ("credential_spec", "there are no workers on Windows"),
    ("use_api_socket", "mount /var/run/docker.sock under `volumes`"),
    ("models", "run the model as a service of its own"),
    ("provider", "nothing here makes such a service; name an image that does its work"),
];

/// The values of `isolation` that mean an ordinary container. All other values are rejected, because the service would
/// run with less isolation than the file requests.
const ORDINARY_ISOLATIONS: [&str; 3] = ["", "default", "process"];

/// The supported keys, in addition to the keys in [`OPTIONS`].
const SUPPORTED_KEYS: [&str; 36] = [
    "runtime",
    "userns_mode",
    "pull_policy",
    "image",
    "command",
    "entrypoint",
    "user",
    "working_dir",
    "stop_signal",
    "stop_grace_period",
    "read_only",
    "hostname",
    "labels",
    "label_file",
    "stdin_open",
    "logging",
    "environment",
    "env_file",
    "ports",
    "volumes",
    "secrets",
    "configs",
    "networks",
    "network_mode",
    "depends_on",
    "links",
    "healthcheck",
    "restart",
    "deploy",
    "scale",
    "platform",
    "cpus",
    "mem_limit",
    "volumes_from",
    "mem_reservation",
    "extends",
];

fn supported_keys() -> impl Iterator<Item = &'static str> {
    SUPPORTED_KEYS.into_iter().chain(OPTIONS.iter().map(|(key, _)| *key))
}

/// Returns whether `key` is a supported or ignored service key.
pub fn is_known(key: &str) -> bool {
    supported_keys().any(|name| name == key) || IGNORED_KEYS.iter().any(|(name, _)| *name == key)
}

/// Rejects a key that Compose does not define, or that cannot be ignored safely.
pub fn check(key: &str, field: &YamlField<'_>) -> Result<(), ComposeError> {
    if let Some((_, alternative)) = REJECTED_KEYS.iter().find(|(name, _)| *name == key) {
        return Err(field.error(format!("cannot be honoured on a cluster; {alternative}")));
    }
    if key == "isolation" {
        let value = field.text()?;
        if !ORDINARY_ISOLATIONS.contains(&value) {
            return Err(field.error(format!(
                "`{value}` is not supported; remove `{key}` to run the service as an ordinary container, \
                 without an additional sandbox"
            )));
        }
    }
    let ignored = IGNORED_KEYS.iter().map(|(name, _)| *name);
    let rejected = REJECTED_KEYS.iter().map(|(name, _)| *name);
    let all_keys: Vec<&str> = supported_keys().chain(ignored).chain(rejected).collect();
    if all_keys.contains(&key) { Ok(()) } else { Err(unknown_key(field, &all_keys)) }
}

/// Adds the notice for an ignored key.
pub fn report_ignored(key: &str, field: &YamlField<'_>, notices: &mut Vec<StackNotice>) {
    // Every container has private namespaces anyway, so a request for one needs no notice.
    if field.text().is_ok_and(|text| ["private", "shareable"].contains(&text)) {
        return;
    }
    let message =
        IGNORED_KEYS.iter().find(|(name, _)| *name == key).map_or("", |(_, message)| message);
    if !message.is_empty() {
        notices.push(field.notice(message));
    }
}
