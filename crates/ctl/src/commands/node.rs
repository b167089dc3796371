//! `node add|ls|inspect|ps|top|update|drain|undrain|rm`

mod add;
mod drain;
mod inspect;
pub mod ls;
mod ps;
mod rm;
mod undrain;
mod update;

use clap::Subcommand;
use cluster_client::Error;
use cluster_wire::states::{HasState, NodeRole};

pub use self::inspect::{NodeInspectArgs as Inspect, run as inspect};
use crate::commands::top;
use crate::invocation::Invocation;

#[derive(Debug, Subcommand)]
pub enum NodeCommand {
    /// Add machines to the cluster over SSH
    Add(add::NodeAddArgs),
    /// List workers and managers
    Ls(ls::NodeLsArgs),
    /// Show everything about a node
    Inspect(inspect::NodeInspectArgs),
    /// List the tasks on nodes
    Ps(ps::NodePsArgs),
    /// Show the resource usage of worker hosts
    Top(top::TopDisplayArgs),
    /// Change a worker's availability or labels
    Update(update::NodeUpdateArgs),
    /// Move a worker's tasks to other nodes and wait until it is empty
    Drain(drain::NodeDrainArgs),
    /// Let drained workers accept tasks again
    #[command(visible_alias = "activate")]
    Undrain(undrain::NodeUndrainArgs),
    /// Remove workers that are down and managers that no longer exist
    Rm(rm::NodeRmArgs),
}

pub async fn run(command: &NodeCommand, invocation: &mut Invocation) -> Result<(), Error> {
    match command {
        NodeCommand::Add(args) => add::run(args, invocation).await,
        NodeCommand::Ls(args) => ls::run(args, invocation).await,
        NodeCommand::Inspect(args) => inspect::run(args, invocation).await,
        NodeCommand::Ps(args) => ps::run(args, invocation).await,
        NodeCommand::Top(options) => top::run_nodes(options, invocation).await,
        NodeCommand::Update(args) => update::run(args, invocation).await,
        NodeCommand::Drain(args) => drain::run(args, invocation).await,
        NodeCommand::Undrain(args) => undrain::run(args, invocation).await,
        NodeCommand::Rm(args) => rm::run(args, invocation).await,
    }
}

/// Fails for a manager: managers are listed as nodes, but only workers have an availability and labels.
fn require_worker(node: &cluster_pb::types::v1::Node, action: &str) -> Result<(), Error> {
    if node.is(NodeRole::Manager) {
        let message = format!("{} is a manager; only workers can be {action}", node.name);
        return Err(Error::refused(message).hint("`clusterctl node ls` shows each node's role"));
    }
    Ok(())
}

#[cfg(test)]
mod tests;
