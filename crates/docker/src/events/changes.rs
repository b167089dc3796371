//! The events that lie between two copies of the cluster. However far apart these are, a container that one of them
//! has gets each of its steps.

use std::sync::Arc;

use cluster_pb::types::v1::{Node, Service};
use cluster_wire::states::{HasState, Observed, RolloutKind, RolloutState};
use imbl::OrdMap;
use imbl::ordmap::DiffItem;

use super::event::Event;
use crate::access::Rights;
use crate::containers::{self, Container, Health, State};
use crate::mirror::Objects;

pub fn between(old: &Objects, new: &Objects, rights: &Rights, at_ms: u64) -> Vec<Event> {
    let nodes = changed(&old.workers, &new.workers).filter_map(|it| of_node(it, at_ms));
    let services = changed(&old.services, &new.services).filter_map(|it| of_service(it, at_ms));
    let containers = changed(&old.tasks, &new.tasks).flat_map(|(before, now)| {
        let [before, now] =
            [before, now].map(|task| task.filter(|it| rights.sees_containers_of(&it.node_id)));
        let before = before.map(|task| Container::of(old, task)).filter(Container::exists);
        let now = now.map(|task| Container::of(new, task)).filter(Container::exists);
        let actions = actions(before.as_ref(), now.as_ref()).into_iter();
        actions.filter_map(move |action| Some(of_container(&now.or(before)?, action, at_ms)))
    });
    nodes.chain(services).chain(containers).collect()
}

/// What the containers that are listed have been through. When their health changed is not kept.
pub fn past(objects: &Objects, rights: &Rights) -> Vec<Event> {
    let events = containers::all(objects, rights).flat_map(|container| {
        actions(None, Some(&container)).into_iter().filter_map(move |action| {
            let at_ms = match action {
                "create" => container.task.created_at_ms,
                "start" => container.started_at_ms(),
                "oom" | "die" | "stop" => container.finished_at_ms(),
                _ => return None,
            };
            Some(of_container(&container, action, at_ms))
        })
    });
    events.collect()
}

/// An object before and after; None where it is not there.
type Change<'a, T> = (Option<&'a T>, Option<&'a T>);

fn changed<'a, T: PartialEq>(
    old: &'a OrdMap<String, Arc<T>>,
    new: &'a OrdMap<String, Arc<T>>,
) -> impl Iterator<Item = Change<'a, T>> {
    old.diff(new).map(|item| match item {
        DiffItem::Add(_, now) => (None, Some(&**now)),
        DiffItem::Update { old: (_, before), new: (_, now) } => (Some(&**before), Some(&**now)),
        DiffItem::Remove(_, before) => (Some(&**before), None),
    })
}

fn actions(before: Option<&Container>, now: Option<&Container>) -> Vec<&'static str> {
    let was = before.map(Container::state);
    let Some(now) = now else {
        let steps = [(was == Some(State::Running), "die"), (was.is_some(), "destroy")];
        return steps
            .into_iter()
            .filter_map(|(happened, action)| happened.then_some(action))
            .collect();
    };
    let reached = |state: State| was < Some(state) && now.state() >= state;
    let has_ended = reached(State::Exited);
    let health = (before.and_then(Container::health), now.health());
    // Also where the check is the image's, and so shows only until it passes: proxies wait for this event.
    let is_well = now.is_running() && matches!(health.1, None | Some(Health::Healthy));
    let steps = [
        (reached(State::Created), "create"),
        (reached(State::Running), "start"),
        (health.0 != health.1 && is_well, "health_status: healthy"),
        (health.0 != health.1 && health.1 == Some(Health::Unhealthy), "health_status: unhealthy"),
        (has_ended && now.task.oom, "oom"),
        (has_ended, "die"),
        (has_ended && now.task.is(Observed::Shutdown), "stop"),
    ];
    steps.into_iter().filter_map(|(happened, action)| happened.then_some(action)).collect()
}

fn of_container(container: &Container, action: &'static str, at_ms: u64) -> Event {
    let mut attributes = container.labels();
    attributes.insert("name".to_owned(), container.name());
    attributes.insert("image".to_owned(), container.task.image.clone());
    let exit_code = container.task.exit_code.filter(|_| action == "die");
    attributes.extend(exit_code.map(|code| ("exitCode".to_owned(), code.to_string())));
    Event { at_ms, kind: "container", action, id: container.id(), attributes }
}

