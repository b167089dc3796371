//! The stack operations that `import docker` uses: validating a deploy, running it, and removing the stack.

use async_trait::async_trait;
use clap::Parser;
use cluster_client::{Client, Error};
use cluster_compose::stack::{self, ExternalKind, Stack};
use cluster_import::migration::IMPORT_LABEL;
use cluster_import::procedure::ClusterView;
use cluster_model::secrets::FileKind;
use cluster_pb::control::v1::{StoredFile, Volume};
use cluster_pb::types::v1::Service;

pub use super::cluster_objects::ClusterObjects;
use super::cluster_objects::belongs_to;
use super::compare::{add_role_constraint, validate_against_cluster};
use super::files::{ComposeFileArgs, fail_if_missing};
use super::{forecast, queue};
use crate::commands::service::dry_run;
use crate::compat::CompatLevel;
use crate::invocation::Invocation;

#[derive(Parser)]
#[command(no_binary_name = true)]
struct FilesCommandLine {
    #[command(flatten)]
    files: ComposeFileArgs,
}

#[derive(Parser)]
#[command(no_binary_name = true)]
struct DeployCommandLine {
    #[command(flatten)]
    args: super::deploy::StackDeployArgs,
}

#[async_trait(?Send)]
impl ClusterView for ClusterObjects {
    fn services(&self) -> &[Service] {
        &self.services
    }

    fn volumes(&self) -> &[Volume] {
        &self.volumes
    }

    fn secret_or_config(&self, kind: FileKind, name: &str) -> Option<&StoredFile> {
        ClusterObjects::secret_or_config(self, kind, name)
    }

    fn has_object(&self, kind: ExternalKind, name: &str) -> bool {
        ClusterObjects::contains(self, kind, name)
    }

    fn read_stack(&self, args: &[String]) -> Result<Stack, Error> {
        let mut project = FilesCommandLine::try_parse_from(args)
            .map_err(invalid_args_error)?
            .files
            .load_project()?;
        project.set_cluster_objects(self, CompatLevel::default());
        // Ignore the volumes that an import created. The volumes for writable bind-mounted directories are added below,
        // so that these directories count as already imported.
        for volume in &self.volumes {
            if volume.spec.as_ref().is_some_and(|spec| spec.labels.contains_key(IMPORT_LABEL)) {
                project.cluster_volumes.remove(&volume.name);
            }
        }
        let root = &project.loaded.root;
        let dir_volumes =
            project.with_context(|context| stack::writable_dir_volumes(root, context));
        project.cluster_volumes.extend(dir_volumes);
        project.to_stack()
    }

    async fn check_stack(&self, client: &mut Client, stack: &mut Stack) -> Result<(), Error> {
        fail_if_missing(&stack.missing_prerequisites)?;
        for member in &mut stack.services {
            add_role_constraint(member, self);
        }
        validate_against_cluster(stack, self)?;
        dry_run::validate_changes(client, forecast::changes_without_removals(stack, self)).await
    }
}

pub async fn deploy(args: &[String], invocation: &mut Invocation) -> Result<(), Error> {
    let cli = DeployCommandLine::try_parse_from(args).map_err(invalid_args_error)?;
    Box::pin(super::deploy::run(&cli.args.without_job_timeout(), invocation)).await
}

/// Removes the stack. Succeeds if none of its objects exist any more.
pub async fn remove(
    stack: &str,
    client: &mut Client,
    invocation: &mut Invocation,
) -> Result<(), Error> {
    queue::withdraw_all(client, stack).await?;
    let cluster = ClusterObjects::read(client, false).await?;
    let file_labels = cluster.secrets.iter().chain(&cluster.configs).map(|file| &file.labels);
    let mut labels = cluster.networks.iter().map(|network| &network.labels).chain(file_labels);
    if cluster.stack_services(stack).next().is_none()
        && !labels.any(|labels| belongs_to(stack, labels))
    {
        return Ok(());
    }
    super::rm::remove(stack, client, invocation).await.map(drop)
}

fn invalid_args_error(error: clap::Error) -> Error {
    Error::usage("`stack deploy` does not take these files").cause(error.to_string())
}
