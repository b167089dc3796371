//! Answers the requests of one connection.

use std::convert::Infallible;
use std::sync::Arc;

use http::{HeaderValue, Request, StatusCode};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};

use crate::access::Rights;
use crate::call::Call;
use crate::containers::Meters;
use crate::control::Control;
use crate::error::Error;
use crate::exec::Execs;
use crate::lists::Lists;
use crate::mirror::Mirror;
use crate::reply::{self, Reply};
use crate::route;

/// One for a process: all connections share its copy of the cluster.
#[derive(Clone)]
pub struct Engine(Arc<Shared>);

pub struct Shared {
    pub mirror: Mirror,
    pub lists: Lists,
    pub execs: Execs,
    pub meters: Meters,
}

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
        Self(Arc::new(Shared { mirror, lists, execs: Execs::default(), meters: Meters::default() }))
    }

    pub async fn serve(
        &self,
        connection: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        caller: Caller,
    ) {
        let engine = self.0.clone();
        let service = service_fn(move |request| {
            let answer = answer(engine.clone(), caller.clone(), request);
            async {
                Ok::<_, Infallible>(signed(answer.await.unwrap_or_else(|it| reply::refusal(&it))))
            }
        });
        let mut http = http1::Builder::new();
        // Scripts search the headers for `Api-Version`.
        http.title_case_headers(true);
        // Only the client could use the news that its connection broke.
        let _ = http.serve_connection(TokioIo::new(connection), service).with_upgrades().await;
    }
}

async fn answer(
    engine: Arc<Shared>,
    caller: Caller,
    request: Request<Incoming>,
) -> Result<Reply, Error> {
    let (version, path) = route::version(request.uri().path())?;
    let (route, name) = route::find(route::all(), request.method(), path)
        .ok_or_else(|| Error::new(StatusCode::NOT_FOUND, "page not found"))?;
    let rights = Rights::OF_USERS;
    (route.handler)(Call { engine, control: caller.control, rights, version, name, request }).await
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