/// Their counts of tasks change often, and are no event.
fn of_service(change: Change<Service>, at_ms: u64) -> Option<Event> {
    let service = change.1.or(change.0)?;
    let event = |action| {
        Some(Event::new(at_ms, "service", action, &service.id, &service.spec.as_ref()?.name))
    };
    let (Some(before), Some(now)) = change else {
        return event(if change.1.is_some() { "create" } else { "remove" });
    };
    let told = |service: &Service| {
        let spec = service.spec.as_ref();
        let container = spec.and_then(|spec| spec.task.as_ref()?.container.as_ref());
        [
            ("image", container.map(|container| container.image.clone())),
            ("replicas", spec.map(|spec| spec.replicas.to_string())),
            ("updatestate", update_state(service).map(str::to_owned)),
        ]
    };
    updated(event("update")?, told(before), told(now), before.spec != now.spec)
}

fn update_state(service: &Service) -> Option<&'static str> {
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

fn of_node(change: Change<Node>, at_ms: u64) -> Option<Event> {
    let node = change.1.or(change.0)?;
    let event = |action| Event::new(at_ms, "node", action, &node.id, &node.name);
    let (Some(before), Some(now)) = change else {
        return Some(event(if change.1.is_some() { "create" } else { "remove" }));
    };
    let told = |node: &Node| {
        [("availability", Some(node.availability.clone())), ("state", Some(node.state.clone()))]
    };
    updated(event("update"), told(before), told(now), before.labels != now.labels)
}

type Told<const N: usize> = [(&'static str, Option<String>); N];

/// With `KEY.old` and `KEY.new` for each value that differs. None if nothing does.
fn updated<const N: usize>(
    mut event: Event,
    before: Told<N>,
    now: Told<N>,
    differs_otherwise: bool,
) -> Option<Event> {
    let differs = differs_otherwise || before != now;
    for ((key, old), (_, new)) in before.into_iter().zip(now).filter(|(old, new)| old != new) {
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
    use crate::containers::samples::{cluster, service, task};

    fn told(before: Option<Task>, now: Option<Task>) -> String {
        let [old, new] = [before, now].map(|task| cluster(Vec::from_iter(task)));
        let events = between(&old, &new, &Rights::OF_USERS, 1);
        events.iter().map(|event| event.action).collect::<Vec<_>>().join(", ")
    }

    #[test]
    fn a_container_has_each_step_once_however_far_apart_the_copies_are() {
        let is = |state| Some(task(1, state));
        let unhealthy = Some(Task { message: "unhealthy: 503".into(), ..task(1, "running") });
        for (before, now, wanted) in [
            (None, is("pending"), ""),
            (is("pending"), is("rejected"), ""),
            (is("assigned"), is("running"), "create, start"),
            (is("ready"), is("starting"), "start"),
            (is("starting"), is("running"), "health_status: healthy"),
            (is("running"), unhealthy.clone(), "health_status: unhealthy"),
            (unhealthy, is("failed"), "die"),
            (None, is("shutdown"), "create, start, die, stop"),
            (is("lost"), is("failed"), ""),
            (is("running"), None, "die, destroy"),
            (is("failed"), None, "destroy"),
        ] {
            assert_eq!(told(before.clone(), now.clone()), wanted, "{before:?} to {now:?}");
        }
    }

    #[test]
    fn a_service_is_updated_by_its_spec_and_not_by_its_tasks() {
        let old = cluster(Vec::new());
        let with = |service| {
            let mut new = old.clone();
            new.apply(WatchResponse { services: vec![service], ..Default::default() });
            between(&old, &new, &Rights::OF_USERS, 1)
        };
        assert!(with(Service { running: 1, version: 9, ..service() }).is_empty());
        let mut scaled = service();
        scaled.spec.as_mut().unwrap().replicas = 3;
        let wanted =
            serde_json::json!({ "name": "shop_web", "replicas.old": "0", "replicas.new": "3" });
        assert_eq!(with(scaled).remove(0).into_json()["Actor"]["Attributes"], wanted);
    }

    #[test]
    fn a_caller_that_sees_one_node_hears_nothing_of_containers_elsewhere() {
        let mut rights = Rights::OF_USERS;
        (rights.is_local, rights.node_id) = (true, Some("other".into()));
        let running = cluster(vec![task(1, "running")]);
        assert!(between(&cluster(Vec::new()), &running, &rights, 1).is_empty());
        assert!(past(&running, &rights).is_empty());
        let times: Vec<_> = past(&running, &Rights::OF_USERS).iter().map(|it| it.at_ms).collect();
        assert_eq!(times, [1_000, 11_000]);
    }
}
