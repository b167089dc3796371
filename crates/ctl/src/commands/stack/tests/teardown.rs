//! The order in which `stack rm` removes services.

use std::sync::{Arc, Mutex};

use cluster_compose::stack::{COMPOSE_RULES_LABEL, DEPENDS_ON_LABEL};
use cluster_pb::control::v1::{
    ListServicesRequest, ListServicesResponse, ListTasksRequest, ListTasksResponse,
    RemoveServiceRequest, RemoveServiceResponse,
};
use cluster_pb::types::v1 as pb;

use super::{run, specs, stored};
use crate::testing;
use crate::testing::fake::Script;

const SHOP: &str = "services:
  db: {image: db:1}
  migrate: {image: app:1, depends_on: [db]}
  app: {image: app:1, depends_on: {migrate: {condition: service_completed_successfully}}}
";

/// A manager that has these services, with their names as ids.
fn with_services(specs: Vec<pb::ServiceSpec>) -> Script {
    let service = |spec: pb::ServiceSpec| pb::Service { id: spec.name.clone(), ..stored(spec) };
    let services = specs.into_iter().map(service).collect();
    let listed = ListServicesResponse { services, ..Default::default() };
    Script::default().answer(move |_: &ListServicesRequest| Ok(listed.clone()))
}

#[test]
fn dependency_is_removed_after_the_tasks_of_its_dependents_have_exited() {
    let log: Arc<Mutex<Vec<String>>> = Arc::default();
    let (removals, polls) = (Arc::clone(&log), Arc::clone(&log));
    let mut states = ["running", "shutdown"].into_iter();
    let node = |id: &str, state: &str| pb::Node {
        id: id.into(),
        state: state.into(),
        ..Default::default()
    };
    let nodes = vec![node("up", "ready"), node("away", "down")];
    let script = Script { nodes, ..with_services(specs(SHOP)) }
        .answer(move |request: &RemoveServiceRequest| {
            removals.lock().unwrap().push(request.service.clone());
            Ok(RemoveServiceResponse::default())
        })
        .answer(move |_: &ListTasksRequest| {
            let state = states.next().unwrap_or("polled too often");
            polls.lock().unwrap().push(state.to_owned());
            let task = |node: &str, state: &str| pb::Task {
                service_id: "shop_app".into(),
                node_id: node.into(),
                observed_state: state.into(),
                ..Default::default()
            };
            let tasks = vec![task("away", "running"), task("up", state)];
            Ok(ListTasksResponse { tasks, ..Default::default() })
        });
    let (ran, _manager) = testing::run(script, &["stack", "rm", "shop"]);
    assert_eq!(ran.code, 0, "{}", ran.err);
    assert_eq!(
        *log.lock().unwrap(),
        ["shop_app", "shop_migrate", "running", "shutdown", "shop_db"]
    );
}

#[test]
fn missing_label_of_an_earlier_release_is_no_change() {
    let mut old = specs(SHOP);
    assert_eq!(old[2].labels.remove(DEPENDS_ON_LABEL).as_deref(), Some("shop_db"));
    assert!(old[0].labels.remove(COMPOSE_RULES_LABEL).is_some());
    let (ran, _manager) = run(with_services(old.clone()), SHOP, &["diff"]);
    assert!(ran.code == 0 && !ran.out.contains("service"), "{}{}", ran.out, ran.err);
    let (ran, _manager) = run(with_services(old), &SHOP.replace("app:1", "app:2"), &["diff"]);
    assert!(ran.out.contains("depends-on"), "{}{}", ran.out, ran.err);
}

#[test]
fn expose_changes_a_service_unless_an_earlier_release_may_have_ignored_it() {
    let file = "services:\n  web:\n    image: web:1\n";
    let (mut old, exposing) = (specs(file), format!("{file}    expose: [80]\n"));
    let (ran, _manager) = run(with_services(old.clone()), &exposing, &["diff"]);
    assert!(ran.out.contains("expose"), "{}{}", ran.out, ran.err);
    old[0].labels.remove(COMPOSE_RULES_LABEL);
    let (ran, _manager) = run(with_services(old), &exposing, &["diff"]);
    assert!(ran.code == 0 && !ran.out.contains("service"), "{}{}", ran.out, ran.err);
}
