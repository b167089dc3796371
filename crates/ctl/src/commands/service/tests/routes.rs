//! Routes and scaling by requests, on the verbs of `service`.

use cluster_values::route::{route, written};

use super::*;
use crate::testing::Ran;

const RANGE: pb::Scaling =
    pb::Scaling { min_replicas: 2, max_replicas: 10, requests_per_replica: 50 };

/// A service with two routes, of which requests have made 4 replicas if it scales.
fn routed(scaling: Option<pb::Scaling>) -> Script {
    let routes = ["a.test,port=81", "a.test/api"].map(|text| route(text).unwrap()).to_vec();
    let routing = Some(pb::Routing { routes, scaling });
    let service = Some(pb::Service { routing, desired: 4, ..service(5, 2) });
    Script {
        service: control::GetServiceResponse { service, ..Default::default() },
        ..Script::default()
    }
}

fn ran(script: Script, line: &str) -> Ran {
    run(script, &line.split(' ').collect::<Vec<_>>()).0
}

fn update(script: Script, flags: &str) -> control::UpdateServiceRequest {
    let line = format!("service update -d web {flags}");
    let (ran, manager) = run(script, &line.split(' ').collect::<Vec<_>>());
    assert_eq!(ran.code, 0, "{}", ran.err);
    manager.sent().remove(0)
}

#[test]
fn an_update_sends_routes_only_if_they_change() {
    for flags in ["--image web:2", "--replicas 3", "--route-add a.test/api/"] {
        assert_eq!(update(routed(None), flags).routing, None, "{flags}");
    }
    assert_eq!(update(routed(Some(RANGE)), "--image web:2").routing, None);
    let sent =
        update(routed(None), "--route-add A.test,sticky --route-add b.test --route-rm a.test/api");
    let routes: Vec<String> = sent.routing.unwrap().routes.iter().map(written).collect();
    assert_eq!(routes, ["a.test,sticky", "b.test"]);
    let sent = update(routed(None), "--route-rm a.test --route-rm a.test/api");
    assert_eq!(sent.routing, Some(pb::Routing::default()));
}

#[test]
fn a_range_begins_scaling_and_a_number_ends_it() {
    let scaling = |before, flags| {
        let sent = update(routed(before), flags);
        (sent.spec.unwrap().replicas, sent.routing.unwrap().scaling)
    };
    let wider = pb::Scaling { min_replicas: 3, max_replicas: 20, ..RANGE };
    assert_eq!(scaling(None, "--replicas 2..10 --per-replica 50"), (2, Some(RANGE)));
    assert_eq!(scaling(Some(RANGE), "--replicas 3..20"), (3, Some(wider)));
    assert_eq!(scaling(Some(RANGE), "--per-replica 9").1.unwrap().requests_per_replica, 9);
    assert_eq!(scaling(Some(RANGE), "--replicas 2"), (2, None));
}

#[test]
fn refusals_name_the_flag_and_the_fix() {
    for (line, said) in [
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
        let ran = ran(routed(Some(RANGE)), &format!("service {line}"));
        assert!(ran.code != 0 && ran.err.contains(said), "{line}: {}", ran.err);
    }
    let ran = ran(routed(Some(RANGE)), "service scale -d web=6");
    assert!(ran.code == 0 && ran.err.contains("6 holds only for now"), "{}", ran.err);
}

#[test]
fn older_managers_get_no_route() {
    let old = || Script { is_of_first_release: true, ..Script::default() };
    assert!(ran(old(), "service create -d --route a.test web:1").err.contains("earlier release"));
    assert_eq!(ran(old(), "service create -d web:1").code, 0);
}

#[test]
fn routes_are_shown_with_their_service() {
    let shown = |line| ran(routed(Some(RANGE)), line).out;
    assert!(shown("service ls").contains("*:80->8080/tcp, a.test, a.test/api"));
    assert!(shown("service ls").contains("1/4 (2..10)"));
    assert!(shown("service inspect web").contains(" a.test,port=81\n"));
    let view: Value = serde_json::from_str(&shown("service inspect -o json web")).unwrap();
    assert_eq!(
        (&view["routes"][0]["port"], &view["scaling"]["max_replicas"]),
        (&81.into(), &10.into())
    );
    let forecast = shown("service update --dry-run --route-add a.test,port=82 web");
    assert!(forecast.contains("routes   a.test,port=81   a.test,port=82"), "{forecast}");
    assert_eq!(shown("service hook web"), "https://a.test/KEY\n");
}

/// `service create` where the certificate is awaited in so many answers.
fn created(mut awaited: u32, problem: &'static str, flags: &str) -> Ran {
    let running = |slot| task(&format!("t{slot}"), slot, "running", "running");
    let script = Script { watch: vec![seen(vec![running(1), running(2)])], ..Script::default() };
    let script = script.answer(move |_: &control::ListRoutesRequest| {
        let status = control::RouteStatus {
            route: route("a.test").ok(),
            service: "web".into(),
            https: true,
            awaits_certificate: awaited > 0,
            problem: problem.into(),
            ..Default::default()
        };
        awaited = awaited.saturating_sub(1);
        Ok(control::ListRoutesResponse { routes: vec![status], ..Default::default() })
    });
    let ran = ran(script, &format!("service create --settle=0 --route a.test {flags} web:1"));
    assert_eq!((ran.code, ran.out.as_str()), (0, "s1\n"), "{}", ran.err);
    ran
}

#[test]
fn create_waits_for_the_certificate_and_succeeds_without_it() {
    let end = "waiting for the certificate of a.test\nhttps://a.test leads to service web\n";
    assert!(created(1, "", "--name web").err.ends_with(end));
    let late = created(u32::MAX, "", "--wait-timeout=100ms -q").err;
    assert_eq!(late, "warning: a.test: no certificate yet; see `clusterctl route ls`\n");
    assert_eq!(created(0, "no such name", "-q").err, "warning: a.test: no such name\n");
    assert_eq!(created(u32::MAX, "", "-d").err, "");
}

#[test]
fn many_routes_do_not_fill_the_screen() {
    let running = |slot| task(&format!("t{slot}"), slot, "running", "running");
    let script = Script { watch: vec![seen(vec![running(1), running(2)])], ..Script::default() };
    let script = script.answer(|_: &control::ListRoutesRequest| {
        let status = |number| control::RouteStatus {
            route: route(&format!("h{number}.test")).ok(),
            service: "web".into(),
            problem: if number < 488 { String::new() } else { "no such name".into() },
            ..Default::default()
        };
        let routes = (0..500).map(status).collect();
        Ok(control::ListRoutesResponse { routes, ..Default::default() })
    });
    let said = ran(script, "service create --settle=0 --route a.test --name web web:1").err;
    assert_eq!(said.matches("leads to service web").count(), 10, "{said}");
    assert!(said.contains("and 490 more: `clusterctl route ls web`\nwarning: h488.test"), "{said}");
    assert!(said.ends_with("warning: and 2 more: `clusterctl route ls web`\n"), "{said}");
}
