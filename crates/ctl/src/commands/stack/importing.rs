//! What `import docker` needs of stacks: the checks of a deploy by themselves, the deploy, and its removal.

use async_trait::async_trait;
use clap::Parser;
use cluster_client::{Client, Error};
use cluster_compose::stack::{self, ExternalKind, Stack};
use cluster_import::moving::LABEL;
use cluster_import::procedure::ClusterView;
use cluster_model::secrets::FileKind;
use cluster_pb::control::v1::{StoredFile, Volume};
use cluster_pb::types::v1::Service;

use super::compare::{admit, place_by_role};
use super::files::{Files, refuse_missing};
pub use super::present::Present;
use super::present::is_of;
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

#[async_trait(?Send)]
impl ClusterView for Present {
    fn services(&self) -> &[Service] {
        &self.services
    }

    fn volumes(&self) -> &[Volume] {
        &self.volumes
    }

    fn file(&self, kind: FileKind, name: &str) -> Option<&StoredFile> {
        Present::file(self, kind, name)
    }

    fn has(&self, kind: ExternalKind, name: &str) -> bool {
        Present::has(self, kind, name)
    }

    fn read_stack(&self, args: &[String]) -> Result<Stack, Error> {
        let mut project = FilesLine::try_parse_from(args).map_err(misspelled)?.files.read()?;
        project.learn(self);
        for volume in &self.volumes {
            if volume.spec.as_ref().is_some_and(|spec| spec.labels.contains_key(LABEL)) {
                project.volumes.remove(&volume.name);
            }
        }
        let root = &project.loaded.root;
        let folders = project.with_surroundings(|around| stack::written_folders(root, around));
        project.volumes.extend(folders);
        project.read()
    }

    async fn check_stack(&self, client: &mut Client, stack: &mut Stack) -> Result<(), Error> {
        refuse_missing(&stack.missing)?;
        for member in &mut stack.services {
            place_by_role(member, self);
        }
        admit(stack, self)?;
        dry_run::refuse_invalid(client, forecast::without_removals(stack, self)).await
    }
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
