//! Whole command lines against a scripted manager.

use cluster_pb::control::v1 as control;
use cluster_pb::control::v1::forecast_request::Change;
use cluster_pb::types::v1 as pb;

use crate::testing::fake::Script;
use crate::testing::run;

fn node(availability: &str, tasks: u32, waits: &[&str]) -> pb::Node {
    pb::Node {
        id: "n1".into(),
        name: "worker-1".into(),
        role: "worker".into(),
        version: 3,
        availability: availability.into(),
        tasks,
        labels: [("zone".to_owned(), "a".to_owned())].into(),
        drain_waits: waits.iter().map(|wait| (*wait).to_owned()).collect(),
        ..Default::default()
    }
}

#[test]
fn a_drain_says_what_it_waits_for_until_the_node_is_empty() {
    let node_story = vec![
        node("active", 2, &[]),
        node("drain", 2, &["web.1: its successor on worker-2 is starting, at most 9 s more"]),
        node("drain", 2, &["web.1: its successor on worker-2 is starting, at most 8 s more"]),
        node("drain", 1, &["web.1: its successor on worker-2 is starting, at most 8 s more"]),
        node("drain", 0, &[]),
    ];
    let line = ["node", "drain", "--deadline", "10m", "worker-1"];
    let (ran, manager) = run(Script { node_story, ..Default::default() }, &line);
    assert_eq!((ran.code, ran.out.as_str()), (0, "n1\n"), "{}", ran.err);
    assert_eq!(
        ran.err.lines().collect::<Vec<_>>(),
        [
            "what is left on worker-1 after 10m is stopped, whether it runs elsewhere by then or not",
            "2 tasks left on worker-1",
            "waiting: web.1: its successor on worker-2 is starting, at most 9 s more",
            "1 task left on worker-1",
            "0 tasks left on worker-1",
            "node worker-1 is empty; `clusterctl node undrain worker-1` lets it accept tasks again",
        ]
    );
    let sent = manager.sent::<control::UpdateNodeRequest>().remove(0);
    assert_eq!((sent.availability.as_str(), sent.version), ("drain", 3));
    assert_eq!((sent.drain_deadline_ms, sent.drain_force), (Some(600_000), Some(false)));
    assert_eq!(sent.labels["zone"], "a", "labels stay");
}

#[test]
fn a_drain_says_before_what_others_will_notice() {
    let node_story = vec![node("active", 2, &[]), node("drain", 0, &[])];
    let step = |action: &str, service: &str, interrupts| control::Step {
        action: action.into(),
        service_name: service.into(),
        slot: 1,
        node_name: if interrupts { "worker-2".into() } else { String::new() },
        from_node_name: "worker-1".into(),
        reason: "stays until another node can take it: 1 node drained".into(),
        interrupts,
    };
    let forecast = control::ForecastResponse {
        steps: vec![step("move", "db", true)],
        pending: vec![step("pending", "web", false)],
        ..Default::default()
    };
    let script = || Script {
        node_story: node_story.clone(),
        forecast: forecast.clone(),
        ..Default::default()
    };
    let (ran, _) = run(script(), &["node", "drain", "--detach", "worker-1"]);
    let told = [
        "web.1 stays until another node can take it: 1 node drained",
        "db.1 stops before it starts on worker-2",
    ];
    assert_eq!(ran.err.lines().collect::<Vec<_>>(), told);
    let (ran, _) = run(script(), &["node", "drain", "--detach", "--force", "worker-1"]);
    assert_eq!(ran.err, "");
}

#[test]
fn a_drain_that_somebody_ended_is_told() {
    let node_story = vec![node("active", 2, &[]), node("active", 2, &[])];
    let (ran, _manager) =
        run(Script { node_story, ..Default::default() }, &["node", "drain", "worker-1"]);
    assert_eq!(ran.code, 1);
    assert!(ran.err.contains("worker-1 is no longer drained: it is active"), "{}", ran.err);
}

#[test]
fn dry_run_of_a_drain_shows_second_copies() {
    let copy = |part: &str, to: &str| control::SecondCopyMove {
        part: part.into(),
        from_node_name: "worker-1".into(),
        to_node_name: to.into(),
    };
    let script = || {
        let second_copies = vec![copy("db/1", "worker-3"), copy("db/2", "")];
        let forecast = control::ForecastResponse { second_copies, ..Default::default() };
        Script { forecast, node_story: vec![node("active", 0, &[])], ..Default::default() }
    };
    let (ran, _manager) = run(script(), &["node", "drain", "--dry-run", "worker-1"]);
    let table = "SECOND COPY   FROM       TO\n\
                 db/1          worker-1   worker-3\n\
                 db/2          worker-1   stays: no other node can take it now\n";
    assert!(ran.out.ends_with(table), "{}", ran.out);
    let (ran, _manager) = run(script(), &["node", "drain", "--dry-run", "-o", "json", "worker-1"]);
    let view: serde_json::Value = serde_json::from_str(&ran.out).unwrap();
    assert_eq!(view["second_copies"][0]["to"], "worker-3");
    assert!(view["second_copies"][1]["to"].is_null());
}

#[test]
fn a_drain_may_be_left_alone_or_only_foretold() {
    let script = || Script { node_story: vec![node("active", 2, &[])], ..Default::default() };
    let (ran, manager) =
        run(script(), &["node", "drain", "--detach", "--force", "--deadline", "10m", "worker-1"]);
    assert_eq!((ran.code, ran.err.as_str()), (0, ""));
    let sent = manager.sent::<control::UpdateNodeRequest>().remove(0);
    assert_eq!((sent.drain_deadline_ms, sent.drain_force), (None, Some(true)), "force wins");

    let forecast = control::ForecastResponse { moved: 2, ..Default::default() };
    let (ran, manager) =
        run(Script { forecast, ..script() }, &["node", "drain", "--dry-run", "worker-1"]);
    assert!(ran.out.contains("2 to move"), "{}", ran.out);
    assert!(manager.sent::<control::UpdateNodeRequest>().is_empty());
    assert!(
        matches!(&manager.sent::<control::ForecastRequest>()[0].change, Some(Change::Node(node)) if node.id == "n1")
    );
}

#[test]
fn managers_are_not_drained() {
    let manager = pb::Node { role: "manager".into(), name: "m1".into(), ..Default::default() };
    let (ran, _manager) =
        run(Script { nodes: vec![manager], ..Default::default() }, &["node", "drain", "m1"]);
    assert!(ran.code == 1 && ran.err.contains("m1 is a manager"), "{}", ran.err);
}

#[test]
fn the_clusters_strategy_is_changed_and_storms_are_shown() {
    let cluster = control::GetClusterResponse {
        object_version: 9,
        strategy: "spread".into(),
        storm: "3 of 4 nodes went silent at once: their tasks are not replaced".into(),
        ..Default::default()
    };
    let script = || Script { cluster: cluster.clone(), ..Default::default() };
    let (ran, manager) = run(script(), &["cluster", "update", "--strategy", "bin-pack"]);
    assert_eq!((ran.code, ran.out.as_str()), (0, "c1\n"), "{}", ran.err);
    let sent = manager.sent::<control::UpdateClusterRequest>().remove(0);
    assert_eq!((sent.version, sent.strategy.as_str()), (9, "bin-pack"));
    let (ran, _manager) = run(script(), &["cluster", "info"]);
    assert!(ran.out.contains("storm:       3 of 4 nodes went silent"), "{}", ran.out);
    assert!(ran.out.contains("placement:   spread"), "{}", ran.out);
}
