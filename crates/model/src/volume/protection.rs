//! What users ask for to protect data, of one volume and of the cluster.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::backups::Keep;
use super::{Part, PartName, Per, Volume, VolumeSpec};
use crate::cluster::Secret;
use crate::is_default;

/// What a second copy may lack unless its volume says otherwise.
pub const MAX_LOSS_MS: u64 = 30_000;
/// Kept of a volume with a second copy unless it says otherwise.
pub const SNAPSHOTS_WITH_COPIES: u32 = 3;
/// Of a volume on btrfs that names no size.
pub const BTRFS_SIZE: u64 = 10 << 30;
/// `mkfs.btrfs` refuses much less.
pub const BTRFS_SIZE_MIN: u64 = 128 << 20;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Protection {
    /// Each part has a copy on another node.
    #[serde(skip_serializing_if = "is_default")]
    pub second_copy: bool,
    /// 0: [`MAX_LOSS_MS`].
    #[serde(skip_serializing_if = "is_default")]
    pub max_loss_ms: u64,
    /// From before updates; see [`Protection::snapshots_kept`].
    #[serde(skip_serializing_if = "is_default")]
    pub snapshots: Option<u32>,
    /// 0: backups are made only when asked for.
    #[serde(skip_serializing_if = "is_default")]
    pub backup_every_ms: u64,
    /// None: [`Keep::USUAL`].
    #[serde(skip_serializing_if = "is_default")]
    pub backup_keep: Option<Keep>,
    /// Runs in the task; its output is the backup.
    #[serde(skip_serializing_if = "is_default")]
    pub backup_command: String,
    #[serde(skip_serializing_if = "is_default")]
    pub restore_command: String,
    /// Tasks are off while files that are not on btrfs are read.
    #[serde(skip_serializing_if = "is_default")]
    pub backup_stop: bool,
}

/// How a copy is stored on its node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Form {
    Folder,
    Ext4,
    Btrfs,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct DataSettings {
    /// Below it are the repositories, as restic names them. Empty: there are no backups.
    #[serde(skip_serializing_if = "is_default")]
    pub backup_to: String,
    /// Name of a secret with lines `KEY=VALUE`; may be empty.
    #[serde(skip_serializing_if = "is_default")]
    pub backup_credentials: String,
    /// The passwords of all repositories follow from it. It comes with the first target and never changes.
    #[serde(skip_serializing_if = "is_default")]
    pub backup_key: Option<Secret>,
    /// Workers and the state's repository have derived passwords. Until this is set, both use the key itself, as in
    /// 0.3.0. It is never so that a worker cannot obtain the key by causing a failure.
    #[serde(skip_serializing_if = "is_default")]
    pub separate_passwords: bool,
    /// The dates of the recoveries that led to this cluster, the oldest first; see [`super::backup_hosts`].
    #[serde(skip_serializing_if = "is_default")]
    pub recoveries_ms: Vec<u64>,
    /// New volumes have one unless they say otherwise.
    #[serde(skip_serializing_if = "is_default")]
    pub second_copy: bool,
    /// When the state was last stored at this target; 0: never.
    #[serde(skip_serializing_if = "is_default")]
    pub state_backup_at_ms: u64,
    /// Of the last try.
    #[serde(skip_serializing_if = "is_default")]
    pub state_backup_error: Option<String>,
}

impl Protection {
    /// Earlier releases can read such a volume.
    pub fn is_none(&self) -> bool {
        is_default(self)
    }

    pub fn max_loss_ms(&self) -> u64 {
        if self.max_loss_ms == 0 { MAX_LOSS_MS } else { self.max_loss_ms }
    }

    pub fn snapshots_kept(&self) -> u32 {
        self.snapshots.unwrap_or(if self.second_copy { SNAPSHOTS_WITH_COPIES } else { 0 })
    }

    pub fn needs_btrfs(&self) -> bool {
        self.second_copy || self.snapshots_kept() > 0
    }
}

/// The options with which workers create btrfs images, and with which `doctor` tests that they can.
pub const MKFS_BTRFS_OPTIONS: [&str; 7] = [
    "--quiet",
    "--force",
    "--nodiscard",
    "--metadata=single",
    "--data=single",
    "--sectorsize=4096",
    // With the usual nodes of 16 KiB, an image that large files have filled has no room for a snapshot or a rename.
    "--nodesize=4096",
];

impl VolumeSpec {
    /// With a size that will do for btrfs, if it needs that.
    pub fn with_size(mut self) -> Self {
        // So that turning everything off leaves a volume that earlier releases read.
        let has_second = self.protection.second_copy;
        self.protection.snapshots.take_if(|kept| *kept == 0 && !has_second);
        let size_bytes = match self.size_bytes {
            size if !self.protection.needs_btrfs() || self.is_mounted() => size,
            0 => BTRFS_SIZE,
            size => size.max(BTRFS_SIZE_MIN),
        };
        Self { size_bytes, ..self }
    }

    /// As a new volume, with what the cluster gives those that name no number of copies.
    pub fn completed(mut self, settings: &DataSettings, names_copies: bool) -> Self {
        let can_be_copied = !self.is_mounted() && self.per != Some(Per::Node);
        self.protection.second_copy |= settings.second_copy && can_be_copied && !names_copies;
        self.with_size()
    }

    /// As [`Part::form`] of a new part.
    pub fn new_form(&self) -> Option<Form> {
        self.protection.needs_btrfs().then_some(Form::Btrfs)
    }

    /// What [`Part::form`] means in this volume.
    pub fn form(&self, form: Option<Form>) -> Form {
        form.unwrap_or(if self.size_bytes == 0 { Form::Folder } else { Form::Ext4 })
    }

    /// The bound of a copy of this form; 0: none.
    pub fn size_of(&self, form: Option<Form>) -> u64 {
        if form == Some(Form::Folder) { 0 } else { self.size_bytes }
    }
}

impl Volume {
    pub fn form(&self, part: &Part) -> Form {
        self.spec.form(part.form)
    }

    /// As [`Part::form`] of the part's next copy. What is on btrfs stays there.
    pub fn next_form(&self, part: &Part) -> Option<Form> {
        part.form.filter(|form| *form == Form::Btrfs).or(self.spec.new_form())
    }

    /// Its volume asks for btrfs, and it is not there yet.
    pub fn is_to_convert(&self, part: &Part) -> bool {
        self.spec.protection.needs_btrfs() && !part.is_btrfs()
    }
}

impl Part {
    pub fn is_btrfs(&self) -> bool {
        self.form == Some(Form::Btrfs)
    }
}

impl DataSettings {
    /// Of the backups of a part. It has the volume's name, so a volume that is made anew finds those of the last one.
    pub fn part_repository(&self, volume: &str, part: PartName) -> String {
        repository(&self.backup_to, &format!("volumes/{volume}/{part}"))
    }
}

/// Of the managers' own state below a target.
pub fn state_repository(target: &str) -> String {
    repository(target, "state")
}

fn repository(target: &str, path: &str) -> String {
    format!("{}/{path}", target.trim_end_matches('/'))
}

impl fmt::Display for Form {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Form::Folder => "folder",
            Form::Ext4 => "ext4",
            Form::Btrfs => "btrfs",
        })
    }
}
