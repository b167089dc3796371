//! Data protection settings (second copies, snapshots and backups), for one volume and for the whole cluster.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::backups::BackupRetention;
use super::{Part, PartName, PartScope, Volume, VolumeSpec};
use crate::cluster::Secret;
use crate::is_default;

/// The default for the maximum replication lag of a second copy.
pub const DEFAULT_MAX_LOSS_MS: u64 = 30_000;
/// The default number of snapshots that a volume with a second copy keeps.
pub const SNAPSHOTS_WITH_COPIES: u32 = 3;
/// The default size of a volume on btrfs.
pub const DEFAULT_BTRFS_SIZE: u64 = 10 << 30;
/// Minimum size of a volume on btrfs. `mkfs.btrfs` rejects much smaller images.
pub const BTRFS_SIZE_MIN: u64 = 128 << 20;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ProtectionSpec {
    /// Whether each part has a replica on another node.
    #[serde(skip_serializing_if = "is_default")]
    pub second_copy: bool,
    /// The maximum replication lag. 0 means [`DEFAULT_MAX_LOSS_MS`].
    #[serde(skip_serializing_if = "is_default")]
    pub max_loss_ms: u64,
    /// The number of snapshots to keep, which are taken before service updates; see [`ProtectionSpec::snapshots_kept`].
    #[serde(skip_serializing_if = "is_default")]
    pub snapshots: Option<u32>,
    /// The backup interval. With 0, backups are made only on request.
    #[serde(skip_serializing_if = "is_default")]
    pub backup_every_ms: u64,
    /// The retention policy. `None` means [`BackupRetention::DEFAULT`].
    #[serde(skip_serializing_if = "is_default")]
    pub backup_keep: Option<BackupRetention>,
    /// A command that runs in the task. Its output is the backup.
    #[serde(skip_serializing_if = "is_default")]
    pub backup_command: String,
    #[serde(skip_serializing_if = "is_default")]
    pub restore_command: String,
    /// Stops the tasks while a backup reads files that are not on btrfs.
    #[serde(skip_serializing_if = "is_default")]
    pub backup_stop: bool,
}

/// The way in which a copy is stored on its node: as a plain directory, or as a file system image.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum StorageKind {
    Folder,
    Ext4,
    Btrfs,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct DataSettings {
    /// The base location of the repositories, in restic's syntax. If it is empty, backups are disabled.
    #[serde(skip_serializing_if = "is_default")]
    pub backup_to: String,
    /// The name of a secret with `KEY=VALUE` lines. It may be empty.
    #[serde(skip_serializing_if = "is_default")]
    pub backup_credentials: String,
    /// The key from which all repository passwords are derived. It is set with the first target, and changes only with a new one.
    #[serde(skip_serializing_if = "is_default")]
    pub backup_key: Option<Secret>,
    /// Whether workers and the state's repository use passwords that are derived from `backup_key`. Until this is set,
    /// both use the key itself, as in 0.3.0. The flag is never cleared, so that a worker cannot obtain the key by
    /// provoking a fallback.
    #[serde(skip_serializing_if = "is_default")]
    pub separate_passwords: bool,
    /// The times of the recoveries that led to this cluster, oldest first; see [`super::backup_hosts`].
    #[serde(skip_serializing_if = "is_default")]
    pub recoveries_ms: Vec<u64>,
    /// Whether new volumes get a second copy by default.
    #[serde(skip_serializing_if = "is_default")]
    pub second_copy: bool,
    /// The time of the last state backup at this target, or 0 if there has been none.
    #[serde(skip_serializing_if = "is_default")]
    pub state_backup_at_ms: u64,
    /// The error of the last attempt to back up the state.
    #[serde(skip_serializing_if = "is_default")]
    pub state_backup_error: Option<String>,
}

impl ProtectionSpec {
    /// Whether no protection is configured, so that older releases can read the volume.
    pub fn is_unprotected(&self) -> bool {
        is_default(self)
    }

    pub fn max_loss_ms(&self) -> u64 {
        if self.max_loss_ms == 0 { DEFAULT_MAX_LOSS_MS } else { self.max_loss_ms }
    }

    pub fn snapshots_kept(&self) -> u32 {
        self.snapshots.unwrap_or(if self.second_copy { SNAPSHOTS_WITH_COPIES } else { 0 })
    }

    pub fn needs_btrfs(&self) -> bool {
        self.second_copy || self.snapshots_kept() > 0
    }
}

