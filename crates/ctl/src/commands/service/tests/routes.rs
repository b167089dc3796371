//! Tests of routes and request-based autoscaling in the `service` subcommands.

use cluster_values::route::{format_route, route};

use super::*;
use crate::testing::CliOutput;

const AUTOSCALING: pb::Scaling =
    pb::Scaling { min_replicas: 2, max_replicas: 10, requests_per_replica: 50, sleep_after_ms: 0 };

/// Returns a script with a service that has two routes. If `scaling` is set, the service has autoscaled to 4 replicas.
fn script_with_routes(scaling: Option<pb::Scaling>) -> ManagerScript {
    let routes = ["a.test,port=81", "a.test/api"].map(|text| route(text).unwrap()).to_vec();
    let routing = Some(pb::Routing { routes, scaling, removes_omitted: false });
    let service = Some(pb::Service { routing, desired: 4, ..service(5, 2) });
    ManagerScript {
        service: control::GetServiceResponse { service, ..Default::default() },
        ..ManagerScript::default()
    }
}

fn run_line(script: ManagerScript, line: &str) -> CliOutput {
    run(script, &line.split(' ').collect::<Vec<_>>()).0
}

fn sent_update(script: ManagerScript, flags: &str) -> control::UpdateServiceRequest {
    let line = format!("service update -d web {flags}");
    let (output, manager) = run(script, &line.split(' ').collect::<Vec<_>>());
    assert_eq!(output.code, 0, "{}", output.err);
    manager.received().remove(0)
}

#[test]
fn update_sends_routes_only_if_changed() {
    for flags in ["--image web:2", "--replicas 3", "--route-add a.test/api/"] {
        assert_eq!(sent_update(script_with_routes(None), flags).routing, None, "{flags}");
    }
    assert_eq!(sent_update(script_with_routes(Some(AUTOSCALING)), "--image web:2").routing, None);
    let sent = sent_update(
        script_with_routes(None),
        "--route-add A.test,sticky --route-add b.test --route-rm a.test/api",
    );
    let routes: Vec<String> = sent.routing.unwrap().routes.iter().map(format_route).collect();
    assert_eq!(routes, ["a.test,sticky", "b.test"]);
    let sent = sent_update(script_with_routes(None), "--route-rm a.test --route-rm a.test/api");
    assert_eq!(sent.routing, Some(pb::Routing { removes_omitted: true, ..Default::default() }));
}

#[test]
fn replica_range_enables_scaling_and_fixed_count_disables_it() {
    let scaling = |before, flags| {
        let sent = sent_update(script_with_routes(before), flags);
        (sent.spec.unwrap().replicas, sent.routing.unwrap().scaling)
    };
    let wider = pb::Scaling { min_replicas: 3, max_replicas: 20, ..AUTOSCALING };
    assert_eq!(scaling(None, "--replicas 2..10 --per-replica 50"), (2, Some(AUTOSCALING)));
    assert_eq!(scaling(Some(AUTOSCALING), "--replicas 3..20"), (3, Some(wider)));
    assert_eq!(scaling(Some(AUTOSCALING), "--per-replica 9").1.unwrap().requests_per_replica, 9);
    assert_eq!(scaling(Some(AUTOSCALING), "--replicas 2"), (2, None));
}

#[test]
fn errors_name_the_flag_and_the_fix() {
    for (line, expected) in [
        ("create --replicas 2..4 --route a.test web:1", "such as --per-replica 50"),
        ("create --per-replica 5 --route a.test web:1", "such as --replicas 2..10"),
        ("create --replicas 2..4 --per-replica 5 web:1", "--replicas: counts the requests"),
        ("create --route a.test --route A.test/ web:1", "--route: `a.test` is there twice"),
        ("create --mode global-job --route a.test web:1", "--route: jobs take no requests"),
        ("update --route-add b.test --route-add b.test,strip web", "there twice"),
        ("update --route-add a.test/x,tls=off web", "--route-add: tls: differs"),
        ("update --route-rm b.test web", "it has a.test, a.test/api"),
        ("scale web=0", "`clusterctl service update --replicas 0 web`"),
        ("scale web=2", "2 to 10 replicas, as its requests need; now 4"),
    ] {
        let output = run_line(script_with_routes(Some(AUTOSCALING)), &format!("service {line}"));
        assert!(output.code != 0 && output.err.contains(expected), "{line}: {}", output.err);
    }
    let output = run_line(script_with_routes(Some(AUTOSCALING)), "service scale -d web=6");
    assert!(output.code == 0 && output.err.contains("6 holds only for now"), "{}", output.err);
}

