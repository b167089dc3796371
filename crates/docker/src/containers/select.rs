//! Applies the filters of `docker ps`.

use std::cmp::Reverse;

use cluster_input::image_name;
use cluster_pb::control::v1::{LogSearch, Network};

use super::{ContainerState, TaskContainer, protocol_name};
use crate::access::CallerRights;
use crate::error::DockerError;
use crate::filters::QueryFilters;
use crate::ids;
use crate::mirror::ClusterSnapshot;

pub const FILTERS: &[&str] = &[
    "ancestor",
    "before",
    "exited",
    "expose",
    "health",
    "id",
    "is-task",
    "isolation",
    "label",
    "name",
    "network",
    "publish",
    "since",
    "status",
    "volume",
];
/// Filters that accept only a fixed set of values.
const ENUM_FILTERS: [(&str, &[&str]); 3] = [
    ("status", &["created", "restarting", "running", "removing", "paused", "exited", "dead"]),
    ("health", &["starting", "healthy", "unhealthy", "none"]),
    ("is-task", &["true", "false", "1", "0"]),
];
/// Maximum number of values for an expensive filter. Each such value is compiled as a regular expression, or is parsed
/// again for every container.
const MAX_FILTER_VALUES: usize = 100;

/// Returns the matching containers, newest first.
pub fn select<'a>(
    objects: &'a ClusterSnapshot,
    networks: &[Network],
    rights: &CallerRights,
    filters: &QueryFilters,
    with_stopped: bool,
) -> Result<Vec<TaskContainer<'a>>, DockerError> {
    validate_filters(filters)?;
    let creation_order =
        |container: &TaskContainer<'a>| (container.task.created_at_ms, &container.task.id);
    let creation_bound = |filter| {
        let reference = filters.values(filter).last();
        reference
            .map(|name| {
                super::find(objects, rights, name).map(|container| creation_order(&container))
            })
            .transpose()
    };
    let (since, before) = (creation_bound("since")?, creation_bound("before")?);
    // As in Docker, an invalid regular expression matches nothing.
    let patterns = filters.values("name").iter().filter_map(|pattern| {
        let search = LogSearch { pattern: pattern.clone(), ..Default::default() };
        cluster_wire::search::compile_pattern(&search).ok()
    });
    let patterns: Vec<_> = patterns.collect();
    let matches_name = |container: &TaskContainer| {
        let name = format!("/{}", container.name()).into_bytes();
        let mut patterns = patterns.iter().map(Option::as_ref);
        patterns.any(|regex| {
            regex.is_none_or(|regex| regex.is_match(&name) || regex.is_match(&name[1..]))
        })
    };
    let with_stopped = with_stopped || !filters.values("status").is_empty();
    let is_selected = |container: &TaskContainer<'a>| {
        (with_stopped || container.is_running())
            && since.is_none_or(|since| creation_order(container) > since)
            && before.is_none_or(|before| creation_order(container) < before)
            && (filters.values("name").is_empty() || matches_name(container))
            && matches_filters(container, networks, filters)
    };
    let mut selected: Vec<_> = super::all(objects, rights).filter(is_selected).collect();
    selected.sort_by_key(|container| Reverse(creation_order(container)));
    Ok(selected)
}

fn validate_filters(filters: &QueryFilters) -> Result<(), DockerError> {
    let reject = |name: &str, value: &str, hint: &str| {
        Err(DockerError::invalid(format!("invalid filter '{name}={value}'; use {hint}")))
    };
    for (name, allowed) in ENUM_FILTERS {
        if let Some(value) =
            filters.values(name).iter().find(|text| !allowed.contains(&text.as_str()))
        {
            return reject(name, value, &allowed.join(", "));
        }
    }
    if let Some(value) = filters.values("exited").iter().find(|text| text.parse::<i32>().is_err()) {
        return reject("exited", value, "an exit code");
    }
    for name in ["publish", "expose"] {
        if let Some(value) = filters.values(name).iter().find(|text| port_range(text).is_none()) {
            return reject(name, value, "a port such as 80, 53/udp or 8000-8080");
        }
    }
    let expensive = ["name", "ancestor", "network", "publish", "expose"];
    if let Some(name) =
        expensive.into_iter().find(|name| filters.values(name).len() > MAX_FILTER_VALUES)
    {
        return reject(name, "…", &format!("at most {MAX_FILTER_VALUES} values"));
    }
    Ok(())
}

