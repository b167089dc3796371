//! Data that is less safe than its volume asks for, read from a manager's answers: `cluster info` warns of it, and the
//! leader sends alerts about the same.

mod remedies;

use cluster_input::duration;
use cluster_model::alerts::{Warning, WarningKind as Kind};
use cluster_pb::control::v1::{
    self as pb, GetDataSettingsResponse, Volume, VolumePart, WorkOutcome,
};

use crate::states::{CopyStatus, HasState};
use crate::time::ago;
pub use remedies::{for_missing_copy, for_stalled_copy};

/// One node that is down may concern hundreds of parts.
const SHOWN_MAX: usize = 20;
/// The leader stores the state every hour.
const STATE_OVERDUE_MS: u64 = 2 * 60 * 60 * 1000;

pub fn to_pb(warning: Warning) -> pb::Warning {
    let Warning { kind, object, text, services, nodes: _ } = warning;
    pb::Warning { kind: kind.name().to_owned(), object, text, services }
}

/// Returns `None` for a kind that a later release added.
pub fn from_pb(warning: pb::Warning) -> Option<Warning> {
    let pb::Warning { kind, object, text, services } = warning;
    Some(Warning { kind: Kind::from_name(&kind)?, object, text, services, nodes: Vec::new() })
}

pub fn of_settings(
    data: &GetDataSettingsResponse,
    volumes: &[Volume],
    now_ms: u64,
) -> Option<Warning> {
    let mut protections = volumes.iter().filter_map(|it| it.spec.as_ref()?.protection.as_ref());
    if data.settings.as_ref().is_none_or(|settings| settings.backup_to.is_empty()) {
        let line = "volumes ask for backups, but there is no target: `clusterctl cluster update --backup-to`";
        return protections
            .any(|protection| protection.backup_every_ms > 0)
            .then(|| Warning::new(Kind::BackupTargetMissing, "", line));
    }
    let (why, at_ms) = (&data.state_backup_error, data.state_backup_at_ms);
    if !why.is_empty() {
        let text = format!(
            "the last backup of the cluster's state failed: {why}; it is tried again, and \
             `clusterctl cluster snapshot save FILE` saves the state meanwhile"
        );
        return Some(Warning::new(Kind::StateBackupFailed, "", text));
    }
    (at_ms > 0 && now_ms.saturating_sub(at_ms) > STATE_OVERDUE_MS).then(|| {
        let last = ago(at_ms, now_ms);
        let text = format!(
            "the backup of the cluster's state is overdue: the last one is from {last}; \
             `clusterctl cluster snapshot save FILE` saves the state meanwhile"
        );
        Warning::new(Kind::StateBackupOverdue, "", text)
    })
}

pub fn of_volumes(volumes: &[Volume], now_ms: u64) -> Vec<String> {
    let parts =
        volumes.iter().flat_map(|volume| volume.parts.iter().map(move |part| (volume, part)));
    let mut warnings: Vec<String> =
        parts.flat_map(|(volume, part)| of_part(volume, part, now_ms)).map(|it| it.text).collect();
    if warnings.len() > SHOWN_MAX {
        let more = warnings.split_off(SHOWN_MAX).len();
        warnings.push(format!("{more} more about volumes; `clusterctl volume ls` shows them"));
    }
    warnings
}

/// Builds a warning about one part. All parts of a volume share its object, so that they cause one alert.
pub fn about_part(volume: &Volume, part: &VolumePart, kind: Kind, text: &str) -> Warning {
    let text = format!("volume {}/{}: {text}", volume.name, part.name);
    // The loss of a copy's node must not hide an unrelated problem, such as a failed backup.
    let copy = match kind {
        Kind::SecondCopyStalled => part.second.as_ref(),
        Kind::ReplacementCopyStalled => part.replacement.as_ref(),
        _ => None,
    };
    Warning {
        nodes: [&part.node].into_iter().chain(copy.map(|copy| &copy.node)).cloned().collect(),
        services: volume.services.clone(),
        ..Warning::new(kind, &volume.name, text)
    }
}

pub fn of_part(volume: &Volume, part: &VolumePart, now_ms: u64) -> Vec<Warning> {
    let shown = format!("{}/{}", volume.name, part.name);
    let protection = volume.spec.as_ref().and_then(|spec| spec.protection.as_ref());
    if part.of_node && protection.is_some_and(|protection| protection.backup_every_ms > 0) {
        let text = format!(
            "is never backed up, because a global service keeps separate data on each node; use a \
             replicated service, or run `clusterctl volume update {} --backup-every off`",
            volume.name
        );
        return vec![about_part(volume, part, Kind::BackupImpossible, &text)];
    }
    let checks = [
        (Kind::RollbackFailed, remedies::failed_rollback(part)),
        (Kind::TakeoverBlocked, remedies::blocked_takeover(part)),
        of_copies(volume, &shown, part),
        (Kind::ReplacementCopyStalled, of_replacement(part)),
    ];
    let checks = checks.into_iter().chain(of_backups(&shown, part, now_ms));
    checks.filter_map(|(kind, text)| Some(about_part(volume, part, kind, &text?))).collect()
}

/// A kind of warning, with its text if it applies.
type Check = (Kind, Option<String>);

