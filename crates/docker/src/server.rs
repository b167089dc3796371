//! The HTTP server, which serves the requests of one connection.

use std::sync::Arc;
use std::time::Duration;

use http::{HeaderValue, Request, StatusCode};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite};

use crate::access::{CallerRights, ResponseKind, TaskConnection};
use crate::context::RequestContext;
use crate::control::Control;
use crate::error::DockerError;
use crate::list_cache::ListCache;
use crate::mirror::ClusterMirror;
use crate::quotes;
use crate::reply::{self, Reply};
use crate::route::{self, ApiRoute};
use crate::route_table;
use crate::shared::EngineState;

/// Timeout for receiving the headers of a task's next request. This exceeds the polling interval of clients.
const TASK_IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// Buffer size for a task's connection, which also limits the size of request headers.
const TASK_BUFFER_BYTES: usize = 64 << 10;

pub trait ClientStream: AsyncRead + AsyncWrite + Unpin + Send + 'static {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send + 'static> ClientStream for T {}

/// The Docker API server. A process has one instance, so that all connections share one mirror of the cluster.
#[derive(Clone)]
pub struct DockerEngine(Arc<EngineState>);

/// The identity of a connection's client.
#[derive(Clone)]
pub struct CallerContext {
    /// Client for the cluster API that acts on behalf of the caller.
    pub control: Arc<dyn Control>,
}

impl DockerEngine {
    /// Creates the engine. Cluster state is loaded when a request first needs it.
    pub fn new(control: Arc<dyn Control>) -> Self {
        let (mirror, list_cache) = (ClusterMirror::new(control.clone()), ListCache::new(control));
        let (image_configs, execs, usage_counters) = Default::default();
        Self(Arc::new(EngineState { mirror, list_cache, image_configs, execs, usage_counters }))
    }

    /// Serves a user's connection, with full access.
    pub async fn serve_user(&self, connection: impl ClientStream, caller: CallerContext) {
        let Ok(connection) = quotes::encode_request_line(connection).await else { return };
        self.serve_http(http1::Builder::new(), connection, caller, None).await;
    }

    /// Serves a task's connection. The code that calls this function must close the connection when
    /// [`TaskConnection::revoked`] returns, and when the task disconnects: EOF on the input does not end a response.
    pub async fn serve_task(
        &self,
        connection: impl ClientStream,
        caller: CallerContext,
        task_connection: Arc<TaskConnection>,
    ) {
        let mut http = http1::Builder::new();
        http.half_close(true).max_buf_size(TASK_BUFFER_BYTES);
        http.timer(TokioTimer::new()).header_read_timeout(TASK_IDLE_TIMEOUT);
        let encoded =
            tokio::time::timeout(TASK_IDLE_TIMEOUT, quotes::encode_request_line(connection)).await;
        let Ok(Ok(connection)) = encoded else { return };
        self.serve_http(http, connection, caller, Some(task_connection)).await;
    }

    async fn serve_http(
        &self,
        mut http: http1::Builder,
        connection: impl ClientStream,
        caller: CallerContext,
        task_connection: Option<Arc<TaskConnection>>,
    ) {
        let engine = self.0.clone();
        let service = service_fn(move |request| {
            let response =
                handle_request(engine.clone(), caller.clone(), task_connection.clone(), request);
            async {
                Ok::<_, !>(with_docker_headers(
                    response.await.unwrap_or_else(|error| reply::from_error(&error)),
                ))
            }
        });
        // Scripts search the headers for `Api-Version`.
        http.title_case_headers(true);
        // Connection errors are ignored, because they matter only to the client.
        let _ = http.serve_connection(TokioIo::new(connection), service).with_upgrades().await;
    }
}

async fn handle_request(
    engine: Arc<EngineState>,
    CallerContext { control }: CallerContext,
    task_connection: Option<Arc<TaskConnection>>,
    request: Request<Incoming>,
) -> Result<Reply, DockerError> {
    let (api_version, path) = route::split_version(request.uri().path())?;
    let (route, name) = route::find(route_table::all(), request.method(), path)
        .ok_or_else(|| DockerError::new(StatusCode::NOT_FOUND, "page not found"))?;
    let ctx = RequestContext {
        engine,
        control,
        rights: CallerRights::UNRESTRICTED,
        api_version,
        name,
        request,
    };
    let Some(task_connection) = task_connection else { return (route.handler)(ctx).await };
    let (rights, permit) =
        task_connection.admit(route.required_scope, response_kind(route, &ctx)).await?;
    Ok(task_connection
        .attach_permit((route.handler)(RequestContext { rights, ..ctx }).await?, permit))
}

fn response_kind(route: &ApiRoute, ctx: &RequestContext) -> ResponseKind {
    match route.path.rsplit('/').next() {
        Some("events" | "logs" | "start" | "wait") => ResponseKind::Stream,
        Some("stats") if ctx.bool_param("stream").unwrap_or(true) => ResponseKind::StatsStream,
        _ => ResponseKind::Unary,
    }
}

/// Adds Docker's standard headers. Clients negotiate the version from their first response, even if it is an error.
fn with_docker_headers(mut reply: Reply) -> Reply {
    let headers = reply.headers_mut();
    if let Ok(version) = HeaderValue::try_from(format!("1.{}", route::API_VERSION)) {
        headers.insert("api-version", version);
    }
    headers.insert("ostype", HeaderValue::from_static("linux"));
    headers.insert("docker-experimental", HeaderValue::from_static("false"));
    reply
}