#[test]
fn routes_are_rejected_for_older_managers() {
    let old_manager = || ManagerScript { is_first_release: true, ..ManagerScript::default() };
    assert!(
        run_line(old_manager(), "service create -d --route a.test web:1")
            .err
            .contains("earlier release")
    );
    assert_eq!(run_line(old_manager(), "service create -d web:1").code, 0);
}

#[test]
fn routes_are_shown_with_their_service() {
    let stdout = |line| run_line(script_with_routes(Some(AUTOSCALING)), line).out;
    assert!(stdout("service ls").contains("*:80->8080/tcp, a.test, a.test/api"));
    assert!(stdout("service ls").contains("1/4 (2..10)"));
    assert!(stdout("service inspect web").contains(" a.test,port=81\n"));
    let view: Value = serde_json::from_str(&stdout("service inspect -o json web")).unwrap();
    assert_eq!(
        (&view["routes"][0]["port"], &view["scaling"]["max_replicas"]),
        (&81.into(), &10.into())
    );
    let forecast = stdout("service update --dry-run --route-add a.test,port=82 web");
    assert!(forecast.contains("routes   a.test,port=81   a.test,port=82"), "{forecast}");
    assert_eq!(stdout("service hook web"), "https://a.test/KEY\n");
}

/// Runs `service create` against a manager whose first `pending_polls` responses report a pending certificate.
fn run_create(mut pending_polls: u32, problem: &'static str, flags: &str) -> CliOutput {
    let running = |slot| task(&format!("t{slot}"), slot, "running", "running");
    let script = ManagerScript {
        watch: vec![watch_response(vec![running(1), running(2)])],
        ..ManagerScript::default()
    };
    let script = script.with_handler(move |_: &control::ListRoutesRequest| {
        let status = control::RouteStatus {
            route: route("a.test").ok(),
            service: "web".into(),
            https: true,
            awaits_certificate: pending_polls > 0,
            problem: problem.into(),
            ..Default::default()
        };
        pending_polls = pending_polls.saturating_sub(1);
        Ok(control::ListRoutesResponse { routes: vec![status], ..Default::default() })
    });
    let output =
        run_line(script, &format!("service create --settle=0 --route a.test {flags} web:1"));
    assert_eq!((output.code, output.out.as_str()), (0, "s1\n"), "{}", output.err);
    output
}

#[test]
fn create_waits_for_the_certificate_and_succeeds_without_it() {
    let suffix = "waiting for the certificate of a.test\nhttps://a.test leads to service web\n";
    assert!(run_create(1, "", "--name web").err.ends_with(suffix));
    let timed_out = run_create(u32::MAX, "", "--wait-timeout=100ms -q").err;
    assert_eq!(timed_out, "warning: a.test: no certificate yet; see `clusterctl route ls`\n");
    assert_eq!(run_create(0, "no such name", "-q").err, "warning: a.test: no such name\n");
    assert_eq!(run_create(u32::MAX, "", "-d").err, "");
}

#[test]
fn long_route_list_is_truncated() {
    let running = |slot| task(&format!("t{slot}"), slot, "running", "running");
    let script = ManagerScript {
        watch: vec![watch_response(vec![running(1), running(2)])],
        ..ManagerScript::default()
    };
    let script = script.with_handler(|_: &control::ListRoutesRequest| {
        let status = |number| control::RouteStatus {
            route: route(&format!("h{number}.test")).ok(),
            service: "web".into(),
            problem: if number < 488 { String::new() } else { "no such name".into() },
            ..Default::default()
        };
        let routes = (0..500).map(status).collect();
        Ok(control::ListRoutesResponse { routes, ..Default::default() })
    });
    let stderr = run_line(script, "service create --settle=0 --route a.test --name web web:1").err;
    assert_eq!(stderr.matches("leads to service web").count(), 10, "{stderr}");
    assert!(
        stderr.contains("and 490 more: `clusterctl route ls web`\nwarning: h488.test"),
        "{stderr}"
    );
    assert!(stderr.ends_with("warning: and 2 more: `clusterctl route ls web`\n"), "{stderr}");
}
