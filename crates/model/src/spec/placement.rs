//! Placement constraints and preferences. A change of the placement alone moves only the tasks whose node no longer
//! satisfies it.

use serde::{Deserialize, Serialize};

use crate::constraint::{Constraint, ConstraintKey};
use crate::node::Node;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Placement {
    /// A node must satisfy all constraints.
    pub constraints: Vec<Constraint>,
    /// Labels to spread over, the most important first.
    pub spread_over: Vec<ConstraintKey>,
    /// Maximum number of the service's tasks on one node. 0 means no limit.
    pub max_per_node: u32,
    /// `None` means the cluster's strategy.
    pub strategy: Option<PlacementStrategy>,
    pub affinities: Vec<Affinity>,
}

impl Placement {
    /// Whether the node meets all constraints.
    pub fn allows_node(&self, node: &Node) -> bool {
        self.constraints.iter().all(|constraint| constraint.matches_node(node))
    }

    /// Whether a task that is already on the node may stay. Constraints on the host's role (whether it also runs a
    /// manager) are ignored: after a recovery, the cluster temporarily has only one manager, so enforcing them would
    /// evict tasks from the hosts whose managers have not rejoined yet.
    pub fn allows_existing_task(&self, node: &Node) -> bool {
        let mut enforced = self
            .constraints
            .iter()
            .filter(|constraint| constraint.key != ConstraintKey::MachineRole);
        enforced.all(|constraint| constraint.matches_node(node))
    }

    /// Whether a constraint uses the host's role, a key that was added in 0.3.0.
    pub(crate) fn uses_machine_role(&self) -> bool {
        self.constraints.iter().any(|constraint| constraint.key == ConstraintKey::MachineRole)
    }
}

/// The strategy for choosing among equally suitable nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum PlacementStrategy {
    /// Prefers the least loaded node.
    #[default]
    Spread,
    /// Prefers the most loaded node that still has enough capacity.
    BinPack,
}

/// A soft preference. Matching nodes rank higher, or lower if the weight is negative.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Affinity {
    pub target: AffinityTarget,
    /// A value from -100 to 100, but not 0.
    pub weight: i8,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AffinityTarget {
    /// Nodes that run a task of the named service.
    Service(String),
    /// Nodes that meet a constraint.
    Node(Constraint),
}
