//! `service create|ls|ps|inspect|scale|update|rollback|history|diff|promote|restart|hook|rm|logs`

pub(super) mod check;
pub(super) mod converge;
pub(super) mod create;
pub(super) mod diff;
pub(super) mod docker_socket;
pub(super) mod doubts;
pub(super) mod dry_run;
mod history;
mod hook;
pub(super) mod images;
mod inspect;
pub(super) mod logs;
pub mod ls;
mod options;
pub(super) mod order;
mod ps;
pub(super) mod registry;
mod removal;
mod restart;
mod rm;
mod rollback;
pub(super) mod routing;
mod scale;
mod settings;
mod steer;
mod update;
mod version;

use clap::Subcommand;
use cluster_client::Error;

pub use self::dry_run::{DryRun, show as show_forecast};
pub use self::inspect::{Args as Inspect, run as inspect};
pub use self::ps::{TaskList, in_order, is_wanted};
pub use self::settings::placement::Strategy;
use crate::invocation::Invocation;

#[derive(Debug, Subcommand)]
pub enum Verb {
    /// Create a service and wait until it runs
    Create(Box<create::Args>),
    /// List services
    Ls(ls::Args),
    /// List the tasks of services, the newest of each slot first
    Ps(ps::Args),
    /// Show everything about a service
    Inspect(inspect::Args),
    /// Set the number of replicas of services
    Scale(scale::Args),
    /// Change a service and wait until the change runs
    Update(Box<update::Args>),
    /// Roll back to an older revision and wait until it runs
    Rollback(rollback::Args),
    /// List the revisions of a service
    History(history::Args),
    /// Show the differences between two revisions of a service
    Diff(diff::Args),
    /// Promote the canaries of an update and wait until the update completes
    Promote(steer::PromoteArgs),
    /// Replace every task under the update policy, and wait until that is done
    Restart(restart::Args),
    /// Print a URL that lets CI deploy another tag of a service's image
    Hook(hook::Args),
    /// Remove services
    Rm(rm::Args),
    /// Print the logs of a service or of one task
    Logs(logs::Args),
}

pub async fn run(verb: &Verb, invocation: &mut Invocation) -> Result<(), Error> {
    match verb {
        Verb::Create(args) => create::run(args, invocation).await,
        Verb::Ls(args) => ls::run(args, invocation).await,
        Verb::Ps(args) => ps::run(args, invocation).await,
        Verb::Inspect(args) => inspect::run(args, invocation).await,
        Verb::Scale(args) => scale::run(args, invocation).await,
        Verb::Update(args) => update::run(args, invocation).await,
        Verb::Rollback(args) => rollback::run(args, invocation).await,
        Verb::History(args) => history::run(args, invocation).await,
        Verb::Diff(args) => diff::run(args, invocation).await,
        Verb::Promote(args) => steer::promote(args, invocation).await,
        Verb::Restart(args) => restart::run(args, invocation).await,
        Verb::Hook(args) => hook::run(args, invocation).await,
        Verb::Rm(args) => rm::run(args, invocation).await,
        Verb::Logs(args) => logs::run(args, invocation).await,
    }
}

#[cfg(test)]
mod tests;
