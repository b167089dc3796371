//! Volumes: data that outlives the tasks that use it.
//!
//! A volume consists of *parts*. A part is one node-local instance of the volume, and by default each slot of the
//! service has its own part. The *home* of a part is the only node whose tasks may write to it. It is set when the
//! first task is placed. Each copy of a part has an *epoch*, which determines its directory. A node opens only the copy
//! that its assignment names, so leftover copies are never mistaken for the current data.
//!
//! The *second copy* of a part is its replica on another node. An *operation id* identifies one transfer, replication, backup or
//! restore, so that a late report is not taken for the result of another. Stored data and protobuf messages call it `ticket`.
//!
//! Volumes that services of older releases use have no volume object; see [`plain`].

pub mod backup_hosts;
pub mod backups;
pub mod change;
pub mod copies;
mod locations;
mod lookup;
mod plain;
pub mod protection;
pub mod restore;
mod restore_gate;
pub mod transfer;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;

use imbl::OrdMap;
use serde::{Deserialize, Serialize};

use crate::is_default;
use crate::mutants::{Mutant, is};

use crate::id::{NodeId, ServiceId, TaskId};
use crate::service::Service;
use crate::spec::{MountKind, TaskSpec};
use crate::task::{ObservedState, Task};
use backups::BackupHistory;
use copies::SecondCopy;
use protection::{ProtectionSpec, StorageKind};
use restore::{PartRestore, PartSnapshot, SetAsideData};
use transfer::{PartTransfer, TransferFailure};

pub(crate) use plain::PlainPart;

/// The user's specification of a volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct VolumeSpec {
    #[serde(skip_serializing_if = "is_default")]
    pub labels: BTreeMap<String, String>,
    /// The scope of each part. `None` means one part for each slot, and other services that use the volume share these
    /// parts.
    #[serde(skip_serializing_if = "is_default")]
    pub per: Option<PartScope>,
    /// Options for mounting external storage instead of a node-local directory, as for Docker's `local` driver: `type`,
    /// `o`, `device`.
    #[serde(skip_serializing_if = "is_default")]
    pub options: BTreeMap<String, String>,
    /// The size of each part, which is allocated up front and cannot be exceeded. With 0, only the node's disk limits
    /// it.
    #[serde(skip_serializing_if = "is_default")]
    pub size_bytes: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub protection: ProtectionSpec,
}

/// The unit that gets its own part of a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PartScope {
    /// Each slot of one service has its own part.
    Slot,
    /// Each node has its own part, which never moves.
    Node,
    /// All tasks share one part, and run on its home.
    All,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Volume {
    /// The log index at which the volume was created. It distinguishes the volume from a later volume with the same
    /// name.
    pub id: u64,
    pub created_at_ms: u64,
    pub spec: VolumeSpec,
    /// The name of the service whose slots own the parts. It is empty until a task has been placed.
    pub owner: String,
    /// The epoch of the newest copy of any part. It only increases, so an abandoned directory is never mistaken for a
    /// new copy.
    pub last_epoch: u64,
    pub parts: OrdMap<PartName, Part>,
}

/// Identifies a part within its volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub enum PartName {
    Slot(u32),
    Node(NodeId),
    All,
}

