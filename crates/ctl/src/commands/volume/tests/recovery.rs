//! Backups, restores, rollbacks and takeovers.
//!
//! A *takeover* is a failover to the second copy. *Set-aside* data was replaced by a restore, rollback or takeover, and
//! is kept for a limited time.

use cluster_pb::control::v1::restore_volume_request::Source;
use cluster_pb::control::v1::{
    BackUpVolumeRequest, BackUpVolumeResponse, Backup, CancelRestoreRequest, CancelRestoreResponse,
    ListBackupsRequest, ListBackupsResponse, PartBackups, RestoreVolumeRequest,
    RestoreVolumeResponse, RollBackDataRequest, RollBackDataResponse, RolledBackPart, SecondCopy,
    SetAside, TakeOverVolumeRequest, TakeOverVolumeResponse, VolumePart, VolumeSnapshot, Warning,
};
use serde_json::{Value, json};

use super::fixtures::{
    NOW_MS, assert_contains, backup, btrfs_part, second_copy, two_copies, volume_script,
    work_outcome,
};
use super::part;
use crate::testing::CliOutput;
use crate::testing::fake::FakeManager;

const OPERATION_ID: u64 = 9;
const SNAPSHOT: VolumeSnapshot =
    VolumeSnapshot { number: 3, at_ms: NOW_MS - 720_000, of_revision: 6, before_revision: 7 };

fn set_aside_entry() -> SetAside {
    SetAside { number: 7, node: "worker-2".into(), cause: "restore".into(), ..Default::default() }
}

/// Runs a command line against a manager that accepts every request. The oldest backup is a dump.
fn run(parts: &[VolumePart], line: &str) -> (CliOutput, FakeManager) {
    let dump = Backup { method: "dump".into(), ..backup("dd01", 9_000_000) };
    let backups = vec![dump, backup("aa01", 7_199_600), backup("aa02", 60_000)];
    let script = volume_script(two_copies(), parts)
        .with_handler(move |_: &ListBackupsRequest| {
            let (part, repository) = ("db/1".into(), "/backups/volumes/db/1".into());
            Ok(ListBackupsResponse {
                part,
                backups: backups.clone(),
                repository,
                ..Default::default()
            })
        })
        .with_handler(|_: &BackUpVolumeRequest| {
            Ok(BackUpVolumeResponse {
                part: "db/1".into(),
                ticket: OPERATION_ID,
                partners: Vec::new(),
            })
        })
        .with_handler(|_: &RestoreVolumeRequest| {
            Ok(RestoreVolumeResponse { part: "db/1".into(), ticket: OPERATION_ID })
        })
        .with_handler(|_: &TakeOverVolumeRequest| {
            Ok(TakeOverVolumeResponse { parts: vec!["db/1".into()], node: "worker-3".into() })
        })
        .with_handler(|_: &RollBackDataRequest| {
            let part = RolledBackPart {
                part: "db/1".into(),
                snapshot: Some(SNAPSHOT),
                set_aside: Some(set_aside_entry()),
            };
            Ok(RollBackDataResponse {
                version: 5,
                revision: 6,
                parts: vec![part.clone(), part],
                ticket: OPERATION_ID,
                unchanged_volumes: vec!["uploads".into()],
            })
        });
    crate::testing::run(script, &line.split(' ').collect::<Vec<_>>())
}

#[test]
fn backup_reports_the_outcome_of_its_operation_id() {
    let with_status = |running: &str, backed_up| {
        let last = Some(backup("aa02", 0));
        let backups =
            PartBackups { running: running.into(), backed_up, last, ..Default::default() };
        VolumePart { backups: Some(backups), ..part() }
    };
    let parts = [
        part(),
        with_status("backup", work_outcome(1, "an earlier failure")),
        with_status("", work_outcome(OPERATION_ID, "")),
    ];
    let (output, _manager) = run(&parts, "volume backup db -o json");
    assert_contains(
        &output.err,
        &["read while in use", "backup aa02 (snapshot, 1.4GiB) was created"],
    );
    assert_eq!(serde_json::from_str::<Value>(&output.out).unwrap()["backup"]["id"], "aa02");
    let (output, _manager) =
        run(&[with_status("", work_outcome(OPERATION_ID, "bucket is away"))], "volume backup db");
    assert!(output.code == 1 && output.err.contains("cause: bucket is away"), "{}", output.err);
    // A successful backup does not count as the outcome of `volume verify`.
    let (output, manager) =
        run(&[with_status("", work_outcome(OPERATION_ID, ""))], "volume verify db");
    assert!(
        output.code == 1 && manager.received::<BackUpVolumeRequest>()[0].verify,
        "{}",
        output.err
    );
    let (output, _manager) = run(&[part()], "volume backups -q db");
    assert_eq!(output.out, "dd01\naa01\naa02\n");
    assert_eq!(run(&[with_status("", None)], "volume backups -q db").0.err, "");
    let backups = Some(PartBackups { last: Some(backup("bb03", 0)), ..Default::default() });
    let (output, _manager) = run(&[VolumePart { backups, ..part() }], "volume backups -q db");
    assert_contains(&output.err, &["warning: backup bb03", "is missing at /backups/volumes/db/1"]);
}

