//! Tests of the `manager` commands and the related cluster settings against a fake manager.

use cluster_pb::control::v1 as pb;

use crate::testing::fake::ManagerScript;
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
        warnings: vec!["manager m2 is unreachable".into()],
        ..Default::default()
    }
}

#[test]
fn ls_shows_reachability_and_warnings() {
    let script = || ManagerScript { managers: managers(), ..Default::default() };
    let (output, _manager) = run(script(), &["manager", "ls"]);
    assert_eq!(output.code, 0, "{}", output.err);
    let lines: Vec<Vec<&str>> = output
        .out
        .lines()
        .map(|line| line.split("   ").map(str::trim).filter(|cell| !cell.is_empty()).collect())
        .collect();
    assert_eq!(
        lines[1],
        ["m1", "id-m1", "10.0.0.1:7100", "leader (answering)", "yes", "0", "0.1.0"]
    );
    assert_eq!(lines[2], ["m2", "id-m2", "10.0.0.1:7100", "voter", "not for 1m5s", "65", "0.1.0"]);
    assert_eq!(output.err, "warning: manager m2 is unreachable\n");
    let (output, _manager) = run(script(), &["manager", "ls", "--output", "json"]);
    let rows: serde_json::Value = serde_json::from_str(&output.out).unwrap();
    assert_eq!((&rows[1]["role"], &rows[1]["heard"]), (&"voter".into(), &false.into()));
}

#[test]
fn membership_changes_are_sent_and_reported() {
    for (args, change, force) in [
        (&["manager", "promote", "m3"][..], "promote", false),
        (&["manager", "demote", "m3"], "demote", false),
        (&["manager", "rm", "--force", "m3"], "remove", true),
    ] {
        let (output, manager) = run(ManagerScript::default(), args);
        assert_eq!(
            (output.code, output.out.as_str(), output.err.as_str()),
            (0, "id-m3\n", "done\n")
        );
        let sent = manager.received::<pb::ChangeManagerRequest>().remove(0);
        assert_eq!(
            (sent.manager.as_str(), sent.change.as_str(), sent.force),
            ("m3", change, force)
        );
    }
}

#[test]
fn maintenance_settings_are_updated_and_shown() {
    let script = || ManagerScript {
        cluster: pb::GetClusterResponse {
            snapshot_every_ms: 21_600_000,
            snapshot_keep: 10,
            replace_dead_managers_after_ms: 300_000,
            state_hash: "abcd".into(),
            index: 7,
            warnings: vec!["manager m2 is unreachable".into()],
            ..Default::default()
        },
        ..Default::default()
    };
    let args =
        ["cluster", "update", "--replace-dead-managers-after", "5m", "--snapshot-every", "off"];
    let (output, manager) = run(script(), &args);
    assert_eq!(output.code, 0, "{}", output.err);
    let sent = manager.received::<pb::UpdateClusterRequest>().remove(0);
    assert_eq!(sent.replace_dead_managers_after_ms, Some(300_000));
    assert_eq!((sent.snapshot_every_ms, sent.snapshot_keep), (Some(0), None));
    assert_eq!(sent.strategy, "");
    let (output, manager) = run(script(), &["cluster", "update", "--lease", "12s"]);
    assert_eq!(output.code, 0, "{}", output.err);
    assert_eq!(manager.received::<pb::UpdateClusterRequest>().remove(0).lease_ms, Some(12_000));
    let old_release_script =
        ManagerScript { feature_version: Some(cluster_model::ClusterVersion::V0_3), ..script() };
    let (output, manager) = run(old_release_script, &["cluster", "update", "--lease", "12s"]);
    assert!(output.err.contains("E0312"), "{}", output.err);
    assert!(manager.received::<pb::UpdateClusterRequest>().is_empty());
    let (output, _manager) = run(script(), &["cluster", "update"]);
    assert_eq!(output.code, 2, "{}", output.err);
    let (output, _manager) = run(script(), &["cluster", "info"]);
    for text in ["abcd at index 7", "every 6h, 10 kept", "after 5m"] {
        assert!(output.out.contains(text), "{text}: {}", output.out);
    }
    assert!(output.err.contains("warning: manager m2"), "{}", output.err);
}
