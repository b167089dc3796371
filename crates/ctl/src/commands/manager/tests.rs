//! Whole command lines against a scripted manager.

use cluster_pb::control::v1 as pb;

use crate::testing::fake::Script;
use crate::testing::run;

fn managers() -> pb::ListManagersResponse {
    let manager = |name: &str, role: &str, silent_ms| pb::ManagerStatus {
        id: format!("id-{name}"),
        name: name.into(),
        address: "10.0.0.1:7100".into(),
        role: role.into(),
        leader: role == "leader",
        answering: role == "leader",
        heard: silent_ms == 0,
        silent_ms,
        lag: Some(silent_ms / 1000),
        version: "0.1.0".into(),
        ..Default::default()
    };
    pb::ListManagersResponse {
        managers: vec![
            manager("m1", "leader", 0),
            manager("m2", "voter", 65_432),
            manager("m3", "spare", 0),
        ],
        from_leader: true,
        warnings: vec!["manager m2 is not heard".into()],
        ..Default::default()
    }
}

#[test]
fn managers_are_listed_with_what_is_wrong() {
    let script = || Script { managers: managers(), ..Default::default() };
    let (ran, _manager) = run(script(), &["manager", "ls"]);
    assert_eq!(ran.code, 0, "{}", ran.err);
    let lines: Vec<Vec<&str>> = ran
        .out
        .lines()
        .map(|line| line.split("   ").map(str::trim).filter(|cell| !cell.is_empty()).collect())
        .collect();
    assert_eq!(
        lines[1],
        ["m1", "id-m1", "10.0.0.1:7100", "leader (answering)", "yes", "0", "0.1.0"]
    );
    assert_eq!(lines[2], ["m2", "id-m2", "10.0.0.1:7100", "voter", "not for 1m5s", "65", "0.1.0"]);
    assert_eq!(ran.err, "warning: manager m2 is not heard\n");
    let (ran, _manager) = run(script(), &["manager", "ls", "--output", "json"]);
    let rows: serde_json::Value = serde_json::from_str(&ran.out).unwrap();
    assert_eq!((&rows[1]["role"], &rows[1]["heard"]), (&"voter".into(), &false.into()));
}

#[test]
fn changes_say_what_was_done() {
    for (words, change, force) in [
        (&["manager", "promote", "m3"][..], "promote", false),
        (&["manager", "demote", "m3"], "demote", false),
        (&["manager", "rm", "--force", "m3"], "remove", true),
    ] {
        let (ran, manager) = run(Script::default(), words);
        assert_eq!((ran.code, ran.out.as_str(), ran.err.as_str()), (0, "id-m3\n", "done\n"));
        let sent = manager.sent::<pb::ChangeManagerRequest>().remove(0);
        assert_eq!(
            (sent.manager.as_str(), sent.change.as_str(), sent.force),
            ("m3", change, force)
        );
    }
}

#[test]
fn upkeep_is_set_and_shown() {
    let script = || Script {
        cluster: pb::GetClusterResponse {
            snapshot_every_ms: 21_600_000,
            snapshot_keep: 10,
            replace_dead_managers_after_ms: 300_000,
            state_hash: "abcd".into(),
            index: 7,
            warnings: vec!["manager m2 is not heard".into()],
            ..Default::default()
        },
        ..Default::default()
    };
    let line =
        ["cluster", "update", "--replace-dead-managers-after", "5m", "--snapshot-every", "off"];
    let (ran, manager) = run(script(), &line);
    assert_eq!(ran.code, 0, "{}", ran.err);
    let sent = manager.sent::<pb::UpdateClusterRequest>().remove(0);
    assert_eq!(sent.replace_dead_managers_after_ms, Some(300_000));
    assert_eq!((sent.snapshot_every_ms, sent.snapshot_keep), (Some(0), None));
    assert_eq!(sent.strategy, "");
    let (ran, manager) = run(script(), &["cluster", "update", "--lease", "12s"]);
    assert_eq!(ran.code, 0, "{}", ran.err);
    assert_eq!(manager.sent::<pb::UpdateClusterRequest>().remove(0).lease_ms, Some(12_000));
    let older = Script { understands: Some(cluster_model::ClusterVersion::V0_3), ..script() };
    let (ran, manager) = run(older, &["cluster", "update", "--lease", "12s"]);
    assert!(ran.err.contains("E0312"), "{}", ran.err);
    assert!(manager.sent::<pb::UpdateClusterRequest>().is_empty());
    let (ran, _manager) = run(script(), &["cluster", "update"]);
    assert_eq!(ran.code, 2, "{}", ran.err);
    let (ran, _manager) = run(script(), &["cluster", "info"]);
    for text in ["abcd at index 7", "every 6h, 10 kept", "after 5m"] {
        assert!(ran.out.contains(text), "{text}: {}", ran.out);
    }
    assert!(ran.err.contains("warning: manager m2"), "{}", ran.err);
}
