//! Task endpoints: lookup and filtering.

mod view;

use std::collections::{BTreeSet, HashMap};

use cluster_pb::types::v1::service_spec::Mode;
use cluster_pb::types::v1::{Service, Task};
use cluster_wire::spec::task_spec_from_pb;

use self::view::TaskRenderer;
use crate::containers::TaskContainer;
use crate::context::RequestContext;
use crate::error::DockerError;
use crate::filters::QueryFilters;
use crate::mirror::ClusterSnapshot;
use crate::reply::{self, Reply};
use crate::route::routes;
use crate::{find, ids, nodes, spec};

routes! {
    GET "/tasks" Discover => list;
    GET "/tasks/{}" Discover => inspect;
}

const FILTERS: &[&str] =
    &["desired-state", "id", "label", "name", "node", "runtime", "service", "_up-to-date"];
const STATES: [&str; 14] = [
    "new",
    "pending",
    "assigned",
    "accepted",
    "preparing",
    "ready",
    "starting",
    "running",
    "complete",
    "shutdown",
    "failed",
    "rejected",
    "remove",
    "orphaned",
];

async fn list(ctx: RequestContext) -> Result<Reply, DockerError> {
    let filters = ctx.filters(FILTERS)?;
    let is_state = |value: &&String| STATES.iter().any(|state| state.eq_ignore_ascii_case(value));
    if let Some(unknown) = filters.values("desired-state").iter().find(|value| !is_state(value)) {
        return Err(DockerError::invalid(format!(
            "invalid desired-state filter '{unknown}'; use running, ready or shutdown"
        )));
    }
    let objects = ctx.objects().await?;
    let nodes = resolve_node_ids(&ctx, &objects, filters.values("node")).await?;
    let networks = ctx.engine.list_cache.networks().await?;
    let ids: Vec<_> = filter_tasks(&objects, &filters, &nodes)?
        .iter()
        .map(|container| container.task.id.clone())
        .collect();
    let rights = ctx.rights;
    Ok(reply::chunked_list(ids, move |ids| {
        let mut renderer = TaskRenderer::new(&networks, &rights);
        ids.iter()
            .map(|id| renderer.render(&TaskContainer::new(&objects, &objects.tasks[id])))
            .collect()
    }))
}

async fn inspect(ctx: RequestContext) -> Result<Reply, DockerError> {
    let objects = ctx.objects().await?;
    let task = find(&objects, &ctx.name)?;
    let networks = ctx.engine.list_cache.networks().await?;
    Ok(reply::ok(
        TaskRenderer::new(&networks, &ctx.rights).render(&TaskContainer::new(&objects, task)),
    ))
}

/// Finds a task by its Docker ID (our ID reversed), by our ID or by name.
pub fn find<'a>(objects: &'a ClusterSnapshot, query: &str) -> Result<&'a Task, DockerError> {
    if let Some(task) = objects.tasks.get(&ids::reverse_task_id(query)).or(objects.tasks.get(query))
    {
        return Ok(task);
    }
    let tasks = objects.tasks.values();
    let tasks = tasks.map(|entry| {
        (ids::reverse_task_id(&entry.id), TaskContainer::new(objects, entry).name(), &**entry)
    });
    find::find("task", query, tasks)
}

async fn resolve_node_ids(
    ctx: &RequestContext,
    objects: &ClusterSnapshot,
    queries: &[String],
) -> Result<BTreeSet<String>, DockerError> {
    if queries.is_empty() {
        return Ok(BTreeSet::new());
    }
    let cluster = ctx.engine.list_cache.cluster().await?;
    queries
        .iter()
        .map(|query| Ok(nodes::resolve_node(objects, &cluster, query)?.id().to_owned()))
        .collect()
}

