//! The flags that protect a volume's data, and what a change of them costs.

use cluster_input::duration;
use cluster_model::volume::backups::Keep;
use cluster_model::volume::copies::LEASE_STOP_MS;
use cluster_model::volume::protection::{BTRFS_SIZE_MIN, MAX_LOSS_MS, SNAPSHOTS_WITH_COPIES};
use cluster_pb::control::v1::{Volume, VolumePart};
use cluster_pb::types::v1::{VolumeProtection, VolumeSpec};
use cluster_values::duration::or_off;
use cluster_values::protection::{
    KEYS, ProtectionChange, backup_keep, copies, max_loss, snapshots,
};
use serde::Serialize;

use super::given;
use crate::flags::switch;
use crate::text::bytes;

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Protection")]
pub struct Flags {
    /// 2: each part has a second copy on another node, which takes over when its home is lost; 1: it has none
    #[arg(long, value_name = "1|2", value_parser = copies)]
    copies: Option<u32>,

    /// How far the second copy may be behind, and still take over by itself (default: 30s)
    #[arg(long, value_name = "DURATION", value_parser = max_loss)]
    max_loss: Option<u64>,

    /// Number of snapshots from before updates to keep, for `service rollback --with-data` (default: 3 with a second
    /// copy, else off)
    #[arg(long, value_name = "NUMBER|off", value_parser = snapshots)]
    snapshots: Option<u32>,

    /// How often to back up each part, to the target of `cluster update --backup-to`; off or 0s: only on request
    #[arg(long, value_name = "DURATION|off", value_parser = or_off)]
    backup_every: Option<u64>,

    /// Which backups to keep: the last one of so many hours (h), days (d), weeks (w), months (m) and years (y); a bare
    /// number keeps so many last ones instead of 5 (default: 24h,7d,4w)
    #[arg(long, value_name = "COUNTS", value_parser = backup_keep)]
    backup_keep: Option<String>,

    /// Back up the output of this command, which runs in the task, instead of the files; '': the files
    #[arg(long, value_name = "COMMAND")]
    backup_command: Option<String>,

    /// Command that reads such a backup from its input, in the task; '': none
    #[arg(long, value_name = "COMMAND")]
    restore_command: Option<String>,

    /// Stop the tasks while files are backed up; a volume with snapshots or a second copy needs no stop
    #[arg(
        long,
        value_name = "BOOL",
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true",
        value_parser = switch(),
        ignore_case = true,
        hide_possible_values = true
    )]
    backup_stop: Option<bool>,
}

impl Flags {
    pub fn change(&self) -> ProtectionChange {
        let trimmed = |command: &Option<String>| command.as_deref().map(|it| it.trim().to_owned());
        ProtectionChange {
            copies: self.copies,
            max_loss_ms: self.max_loss,
            snapshots: self.snapshots,
            backup_every_ms: self.backup_every,
            backup_keep: self.backup_keep.clone(),
            backup_command: trimmed(&self.backup_command),
            restore_command: trimmed(&self.restore_command),
            backup_stop: self.backup_stop,
        }
    }
}

/// With its defaults written out.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub struct ProtectionView {
    pub copies: u32,
    pub max_loss_ms: u64,
    pub snapshots: u32,
    /// Null: only on request.
    pub backup_every_ms: Option<u64>,
    pub backup_keep: String,
    pub backup_command: Option<String>,
    pub restore_command: Option<String>,
    pub backup_stop: bool,
}

impl ProtectionView {
    pub fn of(spec: Option<&VolumeSpec>) -> Self {
        spec.and_then(|spec| spec.protection.clone()).unwrap_or_default().into()
    }

    pub fn needs_btrfs(&self) -> bool {
        self.copies > 1 || self.snapshots > 0
    }

    fn stops_for_backups(&self) -> bool {
        self.backup_stop && self.backup_command.is_none() && !self.needs_btrfs()
    }

    /// Keys with their values, as users write them.
    pub fn written(&self) -> impl Iterator<Item = (&'static str, String)> + use<> {
        KEYS.into_iter().zip([
            self.copies.to_string(),
            duration::exact(self.max_loss_ms),
            self.snapshots.to_string(),
            self.backup_every_ms.map_or("off".to_owned(), duration::exact),
            self.backup_keep.clone(),
            self.backup_command.clone().unwrap_or_default(),
            self.restore_command.clone().unwrap_or_default(),
            self.backup_stop.to_string(),
        ])
    }
}