#[test]
fn running_backup_does_not_count_as_the_requested_one() {
    let with_status = |running: &str, id, error| {
        let (last, backed_up) = (Some(backup(id, 0)), work_outcome(OPERATION_ID, error));
        let backups =
            PartBackups { running: running.into(), backed_up, last, ..Default::default() };
        VolumePart { backups: Some(backups), ..part() }
    };
    let running = with_status("backup", "aa01", "");
    for earlier in [with_status("", "aa02", ""), with_status("", "aa01", "bucket is away")] {
        let parts = [running.clone(), earlier, with_status("", "aa03", "")];
        let (output, manager) = run(&parts, "volume backup db");
        assert_contains(&output.err, &["a new one follows it", "backup aa03 (snapshot"]);
        assert_eq!(output.err.matches("was created").count(), 1, "{}", output.err);
        assert_eq!((output.code, manager.received::<BackUpVolumeRequest>().len()), (0, 2));
    }
    let (output, manager) = run(&[running], "volume backup db --detach");
    assert_contains(&output.err, &["may lack the latest writes, but --detach starts no other"]);
    assert_eq!(manager.received::<BackUpVolumeRequest>().len(), 1);
}

#[test]
fn backup_of_another_cluster_is_restored_only_by_its_id() {
    for (flags, id) in [(&[][..], "aa01"), (&["--backup", "bb"][..], "bb02")] {
        let script =
            volume_script(two_copies(), &[part()]).with_handler(|_: &ListBackupsRequest| {
                Ok(ListBackupsResponse {
                    part: "db/1".into(),
                    backups: vec![backup("aa01", 60_000), backup("bb02", 1_000)],
                    foreign_ids: vec!["bb02".into()],
                    ..Default::default()
                })
            });
        let line = [&["volume", "restore", "db"][..], flags].concat();
        let (output, _manager) = crate::testing::run(script, &line);
        assert_contains(
            &output.err,
            &["another cluster made these backups", format!("backup {id}").as_str()],
        );
    }
}

#[test]
fn restore_shows_impact_and_needs_confirmation() {
    let (output, manager) = run(&[part()], "volume restore db");
    assert_eq!((output.code, manager.received::<RestoreVolumeRequest>().len()), (2, 0));
    let impact = [
        "backup aa02",
        "postgres that use it stop",
        "for 7 days",
        "about 1m40s at 16 MB/s",
        "--yes",
    ];
    assert_contains(&output.err, &impact);
    let (output, _manager) = run(&[part()], "volume restore db --backup dd --restore-command psql");
    assert_contains(&output.err, &["`psql` reads it in the task", "not set aside"]);
    let (output, _manager) =
        run(&[btrfs_part()], "volume restore db --backup dd --restore-command psql");
    assert_contains(&output.err, &["is set aside"]);
    // A restore into a new volume needs no confirmation.
    let (output, manager) = run(&[part()], "volume restore db --as trial --detach");
    assert_eq!(manager.received::<RestoreVolumeRequest>()[0].as_volume, "trial", "{}", output.err);
}

