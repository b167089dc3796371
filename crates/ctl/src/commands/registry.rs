//! `registry login|logout|ls`: the cluster's credentials for registries.

mod login;
mod ls;

use clap::Subcommand;
use cluster_client::Error;
use cluster_pb::control::v1::SetLoginRequest;

use crate::docker_config::normalize_registry;
use crate::invocation::Invocation;

#[derive(Debug, Subcommand)]
pub enum RegistryCommand {
    /// Store a login for a registry, so that all workers can pull from it
    Login(login::RegistryLoginArgs),
    /// Remove the login for a registry
    Logout(RegistryLogoutArgs),
    /// List the logins, without their passwords
    Ls(ls::RegistryLsArgs),
}

#[derive(Debug, clap::Args)]
pub struct RegistryLogoutArgs {
    /// HOST[:PORT][/PATH], as shown by `registry ls`
    #[arg(default_value = "docker.io")]
    registry: String,
}

pub async fn run(command: &RegistryCommand, invocation: &mut Invocation) -> Result<(), Error> {
    match command {
        RegistryCommand::Login(args) => login::run(args, invocation).await,
        RegistryCommand::Logout(args) => {
            let registry = normalize_registry(&args.registry);
            let request = SetLoginRequest { registry: registry.clone(), credentials: None };
            invocation.client()?.set_login(request).await?;
            invocation.printer.print_line(&registry)
        }
        RegistryCommand::Ls(args) => ls::run(args, invocation).await,
    }
}
