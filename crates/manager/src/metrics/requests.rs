//! Counts user requests by RPC and result. A streaming RPC is counted when it opens.

use std::task::{Context, Poll};

use cluster_daemon::metrics::MetricsRegistry;
use cluster_wire::Code;
use cluster_wire::error::code_of;
use futures::future::{BoxFuture, Either, FutureExt as _, TryFutureExt as _};
use http::{HeaderMap, Request, Response};
use tonic::Status;
use tower::{Layer, Service};

use super::REQUESTS;
use crate::access::{ACCESS_TABLE, CONTROL_API_PREFIX};

/// Middleware that counts requests. It runs before the access check, so rejected requests are counted too.
#[derive(Clone)]
pub struct RequestMetricsLayer(pub MetricsRegistry);

impl<S> Layer<S> for RequestMetricsLayer {
    type Service = RequestMetricsService<S>;

    fn layer(&self, inner: S) -> RequestMetricsService<S> {
        RequestMetricsService { inner, registry: self.0.clone() }
    }
}

#[derive(Clone)]
pub struct RequestMetricsService<S> {
    inner: S,
    registry: MetricsRegistry,
}

impl<S, B, A> Service<Request<B>> for RequestMetricsService<S>
where
    S: Service<Request<B>, Response = Response<A>>,
    S::Future: Send + 'static,
{
    type Response = Response<A>;
    type Error = S::Error;
    type Future = Either<BoxFuture<'static, Result<Response<A>, S::Error>>, S::Future>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        let rpc = rpc_label(request.uri().path());
        let response = self.inner.call(request);
        let Some(rpc) = rpc else { return Either::Right(response) };
        let registry = self.registry.clone();
        let count_response = move |response: &Response<A>| {
            registry.counter(REQUESTS, &[rpc, code_label(response.headers())]).add(1);
        };
        Either::Left(response.inspect_ok(count_response).boxed())
    }
}

/// Returns the `rpc` label for a known user RPC. Unknown paths get none, so that clients cannot create new series.
fn rpc_label(path: &str) -> Option<&'static str> {
    path.strip_prefix(CONTROL_API_PREFIX)?;
    ACCESS_TABLE.iter().find(|(method, _)| *method == path)?.0.strip_prefix(CONTROL_API_PREFIX)
}

/// Returns the `code` label. A failed RPC has its status in the headers, and a successful one in the trailers.
fn code_label(headers: &HeaderMap) -> &'static str {
    match Status::from_header_map(headers).filter(|status| status.code() != tonic::Code::Ok) {
        Some(status) => code_of(&status).map_or("other", Code::as_str),
        None => "ok",
    }
}
