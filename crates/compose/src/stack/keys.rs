//! Keys of services that have no effect here, and unknown ones.

use super::Notice;
use super::container::OPTIONS;
use super::part::{Part, unknown};
use crate::Problem;

/// Keys without effect, each with its notice; empty where users lose nothing.
const IGNORED: [(&str, &str); 36] = [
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
    ("runtime", ""),
    ("storage_opt", "not honoured"),
    ("umask", "not honoured; set it in the entrypoint"),
    ("userns_mode", "not honoured"),
    ("uts", "not honoured"),
    ("volume_driver", "not honoured"),
    ("build", ""),
    ("external_links", "join the other service's network, and use its name"),
    ("ipc", "containers share no memory with others; `shm_size` gives more of their own"),
    ("pid", "containers do not see the processes of others"),
];

/// Keys that cannot be ignored safely, each with an alternative.
const REFUSED: [(&str, &str); 7] = [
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

/// Keys that select a sandbox, each with the values that mean an ordinary container. All other values are refused,
/// because the service would run with less isolation than the file asks for.
const SANDBOXES: [(&str, &[&str]); 2] = [
    ("runtime", &["", "runc", "io.containerd.runc.v2", "nvidia"]),
    ("isolation", &["", "default", "process"]),
];

/// Values of `runtime` that select another implementation of ordinary containers. They are accepted with a notice.
const OTHER_RUNTIMES: [&str; 4] =
    ["crun", "youki", "io.containerd.runc.v1", "io.containerd.runtime.v1.linux"];

/// The keys that are honoured, beside those in [`OPTIONS`].
const KEYS: [&str; 34] = [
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

fn honoured() -> impl Iterator<Item = &'static str> {
    KEYS.into_iter().chain(OPTIONS.iter().map(|(key, _)| *key))
}

/// Whether services have such a key.
pub fn is_known(key: &str) -> bool {
    honoured().any(|known| known == key) || IGNORED.iter().any(|(known, _)| *known == key)
}

/// Refuses a key that Compose does not have, or that cannot be ignored safely.
pub fn check(key: &str, part: &Part<'_>) -> Result<(), Problem> {
    if let Some((_, way_out)) = REFUSED.iter().find(|(known, _)| *known == key) {
        return Err(part.refuse(format!("cannot be honoured on a cluster; {way_out}")));
    }
    if let Some((_, ordinary)) = SANDBOXES.iter().find(|(known, _)| *known == key) {
        let value = part.text()?;
        if !ordinary.contains(&value) && !is_other_runtime(key, part) {
            return Err(part.refuse(format!(
                "`{value}` is not supported; remove `{key}` to run the service as an ordinary container, \
                 without an additional sandbox"
            )));
        }
    }
    let ignored = IGNORED.iter().map(|(known, _)| *known);
    let refused = REFUSED.iter().map(|(known, _)| *known);
    let known: Vec<&str> = honoured().chain(ignored).chain(refused).collect();
    if known.contains(&key) { Ok(()) } else { Err(unknown(part, &known)) }
}

fn is_other_runtime(key: &str, part: &Part<'_>) -> bool {
    key == "runtime" && part.text().is_ok_and(|text| OTHER_RUNTIMES.contains(&text))
}

/// Adds the notice for a key that is not honoured.
pub fn ignore(key: &str, part: &Part<'_>, notices: &mut Vec<Notice>) {
    // Every container has private namespaces anyway, except for the user namespace.
    let is_private = part.text().is_ok_and(|text| ["private", "shareable"].contains(&text));
    if is_private && key != "userns_mode" {
        return;
    }
    if is_other_runtime(key, part) {
        notices.push(part.notice("not honoured: the node's own runtime is used"));
    }
    let effect = IGNORED.iter().find(|(known, _)| *known == key).map_or("", |(_, effect)| effect);
    if !effect.is_empty() {
        notices.push(part.notice(effect));
    }
}
