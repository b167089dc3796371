//! `manager promote|demote|rm MANAGER…`

use cluster_client::Error;
use cluster_pb::control::v1::ChangeManagerRequest;
use cluster_wire::Code;

use crate::invocation::{Invocation, for_each};

/// For those who know Docker's `node promote WORKER`.
const NO_MANAGER: &str = "`clusterctl manager ls` lists managers; a worker cannot become one; add \
                          another machine with `cluster-manager join`";

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Names, ids or id prefixes
    #[arg(required = true, value_name = "MANAGER")]
    managers: Vec<String>,
}

#[derive(Debug, clap::Args)]
pub struct RmArgs {
    #[command(flatten)]
    which: Args,

    /// Also remove a reachable voting manager
    #[arg(long, short)]
    force: bool,
}

pub async fn run(change: &str, args: &Args, invocation: &mut Invocation) -> Result<(), Error> {
    steer(change, args, false, invocation).await
}

pub async fn rm(args: &RmArgs, invocation: &mut Invocation) -> Result<(), Error> {
    steer("remove", &args.which, args.force, invocation).await
}

async fn steer(
    change: &str,
    args: &Args,
    force: bool,
    invocation: &mut Invocation,
) -> Result<(), Error> {
    let mut client = invocation.client()?;
    for_each(invocation, &args.managers, async |invocation, name| {
        let change = change.to_owned();
        let request = ChangeManagerRequest { manager: name.clone(), change, force };
        let changed = client.change_manager(request).await.map_err(|error| match error.code {
            Some(Code::NotFound) => error.hint(NO_MANAGER),
            _ => error,
        })?;
        invocation.printer.data(&changed.id)?;
        invocation.printer.say(&changed.done);
        Ok(())
    })
    .await
}
