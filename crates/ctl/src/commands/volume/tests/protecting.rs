//! Second copies, snapshots and schedules: asking for them, and seeing how they do.

use cluster_model::ClusterVersion;
use cluster_pb::control::v1::{
    CreateVolumeRequest, DataSettings, FinishVolumeRequest, GetDataSettingsRequest,
    GetDataSettingsResponse, PartBackups, SecondCopy, UpdateDataSettingsRequest,
    UpdateVolumeRequest, VolumePart,
};
use cluster_pb::types::v1::VolumeProtection;
use serde_json::Value;

use super::story::{NOW_MS, backup, ended, has, on_btrfs, second, story, two_copies};
use super::{part, volumes};
use crate::testing::fake::Script;
use crate::testing::run;

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

#[test]
fn a_new_volume_says_only_what_was_asked_for() {
    let sent = |line| {
        let (ran, manager) = run(Script::default(), &words(line));
        assert_eq!((ran.code, ran.out.as_str()), (0, "db\n"), "{}", ran.err);
        manager.sent::<CreateVolumeRequest>().remove(0).spec.unwrap().protection
    };
    assert_eq!(sent("volume create db"), None);
    let wanted = VolumeProtection {
        snapshots: Some(0),
        backup_every_ms: 3_600_000,
        backup_stop: true,
        ..Default::default()
    };
    assert_eq!(
        sent("volume create --snapshots off --backup-every 1h --backup-stop db"),
        Some(wanted)
    );
}

#[test]
fn a_conversion_is_told_and_needs_consent() {
    let folder = VolumePart { stored_as: "folder".into(), used_bytes: Some(30 << 20), ..part() };
    let (ran, manager) = run(volumes(folder), &words("volume update --copies 2 --size 1G db"));
    assert_eq!((ran.code, manager.sent::<UpdateVolumeRequest>().len()), (2, 0), "{}", ran.err);
    has(
        &ran.err,
        &["db/1 (30MiB)", "1GiB", "worker-2 needs room for both", "stop for a short", "--yes"],
    );
}

#[test]
fn an_update_waits_until_the_second_copy_is_current() {
    let converting = VolumePart { converting: true, ..part() };
    let with = |state| VolumePart { second: Some(second(state)), ..on_btrfs() };
    let parts = [part(), converting, with("filling"), with("current")];
    let (ran, _manager) =
        run(story(two_copies(), &parts), &words("volume update --copies 2 -y db"));
    assert_eq!((ran.code, ran.out.as_str()), (0, "db\n"), "{}", ran.err);
    has(&ran.err, &["is being converted", "second copy on worker-3 is being filled"]);
}

#[test]
fn an_update_says_what_holds_it_up() {
    let update = |then: VolumePart| {
        let line = words("volume update --copies 2 -y --wait-timeout 0 db");
        run(story(two_copies(), &[on_btrfs(), then]), &line).0
    };
    let ran = update(VolumePart { converting: true, trouble: "no mkfs.btrfs".into(), ..part() });
    assert!(ran.code == 1 && ran.err.contains("cause: no mkfs.btrfs"), "{}", ran.err);
    let cut = SecondCopy { trouble: "connection refused".into(), ..second("filling") };
    let ran = update(VolumePart { second: Some(cut), ..on_btrfs() });
    assert!(ran.code == 4 && ran.err.contains("gets no data: connection"), "{}", ran.err);
    let ran = update(VolumePart { lacks_second: "there is one node".into(), ..on_btrfs() });
    assert!(ran.code == 0 && ran.err.contains("warning: db/1 has no second copy"), "{}", ran.err);
}

