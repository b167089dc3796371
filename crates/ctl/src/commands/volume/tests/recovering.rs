//! Backups, restores, rollbacks and takeovers.

use cluster_pb::control::v1::restore_volume_request::Source;
use cluster_pb::control::v1::{
    BackUpVolumeRequest, BackUpVolumeResponse, Backup, CancelRestoreRequest, CancelRestoreResponse,
    ListBackupsRequest, ListBackupsResponse, PartBackups, RestoreVolumeRequest,
    RestoreVolumeResponse, RollBackDataRequest, RollBackDataResponse, RolledBackPart, SecondCopy,
    SetAside, TakeOverVolumeRequest, TakeOverVolumeResponse, VolumePart, VolumeSnapshot, Warning,
};
use serde_json::{Value, json};

use super::part;
use super::story::{NOW_MS, backup, ended, has, on_btrfs, second, story, two_copies};
use crate::testing::Ran;
use crate::testing::fake::FakeManager;

const TICKET: u64 = 9;
const SNAPSHOT: VolumeSnapshot =
    VolumeSnapshot { number: 3, at_ms: NOW_MS - 720_000, of_revision: 6, before_revision: 7 };

fn aside() -> SetAside {
    SetAside { number: 7, node: "worker-2".into(), cause: "restore".into(), ..Default::default() }
}

/// Against managers that take every request. The oldest backup is a dump.
fn run(parts: &[VolumePart], line: &str) -> (Ran, FakeManager) {
    let dump = Backup { method: "dump".into(), ..backup("dd01", 9_000_000) };
    let backups = vec![dump, backup("aa01", 7_199_600), backup("aa02", 60_000)];
    let script = story(two_copies(), parts)
        .answer(move |_: &ListBackupsRequest| {
            let (part, repository) = ("db/1".into(), "/backups/volumes/db/1".into());
            Ok(ListBackupsResponse {
                part,
                backups: backups.clone(),
                repository,
                ..Default::default()
            })
        })
        .answer(|_: &BackUpVolumeRequest| {
            Ok(BackUpVolumeResponse { part: "db/1".into(), ticket: TICKET, partners: Vec::new() })
        })
        .answer(|_: &RestoreVolumeRequest| {
            Ok(RestoreVolumeResponse { part: "db/1".into(), ticket: TICKET })
        })
        .answer(|_: &TakeOverVolumeRequest| {
            Ok(TakeOverVolumeResponse { parts: vec!["db/1".into()], node: "worker-3".into() })
        })
        .answer(|_: &RollBackDataRequest| {
            let part = RolledBackPart {
                part: "db/1".into(),
                snapshot: Some(SNAPSHOT),
                set_aside: Some(aside()),
            };
            Ok(RollBackDataResponse {
                version: 5,
                revision: 6,
                parts: vec![part.clone(), part],
                ticket: TICKET,
                unchanged_volumes: vec!["uploads".into()],
            })
        });
    crate::testing::run(script, &line.split(' ').collect::<Vec<_>>())
}

#[test]
fn a_backup_ends_with_its_own_outcome() {
    let with = |running: &str, backed_up| {
        let last = Some(backup("aa02", 0));
        let backups =
            PartBackups { running: running.into(), backed_up, last, ..Default::default() };
        VolumePart { backups: Some(backups), ..part() }
    };
    let parts =
        [part(), with("backup", ended(1, "an earlier failure")), with("", ended(TICKET, ""))];
    let (ran, _manager) = run(&parts, "volume backup db -o json");
    has(&ran.err, &["read while in use", "backup aa02 (snapshot, 1.4GiB) was created"]);
    assert_eq!(serde_json::from_str::<Value>(&ran.out).unwrap()["backup"]["id"], "aa02");
    let (ran, _manager) = run(&[with("", ended(TICKET, "bucket is away"))], "volume backup db");
    assert!(ran.code == 1 && ran.err.contains("cause: bucket is away"), "{}", ran.err);
    // A good backup says nothing about the trial restore.
    let (ran, manager) = run(&[with("", ended(TICKET, ""))], "volume verify db");
    assert!(ran.code == 1 && manager.sent::<BackUpVolumeRequest>()[0].verify, "{}", ran.err);
    let (ran, _manager) = run(&[part()], "volume backups -q db");
    assert_eq!(ran.out, "dd01\naa01\naa02\n");
    assert_eq!(run(&[with("", None)], "volume backups -q db").0.err, "");
    let backups = Some(PartBackups { last: Some(backup("bb03", 0)), ..Default::default() });
    let (ran, _manager) = run(&[VolumePart { backups, ..part() }], "volume backups -q db");
    has(&ran.err, &["warning: backup bb03", "is missing at /backups/volumes/db/1"]);
}

