//! Gives the procedure of a move the printer and the other commands of `clusterctl`.

use std::io::Read;
use std::sync::Arc;

use async_trait::async_trait;
use cluster_client::{Client, Error};
use cluster_import::Application;
use cluster_import::engine::Engine;
use cluster_import::procedure::{ClusterView, Frontend, Reporter};
use cluster_pb::control::v1::{ExecStart, NodeImages};
use tokio::io::AsyncReadExt as _;

use super::{Args, report};
use crate::commands::exec::streams::Streams;
use crate::commands::image::load::put_on_workers;
use crate::commands::stack::importing::{self, Present};
use crate::invocation::Invocation;

/// Bytes of what a job says.
const SAID_MAX: usize = 16 << 10;

pub struct CliFrontend<'a> {
    pub args: &'a Args,
    pub invocation: &'a mut Invocation,
}

impl Reporter for CliFrontend<'_> {
    fn progress(&mut self, line: &str) {
        self.invocation.printer.say(line);
    }

    fn error(&mut self, error: &Error) {
        self.invocation.printer.error(error);
    }

    fn result(&mut self, line: &str) -> Result<(), Error> {
        self.invocation.printer.data(line)
    }
}

#[async_trait(?Send)]
impl Frontend for CliFrontend<'_> {
    async fn connect_docker(&self) -> Result<Engine, Error> {
        Ok(Engine::open(self.args.host()?, self.invocation.global.timeout).await?)
    }

    fn connect_cluster(&self) -> Result<Client, Error> {
        self.invocation.client()
    }

    async fn review(&self, docker: &Engine) -> Result<Option<Application>, Error> {
        Ok(Box::pin(report::applications(docker, self.args)).await?.into_iter().next())
    }

    async fn read_cluster(&self, client: &mut Client) -> Result<Box<dyn ClusterView>, Error> {
        Ok(Box::new(Present::read(client, false).await?))
    }

    async fn deploy_stack(&mut self, args: &[String]) -> Result<(), Error> {
        importing::deploy(args, self.invocation).await
    }

    async fn remove_stack(&mut self, client: &mut Client, stack: &str) -> Result<(), Error> {
        importing::remove(stack, client, self.invocation).await
    }

    async fn load_images(
        &self,
        archive: Box<dyn Read + Send>,
        node: Option<&str>,
    ) -> Result<Vec<NodeImages>, Error> {
        put_on_workers(self.invocation.client()?, archive, node, |_| {}).await
    }

    async fn exec(&self, client: &mut Client, start: ExecStart) -> Result<String, Error> {
        let (requests, responses) = client.exec(start).await?;
        let ((output, mut printed), (errors, mut complaints)) =
            (tokio::io::duplex(SAID_MAX), tokio::io::duplex(SAID_MAX));
        let streams = Streams {
            input: None,
            output: Box::new(output),
            errors: Box::new(errors),
            terminal: false,
            keys: false,
            own_signals: true,
            passed: Arc::default(),
        };
        let (mut said, mut complaint) = (String::new(), String::new());
        let (ended, ..) = tokio::join!(
            streams.join(requests, responses),
            printed.read_to_string(&mut said),
            complaints.read_to_string(&mut complaint)
        );
        let ended = client.or_refusal(ended).await?;
        match ended.exit_code {
            Some(0) => Ok(said.trim().to_owned()),
            Some(code) if complaint.is_empty() => {
                Err(Error::refused(format!("the copy ended with code {code}")))
            }
            _ => Err(Error::refused(format!("{complaint}{}", ended.reason).trim())),
        }
    }
}
