//! The calls that Docker's API is made of, answered by this manager's own handlers.

use std::sync::Arc;

use cluster_docker::{Control, Grants as _, Scope, Streamed};
use cluster_identity::Role;
use cluster_pb::control::v1 as pb;
use cluster_wire::error::code_of;
use cluster_wire::{Code, Failure};
use futures::{Stream, StreamExt as _, TryStreamExt as _, stream};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::grants::TaskGrants;
use crate::api::control::cluster::get_cluster;
use crate::api::control::images::{inspect_image, list_images, resolve_image};
use crate::api::control::logins::set_login;
use crate::api::control::managers::list_managers;
use crate::api::control::networks::{create_network, list_networks, remove_network};
use crate::api::control::node::{get_node, remove_node, update_node};
use crate::api::control::secrets::{create_file, label_file, list_files, read_config, remove_file};
use crate::api::control::service::{
    create_service, get_service, remove_service, roll_back_service, update_service,
};
use crate::api::control::usage::get_usage;
use crate::api::control::volumes::list_volumes;
use crate::api::control::{exec, logs, watch};
use crate::context::Context;
use crate::dispatch::exec::QUEUE;

pub struct Calls {
    pub context: Context,
    /// None: the engine itself, which only reads.
    pub task: Option<Arc<TaskGrants>>,
}

impl Calls {
    async fn run_program(
        &self,
        start: pb::ExecStart,
    ) -> Result<(mpsc::Sender<pb::ExecRequest>, Streamed<pb::ExecResponse>), Failure> {
        let nobody = || Failure::new(Code::Internal, "a program was asked for in nobody's name");
        let task = self.task.clone().ok_or_else(nobody)?;
        let needs = if start.list_processes { Scope::View } else { Scope::Manage };
        let caller = (task.node.to_string(), Role::Worker);
        let (input, requests) = mpsc::channel(QUEUE);
        // An error ends the program, also one that was detached from its connection.
        let withdrawn = stream::once(async move {
            task.lacks(needs).await;
            Err(Status::permission_denied("the grant was taken away"))
        });
        let requests = stream::select(ReceiverStream::new(requests).map(Ok), withdrawn).boxed();
        let responses = exec::start(&self.context, caller, start, requests).await?;
        Ok((input, streamed(responses)))
    }
}

/// A status without a code is a connection that broke.
fn failure(error: impl Into<Status>) -> Failure {
    let status = error.into();
    Failure::new(code_of(&status).unwrap_or(Code::Stopping), status.message())
}

fn streamed<T: 'static>(
    responses: impl Stream<Item = Result<T, Status>> + Send + 'static,
) -> Streamed<T> {
    responses.map_err(failure).boxed()
}

macro_rules! implement {
    ($($call:ident($request:ident) -> $response:ident;)*) => {
        #[async_trait::async_trait]
        impl Control for Calls {
            $(async fn $call(&self, request: pb::$request) -> Result<pb::$response, Failure> {
                let handler = std::pin::pin!($call(&self.context, request));
                self.context.computations.handle(stringify!($call), handler).await.map_err(failure)
            })*

            async fn watch(
                &self,
                request: pb::WatchRequest,
            ) -> Result<Streamed<pb::WatchResponse>, Failure> {
                watch::run(&self.context, request).await.map(streamed)
            }

            async fn logs(
                &self,
                request: pb::LogsRequest,
            ) -> Result<Streamed<pb::LogsResponse>, Failure> {
                logs::run(&self.context, request).await.map(streamed)
            }

            async fn exec(
                &self,
                start: pb::ExecStart,
            ) -> Result<(mpsc::Sender<pb::ExecRequest>, Streamed<pb::ExecResponse>), Failure> {
                self.run_program(start).await
            }
        }
    };
}

cluster_docker::with_calls!(implement);
