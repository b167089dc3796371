//! `context ls|use|show|import|renew|rm`, and `create|revoke|users` for those of others

mod create;
pub mod expiry;
mod import;
mod ls;
pub(super) mod renew;
pub(super) mod revoke;
mod rm;
mod select;
mod show;
mod users;

use clap::Subcommand;
use cluster_client::Error;

use crate::invocation::Invocation;

#[derive(Debug, Subcommand)]
pub enum Verb {
    /// List the contexts
    Ls(ls::Args),
    /// Make a context the current one
    Use(select::Args),
    /// Show a context, without its key
    Show(show::Args),
    /// Import a context file and make it the current context
    Import(import::Args),
    /// Renew a context's certificate and update its CA
    Renew(renew::Args),
    /// Remove contexts
    Rm(rm::Args),
    /// Create a context file for another person or a program
    ///
    /// Its owner becomes a user of the cluster with a certificate of their own, which can be revoked.
    /// Logs name the user.
    Create(create::Args),
    /// List the users: who has a certificate, since when, by whom and until when
    Users(users::Args),
    /// Revoke contexts of users: their certificates stop working at once, on every manager
    ///
    /// `admin.json` stands for the context file that the first manager wrote, which may have many
    /// copies. Managers replace it in their folders, and all copies stop working.
    Revoke(revoke::Args),
}

pub async fn run(verb: &Verb, invocation: &mut Invocation) -> Result<(), Error> {
    match verb {
        Verb::Ls(args) => ls::run(args, invocation),
        Verb::Use(args) => select::run(args, invocation),
        Verb::Show(args) => show::run(args, invocation),
        Verb::Import(args) => import::run(args, invocation),
        Verb::Renew(args) => renew::run(args, invocation).await,
        Verb::Rm(args) => rm::run(args, invocation),
        Verb::Create(args) => create::run(args, invocation).await,
        Verb::Users(args) => users::run(args, invocation).await,
        Verb::Revoke(args) => revoke::run(args, invocation).await,
    }
}
