//! `user create|invite|ls|update|rm`

pub mod create;
mod invite;
pub mod ls;
pub mod rm;
mod trust;
mod update;

use clap::Subcommand;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use cluster_client::Error;
use cluster_model::rights::{Allowance, Rights, UserRole};
use cluster_pb::control::v1 as pb;
use cluster_wire::rights::{rights_from_pb, rights_to_pb};

use crate::invocation::Invocation;
use crate::output::Printer;

const ROLES_HELP: &str = "Each role includes the ones above it:
  viewer    reads services, logs and events, but no secrets, configs or values of variables
  proposer  also asks for forecasts, and proposes changes
  operator  also scales, restarts, rolls back, drains, and backs up volumes
  deployer  also creates, changes and removes the services of its stacks, and runs programs in them
  admin     does everything, including users, nodes, settings, images, and removing or restoring data";

#[derive(Debug, Subcommand)]
pub enum UserCommand {
    /// Create a user, and write a context file for that person or program
    #[command(after_help = ROLES_HELP)]
    Create(create::UserCreateArgs),
    /// Print a link that signs one browser in to the shared console
    ///
    /// The link works once, within 24 hours. With --role, a new user is created who has only the console.
    #[command(after_help = ROLES_HELP)]
    Invite(invite::UserInviteArgs),
    /// List the users and their rights
    Ls(ls::UserLsArgs),
    /// Change a user's rights, with immediate effect
    #[command(after_help = ROLES_HELP)]
    Update(update::UserUpdateArgs),
    /// Remove users: their certificates and sessions stop working at once, on every manager
    ///
    /// `admin.json` stands for the context file in the managers' data directories, which may have many copies. The
    /// managers replace it, and all copies stop working.
    Rm(rm::UserRmArgs),
}

pub async fn run(verb: &UserCommand, invocation: &mut Invocation) -> Result<(), Error> {
    match verb {
        UserCommand::Create(args) => create::run(args, None, invocation).await,
        UserCommand::Invite(args) => invite::run(args, invocation).await,
        UserCommand::Ls(args) => ls::run(args, invocation).await,
        UserCommand::Update(args) => update::run(args, invocation).await,
        UserCommand::Rm(args) => rm::run(args, invocation).await,
    }
}

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Rights")]
struct RightsArgs {
    /// The user's role
    #[arg(long, value_parser = role_parser())]
    role: Option<UserRole>,

    /// Limit the role to this stack and its branches; may be repeated. A deployer needs this or --branches-of
    #[arg(long, value_name = "STACK", requires = "role")]
    stack: Vec<String>,

    /// Limit the role to the branches of this stack, without the stack itself; may be repeated
    #[arg(long, value_name = "STACK", requires = "role")]
    branches_of: Vec<String>,

    /// Let the stacks use something outside themselves; may be repeated: route=HOST[/PATH], forward-auth=SERVICE,
    /// port=N, network=NAME, secret=NAME, config=NAME, volume=NAME, copy=VOLUME, bind=PATH, cap=NAME, device=PATH or priority=N
    #[arg(long, value_name = "KEY=VALUE", requires = "role")]
    allow: Vec<Allowance>,

    /// Allow everything that the stacks use now
    #[arg(long, requires = "stack")]
    allow_current: bool,
}

impl RightsArgs {
    /// Returns `None` without `--role`.
    fn to_rights(&self) -> Result<Option<pb::Rights>, Error> {
        let Some(role) = self.role else { return Ok(None) };
        let rights = Rights {
            role,
            stacks: self.stack.iter().cloned().collect(),
            allowed: self.allow.iter().cloned().collect(),
            branches_of: self.branches_of.iter().cloned().collect(),
        };
        rights
            .validate()
            .map_err(|invalid| Error::usage(format!("--{}: {}", invalid.field, invalid.problem)))?;
        Ok(Some(rights_to_pb(&rights)))
    }
}

fn role_parser() -> impl TypedValueParser<Value = UserRole> {
    PossibleValuesParser::new(UserRole::ALL.map(UserRole::name))
        .try_map(|name| name.parse::<UserRole>())
}

/// Prints the rights that the managers have stored, and their warnings.
fn report_rights(
    printer: &mut Printer,
    name: &str,
    rights: Option<pb::Rights>,
    warnings: &[String],
) {
    if let Some(rights) = rights.and_then(|rights| rights_from_pb(rights).ok()) {
        printer.message(&format!("the rights of {name}: {rights}"));
    }
    warnings.iter().for_each(|warning| printer.message(&format!("warning: {warning}")));
}