#[test]
fn an_update_keeps_what_it_does_not_name_and_asks_before_it_gives_something_up() {
    let backups = Some(PartBackups { last: Some(backup("aa", 0)), ..Default::default() });
    let safe = VolumePart { second: Some(second("current")), backups, ..on_btrfs() };
    let update = |line| {
        let (ran, manager) = run(story(two_copies(), std::slice::from_ref(&safe)), &words(line));
        let sent = manager.sent::<UpdateVolumeRequest>().pop();
        (ran.err, sent.map(|request| request.spec.unwrap().protection))
    };
    assert_eq!(update("volume update --label-add a=b db").1, Some(None));
    let hourly = VolumeProtection { backup_every_ms: 3_600_000, ..two_copies() };
    assert_eq!(update("volume update --backup-every 1h db").1, Some(Some(hourly)));
    assert!(update("volume update --backup-keep 24h,7d,4w,12m db").1.is_some());
    for (line, cost) in [
        ("volume update --copies 1 db", "second copy of db/1 on worker-3 is removed"),
        ("volume update --backup-keep 7d db", "--backup-keep 7d does not keep"),
        ("volume update --backup-keep 2,24h,7d,4w db", "--backup-keep 2,24h,7d,4w does not keep"),
    ] {
        let (said, sent) = update(line);
        assert!(sent.is_none() && said.contains(cost), "{said}");
    }
}

#[test]
fn a_live_import_returns_when_it_awaits_its_finish() {
    let coming = VolumePart { incoming: true, ..part() };
    let waits = VolumePart { awaits_finish: true, ..coming.clone() };
    let script = story(Default::default(), &[coming.clone(), waits.clone()]);
    let (ran, manager) = run(script, &words("volume create --from worker-2:/srv/db --live db"));
    assert!(ran.code == 0 && ran.err.contains("`clusterctl volume finish db`"), "{}", ran.err);
    assert!(manager.sent::<CreateVolumeRequest>()[0].live);
    let failed = VolumePart { trouble: "disk full".into(), ..coming };
    let (ran, manager) =
        run(story(Default::default(), &[waits, failed]), &words("volume finish db"));
    assert!(ran.code == 1 && ran.err.contains("disk full"), "{}", ran.err);
    assert_eq!(manager.sent::<FinishVolumeRequest>()[0].volume, "db");
}

fn troubled() -> Script {
    let backups = PartBackups {
        last: Some(backup("1a2b3c4d", 7_200_000)),
        backed_up: ended(5, "bucket is away"),
        checked: ended(4, "pack is damaged"),
        overdue: true,
        ..Default::default()
    };
    let late = SecondCopy { age_ms: Some(300_000), ..second("late") };
    story(two_copies(), &[VolumePart { second: Some(late), backups: Some(backups), ..on_btrfs() }])
}

#[test]
fn lists_show_how_old_copy_and_backup_are() {
    let (ran, _manager) = run(troubled(), &words("volume ls"));
    has(
        &ran.out,
        &["SERVICES   SECOND COPY", "worker-3, late, 5 minutes old", "2 hours ago, overdue"],
    );
    let (ran, _manager) = run(troubled(), &words("volume inspect db"));
    has(&ran.out, &["at most 30s behind", "1a2b3c4d of", "failed: bucket is away", "btrfs"]);
    let (ran, _manager) = run(troubled(), &words("volume inspect -o json db"));
    let view: Value = serde_json::from_str(&ran.out).unwrap();
    assert_eq!(view["protection"]["snapshots"], 3);
    assert_eq!(view["parts"][0]["second_copy"]["age_ms"], 300_000);
    assert_eq!(view["parts"][0]["backup"]["checked"]["error"], "pack is damaged");
}

#[test]
fn replacement_of_a_second_copy_is_shown_with_its_error() {
    let failing =
        SecondCopy { node: "worker-4".into(), trouble: "disk full".into(), ..second("filling") };
    let part =
        VolumePart { second: Some(second("current")), replacement: Some(failing), ..on_btrfs() };
    let show = |line| run(story(two_copies(), std::slice::from_ref(&part)), &words(line)).0;
    has(&show("volume ls").out, &["BACKUP   REPLACEMENT\n", "worker-4, filling: disk full"]);
    has(&show("volume inspect db").out, &["replacement", "worker-4, filling: disk full"]);
    let view: Value = serde_json::from_str(&show("volume inspect -o json db").out).unwrap();
    assert_eq!(view["parts"][0]["replacement"]["trouble"], "disk full");
    has(&show("cluster info").err, &["volume db/1: its new second copy on worker-4 gets no data"]);
    assert!(!run(troubled(), &words("volume ls")).0.out.contains("REPLACEMENT"));
}

