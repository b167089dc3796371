//! Volumes: data that outlives the tasks that use it.
//!
//! A volume has *parts*, by default one for each slot of the service that uses it. A part has a *home*: the only node
//! whose tasks may write it, from the first task on that was placed there. Each copy of a part has an *epoch*, which
//! names its folder: a node opens the copy that its assignment names, and no other, so what lies about from earlier
//! is never taken for the data.
//!
//! Volumes that services of earlier releases use have no such object, see [`plain`].

pub mod backup_hosts;
pub mod backups;
pub mod change;
pub mod copies;
mod finding;
mod holding;
pub mod moving;
mod plain;
pub mod protection;
pub mod restoring;
mod withholding;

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
use crate::task::{Observed, Task};
use backups::Backups;
use copies::SecondCopy;
use moving::{Transfer, Trouble};
use protection::{Form, Protection};
use restoring::{Aside, Restore, Snapshot};

pub(crate) use plain::PlainPart;

/// What users ask a volume to be.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct VolumeSpec {
    #[serde(skip_serializing_if = "is_default")]
    pub labels: BTreeMap<String, String>,
    /// What has a part of its own. None: each slot, and other services that name the volume share the parts.
    #[serde(skip_serializing_if = "is_default")]
    pub per: Option<Per>,
    /// Mounted instead of folders of nodes, under the names of Docker's `local` driver: `type`, `o`, `device`.
    #[serde(skip_serializing_if = "is_default")]
    pub options: BTreeMap<String, String>,
    /// Room for each part, taken at once and never exceeded; 0: what the node's disk has.
    #[serde(skip_serializing_if = "is_default")]
    pub size_bytes: u64,
    #[serde(skip_serializing_if = "is_default")]
    pub protection: Protection,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Per {
    /// Of one service.
    Slot,
    /// Each node has its own, which stays there.
    Node,
    /// One part for all tasks, which run where it is.
    All,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Volume {
    /// Log index of its creation: another volume that gets the name later is not this one.
    pub id: u64,
    pub created_at_ms: u64,
    pub spec: VolumeSpec,
    /// Name of the service whose slots the parts belong to; empty until one was placed.
    pub owner: String,
    /// Of the newest copy of any part. It only grows, so that no folder that was given up is ever taken for a new one.
    pub last_epoch: u64,
    pub parts: OrdMap<PartName, Part>,
}

/// Which part of a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub enum PartName {
    Slot(u32),
    Node(NodeId),
    All,
}

/// Data that belongs together.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Part {
    pub home: NodeId,
    /// Of the copy that counts; 0 while it is still brought in from elsewhere.
    pub epoch: u64,
    /// Those that were given it and have not ended, as far as the managers know: their containers may write it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub tasks: BTreeSet<TaskId>,
    /// A task ran with it: later ones must find what that wrote.
    #[serde(default, skip_serializing_if = "is_default")]
    pub written: bool,
    #[serde(default, skip_serializing_if = "is_default")]
    pub transfer: Option<Transfer>,
    /// Why it did not get to another node.
    #[serde(default, skip_serializing_if = "is_default")]
    pub trouble: Option<Trouble>,
    /// How its copy is stored. None: as the size of its volume says, see [`Volume::form`].
    #[serde(default, skip_serializing_if = "is_default")]
    pub form: Option<Form>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub second: Option<SecondCopy>,
    /// The copy that will replace `second` on another node. Until it is current, `second` is kept current too. It cannot
    /// take over before its promotion, but can at once afterwards: the lease needs the answers of both nodes meanwhile.
    #[serde(default, skip_serializing_if = "is_default")]
    pub replacement: Option<SecondCopy>,
    /// As its home reports them, the oldest first.
    #[serde(default, skip_serializing_if = "is_default")]
    pub snapshots: Vec<Snapshot>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub asides: Vec<Aside>,
    /// The numbers of the last asides that users removed. A worker deletes these from an image that stays in use. It
    /// keeps other unlisted ones for 7 days, because recovered managers may not know of them.
    #[serde(default, skip_serializing_if = "is_default")]
    pub removed_asides: Vec<u64>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub backups: Backups,
    #[serde(default, skip_serializing_if = "is_default")]
    pub restore: Option<Restore>,
    /// How the last restore ended, or its last try.
    #[serde(default, skip_serializing_if = "is_default")]
    pub restored: Option<Outcome>,
    /// Its home was removed, and a second copy or backup may bring it back. `home` names no node then.
    #[serde(default, skip_serializing_if = "is_default")]
    pub lost: bool,
    /// It went back with this service. Tasks of other revisions than the service's do not get it, until one of
    /// that revision has it and none of them waits any more.
    #[serde(default, skip_serializing_if = "is_default")]
    pub rolled_back: Option<ServiceId>,
    /// A target that the cluster has left and that has backups of this part. It is empty if none is known.
    #[serde(default, skip_serializing_if = "is_default")]
    pub former_backup_target: String,
}

/// How a piece of work ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Outcome {
    pub ticket: u64,
    pub at_ms: u64,
    #[serde(default, skip_serializing_if = "is_default")]
    pub error: Option<String>,
}

