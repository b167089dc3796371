//! The payload of [`crate::Command::ChangeData`]: changes to second copies, backups and restores.
//!
//! An *epoch* numbers one copy of a part. A *takeover* is a failover, and its `order` is the log index at which it was
//! requested. *Set-aside* data was replaced, and is kept for a limited time.

use serde::{Deserialize, Serialize};

pub use super::PartAtEpoch;
use super::backups::{BackupRecord, BackupRun};
use super::copies::{CopyState, TakeoverCause};
use super::restore::PartSnapshot;
use super::transfer::ImportLocation;
use super::{PartName, VolumeSpec};
use crate::cluster::Secret;
use crate::format::since;
use crate::id::{NodeId, ServiceId};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct KeyRotation {
    pub backup_to: String,
    /// `None` keeps the credentials.
    pub backup_credentials: Option<String>,
    pub key: Secret,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum DataChange {
    /// Updates the data settings. Fields that are `None` keep their value. `key` becomes the backup key if this sets
    /// the cluster's first backup target, and is otherwise ignored.
    Settings {
        backup_to: Option<String>,
        backup_credentials: Option<String>,
        second_copy: Option<bool>,
        key: Secret,
    },
    /// Replaces the backup key, together with the target. restic cannot change the key that encrypts a repository.
    #[serde(with = "crate::format::since::v0_5::variant")]
    RotateKey(Box<KeyRotation>),
    /// Records the current backup target in each part that has a backup. It precedes a change of the target, which
    /// clears all backup records.
    RememberBackupTarget,
    /// Records that the leader has backed up the state to this target, or has failed to.
    StateBackedUp { target: String, error: Option<String> },
    /// Stops sending the backup key to workers; see [`super::protection::DataSettings::separate_passwords`].
    SeparatePasswords,
    /// Creates a volume whose first part is copied from a directory that programs are still writing to.
    ImportLive {
        name: String,
        spec: Box<VolumeSpec>,
        source: ImportLocation,
        #[serde(rename = "ticket")]
        operation_id: u64,
    },
    /// Starts the final pass of a live import, after the writing programs have stopped.
    FinishImport { name: String },
    /// Changes one part. It is rejected unless the part has the epoch in `at`.
    Part { at: PartAtEpoch, change: PartChange },
    /// Atomically orders the second copies of these parts to take over. All of these copies are on one node.
    OrderTakeover { parts: Vec<PartAtEpoch>, cause: TakeoverCause, accepts_loss: bool },
    /// Completes a takeover: atomically makes the node of the second copies the home of these parts.
    TakeOver {
        parts: Vec<PartAtEpoch>,
        order: u64,
        #[serde(rename = "ticket")]
        operation_id: u64,
    },
    /// Creates a volume whose first part is restored from another volume, which may no longer exist.
    RestoreAs {
        name: String,
        spec: Box<VolumeSpec>,
        volume: String,
        part: PartName,
        from: RestorePoint,
        node: NodeId,
        #[serde(rename = "ticket")]
        operation_id: u64,
    },
    /// Like [`crate::Command::RollBackService`], but also reverts each part to the snapshot with the given number,
    /// atomically.
    RollBack {
        id: ServiceId,
        version: u64,
        to: u32,
        parts: Vec<(PartAtEpoch, u64)>,
        #[serde(rename = "ticket")]
        operation_id: u64,
    },
    /// Declares after a recovery that all workers are permanently lost. Parts are then restored from their newest
    /// backups.
    #[serde(rename = "lose_machines")]
    DeclareWorkersLost,
    /// Atomically cancels the restores that have these operation ids.
    CancelRestores { restores: Vec<(PartAtEpoch, u64)> },
    /// Atomically applies [`PartChange::BeginRun`] to each member of a backup set. A set may have a single member.
    /// Tasks are stopped only after [`PartChange::RepositoryOpened`].
    BeginBackups { runs: Vec<(PartAtEpoch, BackupRun, Option<u64>)> },
    /// Applies [`PartChange::Restore`] to each part, with consecutive operation ids. The parts that have data form a
    /// [`super::restore::RestoreSet`].
    RestoreSet {
        parts: Vec<(PartAtEpoch, RestorePoint, Option<NodeId>)>,
        home_is_off: bool,
        #[serde(rename = "ticket")]
        operation_id: u64,
    },
    /// Atomically promotes the replacement copies on this node to second copies. They keep their operation ids and states.
    PromoteReplacements { parts: Vec<PartAtEpoch>, node: NodeId },
    /// Like [`DataChange::RollBack`], but the parts on each node form a [`super::restore::RestoreSet`].
    RollBackSets {
        id: ServiceId,
        version: u64,
        to: u32,
        parts: Vec<(PartAtEpoch, u64)>,
        #[serde(rename = "ticket")]
        operation_id: u64,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum PartChange {
    /// Starts a transfer that converts the part to btrfs on its home.
    Convert {
        #[serde(rename = "ticket")]
        operation_id: u64,
    },
    /// Places the second copy on this node, and drops a second copy on any other node. A second copy or replacement
    /// that is already on this node keeps its data.
    PlaceSecond {
        node: NodeId,
        leased: bool,
        #[serde(rename = "ticket")]
        operation_id: u64,
    },
    DropSecond,
    /// The home's replication report for the copy with this operation id.
    #[serde(rename = "shipped")]
    ReplicationReport {
        #[serde(rename = "ticket")]
        operation_id: u64,
        state: CopyState,
        trouble: Option<String>,
        home_failed: bool,
    },
    /// The response of the second copy's node to the takeover with this order.
    #[serde(rename = "ready")]
    TakeoverResponse {
        order: u64,
        is_late: bool,
        error: Option<String>,
    },
    /// Cancels the takeover, because the home has returned.
    #[serde(rename = "call_off_takeover")]
    CancelTakeover {
        order: u64,
    },
    /// The home's report of the snapshots that it has.
    Snapshots {
        kept: Vec<PartSnapshot>,
        /// Whether a snapshot was deleted because the volume is nearly full.
        for_room: bool,
    },
    /// Drops the set-aside data with this number, because it has expired.
    DropAside {
        number: u64,
    },
    /// A user removes the set-aside data with this number before it expires.
    RemoveAside {
        number: u64,
    },
    /// Starts a *run*: a backup, check or trial restore. It is rejected while another run is in progress, or if `after`
    /// is not the operation id of the last backup attempt.
    BeginRun {
        run: BackupRun,
        after: Option<u64>,
    },
    Restore {
        from: RestorePoint,
        node: Option<NodeId>,
        home_is_off: bool,
        #[serde(rename = "ticket")]
        operation_id: u64,
    },
    /// Starts the next attempt of a restore that must be retried.
    TryRestore {
        node: NodeId,
        #[serde(rename = "ticket")]
        operation_id: u64,
    },
    /// Reports the end of a backup run or a restore.
    Finished {
        #[serde(rename = "ticket")]
        operation_id: u64,
        error: Option<String>,
        backup: Option<BackupRecord>,
    },
    /// Starts to replicate to a new copy on this node, which will replace the second copy. If `node` is `None`, the
    /// replacement is dropped.
    PlaceReplacement {
        node: Option<NodeId>,
        #[serde(rename = "ticket")]
        operation_id: u64,
    },
    /// The node of the run with this operation id has opened the repositories of the run's backup set, so tasks are stopped
    /// now.
    RepositoryOpened {
        #[serde(rename = "ticket")]
        operation_id: u64,
    },
    #[serde(with = "since::v0_5::variant")]
    DumpLoad(DumpLoadReport),
}

/// A step of the restore with this operation id, which loads a dump.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DumpLoadReport {
    pub operation_id: u64,
    /// `None` if the load may begin now. Otherwise it has failed after it may have changed the data.
    pub error: Option<String>,
}

/// The earlier data that a user selects for a restore.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum RestorePoint {
    /// A backup. If `command` is not empty, the backup is a *dump*, which that command loads in the task.
    Backup {
        id: String,
        command: String,
    },
    Snapshot(u64),
    Aside(u64),
}

impl DataChange {
    pub fn for_part(volume: &str, part: PartName, epoch: u64, change: PartChange) -> Self {
        DataChange::Part { at: PartAtEpoch { volume: volume.to_owned(), part, epoch }, change }
    }
}

impl std::fmt::Display for PartAtEpoch {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}", self.volume, self.part)
    }
}
