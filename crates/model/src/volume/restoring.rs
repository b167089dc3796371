//! Earlier data of a part, and how it comes back. Nothing that a restore replaces is lost at once: it is *set aside*.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::protection::Form;
use super::{Outcome, PartAt, PartCopy, PartName};
use crate::id::{NodeId, ServiceId};
use crate::is_default;

/// So long what was set aside stays.
pub const ASIDE_MS: u64 = 7 * 24 * 60 * 60 * 1000;

/// A part on btrfs as it was between two revisions. It is in the part's image, and moves with it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Snapshot {
    pub number: u64,
    pub at_ms: u64,
    pub service: ServiceId,
    /// Wrote it last.
    pub of_revision: u32,
    pub before_revision: u32,
}

/// Data that was replaced: a whole copy, or a subvolume of one. That copy stays on its node as long as this does.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Aside {
    /// From the volume's epochs, so never used twice.
    pub number: u64,
    pub node: NodeId,
    /// The names that its copy may have there, the oldest first: a node that is away renames it later.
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

/// A restore that is under way. The part is closed, unless its task has to read a dump.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Restore {
    /// Of this try.
    pub ticket: u64,
    pub origin: Origin,
    /// Does it, and is the home afterwards. None: the planner has not chosen one yet.
    pub node: Option<NodeId>,
    /// Of the copy that gets the data; the part's own if it changes in place.
    pub epoch: u64,
    /// Of that copy.
    #[serde(default, skip_serializing_if = "is_default")]
    pub form: Option<Form>,
    /// The number for what the part holds now; 0: nothing is set aside.
    #[serde(default, skip_serializing_if = "is_default")]
    pub sets_aside: u64,
    /// The part has no other data, so a try that fails is repeated.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_needed: bool,
    /// Empty unless other parts are restored together with this one.
    #[serde(default, skip_serializing_if = "is_default")]
    pub set: RestoreSet,
}

/// Parts that all get their restored data, or all keep their present data. They stay closed until that is decided.
///
/// A member that is restored in place has its new data as soon as it is staged. If another member fails, a second
/// restore brings back the data that the first one set aside.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RestoreSet {
    /// All members, this part included.
    pub parts: Vec<PartAt>,
    /// The copy of this part is complete, and waits for the others.
    pub is_staged: bool,
    /// This restore undoes that of a failed set, and is retried until it works. The part then gets this outcome.
    #[serde(default, skip_serializing_if = "is_default")]
    pub undoes: Option<Outcome>,
}

/// Where restored data comes from.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase", deny_unknown_fields)]
pub enum Origin {
    Backup {
        /// Whose repository.
        volume: String,
        part: PartName,
        /// Empty: the newest of this volume.
        id: String,
        /// Reads it in the task. Empty: it is files.
        command: String,
    },
    /// The copies are the names that one copy may have on the node, the newest first.
    Snapshot {
        copies: Vec<PartCopy>,
        number: u64,
    },
    Aside {
        copies: Vec<PartCopy>,
        number: u64,
    },
}

impl Aside {
    pub fn until_ms(&self) -> u64 {
        self.at_ms.saturating_add(ASIDE_MS)
    }
}

impl Restore {
    pub fn is_dump(&self) -> bool {
        self.origin.is_dump()
    }

    /// Whether a failed try is followed by another, because no task may start on the data that the part has.
    pub fn is_retried(&self) -> bool {
        self.is_needed || self.set.undoes.is_some()
    }
}

impl Origin {
    pub fn is_dump(&self) -> bool {
        matches!(self, Origin::Backup { command, .. } if !command.is_empty())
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
