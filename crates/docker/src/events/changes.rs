//! Derives events by comparing two cluster snapshots. A container in either snapshot gets an event for each lifecycle
//! step, however much time lies between the snapshots.

use std::sync::Arc;

use cluster_pb::types::v1::{Node, Service};
use cluster_wire::states::{HasState, ObservedState, RolloutKind, RolloutState};
use imbl::OrdMap;
use imbl::ordmap::DiffItem;

use super::event::DockerEvent;
use crate::access::CallerRights;
use crate::containers::{self, ContainerState, HealthStatus, TaskContainer};
use crate::mirror::ClusterSnapshot;

pub fn events_between(
    old: &ClusterSnapshot,
    new: &ClusterSnapshot,
    rights: &CallerRights,
    at_ms: u64,
) -> Vec<DockerEvent> {
    let nodes =
        diff_objects(&old.workers, &new.workers).filter_map(|change| node_event(change, at_ms));
    let services = diff_objects(&old.services, &new.services)
        .filter_map(|change| service_event(change, at_ms));
    let containers = diff_objects(&old.tasks, &new.tasks).flat_map(|(before, after)| {
        let [before, after] = [before, after]
            .map(|task| task.filter(|entry| rights.can_see_containers_on(&entry.node_id)));
        let before = before.map(|task| TaskContainer::new(old, task)).filter(TaskContainer::exists);
        let after = after.map(|task| TaskContainer::new(new, task)).filter(TaskContainer::exists);
        let actions = container_actions(before.as_ref(), after.as_ref()).into_iter();
        actions.filter_map(move |action| Some(container_event(&after.or(before)?, action, at_ms)))
    });
    nodes.chain(services).chain(containers).collect()
}

/// Reconstructs the past events of the listed containers. Health events are omitted, because their times are not
/// recorded.
pub fn past_events(objects: &ClusterSnapshot, rights: &CallerRights) -> Vec<DockerEvent> {
    let events = containers::all(objects, rights).flat_map(|container| {
        container_actions(None, Some(&container)).into_iter().filter_map(move |action| {
            let at_ms = match action {
                "create" => container.task.created_at_ms,
                "start" => container.started_at_ms(),
                "oom" | "die" | "stop" => container.finished_at_ms(),
                _ => return None,
            };
            Some(container_event(&container, action, at_ms))
        })
    });
    events.collect()
}

/// An object's old and new version. `None` means that the object did not exist.
type ObjectChange<'a, T> = (Option<&'a T>, Option<&'a T>);

fn diff_objects<'a, T: PartialEq>(
    old: &'a OrdMap<String, Arc<T>>,
    new: &'a OrdMap<String, Arc<T>>,
) -> impl Iterator<Item = ObjectChange<'a, T>> {
    old.diff(new).map(|item| match item {
        DiffItem::Add(_, after) => (None, Some(&**after)),
        DiffItem::Update { old: (_, before), new: (_, after) } => (Some(&**before), Some(&**after)),
        DiffItem::Remove(_, before) => (Some(&**before), None),
    })
}

fn container_actions(
    before: Option<&TaskContainer>,
    after: Option<&TaskContainer>,
) -> Vec<&'static str> {
    let old_state = before.map(TaskContainer::state);
    let Some(after) = after else {
        let steps =
            [(old_state == Some(ContainerState::Running), "die"), (old_state.is_some(), "destroy")];
        return steps
            .into_iter()
            .filter_map(|(happened, action)| happened.then_some(action))
            .collect();
    };
    let reached = |state: ContainerState| old_state < Some(state) && after.state() >= state;
    let has_ended = reached(ContainerState::Exited);
    // The health before and after the change.
    let health = (before.and_then(TaskContainer::health), after.health());
    // A running container without a health status counts as healthy: a health check from the image is visible here only
    // until it passes, and proxies wait for the `healthy` event.
    let is_healthy = after.is_running() && matches!(health.1, None | Some(HealthStatus::Healthy));
    let steps = [
        (reached(ContainerState::Created), "create"),
        (reached(ContainerState::Running), "start"),
        (health.0 != health.1 && is_healthy, "health_status: healthy"),
        (
            health.0 != health.1 && health.1 == Some(HealthStatus::Unhealthy),
            "health_status: unhealthy",
        ),
        (has_ended && after.task.oom, "oom"),
        (has_ended, "die"),
        (has_ended && after.task.is(ObservedState::Shutdown), "stop"),
    ];
    steps.into_iter().filter_map(|(happened, action)| happened.then_some(action)).collect()
}

fn container_event(container: &TaskContainer, action: &'static str, at_ms: u64) -> DockerEvent {
    let mut attributes = container.labels();
    attributes.insert("name".to_owned(), container.name());
    attributes.insert("image".to_owned(), container.task.image.clone());
    let exit_code = container.task.exit_code.filter(|_| action == "die");
    attributes.extend(exit_code.map(|code| ("exitCode".to_owned(), code.to_string())));
    DockerEvent { at_ms, kind: "container", action, id: container.id(), attributes }
}

