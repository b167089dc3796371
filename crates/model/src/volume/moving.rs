//! Data on its way to another node.
//!
//! *Flow*: the home's worker copies the part while tasks go on writing. Then the part is *closed*: no task begins
//! with it, those that have it end, and the last difference follows. One entry of the log makes the copy the part and
//! its node the home.
//! *On failure* before that entry everything stays at home, and the copy is thrown away.

use serde::{Deserialize, Serialize};

use super::protection::Form;
use super::{Part, PartName, Volume};
use crate::id::NodeId;
use crate::is_default;
use crate::state::State;
use crate::task::Task;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Transfer {
    /// Random: the receiving worker knows the sender by it.
    pub ticket: u64,
    pub to: NodeId,
    /// Of the copy there.
    pub epoch: u64,
    pub begun_at_ms: u64,
    /// Nobody begins with the part any more.
    #[serde(default, skip_serializing_if = "is_default")]
    pub closed: bool,
    /// What is brought in, instead of the part's own data.
    #[serde(default, skip_serializing_if = "is_default")]
    pub source: Option<Source>,
    /// How the copy there is stored, as in [`Part::form`].
    #[serde(default, skip_serializing_if = "is_default")]
    pub form: Option<Form>,
    /// A live import has copied what there was, and waits until a user closes it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub awaits_finish: bool,
}

/// Data that the cluster does not know yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Source {
    pub node: NodeId,
    /// Absolute.
    pub path: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Trouble {
    pub to: NodeId,
    pub at_ms: u64,
    pub message: String,
}

/// What a worker reports of a copy that it was asked to make.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Copied {
    pub ticket: u64,
    /// Nobody had the part meanwhile.
    pub last: bool,
    pub error: Option<String>,
}

/// What a node has to do for a transfer now.
#[derive(Clone, Copy, Debug)]
pub struct Sending<'a> {
    pub volume: &'a str,
    pub of: &'a Volume,
    pub name: PartName,
    pub part: &'a Part,
    pub transfer: &'a Transfer,
    /// Nobody has the part any more: what is copied now is all there is.
    pub last: bool,
}

impl Transfer {
    /// The node that has the data.
    pub fn from(&self, part: &Part) -> NodeId {
        self.source.as_ref().map_or(part.home, |source| source.node)
    }
}

impl State {
    pub fn transfers(&self) -> impl Iterator<Item = (&str, &Volume, PartName, &Part, &Transfer)> {
        self.volumes().flat_map(|(name, volume)| {
            volume.parts.iter().filter_map(move |(part_name, part)| {
                Some((name, volume, *part_name, part, part.transfer.as_ref()?))
            })
        })
    }

    /// What a node has to send: nothing while those that have a closed part still end.
    pub fn sendings(&self, node: NodeId) -> impl Iterator<Item = Sending<'_>> {
        let own = self.transfers().filter(move |(.., part, transfer)| transfer.from(part) == node);
        own.filter_map(|(volume, of, name, part, transfer)| {
            let last = transfer.closed;
            let is_held = transfer.source.is_none() && part.is_held();
            let waits = if last { is_held } else { transfer.awaits_finish };
            (!waits).then_some(Sending { volume, of, name, part, transfer, last })
        })
    }

    /// Tasks that have a part and go on elsewhere once it is there.
    pub fn followers<'a>(&'a self, part: &'a Part, to: NodeId) -> impl Iterator<Item = &'a Task> {
        let tasks = part.tasks.iter().filter_map(|id| self.task(*id));
        tasks.filter(move |task| task.fills_slot() && task.node != Some(to))
    }

    /// Nodes that may have something to do for one of the volumes beside running tasks.
    pub fn nodes_at_work<'a>(&'a self, volumes: &'a [String]) -> impl Iterator<Item = NodeId> {
        let parts = volumes.iter().filter_map(|name| Some(self.volume(name)?.parts.values()));
        parts.flatten().flat_map(|part| {
            let ends = part.transfer.iter().flat_map(|transfer| [transfer.from(part), transfer.to]);
            let ends = ends.chain(part.replicas().map(|replica| replica.node));
            let run = part.backups.run.as_ref().map(|run| run.node);
            let restore = part.restore.as_ref().and_then(|restore| restore.node);
            ends.chain([Some(part.home), run, restore].into_iter().flatten())
        })
    }
}
