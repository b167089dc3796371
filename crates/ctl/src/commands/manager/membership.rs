//! `manager promote|demote|rm MANAGER…`

use cluster_client::Error;
use cluster_pb::control::v1::ChangeManagerRequest;
use cluster_wire::Code;

use crate::invocation::{Invocation, for_each};

/// Hint for users who expect Docker's `node promote WORKER` to work.
const NOT_A_MANAGER_HINT: &str = "`clusterctl manager ls` lists managers; a worker cannot become one; add \
                          another machine with `cluster-manager join`";

#[derive(Debug, clap::Args)]
pub struct ManagerChangeArgs {
    /// Names, ids or id prefixes
    #[arg(required = true, value_name = "MANAGER")]
    managers: Vec<String>,
}

#[derive(Debug, clap::Args)]
pub struct ManagerRmArgs {
    #[command(flatten)]
    change: ManagerChangeArgs,

    /// Also remove a reachable voting manager
    #[arg(long, short)]
    force: bool,
}

pub async fn run(
    change: &str,
    args: &ManagerChangeArgs,
    invocation: &mut Invocation,
) -> Result<(), Error> {
    change_managers(change, args, false, invocation).await
}

pub async fn rm(args: &ManagerRmArgs, invocation: &mut Invocation) -> Result<(), Error> {
    change_managers("remove", &args.change, args.force, invocation).await
}

async fn change_managers(
    change: &str,
    args: &ManagerChangeArgs,
    force: bool,
    invocation: &mut Invocation,
) -> Result<(), Error> {
    let mut client = invocation.client()?;
    for_each(invocation, &args.managers, async |invocation, name| {
        let change = change.to_owned();
        let request = ChangeManagerRequest { manager: name.clone(), change, force };
        let response = client.change_manager(request).await.map_err(|error| match error.code {
            Some(Code::NotFound) => error.hint(NOT_A_MANAGER_HINT),
            _ => error,
        })?;
        invocation.printer.print_line(&response.id)?;
        // `done` describes the action that was taken.
        invocation.printer.message(&response.done);
        Ok(())
    })
    .await
}