/// Returns the event for a changed service. Task counts change often and produce no event.
fn service_event(change: ObjectChange<Service>, at_ms: u64) -> Option<DockerEvent> {
    let service = change.1.or(change.0)?;
    let event = |action| {
        Some(DockerEvent::new(at_ms, "service", action, &service.id, &service.spec.as_ref()?.name))
    };
    let (Some(before), Some(after)) = change else {
        return event(if change.1.is_some() { "create" } else { "remove" });
    };
    let tracked_attributes = |service: &Service| {
        let spec = service.spec.as_ref();
        let container = spec.and_then(|spec| spec.task.as_ref()?.container.as_ref());
        [
            ("image", container.map(|container| container.image.clone())),
            ("replicas", spec.map(|spec| spec.replicas.to_string())),
            ("updatestate", rollout_state_name(service).map(str::to_owned)),
        ]
    };
    with_attribute_changes(
        event("update")?,
        tracked_attributes(before),
        tracked_attributes(after),
        before.spec != after.spec,
    )
}

fn rollout_state_name(service: &Service) -> Option<&'static str> {
    let rollout = service.rollout.as_ref()?;
    Some(match (rollout.is(RolloutKind::Rollback), rollout.typed()) {
        (false, Some(RolloutState::Running)) => "updating",
        (false, Some(RolloutState::Completed)) => "completed",
        (false, _) => "paused",
        (true, Some(RolloutState::Running)) => "rollback_started",
        (true, Some(RolloutState::Completed)) => "rollback_completed",
        (true, _) => "rollback_paused",
    })
}

fn node_event(change: ObjectChange<Node>, at_ms: u64) -> Option<DockerEvent> {
    let node = change.1.or(change.0)?;
    let event = |action| DockerEvent::new(at_ms, "node", action, &node.id, &node.name);
    let (Some(before), Some(after)) = change else {
        return Some(event(if change.1.is_some() { "create" } else { "remove" }));
    };
    let tracked_attributes = |node: &Node| {
        [("availability", Some(node.availability.clone())), ("state", Some(node.state.clone()))]
    };
    with_attribute_changes(
        event("update"),
        tracked_attributes(before),
        tracked_attributes(after),
        before.labels != after.labels,
    )
}

type TrackedAttributes<const N: usize> = [(&'static str, Option<String>); N];

/// Adds `KEY.old` and `KEY.new` to the event for each changed attribute. Returns `None` if nothing changed.
fn with_attribute_changes<const N: usize>(
    mut event: DockerEvent,
    before: TrackedAttributes<N>,
    after: TrackedAttributes<N>,
    has_other_changes: bool,
) -> Option<DockerEvent> {
    let differs = has_other_changes || before != after;
    for ((key, old), (_, new)) in before.into_iter().zip(after).filter(|(old, new)| old != new) {
        event.attributes.extend(old.map(|value| (format!("{key}.old"), value)));
        event.attributes.extend(new.map(|value| (format!("{key}.new"), value)));
    }
    differs.then_some(event)
}

#[cfg(test)]
mod tests {
    use cluster_pb::control::v1::WatchResponse;
    use cluster_pb::types::v1::Task;

    use super::*;
    use crate::containers::fixtures::{cluster, service, task};

    fn actions_between(before: Option<Task>, after: Option<Task>) -> String {
        let [old, new] = [before, after].map(|task| cluster(Vec::from_iter(task)));
        let events = events_between(&old, &new, &CallerRights::UNRESTRICTED, 1);
        events.iter().map(|event| event.action).collect::<Vec<_>>().join(", ")
    }

    #[test]
    fn each_lifecycle_step_is_emitted_exactly_once() {
        let task_in = |state| Some(task(1, state));
        let unhealthy = Some(Task { message: "unhealthy: 503".into(), ..task(1, "running") });
        for (before, after, expected) in [
            (None, task_in("pending"), ""),
            (task_in("pending"), task_in("rejected"), ""),
            (task_in("assigned"), task_in("running"), "create, start"),
            (task_in("ready"), task_in("starting"), "start"),
            (task_in("starting"), task_in("running"), "health_status: healthy"),
            (task_in("running"), unhealthy.clone(), "health_status: unhealthy"),
            (unhealthy, task_in("failed"), "die"),
            (None, task_in("shutdown"), "create, start, die, stop"),
            (task_in("lost"), task_in("failed"), ""),
            (task_in("running"), None, "die, destroy"),
            (task_in("failed"), None, "destroy"),
        ] {
            assert_eq!(
                actions_between(before.clone(), after.clone()),
                expected,
                "{before:?} to {after:?}"
            );
        }
    }

    #[test]
    fn service_update_event_ignores_task_counts() {
        let old = cluster(Vec::new());
        let events_for = |service| {
            let mut new = old.clone();
            new.apply(WatchResponse { services: vec![service], ..Default::default() });
            events_between(&old, &new, &CallerRights::UNRESTRICTED, 1)
        };
        assert!(events_for(Service { running: 1, version: 9, ..service() }).is_empty());
        let mut scaled = service();
        scaled.spec.as_mut().unwrap().replicas = 3;
        let expected =
            serde_json::json!({ "name": "shop_web", "replicas.old": "0", "replicas.new": "3" });
        assert_eq!(events_for(scaled).remove(0).into_json()["Actor"]["Attributes"], expected);
    }

    #[test]
    fn node_scoped_caller_gets_no_events_from_other_nodes() {
        let mut rights = CallerRights::UNRESTRICTED;
        (rights.is_node_scoped, rights.node_id) = (true, Some("other".into()));
        let running = cluster(vec![task(1, "running")]);
        assert!(events_between(&cluster(Vec::new()), &running, &rights, 1).is_empty());
        assert!(past_events(&running, &rights).is_empty());
        let times: Vec<_> = past_events(&running, &CallerRights::UNRESTRICTED)
            .iter()
            .map(|event| event.at_ms)
            .collect();
        assert_eq!(times, [1_000, 11_000]);
    }
}
