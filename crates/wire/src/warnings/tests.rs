//! Warnings about data name a command that resolves them.

use cluster_pb::control::v1::{PartBackups, SecondCopy, SetAside};
use cluster_pb::types::v1::{VolumeProtection, VolumeSpec};

use super::*;

fn warnings(backup_every_ms: u64, part: VolumePart) -> String {
    let protection = Some(VolumeProtection { backup_every_ms, ..Default::default() });
    let spec = Some(VolumeSpec { protection, ..Default::default() });
    let volume = Volume { name: "db".into(), spec, ..Default::default() };
    let found = of_part(&volume, &VolumePart { name: "1".into(), ..part }, 0);
    found.into_iter().map(|it| it.text).collect::<Vec<_>>().join("\n")
}

fn with_second(state: &str, trouble: &str) -> VolumePart {
    let (node, state, trouble) = ("w2".to_owned(), state.to_owned(), trouble.to_owned());
    let second = Some(SecondCopy { node, state, trouble, ..Default::default() });
    VolumePart { second, ..Default::default() }
}

#[test]
fn lost_part_is_offered_its_remaining_data_before_a_reset() {
    let lost = || VolumePart { lost: true, ..Default::default() };
    let set_aside = vec![SetAside { number: 7, ..Default::default() }];
    let former_backup_target = "/old".to_owned();
    for (text, command) in [
        (warnings(0, VolumePart { set_aside, ..lost() }), "volume restore db/1~7"),
        (warnings(1000, lost()), "volume backups db/1"),
        (warnings(0, VolumePart { former_backup_target, ..lost() }), "--backup-to /old"),
    ] {
        let (before, _) = text.split_once("volume reset db/1").expect("the last resort");
        assert!(before.contains(command), "{text}");
    }
}

#[test]
fn warnings_about_a_part_name_a_command() {
    let empty = VolumePart::default;
    let restored = || Some(WorkOutcome { error: "no space".into(), ..Default::default() });
    let backups = Some(PartBackups { overdue: true, ..Default::default() });
    let failed_backup = Some(PartBackups { backed_up: restored(), ..Default::default() });
    let failed_check = Some(PartBackups { checked: restored(), ..Default::default() });
    let rollback_remedy = "`try again`".to_owned();
    let blocked =
        || VolumePart { uncopied_companions: vec!["log/1".into()], ..with_second("current", "") };
    let uncopied = || VolumePart { lacks_second: "a reason".into(), ..empty() };
    let mut silent = with_second("current", "");
    silent.second.iter_mut().for_each(|second| second.node_down = true);
    for (part, command) in [
        (uncopied(), "volume update db --copies 1`"),
        (VolumePart { node_down: true, ..uncopied() }, "db/1 --home-is-off`"),
        (VolumePart { converting: true, ..uncopied() }, "move db/1 NODE`"),
        (VolumePart { moves_to: "w3".into(), ..uncopied() }, "volume inspect db`"),
        (silent, "node drain w2`"),
        (with_second("late", "no space"), "node drain w2`"),
        (with_second("late", ""), "volume update db --max-loss"),
        (VolumePart { node_down: true, ..with_second("filling", "") }, "db/1 --home-is-off`"),
        (with_second("filling", "no space"), "node drain w2`"),
        (VolumePart { converting: true, trouble: "full".into(), ..empty() }, "move db/1 NODE`"),
        (VolumePart { backups, ..empty() }, "volume backup db/1`"),
        (VolumePart { backups: failed_backup, ..empty() }, "volume backup db/1`"),
        (VolumePart { backups: failed_check, ..empty() }, "volume verify db/1`"),
        (VolumePart { restoring: true, restored: restored(), ..empty() }, "db/1 --backup ID`"),
        (VolumePart { rollback_remedy, restored: restored(), ..empty() }, "no space; `try again`"),
        (blocked(), "volume update log --copies 2`"),
        (VolumePart { node_down: true, ..blocked() }, "restore log/1 --home-is-off --node w2`"),
    ] {
        let text = warnings(0, part);
        assert!(text.contains(command), "{text}");
    }
}

#[test]
fn lost_node_of_a_copy_explains_only_the_warning_about_that_copy() {
    let part = VolumePart {
        node: "w1".into(),
        replacement: Some(SecondCopy { node: "w3".into(), node_down: true, ..Default::default() }),
        backups: Some(PartBackups { overdue: true, ..Default::default() }),
        ..with_second("late", "")
    };
    let found = of_part(&Volume::default(), &part, 0);
    let nodes: Vec<_> = found.iter().map(|it| it.nodes.join(" ")).collect();
    assert_eq!(nodes, ["w1 w2", "w1 w3", "w1"]);
}

#[test]
fn failing_replacement_is_reported_with_its_cause_and_a_command() {
    let replaced = |trouble: &str, node_down| {
        let (node, state, trouble) = ("w3".to_owned(), "filling".to_owned(), trouble.to_owned());
        let copy = SecondCopy { node, state, trouble, node_down, ..Default::default() };
        VolumePart { replacement: Some(copy), ..with_second("current", "") }
    };
    for (part, cause) in
        [(replaced("no space", false), "no space"), (replaced("", true), "is down")]
    {
        let text = warnings(0, part);
        assert!(text.contains(cause) && text.contains("`clusterctl node drain w3`"), "{text}");
    }
    assert_eq!(warnings(0, replaced("", false)), "");
    assert_eq!(warnings(0, VolumePart { node_down: true, ..replaced("no space", false) }), "");
}
