//! Reports the nodes of a lab and their states. A node's *agent* is its manager or worker daemon.

use std::fmt;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::Lab;
use crate::error::Result;
use crate::role::NodeRole;
use crate::state::{LabNode, LabState};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum NodeState {
    Running,
    /// The node is on, but its agent is not running.
    AgentDown,
    Stopped,
    Paused,
    /// The node is on, but partitioned from some or all peers.
    Cut,
    /// The node is on, but its traffic is delayed, rate-limited or dropped at random.
    Degraded,
}

impl fmt::Display for NodeState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Running => "running",
            Self::AgentDown => "agent-down",
            Self::Stopped => "stopped",
            Self::Paused => "paused",
            Self::Cut => "cut",
            Self::Degraded => "degraded",
        })
    }
}

/// One row of `lab status`. It does not include the Raft leader, which only the cluster knows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeStatus {
    pub name: String,
    pub role: NodeRole,
    /// The node's cluster address.
    pub address: IpAddr,
    /// The node's address in the public network, if the lab has one.
    pub public_address: Option<IpAddr>,
    /// The agent's pid on the host.
    pub pid: Option<i32>,
    pub state: NodeState,
}

impl Lab {
    pub fn status(&self) -> Result<Vec<NodeStatus>> {
        let state = self.load()?;
        state.nodes.iter().map(|node| self.node_status(&state, node)).collect()
    }

    /// Returns whether `up` has finished. A lab whose `up` was interrupted can only be removed.
    pub fn is_fully_created(&self) -> Result<bool> {
        Ok(self.load()?.complete)
    }

    fn node_status(&self, state: &LabState, node: &LabNode) -> Result<NodeStatus> {
        let row = |state, pid| NodeStatus {
            name: node.name.clone(),
            role: node.role,
            address: node.address,
            public_address: node.interfaces().public_address(),
            pid,
            state,
        };
        if node.running_init().is_none() {
            return Ok(row(NodeState::Stopped, None));
        }
        let pid = self
            .with_driver(|driver| driver.find_agent_process(&self.name, &node.name))?
            .map(|agent| agent.pid);
        let node_state = if self.cgroups.is_frozen(&self.name, &node.name) {
            NodeState::Paused
        } else if state.partitions.iter().any(|rule| rule.involves(&node.name)) {
            NodeState::Cut
        } else if pid.is_none() {
            NodeState::AgentDown
        } else if state.shaping_rules.iter().any(|rule| rule.node == node.name) {
            NodeState::Degraded
        } else {
            NodeState::Running
        };
        Ok(row(node_state, pid))
    }
}