/// A copy of a part, in a folder of its own on some node.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PartCopy {
    pub volume_id: u64,
    pub part: PartName,
    pub epoch: u64,
    /// For people.
    pub volume: String,
}

impl VolumeSpec {
    /// It is mounted from elsewhere, so nodes keep nothing of it.
    pub fn is_mounted(&self) -> bool {
        !self.options.is_empty()
    }
}

impl Volume {
    pub fn copy(&self, name: &str, part: PartName, epoch: u64) -> PartCopy {
        PartCopy { volume_id: self.id, part, epoch, volume: name.to_owned() }
    }

    pub(crate) fn next_epoch(&mut self) -> u64 {
        self.last_epoch += 1;
        self.last_epoch
    }

    /// No two tasks of a slot write it at once. Replicas that share a folder can do that, a single one may not.
    pub fn is_written_alone(&self, service: &Service) -> bool {
        match self.spec.per {
            _ if self.spec.is_mounted() => false,
            None | Some(Per::Slot) => true,
            Some(Per::All) => service.replicas() == 1,
            Some(Per::Node) => false,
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
            trouble: None,
            form: None,
            second: None,
            replacement: None,
            snapshots: Vec::new(),
            asides: Vec::new(),
            removed_asides: Vec::new(),
            backups: Backups::default(),
            restore: None,
            restored: None,
            lost: false,
            rolled_back: None,
            former_backup_target: String::new(),
        }
    }

    /// A container may still write it.
    pub fn is_held(&self) -> bool {
        !self.tasks.is_empty() && !is(Mutant::CopiedTooEarly)
    }

    /// As far as a state knows it that others may have gone on from.
    pub(crate) fn recovered(&self) -> Self {
        let called_off = self.transfer.as_ref().map(|transfer| Trouble {
            to: transfer.to,
            at_ms: transfer.begun_at_ms,
            message: "the managers were recovered meanwhile".to_owned(),
        });
        let second = self.second.clone().map(SecondCopy::recovered);
        Self {
            second,
            replacement: None,
            backups: Backups { run: None, ..self.backups.clone() },
            restore: self.restore.clone().filter(|restore| restore.is_needed),
            // Its first task may have run since.
            written: self.epoch > 0,
            transfer: None,
            trouble: called_off.or_else(|| self.trouble.clone()),
            ..self.clone()
        }
    }

    /// No task may begin with it at present.
    pub fn is_closed(&self) -> bool {
        self.epoch == 0
            || self.lost
            || self.transfer.as_ref().is_some_and(|transfer| transfer.closed)
            // A dump is read by a task, once the copy that gets it is the part.
            || self.restore.as_ref().is_some_and(|it| !it.is_dump() || it.epoch != self.epoch)
            || self.backups.run.as_ref().is_some_and(|run| run.closes_part())
            || self.takeover().is_some_and(|takeover| takeover.cause == copies::Cause::Failed)
    }
}

impl fmt::Display for Per {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Per::Slot => "slot",
            Per::Node => "node",
            Per::All => "all",
        })
    }
}

impl FromStr for Per {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "slot" => Ok(Per::Slot),
            "node" => Ok(Per::Node),
            "all" => Ok(Per::All),
            _ => Err(format!("`{text}` is unknown; use slot, node or all")),
        }
    }
}

const ALL: &str = "all";
const SLOT_DIGITS_MAX: usize = 10;

impl fmt::Display for PartName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            PartName::Slot(slot) => slot.fmt(f),
            PartName::Node(node) => node.fmt(f),
            PartName::All => f.write_str(ALL),
        }
    }
}

impl FromStr for PartName {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text == ALL {
            return Ok(PartName::All);
        }
        // Ids of nodes are longer.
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
    /// Names of the volumes that tasks use.
    pub fn volumes(&self) -> impl Iterator<Item = &str> {
        self.container.mounts.iter().filter_map(|mount| match &mount.kind {
            MountKind::Volume { name } => Some(name.as_str()),
            MountKind::Bind { .. } | MountKind::Tmpfs { .. } => None,
        })
    }

    /// It can change what is in the volume.
    pub fn writes_volume(&self, name: &str) -> bool {
        self.container.mounts.iter().any(|mount| match &mount.kind {
            MountKind::Volume { name: used } => used == name && !mount.read_only,
            MountKind::Bind { .. } | MountKind::Tmpfs { .. } => false,
        })
    }

    /// Asked of every service in each pass, and mostly there are no mounts at all.
    #[inline]
    pub fn uses_volumes(&self) -> bool {
        !self.container.mounts.is_empty() && self.volumes().next().is_some()
    }
}

impl Task {
    /// A container of it ran, so it may have written data.
    pub fn has_started(&self) -> bool {
        let state = self.status.state;
        self.status.started_at_ms > 0
            || matches!(
                state,
                Observed::Starting | Observed::Running | Observed::Complete | Observed::Failed
            )
    }
}

#[cfg(test)]
mod tests;

/// Identifies a part at the epoch that the proposer of a change observed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PartAt {
    pub volume: String,
    pub part: PartName,
    pub epoch: u64,
}
