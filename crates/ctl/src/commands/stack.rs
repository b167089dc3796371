//! `stack deploy|rollback|restart|cancel|diff|config|source|require|extend|ls|services|ps|logs|inspect|rm`: manages the services that Compose files define.

mod branch;
mod build;
mod cluster_objects;
mod compare;
mod config;
mod deploy;
mod diff;
#[cfg(target_os = "linux")]
pub mod docker_import;
mod extend;
mod files;
mod forecast;
mod immutable;
mod isolation;
mod private_files;
pub mod project;
pub mod protection;
pub mod queue;
mod require;
mod restart;
mod rm;
mod rollback;
mod route_index;
mod routes;
mod service_status;
mod short_names;
mod show;
mod source;
mod teardown;

use clap::Subcommand;
use cluster_client::Error;
use cluster_pb::types::v1::Service;
use cluster_pb::types::v1::service_spec::Mode;

pub use self::cluster_objects::stack_of;
pub use self::compare::validate_stack;
pub use self::files::{ComposeFileArgs, ComposeProject, LoadError};
pub use self::show::has_converged;
use super::service::logs;
use crate::invocation::Invocation;

#[derive(Debug, Subcommand)]
pub enum StackCommand {
    /// Deploy a Compose file, and wait until its services run
    Deploy(Box<deploy::StackDeployArgs>),
    /// Undo the latest deploy
    Rollback(rollback::StackRollbackArgs),
    /// Replace the tasks of all services, without changing them
    Restart(restart::StackRestartArgs),
    /// Cancel the queued changes of a deploy that still wait for other services
    Cancel(queue::StackCancelArgs),
    /// Show what a deploy would change, key by key
    Diff(diff::StackDiffArgs),
    /// Print the merged and resolved Compose file
    Config(config::StackConfigArgs),
    /// Print the Compose files that a deploy has stored in the cluster
    Source(source::StackSourceArgs),
    /// Require a runtime or a user namespace for all services of a stack
    Require(require::StackRequireArgs),
    /// Postpone the expiry of a branch, without a deploy
    Extend(extend::StackExtendArgs),
    /// List stacks
    Ls(show::StackLsArgs),
    /// List the services of a stack
    Services(show::StackServicesArgs),
    /// List the tasks of a stack
    Ps(show::StackPsArgs),
    /// Show or search the output of all tasks of a stack
    Logs(logs::StackLogsArgs),
    /// Show what a stack consists of
    Inspect(show::StackInspectArgs),
    /// Remove stacks, whose volumes stay, or branches
    Rm(rm::StackRmArgs),
}

pub async fn run(command: &StackCommand, invocation: &mut Invocation) -> Result<(), Error> {
    match command {
        StackCommand::Deploy(args) => deploy::run(args, invocation).await,
        StackCommand::Rollback(args) => rollback::run(args, invocation).await,
        StackCommand::Restart(args) => restart::run(args, invocation).await,
        StackCommand::Cancel(args) => queue::cancel(args, invocation).await,
        StackCommand::Diff(args) => diff::run(args, invocation).await,
        StackCommand::Config(args) => config::run(args, invocation).await,
        StackCommand::Source(args) => source::run(args, invocation).await,
        StackCommand::Require(args) => require::run(args, invocation).await,
        StackCommand::Extend(args) => extend::run(args, invocation).await,
        StackCommand::Ls(args) => show::ls(args, invocation).await,
        StackCommand::Services(args) => show::services(args, invocation).await,
        StackCommand::Ps(args) => show::ps(args, invocation).await,
        StackCommand::Logs(args) => logs::print_stack_logs(args, invocation).await,
        StackCommand::Inspect(args) => show::inspect(args, invocation).await,
        StackCommand::Rm(args) => rm::run(args, invocation).await,
    }
}

fn is_job(service: &Service) -> bool {
    service
        .spec
        .as_ref()
        .is_some_and(|spec| matches!(spec.mode(), Mode::ReplicatedJob | Mode::GlobalJob))
}

#[cfg(test)]
mod tests;
