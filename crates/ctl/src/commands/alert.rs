//! `alert create|ls|rm|test`: who is told when something is wrong.

mod create;
mod ls;
#[cfg(test)]
mod tests;

use clap::Subcommand;
use cluster_client::Error;
use cluster_input::quote::one_line;
use cluster_pb::control::v1::{RemoveAlertTargetRequest, TestAlertTargetRequest};
use cluster_wire::Code;

use crate::invocation::{Invocation, for_each};

#[derive(Debug, Subcommand)]
pub enum Verb {
    /// Add a target that is told of troubles, by webhook or by mail
    Create(create::Args),
    /// List the targets and the open troubles
    Ls(ls::Args),
    /// Remove targets, with the messages that wait for them
    Rm(Names),
    /// Send targets a test message now
    Test(Names),
}

#[derive(Debug, clap::Args)]
pub struct Names {
    /// Names of targets
    #[arg(required = true, value_name = "NAME")]
    names: Vec<String>,
}

pub async fn run(verb: &Verb, invocation: &mut Invocation) -> Result<(), Error> {
    match verb {
        Verb::Create(args) => create::run(args, invocation).await,
        Verb::Ls(args) => ls::run(args, invocation).await,
        Verb::Rm(args) => remove(args, invocation).await,
        Verb::Test(args) => test(args, invocation).await,
    }
}

async fn remove(args: &Names, invocation: &mut Invocation) -> Result<(), Error> {
    let mut client = invocation.client()?;
    for_each(invocation, &args.names, async |invocation, name| {
        let request = RemoveAlertTargetRequest { name: name.clone() };
        client.remove_alert_target(request).await.map_err(with_hint)?;
        invocation.printer.data(name)
    })
    .await
}

async fn test(args: &Names, invocation: &mut Invocation) -> Result<(), Error> {
    let mut client = invocation.client()?;
    for_each(invocation, &args.names, async |invocation, name| {
        let request = TestAlertTargetRequest { name: name.clone() };
        let tested = client.test_alert_target(request).await.map_err(with_hint)?;
        if !tested.failure.is_empty() {
            let message = format!("manager {} did not reach alert target {name}", tested.manager);
            return Err(Error::refused(message).cause(one_line(&tested.failure)));
        }
        invocation.printer.data(name)
    })
    .await
}

fn with_hint(error: Error) -> Error {
    match error.code {
        Some(Code::NotFound) => error.hint("`clusterctl alert ls` lists the targets"),
        _ => error,
    }
}