impl Volume {
    /// Whether `new` would drop or weaken a second copy, snapshots or backups.
    pub fn would_lose_protection(&self, new: &ProtectionSpec) -> bool {
        let old = &self.spec.protection;
        let has_backups =
            old.backup_every_ms > 0 || self.parts.values().any(|part| part.backups.last.is_some());
        let is_as_frequent =
            old.backup_every_ms == 0 || (1..=old.backup_every_ms).contains(&new.backup_every_ms);
        let keeps_backups = is_as_frequent
            && (old.backup_keep == new.backup_keep && old.backup_stop <= new.backup_stop)
            && (&old.backup_command, &old.restore_command)
                == (&new.backup_command, &new.restore_command);
        old.second_copy && (!new.second_copy || new.max_loss_ms() > old.max_loss_ms())
            || new.snapshots_kept() < old.snapshots_kept()
            || has_backups && !keeps_backups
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
    // With the default node size of 16 KiB, an image that is full of large files has no space left for a snapshot or a
    // rename.
    "--nodesize=4096",
];

impl VolumeSpec {
    /// Returns the spec with a size that is large enough for btrfs, if the protection settings need btrfs.
    pub fn with_valid_size(mut self) -> Self {
        // Normalize an explicit 0 snapshots to `None`: disabling all protection must leave a volume that older releases
        // can read.
        let has_second = self.protection.second_copy;
        self.protection.snapshots.take_if(|kept| *kept == 0 && !has_second);
        let size_bytes = match self.size_bytes {
            size if !self.protection.needs_btrfs() || self.is_external() => size,
            0 => DEFAULT_BTRFS_SIZE,
            size => size.max(BTRFS_SIZE_MIN),
        };
        Self { size_bytes, ..self }
    }

    /// Returns the spec for a new volume. The cluster's default for second copies applies unless the user specified the
    /// number of copies.
    pub fn with_defaults(mut self, settings: &DataSettings, copies_specified: bool) -> Self {
        let can_be_copied = !self.is_external() && self.per != Some(PartScope::Node);
        self.protection.second_copy |= settings.second_copy && can_be_copied && !copies_specified;
        self.with_valid_size()
    }

    /// Returns the value of [`Part::storage`] for a new part.
    pub fn initial_storage(&self) -> Option<StorageKind> {
        self.protection.needs_btrfs().then_some(StorageKind::Btrfs)
    }

    /// Resolves a value of [`Part::storage`] to the storage kind that it means in this volume.
    pub fn resolve_storage(&self, storage: Option<StorageKind>) -> StorageKind {
        storage.unwrap_or(if self.size_bytes == 0 {
            StorageKind::Folder
        } else {
            StorageKind::Ext4
        })
    }

    /// Returns the size limit of a copy with this storage kind, or 0 if it has no limit.
    pub fn size_limit(&self, storage: Option<StorageKind>) -> u64 {
        if storage == Some(StorageKind::Folder) { 0 } else { self.size_bytes }
    }
}

impl Volume {
    pub fn part_storage(&self, part: &Part) -> StorageKind {
        self.spec.resolve_storage(part.storage)
    }

    /// Returns the value of [`Part::storage`] for the part's next copy. A part on btrfs stays on btrfs.
    pub fn next_storage(&self, part: &Part) -> Option<StorageKind> {
        part.storage
            .filter(|storage| *storage == StorageKind::Btrfs)
            .or(self.spec.initial_storage())
    }

    /// Whether the volume needs btrfs, but the part has not been converted yet.
    pub fn needs_conversion(&self, part: &Part) -> bool {
        self.spec.protection.needs_btrfs() && !part.is_btrfs()
    }
}

impl Part {
    pub fn is_btrfs(&self) -> bool {
        self.storage == Some(StorageKind::Btrfs)
    }
}

impl DataSettings {
    /// Returns the backup repository of a part. The path contains the volume's name, so a recreated volume finds the
    /// backups of its predecessor.
    pub fn part_repository(&self, volume: &str, part: PartName) -> String {
        repository(&self.backup_to, &format!("volumes/{volume}/{part}"))
    }
}

/// Returns the repository for backups of the cluster state at a target.
pub fn state_repository(target: &str) -> String {
    repository(target, "state")
}

/// Returns the address of the repository with the images that no registry has.
pub fn image_repository(target: &str) -> String {
    repository(target, "images")
}

fn repository(target: &str, path: &str) -> String {
    format!("{}/{path}", target.trim_end_matches('/'))
}

impl fmt::Display for StorageKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            StorageKind::Folder => "folder",
            StorageKind::Ext4 => "ext4",
            StorageKind::Btrfs => "btrfs",
        })
    }
}
