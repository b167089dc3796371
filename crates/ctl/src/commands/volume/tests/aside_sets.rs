//! Restores of data that was set aside in one step.

use cluster_pb::control::v1::{
    RestoreVolumeRequest, RestoreVolumeResponse, SetAside, Volume, VolumePart,
};

use super::part;
use super::story::{NOW_MS, has};
use crate::testing::fake::Script;
use crate::testing::{Ran, run};

/// Two replicas on one node have the volumes `db` and `log`. Also returns the partners in the request.
fn restore(arguments: &str) -> (Ran, Vec<String>) {
    let volume = |name: &str, first: u64| {
        let slot = |slot: u64| VolumePart {
            name: slot.to_string(),
            set_aside: vec![SetAside { number: first + slot, ..Default::default() }],
            ..part()
        };
        let (services, parts) = (vec!["postgres".into()], vec![slot(1), slot(2)]);
        Volume { name: name.into(), services, parts, ..Volume::default() }
    };
    let volumes = vec![volume("db", 6), volume("log", 3)];
    let script = Script { volumes, time_ms: Some(NOW_MS), ..Script::default() }.answer(
        |_: &RestoreVolumeRequest| Ok(RestoreVolumeResponse { part: "db/1".into(), ticket: 9 }),
    );
    let line = format!("volume restore -y -d {arguments}");
    let (ran, manager) = run(script, &line.split(' ').collect::<Vec<_>>());
    let members = manager.sent::<RestoreVolumeRequest>().into_iter().flat_map(|it| it.partners);
    let names: Vec<String> =
        members.map(|it| format!("{}/{}~{}", it.volume, it.part, it.set_aside)).collect();
    (ran, names)
}

#[test]
fn set_aside_data_is_restored_with_the_other_volumes_of_its_task() {
    let (ran, partners) = restore("db/1~7 --together");
    assert_eq!(partners, ["log/1~4"], "{}", ran.err);
    let (ran, partners) = restore("db/1~7");
    assert!(ran.code == 0 && partners.is_empty(), "{}", ran.err);
    has(&ran.err, &["set aside together with log/1~4,", "add --together"]);
}
