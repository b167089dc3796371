//! Tasks as containers. A client sees those of all nodes, as if they ran on one machine.

pub mod container;
mod ending;
mod image;
pub mod meters;
mod names;
#[cfg(test)]
pub mod samples;
mod select;
mod stats;
mod top;
mod view;

use cluster_pb::types::v1::Task;
use http::StatusCode;

use crate::access::Rights;
use crate::call::Call;
use crate::error::Error;
use crate::ids;
use crate::mirror::Objects;
use crate::reply::{self, Reply};
use crate::route::routes;
use crate::time::now_ms;

pub use container::{Container, Health, State, protocol};
pub use view::summary;

routes! {
    GET "/containers/json" Discover => list;
    GET "/containers/{}/json" Discover => inspect;
    GET "/containers/{}/top" View => top::top;
    GET "/containers/{}/stats" View => stats::stats;
    POST "/containers/{}/wait" Manage => ending::wait;
    DELETE "/containers/{}" Manage => ending::remove;
}

async fn list(call: Call) -> Result<Reply, Error> {
    let filters = call.filters(select::FILTERS)?;
    let limit = call.parameter("limit").map(|limit| limit.parse::<i64>()).transpose();
    let limit = limit.map_err(|_| Error::invalid("invalid limit: give a number"))?;
    let limit = limit.and_then(|limit| usize::try_from(limit).ok()).filter(|limit| *limit > 0);
    let objects = call.objects().await?;
    let containers = all(&objects, &call.rights).collect();
    let objects = call.with_images(&objects, containers).await;
    let networks = call.engine.lists.networks().await?;
    let with_stopped = call.is_set("all") || limit.is_some();
    let selected = select::select(&objects, &networks, &call.rights, &filters, with_stopped)?;
    let shown = selected.iter().take(limit.unwrap_or(usize::MAX));
    let (ids, now_ms): (Vec<_>, _) = (shown.map(|it| it.task.id.clone()).collect(), now_ms());
    Ok(reply::long_list(ids, move |ids| {
        let containers = ids.iter().map(|id| Container::of(&objects, &objects.tasks[id]));
        containers.map(|container| view::summary(&container, &networks, now_ms)).collect()
    }))
}

async fn inspect(call: Call) -> Result<Reply, Error> {
    let objects = call.objects().await?;
    let container = find(&objects, &call.rights, &call.name)?;
    let objects = call.with_images(&objects, vec![container]).await;
    let container = Container::of(&objects, container.task);
    let networks = call.engine.lists.networks().await?;
    Ok(reply::ok(view::details(&container, &networks, &call.rights)))
}

/// Those that the caller may see, stopped ones included.
pub fn all<'a>(objects: &'a Objects, rights: &Rights) -> impl Iterator<Item = Container<'a>> {
    those(objects, rights, |_| true)
}

fn those<'a>(
    objects: &'a Objects,
    rights: &Rights,
    fits: impl Fn(&Task) -> bool,
) -> impl Iterator<Item = Container<'a>> {
    let tasks = objects.tasks_seen(rights).filter(move |task| fits(task));
    tasks.map(|task| Container::of(objects, task)).filter(Container::exists)
}

/// By id, name, host name, or the beginning of an id.
pub fn find<'a>(
    objects: &'a Objects,
    rights: &Rights,
    wanted: &str,
) -> Result<Container<'a>, Error> {
    let name = wanted.trim_start_matches('/');
    let of_task = |id: &String| objects.tasks.get(id).map(|task| Container::of(objects, task));
    // In Docker a host name is the beginning of the id, so programs look for their own container by it: at their
    // start, which their worker may not have reported yet.
    let own = rights.task_id.as_ref().and_then(of_task);
    if let Some(own) = own.filter(|own| own.hostname() == name || own.id() == name) {
        return Ok(own);
    }
    let named = name.rsplit_once('.').map(|(_, id)| ids::task(id));
    let direct = named.or_else(|| ids::task_of_container(name)).as_ref().and_then(of_task);
    let direct = direct.filter(|it| it.exists() && rights.sees_containers_of(&it.task.node_id));
    if let Some(found) = direct.filter(|it| it.name() == name || it.id().starts_with(name)) {
        return Ok(found);
    }
    // Not a host name that a spec gives: it is often that of a service or node, which `docker inspect` would then miss.
    let slot = name.rsplit_once('-').and_then(|(_, slot)| slot.parse::<u32>().ok());
    let hosts = slot.into_iter().flat_map(|slot| those(objects, rights, move |it| it.slot == slot));
    let hosts = hosts.filter(|it| it.spec.hostname.is_none() && it.hostname() == name);
    if let Some(found) = hosts.max_by_key(|it| (it.is_running(), it.task.created_at_ms)) {
        return Ok(found);
    }
    let is_id = !name.is_empty() && name.bytes().all(|digit| digit.is_ascii_hexdigit());
    let is_short_id = is_id && ids::task_of_container(name).is_none();
    let found =
        is_short_id.then(|| those(objects, rights, |it| ids::container_begins(&it.id, name)));
    let mut found = found.into_iter().flatten();
    match (found.next(), found.next()) {
        (Some(only), None) => Ok(only),
        (None, _) => Err(Error::new(StatusCode::NOT_FOUND, format!("No such container: {wanted}"))),
        _ => Err(Error::invalid(format!(
            "multiple IDs found with provided prefix: {wanted}; give more of the id"
        ))),
    }
}

pub fn find_running<'a>(
    objects: &'a Objects,
    rights: &Rights,
    wanted: &str,
) -> Result<Container<'a>, Error> {
    let container = find(objects, rights, wanted)?;
    if container.is_running() {
        return Ok(container);
    }
    Err(Error::new(StatusCode::CONFLICT, format!("container {} is not running", container.id())))
}

#[cfg(test)]
mod tests {
    use super::samples::{cluster, task};
    use super::*;

    fn slot(objects: &Objects, rights: &Rights, wanted: &str) -> Result<u32, u16> {
        find(objects, rights, wanted).map(|it| it.task.slot).map_err(|it| it.status.as_u16())
    }

    #[test]
    fn a_container_is_found_by_id_prefix_name_and_host_name() {
        let objects = cluster(vec![task(1, "running"), task(2, "running"), task(3, "pending")]);
        let second = Container::of(&objects, &objects.tasks[&task(2, "").id]);
        let (id, name) = (second.id(), second.name());
        for wanted in [&id, &id[..12], &id[..20], &name, &format!("/{name}"), "shop-web-2"] {
            assert_eq!(slot(&objects, &Rights::OF_USERS, wanted), Ok(2), "{wanted}");
        }
        let task_id = ids::task(&second.task.id);
        for wanted in ["shop_web", "shop-web-3", "/", &task_id, &format!("other.2.{task_id}")] {
            assert_eq!(slot(&objects, &Rights::OF_USERS, wanted), Err(404), "{wanted}");
        }
    }

    #[test]
    fn a_task_finds_itself_before_its_start_is_known_and_nothing_of_other_nodes() {
        let (own, far) =
            (task(1, "assigned"), Task { node_id: "far".into(), ..task(2, "running") });
        let mut rights = Rights::OF_USERS;
        (rights.node_id, rights.task_id) = (Some(own.node_id.clone()), Some(own.id.clone()));
        rights.is_local = true;
        let id = ids::container(&far.id);
        let objects = cluster(vec![own, far]);
        assert_eq!(slot(&objects, &rights, "shop-web-1"), Ok(1));
        for wanted in [&id, &id[..12], "shop-web-2"] {
            assert_eq!(slot(&objects, &rights, wanted), Err(404), "{wanted}");
        }
    }
}