#[test]
fn backup_of_another_cluster_is_restored_only_by_its_id() {
    for (flags, id) in [(&[][..], "aa01"), (&["--backup", "bb"][..], "bb02")] {
        let script = story(two_copies(), &[part()]).answer(|_: &ListBackupsRequest| {
            Ok(ListBackupsResponse {
                part: "db/1".into(),
                backups: vec![backup("aa01", 60_000), backup("bb02", 1_000)],
                foreign_ids: vec!["bb02".into()],
                ..Default::default()
            })
        });
        let line = [&["volume", "restore", "db"][..], flags].concat();
        let (ran, _manager) = crate::testing::run(script, &line);
        has(&ran.err, &["another cluster made these backups", format!("backup {id}").as_str()]);
    }
}

#[test]
fn a_restore_says_what_it_costs_and_needs_consent() {
    let (ran, manager) = run(&[part()], "volume restore db");
    assert_eq!((ran.code, manager.sent::<RestoreVolumeRequest>().len()), (2, 0));
    let costs = [
        "backup aa02",
        "postgres that use it stop",
        "for 7 days",
        "about 1m40s at 16 MB/s",
        "--yes",
    ];
    has(&ran.err, &costs);
    let (ran, _manager) = run(&[part()], "volume restore db --backup dd --restore-command psql");
    has(&ran.err, &["`psql` reads it in the task", "not set aside"]);
    let (ran, _manager) =
        run(&[on_btrfs()], "volume restore db --backup dd --restore-command psql");
    has(&ran.err, &["is set aside"]);
    // A new volume costs nobody anything.
    let (ran, manager) = run(&[part()], "volume restore db --as trial --detach");
    assert_eq!(manager.sent::<RestoreVolumeRequest>()[0].as_volume, "trial", "{}", ran.err);
}

#[test]
fn a_restore_takes_the_data_that_was_named() {
    let kept = VolumePart { snapshots: vec![SNAPSHOT], set_aside: vec![aside()], ..on_btrfs() };
    let restore =
        |what: &str| run(std::slice::from_ref(&kept), &format!("volume restore -y -d {what}"));
    for (what, source) in [
        ("db", Source::Backup(backup("aa02", 60_000))),
        ("db --backup aa01", Source::Backup(backup("aa01", 7_199_600))),
        // The second that the list shows for it.
        ("db --at 2026-12-01T11:00:00Z", Source::Backup(backup("aa01", 7_199_600))),
        ("db --at 30m", Source::Backup(backup("aa01", 7_199_600))),
        ("db --snapshot 3", Source::Snapshot(3)),
        ("db/1~7", Source::SetAside(7)),
    ] {
        let (ran, manager) = restore(what);
        let sent = manager.sent::<RestoreVolumeRequest>().pop().expect(&ran.err);
        assert_eq!(
            (sent.volume.as_str(), sent.part.as_str(), sent.source),
            ("db", "1", Some(source))
        );
    }
    for (what, why) in [
        ("db --backup aa", "several backups"),
        ("db --backup ff", "no backup `ff`"),
        ("db --at 9h", "no backup at or before that time"),
        ("db --backup dd", "--restore-command; docs/backups.md"),
        ("db --restore-command psql", "consists of files"),
        ("db --snapshot 4", "no snapshot 4"),
        ("db/1~8", "nothing is set aside"),
        ("db/1~x", "VOLUME/PART~NUMBER"),
        ("db/1~7 --at 1h", "names the data already"),
    ] {
        let (ran, manager) = restore(what);
        assert!(ran.code != 0 && ran.err.contains(why), "{what}: {}", ran.err);
        assert!(manager.sent::<RestoreVolumeRequest>().is_empty());
    }
}