fn matches_filters(
    container: &TaskContainer,
    networks: &[Network],
    filters: &QueryFilters,
) -> bool {
    let TaskContainer { task, spec, .. } = container;
    let has_port = |value: &str, must_be_published: bool| {
        let Some((first, last, wanted_protocol)) = port_range(value) else { return false };
        let ports = container.ports().filter(|port| protocol_name(port) == wanted_protocol);
        let ports = ports.filter(|port| port.host || !must_be_published);
        let numbers =
            ports.map(
                |spec_port| if must_be_published { spec_port.published } else { spec_port.target },
            );
        let exposed = container.unpublished_ports().into_iter();
        let exposed =
            exposed.filter(|(_, protocol)| *protocol == wanted_protocol && !must_be_published);
        let mut numbers = numbers.chain(exposed.map(|(number, _)| number));
        container.is_running() && numbers.any(|number| (first..=last).contains(&number))
    };
    let is_attached_to = |value: &str| {
        let mut attached = container.networks(networks).map(|(network, _)| network);
        attached.any(|network| network.name == value || network.id.starts_with(value))
            || container.network_mode() == value
    };
    let has_mount = |value: &str| {
        spec.mounts.iter().any(|mount| mount.source == value || mount.target == value)
    };
    let exit_code = task.exit_code.filter(|_| container.state() == ContainerState::Exited);
    filters.matches_exact("status", container.state().as_str())
        && filters
            .matches_exact("health", container.health().map_or("none", |health| health.as_str()))
        && filters.matches_any("is-task", |is_task| matches!(is_task, "true" | "1"))
        && filters.matches_any("exited", |code| code.parse().ok() == exit_code)
        && filters.matches_any("id", |id| ids::container_id_has_prefix(&task.id, id))
        && filters.matches_any("ancestor", |image| uses_image(container, image))
        && filters.matches_any("network", is_attached_to)
        && filters.matches_any("volume", has_mount)
        && filters.matches_any("publish", |port| has_port(port, true))
        && filters.matches_any("expose", |port| has_port(port, false))
        && (filters.values("label").is_empty()
            || filters.matches_labels("label", &container.labels()))
}

/// Parses `80`, `53/udp` or `8000-8080/tcp` into the first port, the last port and the protocol.
fn port_range(text: &str) -> Option<(u32, u32, &str)> {
    let (range, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    let (first, last) = range.split_once('-').unwrap_or((range, range));
    Some((first.parse().ok()?, last.parse().ok()?, protocol))
}

/// Compares only the container's own image. Base images do not match, because only workers know them.
fn uses_image(container: &TaskContainer, requested: &str) -> bool {
    let digest = container.options.image_digest.as_deref();
    let names =
        image_name::parse(&container.task.image).ok().zip(image_name::parse(requested).ok());
    digest == Some(requested)
        || names.is_some_and(|(actual, requested)| {
            let is_same_version = match requested.digest.as_deref() {
                Some(requested) => actual.digest.as_deref().or(digest) == Some(requested),
                None => actual.tag == requested.tag,
            };
            is_same_version
                && (actual.registry, actual.repository)
                    == (requested.registry, requested.repository)
        })
}

#[cfg(test)]
mod tests {
    use cluster_pb::types::v1::Task;

    use super::*;
    use crate::containers::fixtures::{cluster, task};

    #[test]
    fn container_filters_match_docker_behavior() {
        let failed = Task { exit_code: Some(3), ..task(3, "failed") };
        let tasks = vec![task(1, "running"), task(2, "starting"), failed, task(4, "rejected")];
        let objects = cluster(tasks);
        let slots = |filters: &str, with_stopped| {
            let filters = QueryFilters::parse(Some(filters), FILTERS).unwrap();
            let selected =
                select(&objects, &[], &CallerRights::UNRESTRICTED, &filters, with_stopped);
            let selected = selected.map_err(|error| error.status.as_u16())?;
            Ok(selected.iter().map(|container| container.task.slot).collect::<Vec<_>>())
        };
        for (filters, with_stopped, expected) in [
            ("{}", false, Ok(vec![2, 1])),
            ("{}", true, Ok(vec![3, 2, 1])),
            (r#"{"status":["exited"]}"#, false, Ok(vec![3])),
            (r#"{"exited":["3"]}"#, true, Ok(vec![3])),
            (r#"{"health":["starting"]}"#, true, Ok(vec![2])),
            (r#"{"name":["^/shop_web\\.1","^shop_web.3"]}"#, true, Ok(vec![3, 1])),
            (r#"{"name":["("]}"#, true, Ok(vec![])),
            (r#"{"since":["shop-web-1"],"before":["shop-web-3"]}"#, true, Ok(vec![2])),
            (r#"{"ancestor":["docker.io/library/web:1"]}"#, false, Ok(vec![2, 1])),
            (r#"{"ancestor":["web"]}"#, false, Ok(vec![])),
            (r#"{"label":["com.docker.stack.namespace=shop"]}"#, false, Ok(vec![2, 1])),
            (r#"{"is-task":["false"]}"#, true, Ok(vec![])),
            (r#"{"status":["up"]}"#, true, Err(400)),
            (r#"{"publish":["http"]}"#, true, Err(400)),
            (r#"{"since":["nobody"]}"#, true, Err(404)),
        ] {
            assert_eq!(slots(filters, with_stopped), expected, "{filters}");
        }
    }
}