fn with_target(script: Script, error: &'static str) -> Script {
    script.answer(move |_: &GetDataSettingsRequest| {
        Ok(GetDataSettingsResponse {
            settings: Some(DataSettings { backup_to: "/backups".into(), ..Default::default() }),
            state_backup_at_ms: NOW_MS - 10_800_000,
            state_backup_error: error.into(),
            index: 1,
        })
    })
}

#[test]
fn the_cluster_warns_of_data_that_is_less_safe_than_asked() {
    let (ran, _manager) = run(with_target(troubled(), "no room"), &words("cluster info"));
    has(&ran.out, &["/backups", "3 hours ago"]);
    let warnings = [
        "the cluster's state failed: no room",
        "volume db/1: its second copy on worker-3 is late, 5 minutes old",
        "backup is overdue: the last good one is from 2 hours ago",
        "bucket is away",
        "check of its backups failed",
    ];
    has(&ran.err, &warnings);
    let lost = VolumePart { lost: true, second: Some(second("current")), ..on_btrfs() };
    let (ran, _manager) =
        run(with_target(story(two_copies(), &[lost]), ""), &words("cluster info"));
    has(&ran.err, &["state is overdue", "is lost", "`clusterctl volume takeover db/1`"]);
    let well = VolumePart { second: Some(second("current")), ..on_btrfs() };
    assert_eq!(run(story(two_copies(), &[well]), &words("cluster info")).0.err, "");
}

#[test]
fn the_first_target_comes_with_a_word_about_the_key() {
    let (ran, _manager) = run(Script::default(), &words("cluster update --backup-to /backups"));
    has(&ran.err, &["`clusterctl cluster backup-key`", "keep it elsewhere"]);
    let set = || with_target(Script::default(), "");
    assert_eq!(run(set(), &words("cluster update --backup-to /backups")).0.err, "");
    let (ran, manager) = run(set(), &words("cluster update --backup-to off"));
    has(&ran.err, &["those at /backups stay"]);
    let wanted = UpdateDataSettingsRequest { backup_to: Some(String::new()), ..Default::default() };
    assert_eq!(manager.sent::<UpdateDataSettingsRequest>(), [wanted]);
}

#[test]
fn earlier_managers_are_asked_for_nothing_that_they_would_ignore() {
    let earlier = || Script { understands: Some(ClusterVersion::V0_2), ..volumes(part()) };
    for line in [
        "volume create --copies 2 db",
        "volume create --from worker-2:/srv/db --live db",
        "service create --mount source=db,target=/d,copies=2 web:1",
    ] {
        let (ran, manager) = run(earlier(), &words(line));
        assert!(ran.code == 1 && ran.err.contains("earlier release"), "{line}: {}", ran.err);
        assert!(manager.sent::<CreateVolumeRequest>().is_empty());
    }
    for line in ["volume ls", "volume update --label-add a=b db"] {
        let (ran, _manager) = run(earlier(), &words(line));
        assert_eq!((ran.code, ran.err.as_str()), (0, ""), "{line}");
    }
}

#[test]
fn the_cluster_warns_of_a_schedule_that_a_global_service_cannot_have() {
    let warnings = |backup_every_ms| {
        let protection = VolumeProtection { backup_every_ms, ..Default::default() };
        let script = story(protection, &[VolumePart { of_node: true, ..part() }]);
        run(with_target(script, ""), &words("cluster info")).0.err
    };
    has(&warnings(60_000), &["is never backed up", "volume update db --backup-every off"]);
    assert!(!warnings(0).contains("never backed up"));
}
