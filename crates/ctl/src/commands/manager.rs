//! `manager ls|promote|demote|rm`
//!
//! A *spare* is a non-voting manager.

mod ls;
mod membership;

use clap::Subcommand;
use cluster_client::Error;
pub use ls::format_reachability;

use crate::invocation::Invocation;

#[derive(Debug, Subcommand)]
pub enum ManagerCommand {
    /// List the managers with their role, reachability and problems
    Ls(ls::ManagerLsArgs),
    /// Make a spare a voting manager
    Promote(membership::ManagerChangeArgs),
    /// Make a voting manager a spare: it keeps the log, but does not vote
    Demote(membership::ManagerChangeArgs),
    /// Remove a manager from the cluster; if it runs, it stops by itself
    Rm(membership::ManagerRmArgs),
}

pub async fn run(verb: &ManagerCommand, invocation: &mut Invocation) -> Result<(), Error> {
    match verb {
        ManagerCommand::Ls(args) => ls::run(args, invocation).await,
        ManagerCommand::Promote(args) => membership::run("promote", args, invocation).await,
        ManagerCommand::Demote(args) => membership::run("demote", args, invocation).await,
        ManagerCommand::Rm(args) => membership::rm(args, invocation).await,
    }
}

#[cfg(test)]
mod tests;
