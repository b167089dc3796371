//! Tests of deploys with routes.

use cluster_pb::control::v1::{GetServiceRequest, ListServicesRequest, ListServicesResponse};
use cluster_values::route::format_route;

use super::*;

const TRAEFIK_LABELS_FILE: &str =
    "services:\n  web: {image: web:1, labels: ['traefik.http.routers.a.rule=Host(`a.test`)']}\n";

fn compose_file(a_keys: &str, b_keys: &str) -> String {
    format!("services:\n  a: {{image: a:1, {a_keys}}}\n  b: {{image: b:1, {b_keys}}}\n")
}

/// Returns a script in which the services of the Compose file `text` are deployed, with their names as ids.
fn deployed_script(text: &str) -> ManagerScript {
    let (_, manager) = run(ManagerScript::default(), text, &["deploy", "--detach"]);
    let to_service = |request: CreateServiceRequest| {
        let spec = request.spec.unwrap();
        pb::Service { id: spec.name.clone(), routing: request.routing, ..stored_service(spec) }
    };
    let services: Vec<pb::Service> = manager.received().into_iter().map(to_service).collect();
    let response = ListServicesResponse { services: services.clone(), ..Default::default() };
    let script =
        ManagerScript::default().with_handler(move |_: &ListServicesRequest| Ok(response.clone()));
    script.with_handler(move |request: &GetServiceRequest| {
        let service = services.iter().find(|service| service.id == request.service).cloned();
        Ok(GetServiceResponse { service, ..Default::default() })
    })
}

/// Deploys `after` over `before` and returns one line per update request: the service, its ports, and its routes if the
/// request has any.
fn updates(before: &str, after: &str) -> Vec<String> {
    let args = ["deploy", "--detach", "--resolve-image=never"];
    let (output, manager) = run(deployed_script(before), after, &args);
    assert_eq!(output.code, 0, "{}", output.err);
    let format_request = |request: UpdateServiceRequest| {
        let ports: Vec<u32> =
            request.spec.unwrap().ports.iter().map(|port| port.published).collect();
        let routes = request
            .routing
            .map(|routing| routing.routes.iter().map(format_route).collect::<Vec<_>>());
        format!("{} {ports:?} {}", request.id, routes.map_or("-".into(), |routes| routes.join(" ")))
    };
    manager.received().into_iter().map(format_request).collect()
}

#[test]
fn route_only_change_updates_the_service() {
    let before = compose_file("x-routes: [a.test, b.test]", "");
    assert_eq!(updates(&before, &compose_file("x-routes: [b.test, a.test]", "")), [""; 0]);
    let after = compose_file("x-routes: ['a.test,sticky']", "");
    assert_eq!(updates(&before, &after), ["shop_a [] a.test,sticky"]);
    assert_eq!(updates(&before, &compose_file("", "")), ["shop_a [] "]);
    for args in [&["diff"][..], &["deploy", "--dry-run"]] {
        let (output, _manager) = run(deployed_script(&before), &after, args);
        let row = output.out.lines().find(|line| line.ends_with("a.test,sticky"));
        assert!(row.is_some_and(|row| row.contains("routes   a.test ")), "{}", output.out);
    }
}

#[test]
fn old_owner_releases_route_or_port_first() {
    let (route, port) = ("x-routes: [a.test]", "ports: ['80:80']");
    assert_eq!(
        updates(&compose_file(route, ""), &compose_file("", route)),
        ["shop_a [] ", "shop_b [] a.test"]
    );
    let both = compose_file("", "x-routes: [a.test, b.test]");
    let moved = updates(&both, &compose_file(route, "x-routes: [b.test]"));
    assert_eq!(moved[..2], ["shop_b [] b.test", "shop_a [] a.test"]);
    assert_eq!(
        updates(&compose_file("", port), &compose_file(route, ""))[..2],
        ["shop_b [] -", "shop_a [] a.test"]
    );
    assert_eq!(
        updates(&compose_file("", route), &compose_file(port, ""))[..2],
        ["shop_b [] ", "shop_a [80] -"]
    );
}

#[test]
fn route_conflicts_are_rejected_before_any_change() {
    let route = "x-routes: [a.test]";
    let with_port = |name, stack| {
        let spec = pb::ServiceSpec {
            ports: service(name, stack, 80).ports,
            ..service(name, stack, 80).spec.unwrap()
        };
        with_service(stored_service(spec))
    };
    for (script, text, expected) in [
        (
            ManagerScript::default(),
            compose_file(route, route),
            "service `shop_b` has the route a.test",
        ),
        (
            ManagerScript::default(),
            compose_file(route, "ports: ['443:443']"),
            "remove port 443 from the `ports:` of b",
        ),
        (with_port("edge", "other"), compose_file(route, ""), "which service `edge` publishes"),
        (with_port("shop_old", "shop"), compose_file(route, ""), "--prune removes it"),
    ] {
        let (output, manager) = run(script, &text, &["deploy"]);
        assert!(output.code == 1 && output.err.contains(expected), "{}", output.err);
        assert!(manager.received::<CreateNetworkRequest>().is_empty());
    }
}

#[test]
fn traefik_labels_become_routes() {
    let (output, manager) =
        run(ManagerScript::default(), TRAEFIK_LABELS_FILE, &["deploy", "--detach"]);
    assert!(manager.received::<CreateServiceRequest>()[0].routing.is_some(), "{}", output.err);
}

#[test]
fn queued_change_includes_its_routes() {
    let text = compose_file("", "depends_on: [a], x-routes: [a.test]");
    let (_, manager) = run(ManagerScript::default(), &text, &["deploy", "--detach"]);
    let queued = manager.received::<CreateServiceRequest>().remove(1);
    // `after` lists the dependencies for which the queued change waits.
    assert!(!queued.after.is_empty() && queued.routing.is_some());
}
