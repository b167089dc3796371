//! Tests that each warning about data names a command that resolves it. A part is one node-local instance of a volume,
//! its second copy is a replica on another node, and `trouble` is an error message.

use cluster_pb::control::v1::{PartBackups, SecondCopy, SetAside};
use cluster_pb::types::v1::{VolumeProtection, VolumeSpec};

use super::*;

fn warning_texts(backup_every_ms: u64, part: VolumePart) -> String {
    let protection = Some(VolumeProtection { backup_every_ms, ..Default::default() });
    let spec = Some(VolumeSpec { protection, ..Default::default() });
    let volume = Volume { name: "db".into(), spec, ..Default::default() };
    let all = warnings_for_part(&volume, &VolumePart { name: "1".into(), ..part }, 0);
    all.into_iter().map(|warning| warning.text).collect::<Vec<_>>().join("\n")
}

fn with_second_copy(state: &str, trouble: &str) -> VolumePart {
    let (node, state, trouble) = ("w2".to_owned(), state.to_owned(), trouble.to_owned());
    let second = Some(SecondCopy { node, state, trouble, ..Default::default() });
    VolumePart { second, ..Default::default() }
}

#[test]
fn lost_part_warning_lists_recovery_options_before_reset() {
    let lost = || VolumePart { lost: true, ..Default::default() };
    let set_aside = vec![SetAside { number: 7, ..Default::default() }];
    let former_backup_target = "/old".to_owned();
    for (text, command) in [
        (warning_texts(0, VolumePart { set_aside, ..lost() }), "volume restore db/1~7"),
        (warning_texts(1000, lost()), "volume backups db/1"),
        (warning_texts(0, VolumePart { former_backup_target, ..lost() }), "--backup-to /old"),
    ] {
        let (before, _) = text.split_once("volume reset db/1").expect("the last resort");
        assert!(before.contains(command), "{text}");
    }
}

#[test]
fn part_warnings_name_a_command() {
    let empty = VolumePart::default;
    let failed_outcome = || Some(WorkOutcome { error: "no space".into(), ..Default::default() });
    let overdue_backup = Some(PartBackups { overdue: true, ..Default::default() });
    let failed_backup = Some(PartBackups { backed_up: failed_outcome(), ..Default::default() });
    let failed_check = Some(PartBackups { checked: failed_outcome(), ..Default::default() });
    let rollback_remedy = "`try again`".to_owned();
    let takeover_blocked = || VolumePart {
        uncopied_companions: vec!["log/1".into()],
        ..with_second_copy("current", "")
    };
    let without_copy = || VolumePart { lacks_second: "a reason".into(), ..empty() };
    let mut copy_node_down = with_second_copy("current", "");
    copy_node_down.second.iter_mut().for_each(|second| second.node_down = true);
    for (part, command) in [
        (without_copy(), "volume update db --copies 1`"),
        (VolumePart { node_down: true, ..without_copy() }, "db/1 --home-is-off`"),
        (VolumePart { converting: true, ..without_copy() }, "move db/1 NODE`"),
        (VolumePart { moves_to: "w3".into(), ..without_copy() }, "volume inspect db`"),
        (copy_node_down, "node drain w2`"),
        (with_second_copy("late", "no space"), "node drain w2`"),
        (with_second_copy("late", ""), "volume update db --max-loss"),
        (VolumePart { node_down: true, ..with_second_copy("filling", "") }, "db/1 --home-is-off`"),
        (with_second_copy("filling", "no space"), "node drain w2`"),
        (VolumePart { converting: true, trouble: "full".into(), ..empty() }, "move db/1 NODE`"),
        (VolumePart { backups: overdue_backup, ..empty() }, "volume backup db/1`"),
        (VolumePart { backups: failed_backup, ..empty() }, "volume backup db/1`"),
        (VolumePart { backups: failed_check, ..empty() }, "volume verify db/1`"),
        (
            VolumePart { restoring: true, restored: failed_outcome(), ..empty() },
            "db/1 --backup ID`",
        ),
        (
            VolumePart { rollback_remedy, restored: failed_outcome(), ..empty() },
            "no space; `try again`",
        ),
        (takeover_blocked(), "volume update log --copies 2`"),
        (
            VolumePart { node_down: true, ..takeover_blocked() },
            "restore log/1 --home-is-off --node w2`",
        ),
    ] {
        let text = warning_texts(0, part);
        assert!(text.contains(command), "{text}");
    }
}

#[test]
fn copy_node_is_listed_only_in_warning_about_that_copy() {
    let part = VolumePart {
        node: "w1".into(),
        replacement: Some(SecondCopy { node: "w3".into(), node_down: true, ..Default::default() }),
        backups: Some(PartBackups { overdue: true, ..Default::default() }),
        ..with_second_copy("late", "")
    };
    let warnings = warnings_for_part(&Volume::default(), &part, 0);
    let nodes: Vec<_> = warnings.iter().map(|warning| warning.nodes.join(" ")).collect();
    assert_eq!(nodes, ["w1 w2", "w1 w3", "w1"]);
}

#[test]
fn failing_replacement_warning_has_cause_and_command() {
    let with_replacement = |trouble: &str, node_down| {
        let (node, state, trouble) = ("w3".to_owned(), "filling".to_owned(), trouble.to_owned());
        let copy = SecondCopy { node, state, trouble, node_down, ..Default::default() };
        VolumePart { replacement: Some(copy), ..with_second_copy("current", "") }
    };
    for (part, cause) in
        [(with_replacement("no space", false), "no space"), (with_replacement("", true), "is down")]
    {
        let text = warning_texts(0, part);
        assert!(text.contains(cause) && text.contains("`clusterctl node drain w3`"), "{text}");
    }
    assert_eq!(warning_texts(0, with_replacement("", false)), "");
    assert_eq!(
        warning_texts(0, VolumePart { node_down: true, ..with_replacement("no space", false) }),
        ""
    );
}
