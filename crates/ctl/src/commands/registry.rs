//! `registry login|logout|ls`: the cluster's credentials for registries.

mod login;
mod ls;

use clap::Subcommand;
use cluster_client::Error;
use cluster_pb::control::v1::SetLoginRequest;

use crate::docker_config::registry_name;
use crate::invocation::Invocation;

#[derive(Debug, Subcommand)]
pub enum Verb {
    /// Store a login for a registry, so that all workers can pull from it
    Login(login::Args),
    /// Remove the login for a registry
    Logout(LogoutArgs),
    /// List the logins, without their passwords
    Ls(ls::Args),
}

#[derive(Debug, clap::Args)]
pub struct LogoutArgs {
    /// HOST[:PORT][/PATH], as shown by `registry ls`
    #[arg(default_value = "docker.io")]
    registry: String,
}

pub async fn run(verb: &Verb, invocation: &mut Invocation) -> Result<(), Error> {
    match verb {
        Verb::Login(args) => login::run(args, invocation).await,
        Verb::Logout(args) => {
            let registry = registry_name(&args.registry);
            let request = SetLoginRequest { registry: registry.clone(), credentials: None };
            invocation.client()?.set_login(request).await?;
            invocation.printer.data(&registry)
        }
        Verb::Ls(args) => ls::run(args, invocation).await,
    }
}