fn filter_tasks<'a>(
    objects: &'a ClusterSnapshot,
    filters: &QueryFilters,
    node_ids: &BTreeSet<String>,
) -> Result<Vec<TaskContainer<'a>>, DockerError> {
    let service_ids =
        filters.values("service").iter().map(|name| Ok(&objects.find_service(name)?.id));
    let service_ids: BTreeSet<&String> = service_ids.collect::<Result<_, DockerError>>()?;
    let tasks: Vec<&Task> = match service_ids.is_empty() {
        true if node_ids.is_empty() => objects.tasks.values().map(|task| &**task).collect(),
        true => node_ids.iter().flat_map(|id| objects.tasks_on_node(id)).collect(),
        false => service_ids.iter().flat_map(|id| objects.tasks_of_service(id)).collect(),
    };
    let only_up_to_date = !filters.values("_up-to-date").is_empty();
    let mut up_to_date_cache = HashMap::new();
    let is_selected = |container: &TaskContainer<'a>| {
        let TaskContainer { task, service, .. } = *container;
        // A removed service's labels are gone, but `docker stack rm` finds the service's tasks by label to wait for
        // them, so the container's labels are used instead.
        let service_spec = service.and_then(|service| service.spec.as_ref());
        let labels =
            || service_spec.map_or_else(|| container.spec.labels.clone(), spec::user_labels);
        let compute_up_to_date = || {
            service.is_some_and(|owner| {
                is_up_to_date(objects, owner, task.revision) || spec::was_scaled_while_paused(owner)
            })
        };
        (node_ids.is_empty() || node_ids.contains(&task.node_id))
            && filters.matches_any("runtime", |runtime| matches!(runtime, "" | "container"))
            && filters.matches_any("desired-state", |state| {
                state.eq_ignore_ascii_case(&task.desired_state)
            })
            && (filters.matches_exact("id", &task.id)
                || filters.matches_prefix("id", &ids::reverse_task_id(&task.id)))
            && (filters.values("name").is_empty()
                || filters.matches_prefix("name", &container.name()))
            && (filters.values("label").is_empty() || filters.matches_labels("label", &labels()))
            && (!only_up_to_date
                || *up_to_date_cache
                    .entry((&task.service_id, task.revision))
                    .or_insert_with(compute_up_to_date))
    };
    Ok(tasks
        .into_iter()
        .map(|task| TaskContainer::new(objects, task))
        .filter(is_selected)
        .collect())
}

/// Whether a task of `revision` counts as up to date. An update that changes only placement keeps the old tasks that
/// satisfy the new placement. Their revision number stays old, so comparing only numbers would make clients wait
/// forever.
fn is_up_to_date(objects: &ClusterSnapshot, service: &Service, revision: u32) -> bool {
    let mode = service.spec.as_ref().map(|spec| spec.mode());
    if revision == service.revision || matches!(mode, Some(Mode::ReplicatedJob | Mode::GlobalJob)) {
        return revision == service.revision;
    }
    let task_spec_at =
        |number| task_spec_from_pb(objects.task_spec_at(&service.id, number)?.clone()).ok();
    task_spec_at(revision)
        .zip(task_spec_at(service.revision))
        .is_some_and(|(old, new)| old.eq_ignoring_placement(&new))
}

#[cfg(test)]
mod tests {
    use cluster_pb::control::v1::{ServiceRevisions, WatchResponse};
    use cluster_pb::types::v1::TaskSpec;

    use super::*;
    use crate::containers::fixtures::{cluster, service, spec, task};

    fn matching_slots(objects: &ClusterSnapshot, filters: &str) -> Vec<u32> {
        let filters = QueryFilters::parse(Some(filters), FILTERS).unwrap();
        let tasks = filter_tasks(objects, &filters, &BTreeSet::new()).unwrap();
        tasks.iter().map(|container| container.task.slot).collect()
    }

    #[test]
    fn task_kept_by_placement_update_is_up_to_date() {
        let task_in_slot = |slot| Task { revision: slot, ..task(slot, "running") };
        let mut objects = cluster(vec![task_in_slot(1), task_in_slot(2), task_in_slot(3)]);
        let forced = TaskSpec { force_update: 1, ..spec() };
        let placed = TaskSpec { constraints: vec!["node.labels.a==b".into()], ..forced.clone() };
        let task_specs = [(1, spec()), (2, forced), (3, placed)].into();
        objects.apply(WatchResponse {
            services: vec![Service { revision: 3, ..service() }],
            revisions: vec![ServiceRevisions { service_id: service().id, tasks: task_specs }],
            ..Default::default()
        });
        assert_eq!(
            matching_slots(&objects, r#"{"service":["shop_web"],"_up-to-date":["true"]}"#),
            [2, 3]
        );
    }

    #[test]
    fn tasks_are_found_by_service_label_and_both_ids() {
        let stopped = Task { desired_state: "shutdown".into(), ..task(2, "shutdown") };
        let objects = cluster(vec![task(1, "running"), stopped.clone()]);
        assert_eq!(
            matching_slots(&objects, r#"{"label":["com.docker.stack.namespace=shop"]}"#),
            [1, 2]
        );
        assert_eq!(matching_slots(&objects, r#"{"desired-state":["Running"]}"#), [1]);
        assert_eq!(matching_slots(&objects, r#"{"name":["shop_web.2"]}"#), [2]);
        assert_eq!(matching_slots(&objects, r#"{"runtime":["plugin"]}"#), [0; 0]);
        for query in [&stopped.id, &ids::reverse_task_id(&stopped.id)[..12]] {
            assert_eq!(find(&objects, query), Ok(&stopped));
        }
    }
}
