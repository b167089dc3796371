//! Identifies the server that runs a node. A copy of a disk has the node's certificate and boot counter too, so neither
//! proves which server is the node.
//!
//! An *instance* is one boot of one server, and has a random id that is kept in memory. A new instance replaces the
//! recorded one only if that has stopped: it first records a *claim*, which the recorded instance refutes by answering.

use serde::{Deserialize, Serialize};

use crate::id::NodeId;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeInstance {
    /// The id of the admitted instance, or 0 if none is known. Workers before 0.5.0 have no id.
    pub id: u64,
    /// The latest claim of another instance.
    pub claim: Option<InstanceClaim>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct InstanceClaim {
    pub id: u64,
    /// The address from which the claiming server connects.
    pub address: String,
    /// Set once the admitted instance has answered after the claim, which shows that two servers have the same identity.
    pub refused_at_ms: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct InstanceChange {
    pub node: NodeId,
    /// The id of the admitted instance that the proposer has read. The change is rejected if that has been replaced.
    pub admitted: u64,
    pub step: InstanceStep,
    pub at_ms: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum InstanceStep {
    Claim {
        id: u64,
        address: String,
    },
    Refuse {
        id: u64,
    },
    Admit {
        id: u64,
        /// Whether the instance's boot counter shows that its disk was restored from an earlier copy.
        has_older_disk: bool,
    },
}

impl NodeInstance {
    /// Returns the id of the instance whose claim is not decided yet.
    pub fn open_claim(&self) -> Option<u64> {
        self.claim.as_ref().filter(|claim| claim.refused_at_ms.is_none()).map(|claim| claim.id)
    }

    pub fn has_refused(&self, id: u64) -> bool {
        self.claim.as_ref().is_some_and(|claim| claim.id == id && claim.refused_at_ms.is_some())
    }
}
