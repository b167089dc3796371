//! Gives the import procedure access to the printer and to the other commands of `clusterctl`.

use std::io::Read;
use std::sync::Arc;

use async_trait::async_trait;
use cluster_client::{Client, Error};
use cluster_import::Application;
use cluster_import::engine::DockerClient;
use cluster_import::procedure::{ClusterView, MigrationFrontend, ProgressReporter};
use cluster_pb::control::v1::{ExecStart, NodeImages};
use tokio::io::AsyncReadExt as _;

use super::{ImportDockerArgs, report};
use crate::commands::exec::streams::ExecStreams;
use crate::commands::image::load::load_on_workers;
use crate::commands::stack::docker_import::{self, ClusterObjects};
use crate::invocation::Invocation;

/// Size of the buffers for a helper job's stdout and stderr.
const OUTPUT_BUFFER_BYTES: usize = 16 << 10;

pub struct CliFrontend<'a> {
    pub args: &'a ImportDockerArgs,
    pub invocation: &'a mut Invocation,
}

impl ProgressReporter for CliFrontend<'_> {
    fn progress(&mut self, line: &str) {
        self.invocation.printer.message(line);
    }

    fn print_error(&mut self, error: &Error) {
        self.invocation.printer.error(error);
    }

    fn print_result(&mut self, line: &str) -> Result<(), Error> {
        self.invocation.printer.print_line(line)
    }
}

#[async_trait(?Send)]
impl MigrationFrontend for CliFrontend<'_> {
    async fn connect_docker(&self) -> Result<DockerClient, Error> {
        Ok(DockerClient::open(self.args.docker_endpoint()?, self.invocation.global.timeout).await?)
    }

    fn connect_cluster(&self) -> Result<Client, Error> {
        self.invocation.client()
    }

    async fn write_and_review(&self, docker: &DockerClient) -> Result<Option<Application>, Error> {
        Ok(Box::pin(report::review_applications(docker, self.args)).await?.into_iter().next())
    }

    async fn read_cluster(&self, client: &mut Client) -> Result<Box<dyn ClusterView>, Error> {
        Ok(Box::new(ClusterObjects::read(client, false).await?))
    }

    async fn deploy_stack(&mut self, args: &[String]) -> Result<(), Error> {
        docker_import::deploy(args, self.invocation).await
    }

    async fn remove_stack(&mut self, client: &mut Client, stack: &str) -> Result<(), Error> {
        docker_import::remove(stack, client, self.invocation).await
    }

    async fn load_images(
        &self,
        archive: Box<dyn Read + Send>,
        node: Option<&str>,
    ) -> Result<Vec<NodeImages>, Error> {
        load_on_workers(self.invocation.client()?, archive, node, |_| {}).await
    }

    async fn exec(&self, client: &mut Client, start: ExecStart) -> Result<String, Error> {
        // A client that has run a program is slow to detect a dead manager, so the caller's client is not used.
        let (requests, responses) = client.clone().exec(start).await?;
        let ((stdout_writer, mut stdout_reader), (stderr_writer, mut stderr_reader)) =
            (tokio::io::duplex(OUTPUT_BUFFER_BYTES), tokio::io::duplex(OUTPUT_BUFFER_BYTES));
        let streams = ExecStreams {
            input: None,
            output: Box::new(stdout_writer),
            error_output: Box::new(stderr_writer),
            has_terminal: false,
            raw_mode: false,
            aborts_on_signal: true,
            transferred_bytes: Arc::default(),
        };
        let (mut stdout, mut stderr) = (String::new(), String::new());
        let (exit, ..) = tokio::join!(
            streams.attach(requests, responses),
            stdout_reader.read_to_string(&mut stdout),
            stderr_reader.read_to_string(&mut stderr)
        );
        let exit = client.or_refusal(exit).await?;
        match exit.exit_code {
            Some(0) => Ok(stdout.trim().to_owned()),
            Some(code) if stderr.is_empty() => {
                Err(Error::refused(format!("the copy ended with code {code}")))
            }
            _ => Err(Error::refused(format!("{stderr}{}", exit.reason).trim())),
        }
    }
}