#[test]
fn restore_requests_the_selected_source() {
    let with_history = VolumePart {
        snapshots: vec![SNAPSHOT],
        set_aside: vec![set_aside_entry()],
        ..btrfs_part()
    };
    let restore = |args: &str| {
        run(std::slice::from_ref(&with_history), &format!("volume restore -y -d {args}"))
    };
    for (args, source) in [
        ("db", Source::Backup(backup("aa02", 60_000))),
        ("db --backup aa01", Source::Backup(backup("aa01", 7_199_600))),
        // This is the backup's time as listed, truncated to whole seconds.
        ("db --at 2026-12-01T11:00:00Z", Source::Backup(backup("aa01", 7_199_600))),
        ("db --at 30m", Source::Backup(backup("aa01", 7_199_600))),
        ("db --snapshot 3", Source::Snapshot(3)),
        ("db/1~7", Source::SetAside(7)),
    ] {
        let (output, manager) = restore(args);
        let sent = manager.received::<RestoreVolumeRequest>().pop().expect(&output.err);
        assert_eq!(
            (sent.volume.as_str(), sent.part.as_str(), sent.source),
            ("db", "1", Some(source))
        );
    }
    for (args, reason) in [
        ("db --backup aa", "several backups"),
        ("db --backup ff", "no backup `ff`"),
        ("db --at 9h", "no backup at or before that time"),
        ("db --backup dd", "--restore-command; docs/guides/backups.md"),
        ("db --restore-command psql", "consists of files"),
        ("db --snapshot 4", "no snapshot 4"),
        ("db/1~8", "nothing is set aside"),
        ("db/1~x", "VOLUME/PART~NUMBER"),
        ("db/1~7 --at 1h", "names the data already"),
    ] {
        let (output, manager) = restore(args);
        assert!(output.code != 0 && output.err.contains(reason), "{args}: {}", output.err);
        assert!(manager.received::<RestoreVolumeRequest>().is_empty());
    }
}

#[test]
fn restore_reports_name_of_set_aside_data() {
    let restoring =
        VolumePart { restoring: true, restored: work_outcome(1, "an earlier failure"), ..part() };
    let restored = VolumePart {
        restored: work_outcome(OPERATION_ID, ""),
        set_aside: vec![set_aside_entry()],
        ..part()
    };
    let (output, _manager) = run(&[part(), restoring, restored], "volume restore -y -o json db");
    let expected =
        json!({ "part": "db/1", "done": true, "node": "worker-2", "set_aside": "db/1~7" });
    assert_eq!(serde_json::from_str::<Value>(&output.out).expect(&output.err), expected);
    let failed = VolumePart { restored: work_outcome(OPERATION_ID, "no room"), ..part() };
    let (output, _manager) = run(&[part(), failed], "volume restore -y db");
    assert!(output.code == 1 && output.err.contains("cause: no room"), "{}", output.err);
    assert_contains(&output.err, &["try an older backup"]);
}

#[test]
fn suspect_backups_are_reported_before_the_confirmation() {
    let stderr = |backups: PartBackups, line: &str| {
        run(&[VolumePart { backups: Some(backups), ..part() }], line).0.err
    };
    let failed_after = |last: Backup| PartBackups {
        last: Some(last),
        backed_up: work_outcome(1, "damaged data"),
        ..Default::default()
    };
    for line in ["volume restore db", "volume backups db"] {
        let failed_check =
            PartBackups { checked: work_outcome(1, "damaged data"), ..Default::default() };
        assert_contains(
            &stderr(failed_check, line),
            &["last check of the backups of db/1 failed", "--at"],
        );
        let messages = stderr(failed_after(backup("aa01", 7_199_600)), line);
        assert_contains(
            &messages,
            &["backup aa02 of db/1 is not recorded as successful", "damaged data"],
        );
        // The failed attempt stored nothing, so the newest backup is good.
        assert!(!stderr(failed_after(backup("aa02", 60_000)), line).contains("damaged data"));
    }
}

#[test]
fn set_aside_dump_is_not_reported_as_suspect() {
    let good = backup("aa01", 60_000);
    let set_aside = Backup { method: "set-aside".into(), ..backup("dd02", 1000) };
    let status = PartBackups {
        last: Some(good.clone()),
        backed_up: work_outcome(1, "the command failed"),
        ..Default::default()
    };
    let listed = ListBackupsResponse {
        part: "db/1".into(),
        backups: vec![good, set_aside],
        ..Default::default()
    };
    let script = volume_script(two_copies(), &[VolumePart { backups: Some(status), ..part() }])
        .with_handler(move |_: &ListBackupsRequest| Ok(listed.clone()));
    let (output, _manager) = crate::testing::run(script, &["volume", "backups", "db"]);
    assert!(
        output.out.contains("dd02") && !output.err.contains("warning"),
        "{}{}",
        output.out,
        output.err
    );
}

#[test]
fn cancel_lists_parts_and_starts_no_restore() {
    let script = volume_script(two_copies(), &[part()]).with_handler(|_: &CancelRestoreRequest| {
        let parts = vec!["db/1".into(), "log/1".into()];
        Ok(CancelRestoreResponse { parts, warnings: vec!["check the data".into()] })
    });
    let (output, manager) =
        crate::testing::run(script, &["volume", "restore", "--cancel", "db/1~7"]);
    assert_eq!((output.code, output.out.as_str()), (0, "db/1\nlog/1\n"), "{}", output.err);
    assert_contains(&output.err, &["warning: check the data"]);
    assert_eq!(manager.received::<CancelRestoreRequest>()[0].part, "1");
    assert!(manager.received::<RestoreVolumeRequest>().is_empty());
}