fn given(text: &str) -> Option<&str> {
    Some(text).filter(|text| !text.is_empty())
}

fn of_copies(volume: &Volume, shown: &str, part: &VolumePart) -> Check {
    let whole = part.second.as_ref().filter(|second| !second.is(CopyStatus::Filling));
    if part.lost && !part.restoring && !whole.is_some_and(|second| second.takes_over) {
        let way = match (whole, part.backups.as_ref().and_then(|backups| backups.last.as_ref())) {
            (Some(_), _) => {
                format!("`clusterctl volume takeover {shown}` goes on with its second copy")
            }
            (None, Some(_)) => {
                format!("`clusterctl volume restore {shown}` brings back its newest backup")
            }
            (None, None) => remedies::without_known_backup(volume, shown, part),
        };
        return (
            Kind::VolumeLost,
            Some(format!("is lost with its node, and its tasks wait; {way}")),
        );
    }
    if let Some(why) = given(&part.trouble).filter(|_| part.converting) {
        let text = format!(
            "is not converted to btrfs, so it has no snapshots or second copy: {why}; this is tried again, \
             and `clusterctl volume move {shown} NODE` takes it to another node"
        );
        return (Kind::VolumeNotConverted, Some(text));
    }
    let Some(second) = &part.second else {
        let why = given(&part.lacks_second).filter(|_| !part.incoming && !part.restoring);
        let remedy = for_missing_copy(&volume.name, part);
        return (
            Kind::SecondCopyMissing,
            why.map(|why| format!("has no second copy: {why}; {remedy}")),
        );
    };
    let node = &second.node;
    let why = match given(&second.trouble) {
        _ if second.node_down => ": that node is down".to_owned(),
        Some(trouble) => format!(": {trouble}"),
        None => String::new(),
    };
    let remedy = for_stalled_copy(node);
    let text = match second.typed() {
        _ if second.takes_over => None,
        Some(CopyStatus::Late) => {
            let old = second
                .age_ms
                .map(|ms| format!(", {} old", duration::rounded(ms)))
                .unwrap_or_default();
            let way = match part.node_down {
                true => format!(
                    "; its home is down: `clusterctl volume takeover --accept-loss {shown}`"
                ),
                false if why.is_empty() => format!(
                    "; if it stays late, allow more with `clusterctl volume update {} --max-loss DURATION`",
                    volume.name
                ),
                false => format!("; {remedy}"),
            };
            Some(format!("its second copy on {node} is late{old}{why}{way}"))
        }
        Some(CopyStatus::Filling) if part.node_down => Some(format!(
            "its home is down, and its second copy on {node} is not whole; wait for the home, or switch \
             it off and restore a backup with `clusterctl volume restore {shown} --home-is-off`"
        )),
        Some(CopyStatus::Filling) if !why.is_empty() => {
            Some(format!("its second copy on {node} is not whole{why}; {remedy}"))
        }
        _ if second.node_down => {
            Some(format!("its second copy on {node} gets no data{why}; {remedy}"))
        }
        _ => None,
    };
    (Kind::SecondCopyStalled, text)
}

/// While the home is down, no copy receives data, and draining the replacement's node would not help.
fn of_replacement(part: &VolumePart) -> Option<String> {
    let replacement = part.replacement.as_ref().filter(|_| !part.node_down)?;
    let why =
        if replacement.node_down { "that node is down" } else { given(&replacement.trouble)? };
    let (node, remedy) = (&replacement.node, for_stalled_copy(&replacement.node));
    Some(format!("its new second copy on {node} gets no data: {why}; {remedy}"))
}

fn of_backups(shown: &str, part: &VolumePart, now_ms: u64) -> [Check; 4] {
    let failed = |what: &str, outcome: Option<&WorkOutcome>| {
        let WorkOutcome { at_ms, error, .. } = outcome?;
        Some(format!("{what} failed {}: {}", ago(*at_ms, now_ms), given(error)?))
    };
    let backup = part.backups.clone().unwrap_or_default();
    let overdue = backup.overdue.then(|| match &backup.last {
        Some(last) => {
            format!("its backup is overdue: the last good one is from {}", ago(last.at_ms, now_ms))
        }
        None => "its backup is overdue: there is none yet".to_owned(),
    });
    let overdue =
        overdue.map(|text| format!("{text}; `clusterctl volume backup {shown}` makes one now"));
    let backed_up = failed("its last backup", backup.backed_up.as_ref())
        .map(|text| format!("{text}; `clusterctl volume backup {shown}` tries again"));
    let checked = failed("the last check of its backups", backup.checked.as_ref())
        .map(|text| format!("{text}; `clusterctl volume verify {shown}` checks again"));
    // It is tried again, and tasks wait.
    let restored = failed("its restore", part.restored.as_ref().filter(|_| part.restoring)).map(|text| {
        format!(
            "{text}; to try other data, choose from `clusterctl volume backups {shown}` and run \
             `clusterctl volume restore {shown} --backup ID`"
        )
    });
    [
        (Kind::BackupOverdue, overdue),
        (Kind::BackupFailed, backed_up),
        (Kind::BackupCheckFailed, checked),
        (Kind::RestoreFailed, restored),
    ]
}

#[cfg(test)]
mod tests;