/// One node-local instance of a volume's data.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Part {
    pub home: NodeId,
    /// The epoch of the authoritative copy. It is 0 while the initial data is still being imported.
    pub epoch: u64,
    /// The tasks that have the part attached and are not known to have ended. Their containers may write to it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub tasks: BTreeSet<TaskId>,
    /// Whether a task has run with the part. If so, later tasks must find its data.
    #[serde(default, skip_serializing_if = "is_default")]
    pub written: bool,
    #[serde(default, skip_serializing_if = "is_default")]
    pub transfer: Option<PartTransfer>,
    /// The error of the last failed transfer to another node.
    #[serde(default, skip_serializing_if = "is_default")]
    #[serde(rename = "trouble")]
    pub transfer_failure: Option<TransferFailure>,
    /// The storage format of the authoritative copy. With `None`, the volume's size determines it; see
    /// [`Volume::part_storage`].
    #[serde(default, skip_serializing_if = "is_default")]
    #[serde(rename = "form")]
    pub storage: Option<StorageKind>,
    /// The second copy: a replica on another node that can take over.
    #[serde(default, skip_serializing_if = "is_default")]
    pub second: Option<SecondCopy>,
    /// The copy that will replace `second` on another node. Until the replacement is current, `second` is kept current
    /// too.
    ///
    /// The replacement cannot take over before it is promoted to `second`. It can take over immediately afterwards,
    /// because while both copies exist, the home renews its *lease* (its permission to run the part's containers) only
    /// if the nodes of both copies respond.
    #[serde(default, skip_serializing_if = "is_default")]
    pub replacement: Option<SecondCopy>,
    /// The snapshots as the home reports them, oldest first.
    #[serde(default, skip_serializing_if = "is_default")]
    pub snapshots: Vec<PartSnapshot>,
    /// Data that a restore, rollback or takeover has replaced, and that is kept for a limited time.
    #[serde(default, skip_serializing_if = "is_default")]
    #[serde(rename = "asides")]
    pub set_aside: Vec<SetAsideData>,
    /// The ids (`number`) of the set-aside data that users removed most recently. A worker deletes this data from a
    /// disk image that stays in use. It keeps any other data that `set_aside` does not list for 7 days, because
    /// managers that were recovered from a snapshot may not know about that data.
    #[serde(default, skip_serializing_if = "is_default")]
    #[serde(rename = "removed_asides")]
    pub removed_set_aside: Vec<u64>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub backups: BackupHistory,
    #[serde(default, skip_serializing_if = "is_default")]
    pub restore: Option<PartRestore>,
    /// The outcome of the last restore, or of its last attempt.
    #[serde(default, skip_serializing_if = "is_default")]
    #[serde(rename = "restored")]
    pub last_restore: Option<OperationOutcome>,
    /// The home was removed, and a second copy or a backup may still recover the part. `home` then refers to no
    /// existing node.
    #[serde(default, skip_serializing_if = "is_default")]
    pub lost: bool,
    /// The service whose rollback also reverted this part's data. While this is set, only tasks of the service's
    /// current revision get the part. It is cleared once such a task has the part attached and no task of another
    /// revision is waiting for it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub rolled_back: Option<ServiceId>,
    /// A previous backup target of the cluster that has backups of this part. It is empty if none is known.
    #[serde(default, skip_serializing_if = "is_default")]
    pub former_backup_target: String,
}

/// The result of a backup, check or restore.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OperationOutcome {
    /// Identifies the operation.
    #[serde(rename = "ticket")]
    pub operation_id: u64,
    pub at_ms: u64,
    #[serde(default, skip_serializing_if = "is_default")]
    pub error: Option<String>,
}

/// Identifies one copy of a part, which has its own directory on a node.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PartCopy {
    pub volume_id: u64,
    pub part: PartName,
    pub epoch: u64,
    /// The volume's name, for display.
    pub volume: String,
}

impl VolumeSpec {
    /// Whether the volume mounts external storage, so that nodes store none of its data.
    pub fn is_external(&self) -> bool {
        !self.options.is_empty()
    }
}

impl Volume {
    pub fn part_copy(&self, name: &str, part: PartName, epoch: u64) -> PartCopy {
        PartCopy { volume_id: self.id, part, epoch, volume: name.to_owned() }
    }

    pub(crate) fn next_epoch(&mut self) -> u64 {
        self.last_epoch += 1;
        self.last_epoch
    }

    /// Whether the volume allows only one task of a slot to write at a time. Several replicas that share a part can
    /// handle concurrent writers, but a single replica may not.
    pub fn is_single_writer(&self, service: &Service) -> bool {
        match self.spec.per {
            _ if self.spec.is_external() => false,
            None | Some(PartScope::Slot) => true,
            Some(PartScope::All) => service.replicas() == 1,
            Some(PartScope::Node) => false,
        }
    }
}

impl Part {
    pub fn new(home: NodeId, epoch: u64) -> Self {
        Self {
            home,
            epoch,
            tasks: BTreeSet::new(),
            written: false,
            transfer: None,
            transfer_failure: None,
            storage: None,
            second: None,
            replacement: None,
            snapshots: Vec::new(),
            set_aside: Vec::new(),
            removed_set_aside: Vec::new(),
            backups: BackupHistory::default(),
            restore: None,
            last_restore: None,
            lost: false,
            rolled_back: None,
            former_backup_target: String::new(),
        }
    }

    /// Whether a task has the part attached, so that a container may still write to it.
    pub fn is_attached(&self) -> bool {
        !self.tasks.is_empty() && !is(Mutant::CopiedTooEarly)
    }