#[test]
fn a_restore_ends_with_the_name_of_what_was_set_aside() {
    let restoring =
        VolumePart { restoring: true, restored: ended(1, "an earlier failure"), ..part() };
    let restored = VolumePart { restored: ended(TICKET, ""), set_aside: vec![aside()], ..part() };
    let (ran, _manager) = run(&[part(), restoring, restored], "volume restore -y -o json db");
    let wanted = json!({ "part": "db/1", "done": true, "node": "worker-2", "set_aside": "db/1~7" });
    assert_eq!(serde_json::from_str::<Value>(&ran.out).expect(&ran.err), wanted);
    let failed = VolumePart { restored: ended(TICKET, "no room"), ..part() };
    let (ran, _manager) = run(&[part(), failed], "volume restore -y db");
    assert!(ran.code == 1 && ran.err.contains("cause: no room"), "{}", ran.err);
    has(&ran.err, &["try an older backup"]);
}

#[test]
fn suspect_backups_are_reported_before_the_confirmation() {
    let stderr = |backups: PartBackups, line: &str| {
        run(&[VolumePart { backups: Some(backups), ..part() }], line).0.err
    };
    let failed_after = |last: Backup| PartBackups {
        last: Some(last),
        backed_up: ended(1, "damaged data"),
        ..Default::default()
    };
    for line in ["volume restore db", "volume backups db"] {
        let checked = PartBackups { checked: ended(1, "damaged data"), ..Default::default() };
        has(&stderr(checked, line), &["last check of the backups of db/1 failed", "--at"]);
        let untrusted = stderr(failed_after(backup("aa01", 7_199_600)), line);
        has(&untrusted, &["backup aa02 of db/1 is not recorded as successful", "damaged data"]);
        // The failed attempt stored nothing, so the newest backup is good.
        assert!(!stderr(failed_after(backup("aa02", 60_000)), line).contains("damaged data"));
    }
}

#[test]
fn a_set_aside_dump_is_not_blamed_for_a_failed_backup() {
    let good = backup("aa01", 60_000);
    let set_aside = Backup { method: "set-aside".into(), ..backup("dd02", 1000) };
    let status = PartBackups {
        last: Some(good.clone()),
        backed_up: ended(1, "the command failed"),
        ..Default::default()
    };
    let listed = ListBackupsResponse {
        part: "db/1".into(),
        backups: vec![good, set_aside],
        ..Default::default()
    };
    let script = story(two_copies(), &[VolumePart { backups: Some(status), ..part() }])
        .answer(move |_: &ListBackupsRequest| Ok(listed.clone()));
    let (ran, _manager) = crate::testing::run(script, &["volume", "backups", "db"]);
    assert!(ran.out.contains("dd02") && !ran.err.contains("warning"), "{}{}", ran.out, ran.err);
}

#[test]
fn cancelling_names_the_parts_and_begins_no_restore() {
    let script = story(two_copies(), &[part()]).answer(|_: &CancelRestoreRequest| {
        let parts = vec!["db/1".into(), "log/1".into()];
        Ok(CancelRestoreResponse { parts, warnings: vec!["check the data".into()] })
    });
    let (ran, manager) = crate::testing::run(script, &["volume", "restore", "--cancel", "db/1~7"]);
    assert_eq!((ran.code, ran.out.as_str()), (0, "db/1\nlog/1\n"), "{}", ran.err);
    has(&ran.err, &["warning: check the data"]);
    assert_eq!(manager.sent::<CancelRestoreRequest>()[0].part, "1");
    assert!(manager.sent::<RestoreVolumeRequest>().is_empty());
}

