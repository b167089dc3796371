//! `manager ls|promote|demote|rm`

mod ls;
mod steer;

use clap::Subcommand;
use cluster_client::Error;
pub use ls::heard;

use crate::invocation::Invocation;

#[derive(Debug, Subcommand)]
pub enum Verb {
    /// List the managers with their role, reachability and problems
    Ls(ls::Args),
    /// Make a spare a voting manager
    Promote(steer::Args),
    /// Make a voting manager a spare: it keeps the log, but does not vote
    Demote(steer::Args),
    /// Remove a manager from the cluster; if it runs, it stops by itself
    Rm(steer::RmArgs),
}

pub async fn run(verb: &Verb, invocation: &mut Invocation) -> Result<(), Error> {
    match verb {
        Verb::Ls(args) => ls::run(args, invocation).await,
        Verb::Promote(args) => steer::run("promote", args, invocation).await,
        Verb::Demote(args) => steer::run("demote", args, invocation).await,
        Verb::Rm(args) => steer::rm(args, invocation).await,
    }
}

#[cfg(test)]
mod tests;
