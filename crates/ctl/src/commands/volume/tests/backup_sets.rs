//! Backups and restores of volumes that form a set.

use cluster_pb::control::v1::restore_volume_request::Source;
use cluster_pb::control::v1::{
    BackUpVolumeRequest, BackUpVolumeResponse, Backup, ListBackupsRequest, ListBackupsResponse,
    PartBackups, RestoreVolumeRequest, RestoreVolumeResponse, Volume, VolumePart,
};

use super::part;
use super::story::{NOW_MS, backup, ended, has};
use crate::testing::fake::Script;
use crate::testing::{Ran, run};

/// The newest set lacks its backup of `log`, and `aa00` belongs to no set. Also returns the ids of the backups that the
/// managers were asked for.
fn restore(arguments: &str) -> (Ran, Vec<String>) {
    let volume = |name: &str| Volume {
        name: name.into(),
        services: vec!["postgres".into()],
        parts: vec![part()],
        ..Volume::default()
    };
    let volumes = vec![volume("db"), volume("log")];
    let script = Script { volumes, time_ms: Some(NOW_MS), ..Script::default() }
        .answer(|request: &ListBackupsRequest| {
            let set = vec!["db/1".to_owned(), "log/1".to_owned()];
            let member = |id: &str, age_ms: u64| Backup { set: set.clone(), ..backup(id, age_ms) };
            let backups = match request.volume.as_str() {
                "db" => {
                    vec![backup("aa00", 180_000), member("aa01", 120_000), member("aa02", 60_000)]
                }
                _ => vec![member("bb01", 120_000)],
            };
            let part = format!("{}/1", request.volume);
            Ok(ListBackupsResponse {
                part,
                backups,
                repository: "/backups".into(),
                foreign_ids: Vec::new(),
            })
        })
        .answer(|_: &RestoreVolumeRequest| {
            Ok(RestoreVolumeResponse { part: "db/1".into(), ticket: 9 })
        });
    let line = format!("volume restore -y -d {arguments}");
    let (ran, manager) = run(script, &line.split(' ').collect::<Vec<_>>());
    let mut ids = Vec::new();
    for request in manager.sent::<RestoreVolumeRequest>() {
        if let Some(Source::Backup(own)) = request.source {
            ids.push(own.id);
        }
        ids.extend(request.partners.into_iter().map(|member| member.backup.unwrap().id));
    }
    (ran, ids)
}

#[test]
fn a_restore_changes_only_the_named_volume_and_names_the_command_for_its_set() {
    let (ran, ids) = restore("log");
    assert_eq!(ids, ["bb01"], "{}", ran.err);
    let command = "`clusterctl volume restore log/1 --backup bb01 --together`";
    has(&ran.err, &["belongs to a set with db/1", command]);
    assert_eq!(restore("db").1, ["aa02"]);
    assert_eq!(restore("db --as trial").1, ["aa02"]);
    let (ran, _) = restore("db --backup aa00");
    has(&ran.err, &["postgres also uses log, which keeps its present data"]);
}

#[test]
fn together_takes_the_newest_complete_set() {
    let (ran, ids) = restore("db --together");
    assert_eq!(ids, ["aa01", "bb01"], "{}", ran.err);
    has(&ran.err, &["Skipping a newer backup", "log/1 goes back to backup bb01"]);
    assert_eq!(restore("log/1 --backup bb01 --together").1, ["bb01", "aa01"]);
}

#[test]
fn together_refuses_data_without_a_complete_set() {
    for (arguments, reason) in [
        ("db --backup aa02", "lacks its backup of log/1"),
        ("db --backup aa00", "belongs to no set"),
    ] {
        let (ran, ids) = restore(&format!("{arguments} --together"));
        assert!(ran.code == 1 && ids.is_empty(), "{}", ran.err);
        has(&ran.err, &[reason, "leave out --together"]);
    }
}

fn volume_with(name: &str, backups: PartBackups) -> Volume {
    let parts = vec![VolumePart { backups: Some(backups), ..part() }];
    Volume { name: name.into(), parts, ..Volume::default() }
}

#[test]
fn a_backup_fails_if_another_member_of_its_set_fails() {
    for (ticket, error, code, message) in [
        (10, "", 0, "log/1"),
        (8, "", 0, "log/1"),
        (10, "damaged data", 1, "the backup of log/1 failed"),
        (500, "", 1, "the backup of log/1 was called off"),
    ] {
        let volumes = vec![
            volume_with("db", PartBackups { backed_up: ended(9, ""), ..Default::default() }),
            volume_with(
                "log",
                PartBackups { backed_up: ended(ticket, error), ..Default::default() },
            ),
        ];
        let script = Script { volumes, time_ms: Some(NOW_MS), ..Script::default() }.answer(
            |_: &BackUpVolumeRequest| {
                let partners = vec!["log/1".into()];
                Ok(BackUpVolumeResponse { part: "db/1".into(), ticket: 9, partners })
            },
        );
        let (ran, _manager) = run(script, &["volume", "backup", "db"]);
        assert!(ran.code == code && ran.err.contains(message), "{ticket}: {}", ran.err);
    }
}

#[test]
fn listing_the_backups_of_an_unknown_volume_warns() {
    let script = Script::default().answer(|_: &ListBackupsRequest| {
        Ok(ListBackupsResponse { part: "nope/1".into(), ..Default::default() })
    });
    let (ran, _manager) = run(script, &["volume", "backups", "nope/1"]);
    assert_eq!(ran.code, 0, "{}", ran.err);
    has(&ran.err, &["no volume `nope`, and no backups of nope/1 were found"]);
}
