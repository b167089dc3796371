//! The traits through which a migration prints output and calls other `clusterctl` commands. Individual RPCs use
//! [`Client`] directly.

use std::io::Read;

use async_trait::async_trait;
use cluster_client::{Client, Error};
use cluster_compose::stack::{ExternalKind, Stack};
use cluster_model::secrets::FileKind;
use cluster_pb::control::v1::{ExecStart, NodeImages, StoredFile, Volume};
use cluster_pb::types::v1::Service;

use crate::Application;
use crate::engine::DockerClient;

/// Prints the progress and the result of a migration.
pub trait ProgressReporter {
    fn progress(&mut self, line: &str);
    fn print_error(&mut self, error: &Error);
    /// Prints a line to standard output.
    fn print_result(&mut self, line: &str) -> Result<(), Error>;
}

/// The operations that a migration shares with other commands.
#[async_trait(?Send)]
pub trait MigrationFrontend: ProgressReporter {
    async fn connect_docker(&self) -> Result<DockerClient, Error>;
    fn connect_cluster(&self) -> Result<Client, Error>;
    /// Writes and reviews the application's Compose files, as `import docker APPLICATION` does.
    async fn write_and_review(&self, docker: &DockerClient) -> Result<Option<Application>, Error>;
    async fn read_cluster(&self, client: &mut Client) -> Result<Box<dyn ClusterView>, Error>;
    /// Runs `stack deploy` with these arguments.
    async fn deploy_stack(&mut self, args: &[String]) -> Result<(), Error>;
    /// Removes a stack, and succeeds if it does not exist.
    async fn remove_stack(&mut self, client: &mut Client, stack: &str) -> Result<(), Error>;
    /// Loads an image archive on the worker `node`, or on all workers if `node` is `None`.
    async fn load_images(
        &self,
        archive: Box<dyn Read + Send>,
        node: Option<&str>,
    ) -> Result<Vec<NodeImages>, Error>;
    /// Runs a command in a task's container, and returns its output.
    async fn exec(&self, client: &mut Client, start: ExecStart) -> Result<String, Error>;
}

/// A snapshot of the cluster's objects.
#[async_trait(?Send)]
pub trait ClusterView {
    fn services(&self) -> &[Service];
    fn volumes(&self) -> &[Volume];
    fn secret_or_config(&self, kind: FileKind, name: &str) -> Option<&StoredFile>;
    /// Whether the cluster has an object of this kind with this name.
    fn has_object(&self, kind: ExternalKind, name: &str) -> bool;
    /// Parses the files that these `stack deploy` arguments refer to. Volumes that an earlier migration attempt created
    /// are ignored, and the directories next to the files are treated as imported volumes.
    fn read_stack(&self, args: &[String]) -> Result<Stack, Error>;
    /// Runs the checks of `stack deploy` without changing the cluster.
    async fn check_stack(&self, client: &mut Client, stack: &mut Stack) -> Result<(), Error>;
}
