//! What `import docker` needs of stacks: the checks of a deploy by themselves, the deploy, and its removal.

use clap::Parser;
use cluster_client::{Client, Error};
use cluster_compose::stack::Stack;

use super::compare::{admit, place_by_role};
use super::files::{Files, Project, refuse_missing};
use super::present::is_of;
pub use super::present::{Present, name_of};
use super::{forecast, queue};
use crate::commands::service::dry_run;
use crate::invocation::Invocation;

#[derive(Parser)]
#[command(no_binary_name = true)]
struct FilesLine {
    #[command(flatten)]
    files: Files,
}

#[derive(Parser)]
#[command(no_binary_name = true)]
struct DeployLine {
    #[command(flatten)]
    args: super::deploy::Args,
}

/// `words`: a name and files, as they follow `stack deploy`.
pub fn project(words: &[String]) -> Result<Project, Error> {
    FilesLine::try_parse_from(words).map_err(misspelled)?.files.read()
}

/// Refuses what a deploy would refuse, and changes nothing.
pub async fn check(stack: &mut Stack, present: &Present, client: &mut Client) -> Result<(), Error> {
    refuse_missing(&stack.missing)?;
    for member in &mut stack.services {
        place_by_role(member, present, client);
    }
    admit(stack, present)?;
    dry_run::refuse_invalid(client, forecast::changes(stack, present, &[])).await
}

pub async fn deploy(words: &[String], invocation: &mut Invocation) -> Result<(), Error> {
    let mut line = DeployLine::try_parse_from(words).map_err(misspelled)?;
    line.args.patience = line.args.patience.without_job_timeout();
    Box::pin(super::deploy::run(&line.args, invocation)).await
}

/// Fine if nothing of it is left.
pub async fn remove(
    stack: &str,
    client: &mut Client,
    invocation: &mut Invocation,
) -> Result<(), Error> {
    queue::withdraw_all(client, stack).await?;
    let present = Present::read(client, false).await?;
    let files = present.secrets.iter().chain(&present.configs).map(|file| &file.labels);
    let mut labels = present.networks.iter().map(|network| &network.labels).chain(files);
    if present.of_stack(stack).next().is_none() && !labels.any(|labels| is_of(stack, labels)) {
        return Ok(());
    }
    super::rm::remove(stack, client, invocation).await.map(drop)
}

fn misspelled(error: clap::Error) -> Error {
    Error::usage("`stack deploy` does not take these files").cause(error.to_string())
}
