//! The gRPC service for workers. The logic is in `crate::dispatch`.

use std::pin::Pin;

use cluster_daemon::OnError;
use cluster_pb::control::v1::ExecRequest;
use cluster_pb::dispatcher::v1 as pb;
use cluster_pb::dispatcher::v1::dispatcher_server::Dispatcher;
use futures::{Stream, StreamExt as _};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use super::control::console::ConsoleServer;
use super::control::docker::{self, DockerSockets};
use super::control::hooks::call::{self, HookRateLimiter};
use crate::access::node_of;
use crate::context::ManagerContext;
use crate::dispatch::{archives, images, session};

pub struct DispatcherService {
    context: ManagerContext,
    hook_limiter: HookRateLimiter,
    docker: DockerSockets,
    console: ConsoleServer,
}

impl DispatcherService {
    /// `user_runtime` is the Tokio runtime that serves user requests, if the manager has a separate runtime for them.
    pub fn new(context: ManagerContext, user_runtime: Option<Handle>) -> Self {
        let console = ConsoleServer::new(&context, user_runtime.clone());
        let docker = DockerSockets::new(&context, user_runtime);
        Self { context, hook_limiter: HookRateLimiter::default(), docker, console }
    }
}

#[tonic::async_trait]
impl Dispatcher for DispatcherService {
    type SessionStream = Pin<Box<dyn Stream<Item = Result<pb::ManagerMessage, Status>> + Send>>;
    type FetchArchiveStream = archives::ArchiveStream;
    type ServeExecStream = Pin<Box<dyn Stream<Item = Result<ExecRequest, Status>> + Send>>;
    type ServeConsoleStream = docker::DockerResponseStream;
    type ServeDockerStream = docker::DockerResponseStream;

    async fn session(
        &self,
        request: Request<Streaming<pb::WorkerMessage>>,
    ) -> Result<Response<Self::SessionStream>, Status> {
        let node = node_of(&request)?;
        let (sender, receiver) = mpsc::channel(session::SEND_QUEUE_CAPACITY);
        let peer = request.extensions().get::<cluster_identity::PeerInfo>();
        let source = peer.map(|peer| peer.addr.ip().to_canonical());
        let session =
            session::run(self.context.dispatch.clone(), node, source, request.into_inner(), sender);
        self.context.dispatch.request_scope.spawn("session", OnError::Log, session);
        Ok(Response::new(Box::pin(ReceiverStream::new(receiver))))
    }

    async fn publish_logs(
        &self,
        request: Request<Streaming<pb::PublishLogsRequest>>,
    ) -> Result<Response<pb::PublishLogsResponse>, Status> {
        let node = node_of(&request)?;
        self.context.dispatch.logs.forward_worker_lines(node, request.into_inner()).await?;
        Ok(Response::new(pb::PublishLogsResponse {}))
    }

    async fn call_hook(
        &self,
        request: Request<pb::CallHookRequest>,
    ) -> Result<Response<pb::CallHookResponse>, Status> {
        // Scripts can select events by this name, so it must not change.
        let context = self.context.with_user("the deploy hook");
        Ok(Response::new(call::run(&context, &self.hook_limiter, request.into_inner()).await))
    }

    async fn find_image_peers(
        &self,
        request: Request<pb::FindImagePeersRequest>,
    ) -> Result<Response<pb::FindImagePeersResponse>, Status> {
        let requester = node_of(&request)?;
        let state = self.context.raft.view().state;
        Ok(Response::new(images::find_peers(&state, &request.get_ref().image, requester)))
    }

    async fn fetch_archive(
        &self,
        request: Request<pb::FetchArchiveRequest>,
    ) -> Result<Response<Self::FetchArchiveStream>, Status> {
        Ok(Response::new(self.context.dispatch.archives.open(request.get_ref()).await?))
    }

    async fn serve_exec(
        &self,
        request: Request<Streaming<pb::ServeExecRequest>>,
    ) -> Result<Response<Self::ServeExecStream>, Status> {
        let node = node_of(&request)?;
        let requests =
            self.context.dispatch.execs.accept_worker_stream(node, request.into_inner()).await?;
        Ok(Response::new(Box::pin(ReceiverStream::new(requests).map(Ok))))
    }

    async fn serve_console(
        &self,
        request: Request<Streaming<pb::ServeDockerRequest>>,
    ) -> Result<Response<Self::ServeConsoleStream>, Status> {
        let node = node_of(&request)?;
        Ok(Response::new(self.console.serve(node, request.into_inner())?))
    }

    async fn serve_docker(
        &self,
        request: Request<Streaming<pb::ServeDockerRequest>>,
    ) -> Result<Response<Self::ServeDockerStream>, Status> {
        let node = node_of(&request)?;
        Ok(Response::new(self.docker.serve(node, request.into_inner()).await?))
    }
}
