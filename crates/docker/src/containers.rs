//! Container endpoints. Each task is presented as a container, and the containers of all nodes appear to run on one
//! host.

pub mod container;
pub mod counters;
#[cfg(test)]
pub mod fixtures;
mod image;
mod lifecycle;
mod names;
mod select;
mod stats;
mod top;
mod view;

use cluster_pb::types::v1::Task;
use http::StatusCode;

use crate::access::CallerRights;
use crate::context::RequestContext;
use crate::error::DockerError;
use crate::ids;
use crate::mirror::ClusterSnapshot;
use crate::reply::{self, Reply};
use crate::route::routes;
use crate::time::now_ms;

pub use container::{ContainerState, HealthStatus, TaskContainer, protocol_name};
pub use view::summary_json;

routes! {
    GET "/containers/json" Discover => list;
    GET "/containers/{}/json" Discover => inspect;
    GET "/containers/{}/top" View => top::top;
    GET "/containers/{}/stats" View => stats::stats;
    POST "/containers/{}/wait" Manage => lifecycle::wait;
    DELETE "/containers/{}" Manage => lifecycle::remove;
}

async fn list(ctx: RequestContext) -> Result<Reply, DockerError> {
    let filters = ctx.filters(select::FILTERS)?;
    let limit = ctx.query_param("limit").map(|limit| limit.parse::<i64>()).transpose();
    let limit = limit.map_err(|_| DockerError::invalid("invalid limit: give a number"))?;
    let limit = limit.and_then(|limit| usize::try_from(limit).ok()).filter(|limit| *limit > 0);
    let objects = ctx.objects().await?;
    let containers = all(&objects, &ctx.rights).collect();
    let objects = ctx.with_image_configs(&objects, containers).await;
    let networks = ctx.engine.list_cache.networks().await?;
    let with_stopped = ctx.is_flag_set("all") || limit.is_some();
    let selected = select::select(&objects, &networks, &ctx.rights, &filters, with_stopped)?;
    let limited = selected.iter().take(limit.unwrap_or(usize::MAX));
    let (ids, now_ms): (Vec<_>, _) =
        (limited.map(|container| container.task.id.clone()).collect(), now_ms());
    Ok(reply::chunked_list(ids, move |ids| {
        let containers = ids.iter().map(|id| TaskContainer::new(&objects, &objects.tasks[id]));
        containers.map(|container| view::summary_json(&container, &networks, now_ms)).collect()
    }))
}

async fn inspect(ctx: RequestContext) -> Result<Reply, DockerError> {
    let objects = ctx.objects().await?;
    let container = find(&objects, &ctx.rights, &ctx.name)?;
    let objects = ctx.with_image_configs(&objects, vec![container]).await;
    let container = TaskContainer::new(&objects, container.task);
    let networks = ctx.engine.list_cache.networks().await?;
    Ok(reply::ok(view::inspect_json(&container, &networks, &ctx.rights)))
}

/// Returns all containers that the caller may see, including stopped containers.
pub fn all<'a>(
    objects: &'a ClusterSnapshot,
    rights: &CallerRights,
) -> impl Iterator<Item = TaskContainer<'a>> {
    filter_containers(objects, rights, |_| true)
}

fn filter_containers<'a>(
    objects: &'a ClusterSnapshot,
    rights: &CallerRights,
    predicate: impl Fn(&Task) -> bool,
) -> impl Iterator<Item = TaskContainer<'a>> {
    let tasks = objects.visible_tasks(rights).filter(move |task| predicate(task));
    tasks.map(|task| TaskContainer::new(objects, task)).filter(TaskContainer::exists)
}

