//! The filters of `docker ps`.

use std::cmp::Reverse;

use cluster_input::image_name;
use cluster_pb::control::v1::{LogSearch, Network};

use super::{Container, State, protocol};
use crate::access::Rights;
use crate::error::Error;
use crate::filters::Filters;
use crate::ids;
use crate::mirror::Objects;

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
const WORDS: [(&str, &[&str]); 3] = [
    ("status", &["created", "restarting", "running", "removing", "paused", "exited", "dead"]),
    ("health", &["starting", "healthy", "unhealthy", "none"]),
    ("is-task", &["true", "false", "1", "0"]),
];
/// Of a filter. Each is compiled, or read again for every container.
const VALUES_MAX: usize = 100;

/// The newest first.
pub fn select<'a>(
    objects: &'a Objects,
    networks: &[Network],
    rights: &Rights,
    filters: &Filters,
    with_stopped: bool,
) -> Result<Vec<Container<'a>>, Error> {
    check(filters)?;
    let age = |it: &Container<'a>| (it.task.created_at_ms, &it.task.id);
    let bound = |filter| {
        let named = filters.values(filter).last();
        named.map(|name| super::find(objects, rights, name).map(|it| age(&it))).transpose()
    };
    let (since, before) = (bound("since")?, bound("before")?);
    // As in Docker, what is no regular expression matches nothing.
    let patterns = filters.values("name").iter().filter_map(|pattern| {
        let search = LogSearch { pattern: pattern.clone(), ..Default::default() };
        cluster_wire::search::pattern(&search).ok()
    });
    let patterns: Vec<_> = patterns.collect();
    let has_name = |container: &Container| {
        let name = format!("/{}", container.name()).into_bytes();
        let mut patterns = patterns.iter().map(Option::as_ref);
        patterns.any(|it| it.is_none_or(|it| it.is_match(&name) || it.is_match(&name[1..])))
    };
    let with_stopped = with_stopped || !filters.values("status").is_empty();
    let is_wanted = |container: &Container<'a>| {
        (with_stopped || container.is_running())
            && since.is_none_or(|since| age(container) > since)
            && before.is_none_or(|before| age(container) < before)
            && (filters.values("name").is_empty() || has_name(container))
            && fits(container, networks, filters)
    };
    let mut selected: Vec<_> = super::all(objects, rights).filter(is_wanted).collect();
    selected.sort_by_key(|container| Reverse(age(container)));
    Ok(selected)
}

fn check(filters: &Filters) -> Result<(), Error> {
    let refuse = |name: &str, value: &str, fix: &str| {
        Err(Error::invalid(format!("invalid filter '{name}={value}'; use {fix}")))
    };
    for (name, words) in WORDS {
        if let Some(value) = filters.values(name).iter().find(|it| !words.contains(&it.as_str())) {
            return refuse(name, value, &words.join(", "));
        }
    }
    if let Some(value) = filters.values("exited").iter().find(|it| it.parse::<i32>().is_err()) {
        return refuse("exited", value, "an exit code");
    }
    for name in ["publish", "expose"] {
        if let Some(value) = filters.values(name).iter().find(|it| port_range(it).is_none()) {
            return refuse(name, value, "a port such as 80, 53/udp or 8000-8080");
        }
    }
    let costly = ["name", "ancestor", "network", "publish", "expose"];
    if let Some(name) = costly.into_iter().find(|name| filters.values(name).len() > VALUES_MAX) {
        return refuse(name, "…", &format!("at most {VALUES_MAX} values"));
    }
    Ok(())
}

fn fits(container: &Container, networks: &[Network], filters: &Filters) -> bool {
    let Container { task, spec, .. } = container;
    let has_port = |wanted: &str, is_published: bool| {
        let Some((first, last, kind)) = port_range(wanted) else { return false };
        let ports = container.ports().filter(|port| protocol(port) == kind);
        let ports = ports.filter(|port| port.host || !is_published);
        let numbers = ports.map(|it| if is_published { it.published } else { it.target });
        let exposed = container.unpublished_ports().into_iter();
        let exposed = exposed.filter(|(_, protocol)| *protocol == kind && !is_published);
        let mut numbers = numbers.chain(exposed.map(|(number, _)| number));
        container.is_running() && numbers.any(|number| (first..=last).contains(&number))
    };
    let is_in = |wanted: &str| {
        let mut own = container.networks(networks).map(|(network, _)| network);
        own.any(|network| network.name == wanted || network.id.starts_with(wanted))
            || container.network_mode() == wanted
    };
    let has_mount =
        |wanted: &str| spec.mounts.iter().any(|it| it.source == wanted || it.target == wanted);
    let exit_code = task.exit_code.filter(|_| container.state() == State::Exited);
    filters.admit_equal("status", container.state().as_str())
        && filters.admit_equal("health", container.health().map_or("none", |it| it.as_str()))
        && filters.admit("is-task", |is_task| matches!(is_task, "true" | "1"))
        && filters.admit("exited", |code| code.parse().ok() == exit_code)
        && filters.admit("id", |id| ids::container_begins(&task.id, id))
        && filters.admit("ancestor", |image| is_of_image(container, image))
        && filters.admit("network", is_in)
        && filters.admit("volume", has_mount)
        && filters.admit("publish", |port| has_port(port, true))
        && filters.admit("expose", |port| has_port(port, false))
        && (filters.values("label").is_empty()
            || filters.admit_labels("label", &container.labels()))
}

/// `80`, `53/udp`, `8000-8080/tcp`
fn port_range(text: &str) -> Option<(u32, u32, &str)> {
    let (range, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    let (first, last) = range.split_once('-').unwrap_or((range, range));
    Some((first.parse().ok()?, last.parse().ok()?, protocol))
}

/// The image itself: only workers know what it was built from.
fn is_of_image(container: &Container, wanted: &str) -> bool {
    let digest = container.options.image_digest.as_deref();
    let names = image_name::parse(&container.task.image).ok().zip(image_name::parse(wanted).ok());
    digest == Some(wanted)
        || names.is_some_and(|(own, wanted)| {
            let is_same = match wanted.digest.as_deref() {
                Some(wanted) => own.digest.as_deref().or(digest) == Some(wanted),
                None => own.tag == wanted.tag,
            };
            is_same && (own.registry, own.repository) == (wanted.registry, wanted.repository)
        })
}

#[cfg(test)]
mod tests {
    use cluster_pb::types::v1::Task;

    use super::*;
    use crate::containers::samples::{cluster, task};

    #[test]
    fn filters_choose_as_docker_s_do() {
        let failed = Task { exit_code: Some(3), ..task(3, "failed") };
        let tasks = vec![task(1, "running"), task(2, "starting"), failed, task(4, "rejected")];
        let objects = cluster(tasks);
        let slots = |filters: &str, all| {
            let filters = Filters::parse(Some(filters), FILTERS).unwrap();
            let selected = select(&objects, &[], &Rights::OF_USERS, &filters, all);
            let selected = selected.map_err(|error| error.status.as_u16())?;
            Ok(selected.iter().map(|it| it.task.slot).collect::<Vec<_>>())
        };
        for (filters, all, wanted) in [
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
            assert_eq!(slots(filters, all), wanted, "{filters}");
        }
    }
}
