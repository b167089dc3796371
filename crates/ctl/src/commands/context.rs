//! `context ls|use|show|import|login|update|renew|rm` manage local contexts; `context create|revoke|users` are the earlier names
//! of `user create|rm|ls`.

pub mod expiry;
mod import;
mod login;
mod ls;
pub(super) mod renew;
mod rm;
mod select;
mod show;
mod update;

use clap::Subcommand;
use cluster_client::Error;

use cluster_model::rights::UserRole;

use super::user;
use crate::invocation::Invocation;

#[derive(Debug, Subcommand)]
pub enum ContextCommand {
    /// List the contexts
    Ls(ls::ContextLsArgs),
    /// Make a context the current one
    Use(select::ContextUseArgs),
    /// Show a context, without its key
    Show(show::ContextShowArgs),
    /// Import a context file and make it the current context
    Import(import::ContextImportArgs),
    /// In a CI job: exchange the job's token for a context of one hour, and make it the current context
    Login(login::ContextLoginArgs),
    /// Choose the SSH hosts or the API host through which a context reaches its managers
    Update(update::ContextUpdateArgs),
    /// Renew a context's certificate and update its CA
    Renew(renew::ContextRenewArgs),
    /// Remove contexts
    Rm(rm::ContextRmArgs),
    /// Like `user create`, but the role is admin unless --role is given
    Create(user::create::UserCreateArgs),
    /// Like `user ls`
    Users(user::ls::UserLsArgs),
    /// Like `user rm`
    Revoke(user::rm::UserRmArgs),
}

pub async fn run(verb: &ContextCommand, invocation: &mut Invocation) -> Result<(), Error> {
    match verb {
        ContextCommand::Ls(args) => ls::run(args, invocation),
        ContextCommand::Use(args) => select::run(args, invocation),
        ContextCommand::Show(args) => show::run(args, invocation),
        ContextCommand::Import(args) => import::run(args, invocation),
        ContextCommand::Login(args) => Box::pin(login::run(args, invocation)).await,
        ContextCommand::Update(args) => update::run(args, invocation),
        ContextCommand::Renew(args) => renew::run(args, invocation).await,
        ContextCommand::Rm(args) => rm::run(args, invocation),
        ContextCommand::Create(args) => {
            user::create::run(args, Some(UserRole::Admin), invocation).await
        }
        ContextCommand::Users(args) => user::ls::run(args, invocation).await,
        ContextCommand::Revoke(args) => user::rm::run(args, invocation).await,
    }
}