/// Finds a container by ID, name, hostname or ID prefix.
pub fn find<'a>(
    objects: &'a ClusterSnapshot,
    rights: &CallerRights,
    query: &str,
) -> Result<TaskContainer<'a>, DockerError> {
    let name = query.trim_start_matches('/');
    let by_task_id =
        |id: &String| objects.tasks.get(id).map(|task| TaskContainer::new(objects, task));
    // Docker's default hostname is a prefix of the container ID, so applications look up their own container by
    // hostname. They do so at startup, possibly before the worker has reported the container as started.
    let own_container = rights.task_id.as_ref().and_then(by_task_id);
    if let Some(own_container) = own_container
        .filter(|own_container| own_container.hostname() == name || own_container.id() == name)
    {
        return Ok(own_container);
    }
    let id_from_name = name.rsplit_once('.').map(|(_, id)| ids::reverse_task_id(id));
    let by_id =
        id_from_name.or_else(|| ids::task_id_from_container(name)).as_ref().and_then(by_task_id);
    let by_id = by_id.filter(|container| {
        container.exists() && rights.can_see_containers_on(&container.task.node_id)
    });
    if let Some(found) =
        by_id.filter(|container| container.name() == name || container.id().starts_with(name))
    {
        return Ok(found);
    }
    // Only generated hostnames match. A hostname from the spec often equals the name of a service or node, which
    // `docker inspect` would then fail to find.
    let slot = name.rsplit_once('-').and_then(|(_, slot)| slot.parse::<u32>().ok());
    let candidates = slot
        .into_iter()
        .flat_map(|slot| filter_containers(objects, rights, move |task| task.slot == slot));
    let candidates = candidates
        .filter(|container| container.spec.hostname.is_none() && container.hostname() == name);
    if let Some(found) =
        candidates.max_by_key(|container| (container.is_running(), container.task.created_at_ms))
    {
        return Ok(found);
    }
    let is_hex = !name.is_empty() && name.bytes().all(|digit| digit.is_ascii_hexdigit());
    let is_short_id = is_hex && ids::task_id_from_container(name).is_none();
    let prefix_matches = is_short_id.then(|| {
        filter_containers(objects, rights, |task| ids::container_id_has_prefix(&task.id, name))
    });
    let mut prefix_matches = prefix_matches.into_iter().flatten();
    match (prefix_matches.next(), prefix_matches.next()) {
        (Some(only), None) => Ok(only),
        (None, _) => {
            Err(DockerError::new(StatusCode::NOT_FOUND, format!("No such container: {query}")))
        }
        _ => Err(DockerError::invalid(format!(
            "multiple IDs found with provided prefix: {query}; give more of the id"
        ))),
    }
}

pub fn find_running<'a>(
    objects: &'a ClusterSnapshot,
    rights: &CallerRights,
    query: &str,
) -> Result<TaskContainer<'a>, DockerError> {
    let container = find(objects, rights, query)?;
    if container.is_running() {
        return Ok(container);
    }
    Err(DockerError::new(
        StatusCode::CONFLICT,
        format!("container {} is not running", container.id()),
    ))
}

#[cfg(test)]
mod tests {
    use super::fixtures::{cluster, task};
    use super::*;

    fn find_slot(
        objects: &ClusterSnapshot,
        rights: &CallerRights,
        query: &str,
    ) -> Result<u32, u16> {
        find(objects, rights, query)
            .map(|container| container.task.slot)
            .map_err(|error| error.status.as_u16())
    }

    #[test]
    fn container_is_found_by_id_prefix_name_or_hostname() {
        let objects = cluster(vec![task(1, "running"), task(2, "running"), task(3, "pending")]);
        let second = TaskContainer::new(&objects, &objects.tasks[&task(2, "").id]);
        let (id, name) = (second.id(), second.name());
        for query in [&id, &id[..12], &id[..20], &name, &format!("/{name}"), "shop-web-2"] {
            assert_eq!(find_slot(&objects, &CallerRights::UNRESTRICTED, query), Ok(2), "{query}");
        }
        let task_id = ids::reverse_task_id(&second.task.id);
        for query in ["shop_web", "shop-web-3", "/", &task_id, &format!("other.2.{task_id}")] {
            assert_eq!(
                find_slot(&objects, &CallerRights::UNRESTRICTED, query),
                Err(404),
                "{query}"
            );
        }
    }

    #[test]
    fn node_scoped_task_finds_itself_early_but_no_remote_containers() {
        let (own, remote) =
            (task(1, "assigned"), Task { node_id: "far".into(), ..task(2, "running") });
        let mut rights = CallerRights::UNRESTRICTED;
        (rights.node_id, rights.task_id) = (Some(own.node_id.clone()), Some(own.id.clone()));
        rights.is_node_scoped = true;
        let id = ids::container_id(&remote.id);
        let objects = cluster(vec![own, remote]);
        assert_eq!(find_slot(&objects, &rights, "shop-web-1"), Ok(1));
        for query in [&id, &id[..12], "shop-web-2"] {
            assert_eq!(find_slot(&objects, &rights, query), Err(404), "{query}");
        }
    }
}
