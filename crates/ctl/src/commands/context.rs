//! `context ls|use|show|import|update|renew|rm` manage local contexts; `context create|revoke|users` manage the contexts of
//! other users.

mod create;
pub mod expiry;
mod import;
mod ls;
pub(super) mod renew;
pub(super) mod revoke;
mod rm;
mod select;
mod show;
mod update;
mod users;

use clap::Subcommand;
use cluster_client::Error;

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
    /// Choose the SSH hosts through which a context reaches its managers
    Update(update::ContextUpdateArgs),
    /// Renew a context's certificate and update its CA
    Renew(renew::ContextRenewArgs),
    /// Remove contexts
    Rm(rm::ContextRmArgs),
    /// Create a context file for another person or a program
    ///
    /// Its owner becomes a user of the cluster with a certificate of their own, which can be revoked.
    /// Logs name the user.
    Create(create::ContextCreateArgs),
    /// List the users: who has a certificate, since when, by whom and until when
    Users(users::ContextUsersArgs),
    /// Revoke contexts of users: their certificates stop working at once, on every manager
    ///
    /// `admin.json` stands for the context file that the first manager wrote, which may have many copies. Managers
    /// replace it in their data directories, and all copies stop working.
    Revoke(revoke::ContextRevokeArgs),
}

pub async fn run(verb: &ContextCommand, invocation: &mut Invocation) -> Result<(), Error> {
    match verb {
        ContextCommand::Ls(args) => ls::run(args, invocation),
        ContextCommand::Use(args) => select::run(args, invocation),
        ContextCommand::Show(args) => show::run(args, invocation),
        ContextCommand::Import(args) => import::run(args, invocation),
        ContextCommand::Update(args) => update::run(args, invocation),
        ContextCommand::Renew(args) => renew::run(args, invocation).await,
        ContextCommand::Rm(args) => rm::run(args, invocation),
        ContextCommand::Create(args) => create::run(args, invocation).await,
        ContextCommand::Users(args) => users::run(args, invocation).await,
        ContextCommand::Revoke(args) => revoke::run(args, invocation).await,
    }
}
