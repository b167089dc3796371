//! Tests of commands for a service whose task listens on port 80, but not on port 9229.

use cluster_pb::control::v1::exec_response::Item;
use cluster_pb::control::v1::{
    ClosedPorts, ExecEnded, ExecResponse, ListTasksResponse, WatchServiceResponse, closed_ports,
};
use cluster_values::route::route;

use super::*;

const SITE: &str = "app.internal";
const DEBUGGER: &str = "debug.internal,port=9229";
const WAIT_FLAGS: [&str; 2] = ["--wait-timeout=1s", "--settle=0s"];

fn compose_file(routes: &[&str]) -> String {
    format!("services:\n  app: {{image: web:1, x-routes: {routes:?}}}\n")
}

/// Returns a cluster whose service has the routes `before`, and has the routes `after` when it is watched.
fn script(before: &[&str], after: &[&str]) -> ManagerScript {
    let spec = deployed_specs(&compose_file(before)).remove(0);
    let service = |routes: &[&str], version| {
        let routes = routes.iter().map(|text| route(text).unwrap()).collect();
        let routing = Some(pb::Routing { routes, ..Default::default() });
        pb::Service { routing, version, desired: 1, running: 1, ..stored_service(spec.clone()) }
    };
    let reported =
        pb::task_conditions::ClosedPorts { first: 9229, open: vec![80], ..Default::default() };
    let conditions =
        pb::TaskConditions { closed_ports: Some(Box::new(reported)), ..Default::default() };
    let tasks = vec![pb::Task {
        id: "t1".into(),
        slot: 1,
        revision: 2,
        desired_state: "running".into(),
        observed_state: "running".into(),
        ready: true,
        conditions: Some(conditions),
        ..Default::default()
    }];
    let message = "port 9229 is published, but nothing listens on it".into();
    let ports = vec![closed_ports::Port { port: 9229, listens_elsewhere: true, message }];
    let program = [Item::ClosedPorts(ClosedPorts { ports }), Item::Ended(ExecEnded::default())];
    ManagerScript {
        watch: vec![WatchServiceResponse {
            service: Some(service(after, 6)),
            tasks: tasks.clone(),
            index: 7,
        }],
        tasks: ListTasksResponse { tasks, ..Default::default() },
        program: program.map(|item| ExecResponse { item: Some(item) }).into(),
        ..with_service(service(before, 4))
    }
}

/// Runs an unchanged deploy and a `service scale`.
fn unchanged(routes: &[&str], flags: &[&str]) -> [CliOutput; 2] {
    let deploy = [&["deploy"], &WAIT_FLAGS[..], flags].concat();
    let scale = [&["service", "scale", "shop_app=1"], &WAIT_FLAGS[..], flags].concat();
    [
        run(script(routes, routes), &compose_file(routes), &deploy).0,
        testing::run(script(routes, routes), &scale).0,
    ]
}

#[test]
fn unchanged_closed_route_only_warns_while_another_route_works() {
    let warning = "warning: service shop_app: port 9229 is the target of the route debug.internal, but is closed in \
                   the container (its programs listen on 80)";
    for output in unchanged(&[SITE, DEBUGGER], &[]) {
        assert!(output.code == 0 && output.err.contains(warning), "{}", output.err);
        assert!(!output.err.contains("waiting up to"), "{}", output.err);
    }
}

#[test]
fn service_without_a_working_route_fails_except_with_compat_0_3() {
    for (flags, code) in [(&[][..], 1), (&["--compat=0.4"], 1), (&["--compat=0.3"], 0)] {
        for output in unchanged(&[DEBUGGER], flags) {
            assert!(output.code == code && output.err.contains("port 9229"), "{}", output.err);
        }
    }
}

#[test]
fn route_that_the_command_leads_to_a_closed_port_fails() {
    for before in [&[SITE][..], &[SITE, "debug.internal"]] {
        let args =
            [&["service", "update", "--route-add", DEBUGGER, "shop_app"], &WAIT_FLAGS[..]].concat();
        let (output, _manager) = testing::run(script(before, &[SITE, DEBUGGER]), &args);
        assert!(
            output.code == 1 && output.err.contains("is not reachable: port 9229"),
            "{}",
            output.err
        );
    }
}
