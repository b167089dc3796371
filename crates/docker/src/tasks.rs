//! Tasks: which of them a request means.

mod view;

use std::collections::{BTreeSet, HashMap};

use cluster_pb::types::v1::service_spec::Mode;
use cluster_pb::types::v1::{Service, Task};
use cluster_wire::spec::task_spec_from_pb;

use self::view::Views;
use crate::call::Call;
use crate::containers::Container;
use crate::error::Error;
use crate::filters::Filters;
use crate::mirror::Objects;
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

async fn list(call: Call) -> Result<Reply, Error> {
    let filters = call.filters(FILTERS)?;
    let is_state = |value: &&String| STATES.iter().any(|state| state.eq_ignore_ascii_case(value));
    if let Some(unknown) = filters.values("desired-state").iter().find(|value| !is_state(value)) {
        return Err(Error::invalid(format!(
            "invalid desired-state filter '{unknown}'; use running, ready or shutdown"
        )));
    }
    let objects = call.objects().await?;
    let nodes = node_ids(&call, &objects, filters.values("node")).await?;
    let networks = call.engine.lists.networks().await?;
    let ids: Vec<_> =
        select(&objects, &filters, &nodes)?.iter().map(|it| it.task.id.clone()).collect();
    let rights = call.rights;
    Ok(reply::long_list(ids, move |ids| {
        let mut views = Views::new(&networks, &rights);
        ids.iter().map(|id| views.task(&Container::of(&objects, &objects.tasks[id]))).collect()
    }))
}

async fn inspect(call: Call) -> Result<Reply, Error> {
    let objects = call.objects().await?;
    let task = find(&objects, &call.name)?;
    let networks = call.engine.lists.networks().await?;
    Ok(reply::ok(Views::new(&networks, &call.rights).task(&Container::of(&objects, task))))
}

/// By the id that Docker's clients see, by ours, or by name.
pub fn find<'a>(objects: &'a Objects, wanted: &str) -> Result<&'a Task, Error> {
    if let Some(task) = objects.tasks.get(&ids::task(wanted)).or(objects.tasks.get(wanted)) {
        return Ok(task);
    }
    let tasks = objects.tasks.values();
    let tasks = tasks.map(|it| (ids::task(&it.id), Container::of(objects, it).name(), &**it));
    find::find("task", wanted, tasks)
}

async fn node_ids(
    call: &Call,
    objects: &Objects,
    wanted: &[String],
) -> Result<BTreeSet<String>, Error> {
    if wanted.is_empty() {
        return Ok(BTreeSet::new());
    }
    let cluster = call.engine.lists.cluster().await?;
    wanted.iter().map(|it| Ok(nodes::look_up(objects, &cluster, it)?.id().to_owned())).collect()
}

fn select<'a>(
    objects: &'a Objects,
    filters: &Filters,
    nodes: &BTreeSet<String>,
) -> Result<Vec<Container<'a>>, Error> {
    let services = filters.values("service").iter().map(|it| Ok(&objects.find_service(it)?.id));
    let services: BTreeSet<&String> = services.collect::<Result<_, Error>>()?;
    let tasks: Vec<&Task> = match services.is_empty() {
        true if nodes.is_empty() => objects.tasks.values().map(|task| &**task).collect(),
        true => nodes.iter().flat_map(|id| objects.tasks_on(id)).collect(),
        false => services.iter().flat_map(|id| objects.tasks_of(id)).collect(),
    };
    let wants_current = !filters.values("_up-to-date").is_empty();
    let mut current = HashMap::new();
    let is_wanted = |container: &Container<'a>| {
        let Container { task, service, .. } = *container;
        // The labels of a removed service are gone, but `stack rm` waits for its tasks by one of them.
        let of_service = service.and_then(|service| service.spec.as_ref());
        let labels = || of_service.map_or_else(|| container.spec.labels.clone(), spec::labels);
        let is_current = || {
            service.is_some_and(|it| {
                is_current(objects, it, task.revision) || spec::was_scaled_while_paused(it)
            })
        };
        (nodes.is_empty() || nodes.contains(&task.node_id))
            && filters.admit("runtime", |runtime| matches!(runtime, "" | "container"))
            && filters.admit("desired-state", |it| it.eq_ignore_ascii_case(&task.desired_state))
            && (filters.admit_equal("id", &task.id)
                || filters.admit_prefix("id", &ids::task(&task.id)))
            && (filters.values("name").is_empty()
                || filters.admit_prefix("name", &container.name()))
            && (filters.values("label").is_empty() || filters.admit_labels("label", &labels()))
            && (!wants_current
                || *current.entry((&task.service_id, task.revision)).or_insert_with(is_current))
    };
    Ok(tasks.into_iter().map(|task| Container::of(objects, task)).filter(is_wanted).collect())
}

/// A revision that changes only the placement replaces no task that may stay, and clients would wait for ever.
fn is_current(objects: &Objects, service: &Service, revision: u32) -> bool {
    let mode = service.spec.as_ref().map(|spec| spec.mode());
    if revision == service.revision || matches!(mode, Some(Mode::ReplicatedJob | Mode::GlobalJob)) {
        return revision == service.revision;
    }
    let spec = |number| task_spec_from_pb(objects.revision(&service.id, number)?.clone()).ok();
    spec(revision).zip(spec(service.revision)).is_some_and(|(old, now)| old.runs_same_as(&now))
}

#[cfg(test)]
mod tests {
    use cluster_pb::control::v1::{ServiceRevisions, WatchResponse};
    use cluster_pb::types::v1::TaskSpec;

    use super::*;
    use crate::containers::samples::{cluster, service, spec, task};

    fn slots(objects: &Objects, filters: &str) -> Vec<u32> {
        let filters = Filters::parse(Some(filters), FILTERS).unwrap();
        let tasks = select(objects, &filters, &BTreeSet::new()).unwrap();
        tasks.iter().map(|it| it.task.slot).collect()
    }

    #[test]
    fn a_task_that_an_update_leaves_running_is_up_to_date() {
        let of = |slot| Task { revision: slot, ..task(slot, "running") };
        let mut objects = cluster(vec![of(1), of(2), of(3)]);
        let forced = TaskSpec { force_update: 1, ..spec() };
        let placed = TaskSpec { constraints: vec!["node.labels.a==b".into()], ..forced.clone() };
        let tasks = [(1, spec()), (2, forced), (3, placed)].into();
        objects.apply(WatchResponse {
            services: vec![Service { revision: 3, ..service() }],
            revisions: vec![ServiceRevisions { service_id: service().id, tasks }],
            ..Default::default()
        });
        assert_eq!(slots(&objects, r#"{"service":["shop_web"],"_up-to-date":["true"]}"#), [2, 3]);
    }

    #[test]
    fn tasks_are_found_by_their_service_s_labels_and_by_both_ids() {
        let stopped = Task { desired_state: "shutdown".into(), ..task(2, "shutdown") };
        let objects = cluster(vec![task(1, "running"), stopped.clone()]);
        assert_eq!(slots(&objects, r#"{"label":["com.docker.stack.namespace=shop"]}"#), [1, 2]);
        assert_eq!(slots(&objects, r#"{"desired-state":["Running"]}"#), [1]);
        assert_eq!(slots(&objects, r#"{"name":["shop_web.2"]}"#), [2]);
        assert_eq!(slots(&objects, r#"{"runtime":["plugin"]}"#), [0; 0]);
        for wanted in [&stopped.id, &ids::task(&stopped.id)[..12]] {
            assert_eq!(find(&objects, wanted), Ok(&stopped));
        }
    }
}
