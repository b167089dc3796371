//! Answers the requests of one connection.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use http::{HeaderValue, Request, StatusCode};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite};

use crate::access::{Answer, Rights, Visit};
use crate::call::Call;
use crate::control::Control;
use crate::error::Error;
use crate::lists::Lists;
use crate::mirror::Mirror;
use crate::quotes;
use crate::reply::{self, Reply};
use crate::route::{self, Route};
use crate::route_table;
use crate::shared::Shared;

/// Until the head of a task's next request is complete. More than the period of programs that poll.
const TASK_IDLE_MAX: Duration = Duration::from_secs(120);
/// Also bounds the head of a request.
const TASK_BUFFER_BYTES: usize = 64 << 10;

pub trait Connection: AsyncRead + AsyncWrite + Unpin + Send + 'static {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send + 'static> Connection for T {}

/// One for a process: all connections share its copy of the cluster.
#[derive(Clone)]
pub struct Engine(Arc<Shared>);

/// Who is at the other end of a connection.
#[derive(Clone)]
pub struct Caller {
    /// Acts in their name.
    pub control: Arc<dyn Control>,
}

impl Engine {
    /// Nothing is read until a request needs it.
    pub fn new(control: Arc<dyn Control>) -> Self {
        let (mirror, lists) = (Mirror::new(control.clone()), Lists::new(control));
        let (image_configs, execs, meters) = Default::default();
        Self(Arc::new(Shared { mirror, lists, image_configs, execs, meters }))
    }

    /// For a user, who may do all.
    pub async fn serve(&self, connection: impl Connection, caller: Caller) {
        let Ok(connection) = quotes::encoded(connection).await else { return };
        self.answer_all(http1::Builder::new(), connection, caller, None).await;
    }

    /// For a task. Close the connection when [`Visit::withdrawn`] says so, and when the task has hung up: the end of its
    /// input ends no answer.
    pub async fn serve_task(&self, connection: impl Connection, caller: Caller, visit: Arc<Visit>) {
        let mut http = http1::Builder::new();
        http.half_close(true).max_buf_size(TASK_BUFFER_BYTES);
        http.timer(TokioTimer::new()).header_read_timeout(TASK_IDLE_MAX);
        let begun = tokio::time::timeout(TASK_IDLE_MAX, quotes::encoded(connection)).await;
        let Ok(Ok(connection)) = begun else { return };
        self.answer_all(http, connection, caller, Some(visit)).await;
    }

    async fn answer_all(
        &self,
        mut http: http1::Builder,
        connection: impl Connection,
        caller: Caller,
        visit: Option<Arc<Visit>>,
    ) {
        let engine = self.0.clone();
        let service = service_fn(move |request| {
            let answer = answer(engine.clone(), caller.clone(), visit.clone(), request);
            async {
                Ok::<_, Infallible>(signed(answer.await.unwrap_or_else(|it| reply::refusal(&it))))
            }
        });
        // Scripts search the headers for `Api-Version`.
        http.title_case_headers(true);
        // Only the client could use the news that its connection broke.
        let _ = http.serve_connection(TokioIo::new(connection), service).with_upgrades().await;
    }
}

async fn answer(
    engine: Arc<Shared>,
    Caller { control }: Caller,
    visit: Option<Arc<Visit>>,
    request: Request<Incoming>,
) -> Result<Reply, Error> {
    let (version, path) = route::version(request.uri().path())?;
    let (route, name) = route::find(route_table::all(), request.method(), path)
        .ok_or_else(|| Error::new(StatusCode::NOT_FOUND, "page not found"))?;
    let call = Call { engine, control, rights: Rights::OF_USERS, version, name, request };
    let Some(visit) = visit else { return (route.handler)(call).await };
    let (rights, pass) = visit.admit(route.needs, kind_of_answer(route, &call)).await?;
    Ok(visit.accompany((route.handler)(Call { rights, ..call }).await?, pass))
}

fn kind_of_answer(route: &Route, call: &Call) -> Answer {
    match route.path.rsplit('/').next() {
        Some("events" | "logs" | "start" | "wait") => Answer::Stream,
        Some("stats") if call.switch("stream").unwrap_or(true) => Answer::Statistics,
        _ => Answer::Whole,
    }
}

/// Clients take the version from any answer to their first request, also from a refusal.
fn signed(mut reply: Reply) -> Reply {
    let headers = reply.headers_mut();
    if let Ok(version) = HeaderValue::try_from(format!("1.{}", route::VERSION)) {
        headers.insert("api-version", version);
    }
    headers.insert("ostype", HeaderValue::from_static("linux"));
    headers.insert("docker-experimental", HeaderValue::from_static("false"));
    reply
}
