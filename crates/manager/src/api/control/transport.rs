//! Serves the user API over gRPC.
//!
//! The server that tonic generates compiles its whole request path once for each RPC, which was a quarter of this crate's
//! code. Here all unary RPCs share one path, and only the handlers know the types of the messages.

use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::{Buf as _, Bytes};
use cluster_model::rights::Rights;
use cluster_pb::control::v1::control_server::SERVICE_NAME;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{Stream, StreamExt as _};
use prost::Message;
use tonic::body::Body;
use tonic::codec::{BufferSettings, Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::server::{Grpc, NamedService};
use tonic::{Request, Response, Status};

use crate::access::users::user_name;
use crate::access::{CONTROL_API_PREFIX, peer_in};
use crate::api::REQUEST_BYTES_MAX;
use crate::context::ManagerContext;

pub(super) type HttpRequest = http::Request<Body>;
pub(super) type HttpResponse = http::Response<Body>;

pub(super) enum RpcHandler {
    /// The name of the handler's function, and a wrapper that hides the types of its messages.
    Unary(&'static str, UnaryHandler),
    Streaming(fn(ManagerContext, HttpRequest) -> BoxFuture<'static, HttpResponse>),
}

type UnaryHandler =
    fn(&ManagerContext, Bytes) -> BoxFuture<'_, Result<Box<dyn AnyResponse>, Status>>;

/// A response of any type. It is encoded straight into tonic's buffer, so that a large list is not copied.
pub(super) trait AnyResponse: Send {
    fn encode_to(&self, buffer: &mut EncodeBuf<'_>) -> Result<(), prost::EncodeError>;
}

impl<T: Message> AnyResponse for T {
    fn encode_to(&self, buffer: &mut EncodeBuf<'_>) -> Result<(), prost::EncodeError> {
        self.encode(buffer)
    }
}

#[derive(Clone)]
pub struct ControlService {
    pub context: Arc<ManagerContext>,
}

impl ControlService {
    /// Returns a context that acts for the request's user, with the rights that the access layer has found.
    fn context_of(&self, extensions: &http::Extensions) -> Result<ManagerContext, Status> {
        let rights = extensions.get::<Arc<Rights>>().cloned();
        let rights = rights.ok_or_else(|| Status::internal("the request has no rights"))?;
        Ok(self.context.for_user(user_name(&peer_in(extensions)?), rights))
    }

    async fn serve(self, request: HttpRequest) -> Result<HttpResponse, Status> {
        let method = request.uri().path().strip_prefix(CONTROL_API_PREFIX);
        let handler = method.and_then(super::handler).ok_or_else(|| Status::unimplemented(""))?;
        let context = self.context_of(request.extensions())?;
        Ok(match handler {
            RpcHandler::Unary(name, handler) => serve_unary(&context, name, handler, request).await,
            RpcHandler::Streaming(handler) => handler(context, request).await,
        })
    }
}

impl NamedService for ControlService {
    const NAME: &'static str = SERVICE_NAME;
}

impl tower::Service<HttpRequest> for ControlService {
    type Response = HttpResponse;
    type Error = !;
    type Future = BoxFuture<'static, Result<HttpResponse, !>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), !>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: HttpRequest) -> Self::Future {
        let response = self.clone().serve(request);
        Box::pin(async { Ok(response.await.unwrap_or_else(Status::into_http)) })
    }
}

async fn serve_unary(
    context: &ManagerContext,
    name: &'static str,
    handler: UnaryHandler,
    request: HttpRequest,
) -> HttpResponse {
    let service = tower::service_fn(|request: Request<Bytes>| async move {
        let mut response = handler(context, request.into_inner());
        context.computations.handle(name, response.as_mut()).await.map(Response::new)
    });
    grpc::<UntypedCodec>().unary(service, request).await
}

pub(super) fn grpc<C: Codec + Default>() -> Grpc<C> {
    Grpc::new(C::default()).max_decoding_message_size(REQUEST_BYTES_MAX)
}

/// Decodes a request. A malformed one gets the same status as from tonic.
pub(super) fn decode<T: Message + Default>(bytes: Bytes) -> Result<T, Status> {
    T::decode(bytes).map_err(|error| Status::internal(error.to_string()))
}

pub(super) fn stream_response<T>(
    stream: impl Stream<Item = Result<T, Status>> + Send + 'static,
) -> Result<Response<BoxStream<'static, Result<T, Status>>>, Status> {
    Ok(Response::new(stream.boxed()))
}

/// Leaves the decoding of a request to its handler.
#[derive(Default)]
struct UntypedCodec;

impl Codec for UntypedCodec {
    type Encode = Box<dyn AnyResponse>;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for UntypedCodec {
    type Item = Box<dyn AnyResponse>;
    type Error = Status;

    fn encode(&mut self, message: Self::Item, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        message.encode_to(buffer).map_err(|error| Status::internal(error.to_string()))
    }

    fn buffer_settings(&self) -> BufferSettings {
        cluster_pb::buffer_settings()
    }
}

impl Decoder for UntypedCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }

    fn buffer_settings(&self) -> BufferSettings {
        cluster_pb::buffer_settings()
    }
}
