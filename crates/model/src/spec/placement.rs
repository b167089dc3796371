//! Where tasks may run and where they would rather run. A change of this alone moves only tasks
//! whose node no longer satisfies it.

use serde::{Deserialize, Serialize};

use crate::constraint::{Constraint, Key};
use crate::node::Node;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Placement {
    /// All must hold.
    pub constraints: Vec<Constraint>,
    /// Labels to spread over, the most important first.
    pub spread_over: Vec<Key>,
    /// Tasks of the service on one node; 0: no limit.
    pub max_per_node: u32,
    /// None: the cluster's.
    pub strategy: Option<Strategy>,
    pub affinities: Vec<Affinity>,
}

impl Placement {
    /// The node meets all constraints.
    pub fn admits(&self, node: &Node) -> bool {
        self.constraints.iter().all(|constraint| constraint.holds(node))
    }

    /// A task that is on the node may stay. The role of its machine does not count for that: a recovery leaves one manager
    /// for a while, and must not take the tasks from the machines of the others.
    pub fn keeps(&self, node: &Node) -> bool {
        let mut lasting = self.constraints.iter().filter(|it| it.key != Key::MachineRole);
        lasting.all(|constraint| constraint.holds(node))
    }

    /// Whether a constraint has a key that came with 0.3.0.
    pub(crate) fn asks_for_machine_role(&self) -> bool {
        self.constraints.iter().any(|constraint| constraint.key == Key::MachineRole)
    }
}

/// Which of equally suitable nodes is better.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Strategy {
    /// The emptiest.
    #[default]
    Spread,
    /// The fullest that still has room.
    BinPack,
}

/// A soft wish: nodes that meet it are better, or worse when the weight is negative.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Affinity {
    pub target: AffinityTarget,
    /// -100 to 100, never 0.
    pub weight: i8,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AffinityTarget {
    /// Nodes that run a task of the service of this name.
    Service(String),
    /// Nodes that meet a condition.
    Node(Constraint),
}
