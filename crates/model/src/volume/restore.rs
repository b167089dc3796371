//! Earlier versions of a part's data, and restores from them. A restore does not delete the data that it replaces
//! immediately. That data is *set aside* for a limited time.
//!
//! An *epoch* numbers one copy of a part. No task may start with a *closed* part. A *dump* is a backup that a command
//! in the task writes and reads.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::protection::StorageKind;
use super::{OperationOutcome, PartAtEpoch, PartCopy, PartName};
use crate::format::since;
use crate::id::{NodeId, ServiceId};
use crate::is_default;

/// The time for which set-aside data is kept.
pub const ASIDE_RETENTION_MS: u64 = 7 * 24 * 60 * 60 * 1000;
/// After this many failed loads of a dump, the restore waits for a user.
pub const MAX_DUMP_LOADS: u32 = 3;

/// A btrfs snapshot of a part, taken between two revisions of a service. It is stored in the part's disk image, and
/// moves with that image.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PartSnapshot {
    pub number: u64,
    pub at_ms: u64,
    pub service: ServiceId,
    /// The revision that last wrote to the part before the snapshot.
    pub of_revision: u32,
    /// The revision whose start the snapshot precedes.
    pub before_revision: u32,
}

/// Data that was replaced: a whole copy, or a subvolume of a copy. The copy stays on its node while this record exists.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SetAsideData {
    /// The id of this data. It is allocated from the volume's epoch counter, so it is never reused.
    pub number: u64,
    pub node: NodeId,
    /// The epochs under which the copy may be stored on the node, oldest first. A copy's directory is named after its
    /// epoch, and an unreachable node cannot rename the directory until it returns, so the directory may have any of
    /// these epochs.
    pub epochs: Vec<u64>,
    pub at_ms: u64,
    pub cause: AsideCause,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AsideCause {
    Restore,
    Rollback,
    Takeover,
}

/// A restore in progress. The part is closed, unless its task has to read a dump.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PartRestore {
    /// Identifies the current attempt.
    #[serde(rename = "ticket")]
    pub operation_id: u64,
    pub origin: RestoreOrigin,
    /// The node that runs the restore and then becomes the home. `None` until the planner has chosen a node.
    pub node: Option<NodeId>,
    /// The epoch of the copy that receives the data. For a restore in place, this is the part's own epoch.
    pub epoch: u64,
    /// The storage format of the copy that receives the data.
    #[serde(default, skip_serializing_if = "is_default")]
    #[serde(rename = "form")]
    pub storage: Option<StorageKind>,
    /// The number under which the part's current data is set aside, or 0 if nothing is set aside.
    #[serde(default, skip_serializing_if = "is_default")]
    #[serde(rename = "sets_aside")]
    pub set_aside_number: u64,
    /// Whether the part has no other data, so that a failed attempt must be retried.
    #[serde(default, skip_serializing_if = "is_default")]
    #[serde(rename = "is_needed")]
    pub has_no_other_data: bool,
    /// Empty unless other parts are restored together with this one.
    #[serde(default, skip_serializing_if = "is_default")]
    pub set: RestoreSet,
    #[serde(default, skip_serializing_if = "is_default", with = "since::v0_5")]
    pub dump: DumpProgress,
}

/// How far a dump has changed the part that it is loaded into.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DumpProgress {
    /// Whether a task has been ready to read the dump.
    pub may_have_begun: bool,
    /// The number of attempts that have left the part's earlier data partly overwritten.
    pub failed_loads: u32,
}

/// Parts that are restored atomically: either all get their restored data, or all keep their current data. They stay
/// closed until the outcome is decided.
///
/// A member is *staged* once its restored data is complete. A member that is restored in place has already replaced its
/// data by then. If another member then fails, a second restore of the in-place member brings back the data that the
/// first restore set aside.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RestoreSet {
    /// All members, this part included.
    pub parts: Vec<PartAtEpoch>,
    /// Whether the copy of this part is complete, and waits for the other members.
    pub is_staged: bool,
    /// If set, this restore reverts the part because another member of its set failed, and is retried until it
    /// succeeds. The value is the outcome that is then recorded for the part.
    #[serde(default, skip_serializing_if = "is_default")]
    pub undoes: Option<OperationOutcome>,
}

/// The source of restored data.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase", deny_unknown_fields)]
pub enum RestoreOrigin {
    Backup {
        /// The volume and part whose repository has the backup.
        volume: String,
        part: PartName,
        /// The id of the backup. If it is empty, the newest backup of this volume is used.
        id: String,
        /// The command that reads the dump in the task. It is empty for a backup of files.
        command: String,
    },
    /// `copies` lists the names under which one copy may be stored on the node, newest first.
    Snapshot {
        copies: Vec<PartCopy>,
        number: u64,
    },
    Aside {
        copies: Vec<PartCopy>,
        number: u64,
    },
    /// The last step of a restore into a branch: its [mask](crate::State::mask_of) runs in the task.
    #[serde(serialize_with = "since::v0_5::unit_variant")]
    Mask,
}

impl SetAsideData {
    pub fn expires_at_ms(&self) -> u64 {
        self.at_ms.saturating_add(ASIDE_RETENTION_MS)
    }
}

impl PartRestore {
    pub fn is_dump(&self) -> bool {
        self.origin.is_dump()
    }

    /// Returns the restore for a state that was recovered from a snapshot, if it must continue.
    pub(super) fn after_recovery(self) -> Option<Self> {
        if self.has_no_other_data || !self.dump.may_have_begun {
            return self.has_no_other_data.then_some(self);
        }
        // The part has some of the dump, or all of it and newer writes. Only the user can tell.
        let dump = DumpProgress { failed_loads: MAX_DUMP_LOADS, ..self.dump };
        Some(Self { node: None, has_no_other_data: true, dump, ..self })
    }

    pub fn waits_for_user(&self) -> bool {
        self.dump.failed_loads >= MAX_DUMP_LOADS
    }

    /// Whether a failed attempt is retried, because no task may start with the part's current data.
    pub fn must_be_retried(&self) -> bool {
        self.has_no_other_data || self.set.undoes.is_some()
    }
}

impl RestoreOrigin {
    /// Whether a command in the task changes the data. A mask counts as a dump without input.
    pub fn is_dump(&self) -> bool {
        matches!(self, RestoreOrigin::Backup { command, .. } if !command.is_empty())
            || *self == RestoreOrigin::Mask
    }
}

impl fmt::Display for AsideCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            AsideCause::Restore => "restore",
            AsideCause::Rollback => "rollback",
            AsideCause::Takeover => "takeover",
        })
    }
}