#[test]
fn a_home_that_is_down_may_still_write() {
    let down = [VolumePart { node_down: true, second: Some(second("late")), ..on_btrfs() }];
    for line in ["volume restore -y db", "volume restore -y db --backup dd --restore-command psql"]
    {
        let (ran, _manager) = run(&down, line);
        assert!(ran.code == 1 && ran.err.contains("add --home-is-off"), "{}", ran.err);
    }
    let (ran, manager) = run(&down, "volume restore -y -d --home-is-off db");
    has(&ran.err, &["two of them write at once", "second copy on worker-3 may be newer"]);
    assert!(manager.sent::<RestoreVolumeRequest>()[0].home_is_off);
}

#[test]
fn a_late_copy_takes_over_only_if_its_age_is_accepted() {
    let with = |second| VolumePart { node_down: true, second, ..on_btrfs() };
    let late = SecondCopy { age_ms: Some(300_000), ..second("late") };
    for (part, line, why) in [
        (with(Some(late.clone())), "volume takeover -y db", "is late: it is 5 minutes old"),
        (with(Some(late.clone())), "volume takeover --accept-loss db", "--yes"),
        (with(Some(second("filling"))), "volume takeover -y --accept-loss db", "is not whole"),
        (with(None), "volume takeover -y db", "volume restore db/1"),
        (on_btrfs(), "volume takeover -y db", "is not down"),
    ] {
        let (ran, manager) = run(&[part], line);
        assert!(ran.code != 0 && ran.err.contains(why), "{line}: {}", ran.err);
        assert!(manager.sent::<TakeOverVolumeRequest>().is_empty());
    }
    let taking = with(Some(SecondCopy { takes_over: true, ..late.clone() }));
    let taken = VolumePart { node: "worker-3".into(), ..on_btrfs() };
    let line = "volume takeover -y --accept-loss db";
    let (ran, _manager) = run(&[with(Some(late.clone())), taking, taken], line);
    assert_eq!((ran.code, ran.out.as_str()), (0, "db/1\n"), "{}", ran.err);
    has(&ran.err, &["5 minutes old", "worker-3 is the home of db/1"]);
    let (ran, _manager) = run(&[with(Some(late)), on_btrfs()], line);
    assert!(ran.code == 1 && ran.err.contains("that node is back"), "{}", ran.err);
}

#[test]
fn a_rollback_with_data_shows_its_plan_first() {
    let asked = |manager: FakeManager| {
        let sent = manager.sent::<RollBackDataRequest>();
        sent.iter().map(|request| (request.version, request.dry_run)).collect::<Vec<_>>()
    };
    let (ran, manager) = run(&[on_btrfs()], "service rollback --with-data postgres");
    has(&ran.err, &["revision 6", "before revision 7", "12 minutes are kept as db/1~7", "--yes"]);
    has(&ran.err, &["Volume uploads keeps no snapshots"]);
    assert_eq!(asked(manager), [(4, true)]);
    // Each part has the next ticket.
    let first = VolumePart { restored: ended(TICKET, ""), ..on_btrfs() };
    let failed = VolumePart { restored: ended(TICKET + 1, "no such snapshot"), ..on_btrfs() };
    let (ran, manager) = run(&[first, failed], "service rollback --with-data -y postgres");
    assert!(ran.code == 1 && ran.err.contains("no such snapshot"), "{}", ran.err);
    assert_eq!(asked(manager), [(4, true), (4, false)]);
}

#[test]
fn backup_repeats_the_warning_about_a_local_target() {
    let mut script = story(two_copies(), &[part()]);
    let warning =
        |kind: &str| Warning { kind: kind.into(), text: kind.into(), ..Default::default() };
    script.managers.leader_warnings =
        ["backup_target_local", "manager_not_replaced"].map(warning).into();
    let (ran, _manager) = crate::testing::run(script, &["volume", "backup", "--detach", "db"]);
    has(&ran.err, &["warning: backup_target_local"]);
    assert!(ran.code == 0 && !ran.err.contains("manager_not_replaced"), "{}", ran.err);
}
