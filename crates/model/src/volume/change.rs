//! What [`crate::Command::ChangeData`] carries.

use serde::{Deserialize, Serialize};

pub use super::PartAt;
use super::backups::{Backup, Run};
use super::copies::{Cause, CopyState};
use super::moving::Source;
use super::restoring::Snapshot;
use super::{PartName, VolumeSpec};
use crate::cluster::Secret;
use crate::id::{NodeId, ServiceId};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum DataChange {
    /// What is none stays. The key is taken only with the first target.
    Settings {
        backup_to: Option<String>,
        backup_credentials: Option<String>,
        second_copy: Option<bool>,
        key: Secret,
    },
    /// Precedes a change of the backup target, which forgets all backups: each part that has one records the target.
    RememberBackupTarget,
    /// The leader has stored the state at this target, or failed to.
    StateBackedUp { target: String, error: Option<String> },
    /// Workers no longer receive the backup key; see [`super::protection::DataSettings::separate_passwords`].
    SeparatePasswords,
    /// A volume whose first part is copied from a folder that programs still write.
    ImportLive { name: String, spec: Box<VolumeSpec>, source: Source, ticket: u64 },
    /// They have stopped: the rest follows.
    FinishImport { name: String },
    /// Refused unless the part has this epoch.
    Part { at: PartAt, change: PartChange },
    /// Orders the second copies to take over, all or none. They are on one node.
    OrderTakeover { parts: Vec<PartAt>, cause: Cause, accepts_loss: bool },
    /// Makes them the homes, all or none.
    TakeOver { parts: Vec<PartAt>, order: u64, ticket: u64 },
    /// A new volume whose first part gets earlier data of another one, which need not exist any more.
    RestoreAs {
        name: String,
        spec: Box<VolumeSpec>,
        volume: String,
        part: PartName,
        from: Earlier,
        node: NodeId,
        ticket: u64,
    },
    /// As [`crate::Command::RollBackService`], and each part goes back to the snapshot of this number: all or nothing.
    RollBack { id: ServiceId, version: u64, to: u32, parts: Vec<(PartAt, u64)>, ticket: u64 },
    /// After a recovery: all workers are gone for good, and parts come back from their newest backups.
    LoseMachines,
    /// Cancels the restores that have these tickets, all or none.
    CancelRestores { restores: Vec<(PartAt, u64)> },
    /// As [`PartChange::BeginRun`] for each member of a backup set, all or none. A set may have one member. Tasks are
    /// stopped only after [`PartChange::RepositoryOpened`].
    BeginBackups { runs: Vec<(PartAt, Run, Option<u64>)> },
    /// As [`PartChange::Restore`] for each part, with consecutive tickets. The parts that have data form a
    /// [`super::restoring::RestoreSet`].
    RestoreSet { parts: Vec<(PartAt, Earlier, Option<NodeId>)>, home_is_off: bool, ticket: u64 },
    /// The replacements on this node become the second copies, all or none, and keep their tickets and states.
    PromoteReplacements { parts: Vec<PartAt>, node: NodeId },
    /// As [`DataChange::RollBack`], and the parts on each node form a [`super::restoring::RestoreSet`].
    RollBackSets { id: ServiceId, version: u64, to: u32, parts: Vec<(PartAt, u64)>, ticket: u64 },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum PartChange {
    /// Begins a transfer to btrfs on its home.
    Convert {
        ticket: u64,
    },
    /// Places the second copy on this node, and gives up one elsewhere. A second copy or replacement that is already on
    /// the node keeps its data.
    PlaceSecond {
        node: NodeId,
        leased: bool,
        ticket: u64,
    },
    DropSecond,
    /// The home's report under this ticket.
    Shipped {
        ticket: u64,
        state: CopyState,
        trouble: Option<String>,
        home_failed: bool,
    },
    /// The report of the second copy's node on this order.
    Ready {
        order: u64,
        is_late: bool,
        error: Option<String>,
    },
    /// The home is back.
    CallOffTakeover {
        order: u64,
    },
    /// The home's report.
    Snapshots {
        kept: Vec<Snapshot>,
        for_room: bool,
    },
    /// What was set aside under this number has had its time.
    DropAside {
        number: u64,
    },
    /// A user removes the set-aside data with this number before it expires.
    RemoveAside {
        number: u64,
    },
    /// Refused while other work is under way, or the last backup is not the one whose try had the ticket `after`.
    BeginRun {
        run: Run,
        after: Option<u64>,
    },
    Restore {
        from: Earlier,
        node: Option<NodeId>,
        home_is_off: bool,
        ticket: u64,
    },
    /// The next try of a restore that is needed.
    TryRestore {
        node: NodeId,
        ticket: u64,
    },
    /// The end of a run or a restore.
    Finished {
        ticket: u64,
        error: Option<String>,
        backup: Option<Backup>,
    },
    /// Starts to fill a replacement for the second copy on this node. Without a node, it gives up the replacement.
    PlaceReplacement {
        node: Option<NodeId>,
        ticket: u64,
    },
    /// The node of the run with this ticket has opened the repositories of its set, so tasks are stopped now.
    RepositoryOpened {
        ticket: u64,
    },
}

/// Earlier data of a part, as users name it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Earlier {
    /// With a command it is a dump.
    Backup {
        id: String,
        command: String,
    },
    Snapshot(u64),
    Aside(u64),
}

impl DataChange {
    pub fn of_part(volume: &str, part: PartName, epoch: u64, change: PartChange) -> Self {
        DataChange::Part { at: PartAt { volume: volume.to_owned(), part, epoch }, change }
    }

    /// What to propose instead while a manager of 0.3.0 does not understand this change. Backups must go on during an
    /// upgrade, so the first member of a set is then backed up alone, and the others when they are due. A rollback
    /// finishes part by part.
    pub fn for_older_managers(&self) -> Option<Self> {
        if let DataChange::RollBackSets { id, version, to, ref parts, ticket } = *self {
            return Some(DataChange::RollBack { id, version, to, parts: parts.clone(), ticket });
        }
        let DataChange::BeginBackups { runs } = self else { return None };
        let (at, run, after) = runs.first()?.clone();
        Some(DataChange::Part { at, change: PartChange::BeginRun { run, after } })
    }
}

impl std::fmt::Display for PartAt {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}", self.volume, self.part)
    }
}
