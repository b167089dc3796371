//! Warnings about a part whose remedy depends on what else is known of it.

use cluster_pb::control::v1::{Volume, VolumePart};

use super::given;

/// How a lost part can come back if it has no whole second copy and no known backup. A reset comes last, because it
/// cannot be undone.
pub(super) fn without_known_backup(volume: &Volume, shown: &str, part: &VolumePart) -> String {
    let mut ways = Vec::new();
    if let Some(aside) = part.set_aside.last() {
        ways.push(format!(
            "`clusterctl volume restore {shown}~{}` brings back what was set aside on {}",
            aside.number, aside.node
        ));
    }
    let protection = volume.spec.as_ref().and_then(|spec| spec.protection.as_ref());
    if protection.is_some_and(|protection| protection.backup_every_ms > 0) {
        ways.push(format!("`clusterctl volume backups {shown}` lists any backups to restore"));
    }
    if let Some(target) = given(&part.former_backup_target) {
        ways.push(format!(
            "it has backups at a former target, so run `clusterctl cluster update --backup-to {target}` and \
             `clusterctl volume restore {shown}`"
        ));
    }
    let otherwise = if ways.is_empty() { "" } else { "otherwise " };
    ways.push(format!("{otherwise}`clusterctl volume reset {shown}` lets it begin empty"));
    ways.join("; ")
}

/// What the user can do about a part that has no second copy although its volume asks for one.
pub fn for_missing_copy(volume: &str, part: &VolumePart) -> String {
    let shown = format!("{volume}/{}", part.name);
    if part.node_down {
        format!(
            "wait for the home, or switch it off and restore a backup with `clusterctl volume restore {shown} \
             --home-is-off`"
        )
    } else if !part.moves_to.is_empty() {
        format!(
            "it gets one after the move, whose progress `clusterctl volume inspect {volume}` shows"
        )
    } else if part.converting {
        format!(
            "if this lasts, take it to a node with btrfs with `clusterctl volume move {shown} NODE`"
        )
    } else {
        format!(
            "if this lasts, look at `clusterctl node ls` and add or undrain a worker that can hold the copy, or \
             give up the copy with `clusterctl volume update {volume} --copies 1`"
        )
    }
}

/// What the user can do about a second copy on `node` that receives no data.
pub fn for_stalled_copy(node: &str) -> String {
    format!(
        "see `clusterctl node inspect {node}`, or move the copy with `clusterctl node drain {node}`"
    )
}

pub(super) fn failed_rollback(part: &VolumePart) -> Option<String> {
    let (remedy, why) = (given(&part.rollback_remedy)?, &part.restored.as_ref()?.error);
    Some(format!("its rollback failed, and its tasks wait: {why}; {remedy}"))
}

/// The remedy names one companion. The warning stays until the others are dealt with too.
pub(super) fn blocked_takeover(part: &VolumePart) -> Option<String> {
    let (other, node) = (part.uncopied_companions.first()?, &part.second.as_ref()?.node);
    let remedy = match part.node_down {
        true => format!(
            "wait for the home, or switch it off and run `clusterctl volume restore {other} --home-is-off --node \
             {node}`; `clusterctl volume reset {other}` gives that data up instead"
        ),
        false => {
            let volume = other.split('/').next().unwrap_or_default();
            format!("run `clusterctl volume update {volume} --copies 2`")
        }
    };
    Some(format!(
        "its second copy cannot take over, because its task also needs {other}, which has none; {remedy}"
    ))
}