impl From<VolumeProtection> for ProtectionView {
    fn from(set: VolumeProtection) -> Self {
        let usual_snapshots = if set.copies > 1 { SNAPSHOTS_WITH_COPIES } else { 0 };
        Self {
            copies: set.copies.max(1),
            max_loss_ms: if set.max_loss_ms == 0 { MAX_LOSS_MS } else { set.max_loss_ms },
            snapshots: set.snapshots.unwrap_or(usual_snapshots),
            backup_every_ms: Some(set.backup_every_ms).filter(|ms| *ms > 0),
            backup_keep: given(set.backup_keep).unwrap_or_else(|| Keep::USUAL.to_string()),
            backup_command: given(set.backup_command),
            restore_command: given(set.restore_command),
            backup_stop: set.backup_stop,
        }
    }
}

/// What a new spec costs, in sentences.
#[derive(Default)]
pub struct Costs {
    pub lines: Vec<String>,
    /// Tasks stop, or data is given up.
    pub needs_consent: bool,
}

impl Costs {
    pub fn of(volume: &Volume, spec: &VolumeSpec) -> Self {
        let (before, after) =
            (ProtectionView::of(volume.spec.as_ref()), ProtectionView::of(Some(spec)));
        let mut costs = Self::default();
        let room = match spec.size_bytes {
            0 => "twice the size of the largest part, unless a size is given".to_owned(),
            size => bytes(size.max(BTRFS_SIZE_MIN)),
        };
        for part in &volume.parts {
            let shown = format!("{}/{}", volume.name, part.name);
            if after.needs_btrfs() && !is_btrfs(part) && !part.converting {
                costs.grave(conversion(&shown, part, &room));
            }
            if let Some(second) = part.second.as_ref().filter(|_| after.copies == 1) {
                costs.grave(format!("The second copy of {shown} on {} is removed.", second.node));
            }
            let kept = usize::try_from(after.snapshots).unwrap_or(usize::MAX);
            if part.snapshots.len() > kept && after.snapshots < before.snapshots {
                let count = part.snapshots.len();
                costs.grave(format!("{shown} keeps {kept} of its {count} snapshots."));
            }
        }
        if after.copies > before.copies {
            costs.lines.push(format!(
                "Each part of {} takes its size on a second node too. A task stops when its node has reached neither \
                 that one nor a manager for {}.",
                volume.name,
                duration::exact(LEASE_STOP_MS)
            ));
        }
        let has_backup = |part: &VolumePart| part.backups.iter().any(|it| it.last.is_some());
        if keeps_fewer(&before, &after) && volume.parts.iter().any(has_backup) {
            costs.grave(format!(
                "The next backup of {} removes the backups that --backup-keep {} does not keep (the present value is {}).",
                volume.name, after.backup_keep, before.backup_keep
            ));
        }
        if after.stops_for_backups() && !before.stops_for_backups() {
            costs.lines.push(format!("The tasks of {} stop for each backup.", volume.name));
        }
        costs
    }

    fn grave(&mut self, line: String) {
        self.lines.push(line);
        self.needs_consent = true;
    }
}

pub fn is_btrfs(part: &VolumePart) -> bool {
    part.stored_as == "btrfs"
}

fn conversion(shown: &str, part: &VolumePart, room: &str) -> String {
    let used = part.used_bytes.map(|used| format!(" ({})", bytes(used))).unwrap_or_default();
    let stop = match part.tasks {
        0 => "",
        _ => " Its tasks run meanwhile, and stop for a short time at the end.",
    };
    format!(
        "{shown}{used} is converted to btrfs: it is copied into an image of {room}, and {} needs room for both.{stop}",
        part.node
    )
}

fn keeps_fewer(before: &ProtectionView, after: &ProtectionView) -> bool {
    let counts = |view: &ProtectionView| {
        let Keep { last, hourly, daily, weekly, monthly, yearly } =
            view.backup_keep.parse::<Keep>().unwrap_or_default().with_newest();
        [last, hourly, daily, weekly, monthly, yearly]
    };
    counts(before).into_iter().zip(counts(after)).any(|(before, after)| after < before)
}