#[test]
fn down_home_needs_the_home_is_off_flag() {
    let home_down =
        [VolumePart { node_down: true, second: Some(second_copy("late")), ..btrfs_part() }];
    for line in ["volume restore -y db", "volume restore -y db --backup dd --restore-command psql"]
    {
        let (output, _manager) = run(&home_down, line);
        assert!(output.code == 1 && output.err.contains("add --home-is-off"), "{}", output.err);
    }
    let (output, manager) = run(&home_down, "volume restore -y -d --home-is-off db");
    assert_contains(
        &output.err,
        &["two tasks write at once", "second copy on worker-3 may be newer"],
    );
    assert!(manager.received::<RestoreVolumeRequest>()[0].home_is_off);
}

#[test]
fn late_copy_takes_over_only_with_accept_loss() {
    let with_copy = |second| VolumePart { node_down: true, second, ..btrfs_part() };
    let late = SecondCopy { age_ms: Some(300_000), ..second_copy("late") };
    for (part, line, reason) in [
        (with_copy(Some(late.clone())), "volume takeover -y db", "is late: it is 5 minutes old"),
        (with_copy(Some(late.clone())), "volume takeover --accept-loss db", "--yes"),
        (
            with_copy(Some(second_copy("filling"))),
            "volume takeover -y --accept-loss db",
            "is not whole",
        ),
        (with_copy(None), "volume takeover -y db", "volume restore db/1"),
        (btrfs_part(), "volume takeover -y db", "is not down"),
    ] {
        let (output, manager) = run(&[part], line);
        assert!(output.code != 0 && output.err.contains(reason), "{line}: {}", output.err);
        assert!(manager.received::<TakeOverVolumeRequest>().is_empty());
    }
    let taking_over = with_copy(Some(SecondCopy { takes_over: true, ..late.clone() }));
    let taken_over = VolumePart { node: "worker-3".into(), ..btrfs_part() };
    let line = "volume takeover -y --accept-loss db";
    let (output, _manager) = run(&[with_copy(Some(late.clone())), taking_over, taken_over], line);
    assert_eq!((output.code, output.out.as_str()), (0, "db/1\n"), "{}", output.err);
    assert_contains(&output.err, &["5 minutes old", "worker-3 is the primary of db/1"]);
    let (output, _manager) = run(&[with_copy(Some(late)), btrfs_part()], line);
    assert!(output.code == 1 && output.err.contains("that node is back"), "{}", output.err);
}

#[test]
fn rollback_with_data_shows_its_plan_first() {
    let requests = |manager: FakeManager| {
        let sent = manager.received::<RollBackDataRequest>();
        sent.iter().map(|request| (request.version, request.dry_run)).collect::<Vec<_>>()
    };
    let (output, manager) = run(&[btrfs_part()], "service rollback --with-data postgres");
    assert_contains(
        &output.err,
        &["revision 6", "before revision 7", "12 minutes are kept as db/1~7", "--yes"],
    );
    assert_contains(&output.err, &["Volume uploads keeps no snapshots"]);
    assert_eq!(requests(manager), [(4, true)]);
    // The parts get consecutive operation ids.
    let first = VolumePart { restored: work_outcome(OPERATION_ID, ""), ..btrfs_part() };
    let failed =
        VolumePart { restored: work_outcome(OPERATION_ID + 1, "no such snapshot"), ..btrfs_part() };
    let (output, manager) = run(&[first, failed], "service rollback --with-data -y postgres");
    assert!(output.code == 1 && output.err.contains("no such snapshot"), "{}", output.err);
    assert_eq!(requests(manager), [(4, true), (4, false)]);
}

#[test]
fn backup_prints_leader_warning_about_local_target() {
    let mut script = volume_script(two_copies(), &[part()]);
    let warning =
        |kind: &str| Warning { kind: kind.into(), text: kind.into(), ..Default::default() };
    script.managers.leader_warnings =
        ["backup_target_local", "manager_not_replaced"].map(warning).into();
    let (output, _manager) = crate::testing::run(script, &["volume", "backup", "--detach", "db"]);
    assert_contains(&output.err, &["warning: backup_target_local"]);
    assert!(output.code == 0 && !output.err.contains("manager_not_replaced"), "{}", output.err);
}
