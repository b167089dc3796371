//! `node ls|inspect|ps|top|update|drain|undrain|rm`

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

pub use self::inspect::{Args as Inspect, run as inspect};
use crate::commands::top;
use crate::invocation::Invocation;

#[derive(Debug, Subcommand)]
pub enum Verb {
    /// List workers and managers
    Ls(ls::Args),
    /// Show everything about a node
    Inspect(inspect::Args),
    /// List the tasks on nodes
    Ps(ps::Args),
    /// Show what the machines of workers use
    Top(top::Options),
    /// Change a worker's availability or labels
    Update(update::Args),
    /// Move a worker's tasks to other nodes and wait until it is empty
    Drain(drain::Args),
    /// Let drained workers accept tasks again
    #[command(visible_alias = "activate")]
    Undrain(undrain::Args),
    /// Remove workers that are down and managers that no longer exist
    Rm(rm::Args),
}

pub async fn run(verb: &Verb, invocation: &mut Invocation) -> Result<(), Error> {
    match verb {
        Verb::Ls(args) => ls::run(args, invocation).await,
        Verb::Inspect(args) => inspect::run(args, invocation).await,
        Verb::Ps(args) => ps::run(args, invocation).await,
        Verb::Top(options) => top::run_nodes(options, invocation).await,
        Verb::Update(args) => update::run(args, invocation).await,
        Verb::Drain(args) => drain::run(args, invocation).await,
        Verb::Undrain(args) => undrain::run(args, invocation).await,
        Verb::Rm(args) => rm::run(args, invocation).await,
    }
}

/// Managers are listed among the nodes, but only workers have an availability and labels.
fn require_worker(node: &cluster_pb::types::v1::Node, doing: &str) -> Result<(), Error> {
    if node.is(NodeRole::Manager) {
        let message = format!("{} is a manager; only workers can be {doing}", node.name);
        return Err(Error::refused(message).hint("`clusterctl node ls` shows each node's role"));
    }
    Ok(())
}

#[cfg(test)]
mod tests;
