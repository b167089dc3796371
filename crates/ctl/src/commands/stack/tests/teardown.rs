//! Tests of the order in which `stack rm` removes services, and of the labels that a deploy adds for its own use.

use std::sync::{Arc, Mutex};

use cluster_compose::stack::{COMPOSE_RULES_LABEL, DEPENDS_ON_LABEL};
use cluster_pb::control::v1::{
    ListServicesRequest, ListServicesResponse, ListTasksRequest, ListTasksResponse,
    RemoveServiceRequest, RemoveServiceResponse,
};
use cluster_pb::types::v1 as pb;

use super::{deployed_specs, run, stored_service};
use crate::testing;
use crate::testing::fake::ManagerScript;

const SHOP: &str = "services:
  db: {image: db:1}
  migrate: {image: app:1, depends_on: [db]}
  app: {image: app:1, depends_on: {migrate: {condition: service_completed_successfully}}}
";

/// Returns a script with these services, whose ids are their names.
fn with_services(specs: Vec<pb::ServiceSpec>) -> ManagerScript {
    let service =
        |spec: pb::ServiceSpec| pb::Service { id: spec.name.clone(), ..stored_service(spec) };
    let services = specs.into_iter().map(service).collect();
    let response = ListServicesResponse { services, ..Default::default() };
    ManagerScript::default().with_handler(move |_: &ListServicesRequest| Ok(response.clone()))
}

#[test]
fn dependency_is_removed_after_its_dependents_exit() {
    let log: Arc<Mutex<Vec<String>>> = Arc::default();
    let (removal_log, poll_log) = (Arc::clone(&log), Arc::clone(&log));
    let mut states = ["running", "shutdown"].into_iter();
    let node = |id: &str, state: &str| pb::Node {
        id: id.into(),
        state: state.into(),
        ..Default::default()
    };
    let nodes = vec![node("up", "ready"), node("away", "down")];
    let script = ManagerScript { nodes, ..with_services(deployed_specs(SHOP)) }
        .with_handler(move |request: &RemoveServiceRequest| {
            removal_log.lock().unwrap().push(request.service.clone());
            Ok(RemoveServiceResponse::default())
        })
        .with_handler(move |_: &ListTasksRequest| {
            let state = states.next().unwrap_or("polled too often");
            poll_log.lock().unwrap().push(state.to_owned());
            let task = |node: &str, state: &str| pb::Task {
                service_id: "shop_app".into(),
                node_id: node.into(),
                observed_state: state.into(),
                ..Default::default()
            };
            let tasks = vec![task("away", "running"), task("up", state)];
            Ok(ListTasksResponse { tasks, ..Default::default() })
        });
    let (output, _manager) = testing::run(script, &["stack", "rm", "shop"]);
    assert_eq!(output.code, 0, "{}", output.err);
    assert_eq!(
        *log.lock().unwrap(),
        ["shop_app", "shop_migrate", "running", "shutdown", "shop_db"]
    );
}

#[test]
fn label_unknown_to_old_release_is_not_a_change() {
    let mut old = deployed_specs(SHOP);
    assert_eq!(old[2].labels.remove(DEPENDS_ON_LABEL).as_deref(), Some("shop_db"));
    assert!(old[0].labels.remove(COMPOSE_RULES_LABEL).is_some());
    let (output, _manager) = run(with_services(old.clone()), SHOP, &["diff"]);
    assert!(output.code == 0 && !output.out.contains("service"), "{}{}", output.out, output.err);
    let (output, _manager) = run(with_services(old), &SHOP.replace("app:1", "app:2"), &["diff"]);
    assert!(output.out.contains("depends-on"), "{}{}", output.out, output.err);
}

#[test]
fn expose_is_a_change_unless_deployed_by_older_release() {
    let file = "services:\n  web:\n    image: web:1\n";
    let (mut old, with_expose) = (deployed_specs(file), format!("{file}    expose: [80]\n"));
    let (output, _manager) = run(with_services(old.clone()), &with_expose, &["diff"]);
    assert!(output.out.contains("expose"), "{}{}", output.out, output.err);
    old[0].labels.remove(COMPOSE_RULES_LABEL);
    let (output, _manager) = run(with_services(old), &with_expose, &["diff"]);
    assert!(output.code == 0 && !output.out.contains("service"), "{}{}", output.out, output.err);
}
