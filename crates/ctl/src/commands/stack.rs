//! `stack deploy|cancel|diff|config|ls|services|ps|logs|inspect|rm`: services of Compose files.

mod build;
mod compare;
mod config;
mod deploy;
mod diff;
mod files;
mod fixed;
mod forecast;
pub mod importing;
mod outcome;
mod present;
pub mod protection;
pub mod queue;
mod rm;
mod routes;
mod share_index;
mod short_names;
mod show;
mod teardown;

use clap::Subcommand;
use cluster_client::Error;

pub use self::compare::check;
pub use self::files::{Files, Project};
pub use self::present::stack_of;
pub use self::show::is_complete;
use super::service::logs;
use crate::invocation::Invocation;

#[derive(Debug, Subcommand)]
pub enum Verb {
    /// Deploy a Compose file, and wait until its services run
    Deploy(Box<deploy::Args>),
    /// Withdraw what a deploy has left waiting for other services
    Cancel(queue::CancelArgs),
    /// Show what a deploy would change, key by key
    Diff(diff::Args),
    /// Print the merged and resolved Compose file
    Config(config::Args),
    /// List stacks
    Ls(show::LsArgs),
    /// List the services of a stack
    Services(show::ServicesArgs),
    /// List the tasks of a stack
    Ps(show::PsArgs),
    /// Show or search the output of all tasks of a stack
    Logs(logs::StackArgs),
    /// Show what a stack consists of
    Inspect(show::InspectArgs),
    /// Remove stacks; their volumes stay
    Rm(rm::Args),
}

pub async fn run(verb: &Verb, invocation: &mut Invocation) -> Result<(), Error> {
    match verb {
        Verb::Deploy(args) => deploy::run(args, invocation).await,
        Verb::Cancel(args) => queue::cancel(args, invocation).await,
        Verb::Diff(args) => diff::run(args, invocation).await,
        Verb::Config(args) => config::run(args, invocation),
        Verb::Ls(args) => show::ls(args, invocation).await,
        Verb::Services(args) => show::services(args, invocation).await,
        Verb::Ps(args) => show::ps(args, invocation).await,
        Verb::Logs(args) => logs::of_stack(args, invocation).await,
        Verb::Inspect(args) => show::inspect(args, invocation).await,
        Verb::Rm(args) => rm::run(args, invocation).await,
    }
}

#[cfg(test)]
mod tests;
