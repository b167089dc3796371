//! Runs `node` commands against a fake manager.

use cluster_pb::control::v1 as control;
use cluster_pb::control::v1::forecast_request::Change;
use cluster_pb::types::v1 as pb;
use cluster_wire::{ApiError, Code};

use crate::testing::fake::ManagerScript;
use crate::testing::run;

fn node(availability: &str, tasks: u32, blockers: &[&str]) -> pb::Node {
    pb::Node {
        id: "n1".into(),
        name: "worker-1".into(),
        role: "worker".into(),
        version: 3,
        availability: availability.into(),
        tasks,
        labels: [("zone".to_owned(), "a".to_owned())].into(),
        drain_waits: blockers.iter().map(|wait| (*wait).to_owned()).collect(),
        ..Default::default()
    }
}

#[test]
fn drain_prints_progress_until_node_is_empty() {
    let node_sequence = vec![
        node("active", 2, &[]),
        node("drain", 2, &["web.1: its successor on worker-2 is starting, at most 9 s more"]),
        node("drain", 2, &["web.1: its successor on worker-2 is starting, at most 8 s more"]),
        node("drain", 1, &["web.1: its successor on worker-2 is starting, at most 8 s more"]),
        node("drain", 0, &[]),
    ];
    let args = ["node", "drain", "--deadline", "10m", "worker-1"];
    let (output, manager) = run(ManagerScript { node_sequence, ..Default::default() }, &args);
    assert_eq!((output.code, output.out.as_str()), (0, "n1\n"), "{}", output.err);
    assert_eq!(
        output.err.lines().collect::<Vec<_>>(),
        [
            "what is left on worker-1 after 10m is stopped, whether it runs elsewhere by then or not",
            "2 tasks left on worker-1",
            "waiting: web.1: its successor on worker-2 is starting, at most 9 s more",
            "1 task left on worker-1",
            "0 tasks left on worker-1",
            "node worker-1 is empty; `clusterctl node undrain worker-1` lets it accept tasks again",
        ]
    );
    let sent = manager.received::<control::UpdateNodeRequest>().remove(0);
    assert_eq!((sent.availability.as_str(), sent.version), ("drain", 3));
    assert_eq!((sent.drain_deadline_ms, sent.drain_force), (Some(600_000), Some(false)));
    assert_eq!(sent.labels["zone"], "a", "labels are preserved");
}

#[test]
fn drain_warns_of_blocked_and_interrupted_tasks() {
    let node_sequence = vec![node("active", 2, &[]), node("drain", 0, &[])];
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
    let script = || ManagerScript {
        node_sequence: node_sequence.clone(),
        forecast: forecast.clone(),
        ..Default::default()
    };
    let (output, _) = run(script(), &["node", "drain", "--detach", "worker-1"]);
    let expected = [
        "web.1 stays until another node can take it: 1 node drained",
        "db.1 stops before it starts on worker-2",
    ];
    assert_eq!(output.err.lines().collect::<Vec<_>>(), expected);
    let (output, _) = run(script(), &["node", "drain", "--detach", "--force", "worker-1"]);
    assert_eq!(output.err, "");
}

#[test]
fn drain_warns_if_its_forecast_is_incomplete() {
    let script = ManagerScript {
        node_sequence: vec![node("active", 2, &[])],
        forecast: control::ForecastResponse { truncated: true, ..Default::default() },
        ..Default::default()
    };
    let (output, _) = run(script, &["node", "drain", "--detach", "worker-1"]);
    assert!(output.err.contains("too large to predict completely"), "{}", output.err);
}

#[test]
fn drain_continues_with_a_warning_if_its_forecast_fails() {
    let script =
        ManagerScript { node_sequence: vec![node("active", 2, &[])], ..Default::default() }
            .with_failure::<control::ForecastRequest, control::ForecastResponse>(
            cluster_wire::error::unknown_rpc("Forecast"),
        );
    let (output, _) = run(script, &["node", "drain", "--detach", "worker-1"]);
    assert_eq!(output.code, 0, "{}", output.err);
    assert!(output.err.contains("the effects of the drain are not known"), "{}", output.err);
}

#[test]
fn drain_fails_if_node_is_reactivated() {
    let node_sequence = vec![node("active", 2, &[]), node("active", 2, &[])];
    let (output, _manager) =
        run(ManagerScript { node_sequence, ..Default::default() }, &["node", "drain", "worker-1"]);
    assert_eq!(output.code, 1);
    assert!(output.err.contains("worker-1 is no longer drained: it is active"), "{}", output.err);
}

