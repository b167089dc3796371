//! Deploys of files with routes.

use cluster_pb::control::v1::{GetServiceRequest, ListServicesRequest, ListServicesResponse};
use cluster_values::route::written;

use super::*;

const LABELLED: &str =
    "services:\n  web: {image: web:1, labels: ['traefik.http.routers.a.rule=Host(`a.test`)']}\n";

fn file(a: &str, b: &str) -> String {
    format!("services:\n  a: {{image: a:1, {a}}}\n  b: {{image: b:1, {b}}}\n")
}

/// A manager that has the services of this file, with their names as ids.
fn deployed(text: &str) -> Script {
    let (_, manager) = run(Script::default(), text, &["deploy", "--detach"]);
    let service = |request: CreateServiceRequest| {
        let spec = request.spec.unwrap();
        pb::Service { id: spec.name.clone(), routing: request.routing, ..stored(spec) }
    };
    let services: Vec<pb::Service> = manager.sent().into_iter().map(service).collect();
    let listed = ListServicesResponse { services: services.clone(), ..Default::default() };
    let script = Script::default().answer(move |_: &ListServicesRequest| Ok(listed.clone()));
    script.answer(move |request: &GetServiceRequest| {
        let service = services.iter().find(|service| service.id == request.service).cloned();
        Ok(GetServiceResponse { service, ..Default::default() })
    })
}

/// Each update as its service, its ports, and its routes if it names any.
fn updates(before: &str, after: &str) -> Vec<String> {
    let words = ["deploy", "--detach", "--resolve-image=never"];
    let (ran, manager) = run(deployed(before), after, &words);
    assert_eq!(ran.code, 0, "{}", ran.err);
    let line = |request: UpdateServiceRequest| {
        let ports: Vec<u32> = request.spec.unwrap().ports.iter().map(|it| it.published).collect();
        let routes = request.routing.map(|it| it.routes.iter().map(written).collect::<Vec<_>>());
        format!("{} {ports:?} {}", request.id, routes.map_or("-".into(), |all| all.join(" ")))
    };
    manager.sent().into_iter().map(line).collect()
}

#[test]
fn a_change_of_routes_alone_is_a_change() {
    let before = file("x-routes: [a.test, b.test]", "");
    assert_eq!(updates(&before, &file("x-routes: [b.test, a.test]", "")), [""; 0]);
    let after = file("x-routes: ['a.test,sticky']", "");
    assert_eq!(updates(&before, &after), ["shop_a [] a.test,sticky"]);
    assert_eq!(updates(&before, &file("", "")), ["shop_a [] "]);
    for words in [&["diff"][..], &["deploy", "--dry-run"]] {
        let (ran, _manager) = run(deployed(&before), &after, words);
        let row = ran.out.lines().find(|line| line.ends_with("a.test,sticky"));
        assert!(row.is_some_and(|row| row.contains("routes   a.test ")), "{}", ran.out);
    }
}

#[test]
fn what_moves_between_services_is_given_up_first() {
    let (route, port) = ("x-routes: [a.test]", "ports: ['80:80']");
    assert_eq!(updates(&file(route, ""), &file("", route)), ["shop_a [] ", "shop_b [] a.test"]);
    let both = file("", "x-routes: [a.test, b.test]");
    let moved = updates(&both, &file(route, "x-routes: [b.test]"));
    assert_eq!(moved[..2], ["shop_b [] b.test", "shop_a [] a.test"]);
    assert_eq!(
        updates(&file("", port), &file(route, ""))[..2],
        ["shop_b [] -", "shop_a [] a.test"]
    );
    assert_eq!(updates(&file("", route), &file(port, ""))[..2], ["shop_b [] ", "shop_a [80] -"]);
}

#[test]
fn routes_that_cannot_be_are_refused_before_anything_changes() {
    let route = "x-routes: [a.test]";
    let with_port = |name, stack| {
        let spec = pb::ServiceSpec {
            ports: service(name, stack, 80).ports,
            ..service(name, stack, 80).spec.unwrap()
        };
        with(stored(spec))
    };
    for (script, text, said) in [
        (Script::default(), file(route, route), "service `shop_b` has the route a.test"),
        (Script::default(), file(route, "ports: ['443:443']"), "routes need port 443"),
        (with_port("edge", "other"), file(route, ""), "which service `edge` publishes"),
        (with_port("shop_old", "shop"), file(route, ""), "--prune removes it"),
    ] {
        let (ran, manager) = run(script, &text, &["deploy"]);
        assert!(ran.code == 1 && ran.err.contains(said), "{}", ran.err);
        assert!(manager.sent::<CreateNetworkRequest>().is_empty());
    }
}

#[test]
fn traefik_labels_become_routes() {
    let (ran, manager) = run(Script::default(), LABELLED, &["deploy", "--detach"]);
    assert!(manager.sent::<CreateServiceRequest>()[0].routing.is_some(), "{}", ran.err);
}

#[test]
fn a_queued_change_has_its_routes() {
    let text = file("", "depends_on: [a], x-routes: [a.test]");
    let (_, manager) = run(Script::default(), &text, &["deploy", "--detach"]);
    let queued = manager.sent::<CreateServiceRequest>().remove(1);
    assert!(!queued.after.is_empty() && queued.routing.is_some());
}
