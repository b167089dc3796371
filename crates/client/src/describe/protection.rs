//! A volume's data protection (second copy, snapshots, backups), and the impact of changing it.

use cluster_input::duration;
use cluster_model::volume::backups::{BackupOperation, BackupRetention};
use cluster_model::volume::copies::LEASE_STOP_MS;
use cluster_model::volume::protection::{
    BTRFS_SIZE_MIN, DEFAULT_MAX_LOSS_MS, SNAPSHOTS_WITH_COPIES,
};
use cluster_pb::control::v1::{Volume, VolumePart};
use cluster_pb::types::v1::{VolumeProtection, VolumeSpec};
use serde::Serialize;

use super::format_bytes;

/// A volume's protection settings, with the defaults filled in.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub struct ProtectionView {
    pub copies: u32,
    pub max_loss_ms: u64,
    pub snapshots: u32,
    /// Null if backups run only on request.
    pub backup_every_ms: Option<u64>,
    pub backup_keep: String,
    pub backup_command: Option<String>,
    pub restore_command: Option<String>,
    pub backup_stop: bool,
}

impl ProtectionView {
    pub fn from_spec(spec: Option<&VolumeSpec>) -> Self {
        spec.and_then(|spec| spec.protection.clone()).unwrap_or_default().into()
    }

    pub fn needs_btrfs(&self) -> bool {
        self.copies > 1 || self.snapshots > 0
    }

    fn stops_for_backups(&self) -> bool {
        self.backup_stop && self.backup_command.is_none() && !self.needs_btrfs()
    }
}

impl From<VolumeProtection> for ProtectionView {
    fn from(protection: VolumeProtection) -> Self {
        let none_if_empty = |text: String| Some(text).filter(|text| !text.is_empty());
        let default_snapshots = if protection.copies > 1 { SNAPSHOTS_WITH_COPIES } else { 0 };
        Self {
            copies: protection.copies.max(1),
            max_loss_ms: if protection.max_loss_ms == 0 {
                DEFAULT_MAX_LOSS_MS
            } else {
                protection.max_loss_ms
            },
            snapshots: protection.snapshots.unwrap_or(default_snapshots),
            backup_every_ms: Some(protection.backup_every_ms).filter(|ms| *ms > 0),
            backup_keep: none_if_empty(protection.backup_keep)
                .unwrap_or_else(|| BackupRetention::DEFAULT.to_string()),
            backup_command: none_if_empty(protection.backup_command),
            restore_command: none_if_empty(protection.restore_command),
            backup_stop: protection.backup_stop,
        }
    }
}

/// The effects of applying a new volume spec, as sentences for the user.
#[derive(Default)]
pub struct ProtectionImpact {
    pub lines: Vec<String>,
    /// Whether the change stops tasks or discards data.
    pub needs_confirmation: bool,
}

impl ProtectionImpact {
    pub fn new(volume: &Volume, spec: &VolumeSpec) -> Self {
        let (before, after) = (
            ProtectionView::from_spec(volume.spec.as_ref()),
            ProtectionView::from_spec(Some(spec)),
        );
        let mut impact = Self::default();
        let image_size = match spec.size_bytes {
            0 => "twice the size of the largest part, unless a size is given".to_owned(),
            size => format_bytes(size.max(BTRFS_SIZE_MIN)),
        };
        for part in &volume.parts {
            let full_name = format!("{}/{}", volume.name, part.name);
            if after.needs_btrfs() && !is_btrfs(part) && !part.converting {
                impact.push_disruptive(describe_conversion(&full_name, part, &image_size));
            }
            if let Some(second_copy) = part.second.as_ref().filter(|_| after.copies == 1) {
                impact.push_disruptive(format!(
                    "The second copy of {full_name} on {} is removed.",
                    second_copy.node
                ));
            }
            let limit = usize::try_from(after.snapshots).unwrap_or(usize::MAX);
            if part.snapshots.len() > limit && after.snapshots < before.snapshots {
                let count = part.snapshots.len();
                impact.push_disruptive(format!(
                    "{full_name} keeps {limit} of its {count} snapshots."
                ));
            }
        }
        if after.copies > before.copies {
            impact.lines.push(format!(
                "Each part of {} takes its size on a second node too. A task stops when its node has reached neither \
                 that one nor a manager for {}.",
                volume.name,
                duration::format_exact(LEASE_STOP_MS)
            ));
        }
        let has_backup =
            |part: &VolumePart| part.backups.iter().any(|backups| backups.last.is_some());
        if reduces_retention(&before, &after) && volume.parts.iter().any(has_backup) {
            impact.push_disruptive(format!(
                "The next backup of {} removes the backups that --backup-keep {} does not keep (the present value is {}).",
                volume.name, after.backup_keep, before.backup_keep
            ));
        }
        if after.stops_for_backups() && !before.stops_for_backups() {
            impact.lines.push(format!("The tasks of {} stop for each backup.", volume.name));
        }
        impact
    }

    /// Adds an effect that the user must confirm.
    fn push_disruptive(&mut self, line: String) {
        self.lines.push(line);
        self.needs_confirmation = true;
    }
}

pub fn is_btrfs(part: &VolumePart) -> bool {
    part.stored_as == "btrfs"
}

pub fn is_backing_up(part: &VolumePart) -> bool {
    let backup = BackupOperation::Backup.to_string();
    part.backups.as_ref().is_some_and(|backups| backups.running == backup)
}

fn describe_conversion(full_name: &str, part: &VolumePart, image_size: &str) -> String {
    let used = part.used_bytes.map(|used| format!(" ({})", format_bytes(used))).unwrap_or_default();
    let stop_note = match part.tasks {
        0 => "",
        _ => " Its tasks run meanwhile, and stop for a short time at the end.",
    };
    format!(
        "{full_name}{used} is converted to btrfs: it is copied into an image of {image_size}, and {} needs room for both.{stop_note}",
        part.node
    )
}

fn reduces_retention(before: &ProtectionView, after: &ProtectionView) -> bool {
    let counts = |view: &ProtectionView| {
        let BackupRetention { last, hourly, daily, weekly, monthly, yearly } =
            view.backup_keep.parse::<BackupRetention>().unwrap_or_default().with_default_last();
        [last, hourly, daily, weekly, monthly, yearly]
    };
    counts(before).into_iter().zip(counts(after)).any(|(before, after)| after < before)
}