/// A *second copy* is the replica of a volume's data on another node.
#[test]
fn drain_dry_run_shows_second_copy_moves() {
    let replica_move = |part: &str, to: &str| control::SecondCopyMove {
        part: part.into(),
        from_node_name: "worker-1".into(),
        to_node_name: to.into(),
    };
    let script = || {
        let second_copies = vec![replica_move("db/1", "worker-3"), replica_move("db/2", "")];
        let forecast = control::ForecastResponse { second_copies, ..Default::default() };
        ManagerScript {
            forecast,
            node_sequence: vec![node("active", 0, &[])],
            ..Default::default()
        }
    };
    let (output, _manager) = run(script(), &["node", "drain", "--dry-run", "worker-1"]);
    let table = "SECOND COPY   FROM       TO\n\
                 db/1          worker-1   worker-3\n\
                 db/2          worker-1   stays: no other node can take it now\n";
    assert!(output.out.ends_with(table), "{}", output.out);
    let (output, _manager) =
        run(script(), &["node", "drain", "--dry-run", "-o", "json", "worker-1"]);
    let view: serde_json::Value = serde_json::from_str(&output.out).unwrap();
    assert_eq!(view["second_copies"][0]["to"], "worker-3");
    assert!(view["second_copies"][1]["to"].is_null());
}

#[test]
fn drain_supports_detach_and_dry_run() {
    let script =
        || ManagerScript { node_sequence: vec![node("active", 2, &[])], ..Default::default() };
    let (output, manager) =
        run(script(), &["node", "drain", "--detach", "--force", "--deadline", "10m", "worker-1"]);
    assert_eq!((output.code, output.err.as_str()), (0, ""));
    let sent = manager.received::<control::UpdateNodeRequest>().remove(0);
    assert_eq!(
        (sent.drain_deadline_ms, sent.drain_force),
        (None, Some(true)),
        "--force overrides --deadline"
    );

    let forecast = control::ForecastResponse { moved: 2, ..Default::default() };
    let (output, manager) =
        run(ManagerScript { forecast, ..script() }, &["node", "drain", "--dry-run", "worker-1"]);
    assert!(output.out.contains("2 to move"), "{}", output.out);
    assert!(manager.received::<control::UpdateNodeRequest>().is_empty());
    assert!(
        matches!(&manager.received::<control::ForecastRequest>()[0].change, Some(Change::Node(node)) if node.id == "n1")
    );
}

#[test]
fn updates_are_repeated_after_a_workers_report_but_not_after_another_users_change() {
    let reported = pb::Node { version: 4, ..node("pause", 0, &[]) };
    let relabelled = pb::Node { labels: Default::default(), ..reported.clone() };
    let activated = pb::Node { availability: "active".into(), ..reported.clone() };
    let commands: [&[&str]; 3] = [
        &["node", "update", "--label-add", "disk=ssd", "worker-1"],
        &["node", "drain", "--detach", "worker-1"],
        &["node", "undrain", "worker-1"],
    ];
    for args in commands {
        for (current, is_repeated) in [(&reported, true), (&relabelled, false), (&activated, false)]
        {
            let node_sequence = vec![node("pause", 0, &[]), current.clone()];
            let script = ManagerScript { node_sequence, ..Default::default() }.with_handler(
                |request: &control::UpdateNodeRequest| match request.version {
                    4 => Ok(control::UpdateNodeResponse { version: 5 }),
                    _ => Err(ApiError::new(Code::VersionMoved, "the node changed")),
                },
            );
            let (output, manager) = run(script, args);
            let sent = manager.received::<control::UpdateNodeRequest>().len();
            let expected = if is_repeated { (0, 2) } else { (1, 1) };
            assert_eq!((output.code, sent), expected, "{args:?}: {}", output.err);
            assert_eq!(output.err.contains("E0105"), !is_repeated, "{args:?}: {}", output.err);
        }
    }
}

#[test]
fn draining_a_manager_is_rejected() {
    let manager = pb::Node { role: "manager".into(), name: "m1".into(), ..Default::default() };
    let (output, _manager) =
        run(ManagerScript { nodes: vec![manager], ..Default::default() }, &["node", "drain", "m1"]);
    assert!(output.code == 1 && output.err.contains("m1 is a manager"), "{}", output.err);
}

/// A *storm* means that many nodes became unreachable at once, so that their tasks are not replaced.
#[test]
fn cluster_strategy_is_updated_and_storm_is_shown() {
    let cluster = control::GetClusterResponse {
        object_version: 9,
        strategy: "spread".into(),
        storm: "3 of 4 nodes went silent at once: their tasks are not replaced".into(),
        ..Default::default()
    };
    let script = || ManagerScript { cluster: cluster.clone(), ..Default::default() };
    let (output, manager) = run(script(), &["cluster", "update", "--strategy", "bin-pack"]);
    assert_eq!((output.code, output.out.as_str()), (0, "c1\n"), "{}", output.err);
    let sent = manager.received::<control::UpdateClusterRequest>().remove(0);
    assert_eq!((sent.version, sent.strategy.as_str()), (9, "bin-pack"));
    let (output, _manager) = run(script(), &["cluster", "info"]);
    assert!(output.out.contains("storm:       3 of 4 nodes went silent"), "{}", output.out);
    assert!(output.out.contains("placement:   spread"), "{}", output.out);
}