    /// Returns the part for a state that was recovered from a snapshot. The original cluster may have changed the part
    /// since then.
    pub(crate) fn after_recovery(&self, version: crate::ClusterVersion) -> Self {
        let cancelled = self.transfer.as_ref().map(|transfer| TransferFailure {
            to: transfer.to,
            at_ms: transfer.begun_at_ms,
            message: "the managers were recovered meanwhile".to_owned(),
        });
        let second = self.second.clone().map(|second| second.after_recovery(version));
        Self {
            second,
            replacement: None,
            backups: BackupHistory { run: None, ..self.backups.clone() },
            restore: self.restore.clone().and_then(PartRestore::after_recovery),
            // The part's first task may have run since the snapshot.
            written: self.epoch > 0,
            transfer: None,
            transfer_failure: cancelled.or_else(|| self.transfer_failure.clone()),
            ..self.clone()
        }
    }

    /// Whether the part is currently closed, which means that no task may start with it.
    pub fn is_closed(&self) -> bool {
        self.epoch == 0
            || self.lost
            || self.transfer.as_ref().is_some_and(|transfer| transfer.closed)
            // A dump (a backup that a command produced) is loaded by a task. The part therefore opens once the
            // restore's target copy has become the authoritative copy.
            || self.restore.as_ref().is_some_and(|restore| !restore.is_dump() || restore.epoch != self.epoch)
            || self.backups.run.as_ref().is_some_and(|run| run.closes_part())
            || self.takeover().is_some_and(|takeover| takeover.cause == copies::TakeoverCause::Failed)
    }
}

impl fmt::Display for PartScope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            PartScope::Slot => "slot",
            PartScope::Node => "node",
            PartScope::All => "all",
        })
    }
}

impl FromStr for PartScope {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "slot" => Ok(PartScope::Slot),
            "node" => Ok(PartScope::Node),
            "all" => Ok(PartScope::All),
            _ => Err(format!("`{text}` is unknown; use slot, node or all")),
        }
    }
}

const ALL_PART_NAME: &str = "all";
const SLOT_DIGITS_MAX: usize = 10;

impl fmt::Display for PartName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            PartName::Slot(slot) => slot.fmt(f),
            PartName::Node(node) => node.fmt(f),
            PartName::All => f.write_str(ALL_PART_NAME),
        }
    }
}

impl FromStr for PartName {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text == ALL_PART_NAME {
            return Ok(PartName::All);
        }
        // Node ids are longer than slot numbers.
        if let Some(Ok(slot)) = (text.len() <= SLOT_DIGITS_MAX).then(|| text.parse()) {
            return Ok(PartName::Slot(slot));
        }
        let node = text.parse().map_err(|_| format!("`{text}` is no part of a volume"))?;
        Ok(PartName::Node(node))
    }
}

impl From<PartName> for String {
    fn from(part: PartName) -> Self {
        part.to_string()
    }
}

impl TryFrom<String> for PartName {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl TaskSpec {
    /// Returns the names of the volumes that the spec mounts.
    pub fn volumes(&self) -> impl Iterator<Item = &str> {
        self.container.mounts.iter().filter_map(|mount| match &mount.kind {
            MountKind::Volume { name } => Some(name.as_str()),
            MountKind::Bind { .. } | MountKind::Tmpfs { .. } => None,
        })
    }

    /// Whether the spec mounts the volume read-write.
    pub fn writes_volume(&self, name: &str) -> bool {
        self.container.mounts.iter().any(|mount| match &mount.kind {
            MountKind::Volume { name: mounted } => mounted == name && !mount.read_only,
            MountKind::Bind { .. } | MountKind::Tmpfs { .. } => false,
        })
    }

    /// Whether the spec mounts any volume. This is evaluated for every service in each planning pass, and most services
    /// have no mounts.
    #[inline]
    pub fn uses_volumes(&self) -> bool {
        !self.container.mounts.is_empty() && self.volumes().next().is_some()
    }
}

impl Task {
    /// Whether the task's container has started, so that it may have written data.
    pub fn has_started(&self) -> bool {
        let state = self.status.state;
        self.status.started_at_ms > 0
            || matches!(
                state,
                ObservedState::Starting
                    | ObservedState::Running
                    | ObservedState::Complete
                    | ObservedState::Failed
            )
    }
}

#[cfg(test)]
mod tests;

/// Identifies a part at the epoch that the proposer of a change observed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PartAtEpoch {
    pub volume: String,
    pub part: PartName,
    pub epoch: u64,
}
