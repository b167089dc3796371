//! Adds three headers to every response to a user:
//!
//! - The addresses of all managers. `clusterctl` was configured with one address, and must reach the cluster when that
//!   manager is gone.
//! - This manager's feature version. A manager ignores request fields that it does not know, so the client needs the
//!   version to detect that.
//! - The cluster time.

use std::task;

use cluster_raft::RaftNode;
use cluster_wire::{contacts, time, version};
use futures::future::{BoxFuture, Either, FutureExt as _};
use http::{HeaderValue, Request, Response};
use tower::{Layer, Service};

use crate::access::CONTROL_API_PREFIX;
use crate::clock::ClusterClock;
use cluster_model::ClusterVersion;

/// Middleware that adds the headers. It runs after the access check, so unauthenticated clients do not receive them.
#[derive(Clone)]
pub struct ResponseHeadersLayer {
    raft: RaftNode,
    clock: ClusterClock,
}

impl ResponseHeadersLayer {
    pub fn new(raft: &RaftNode, clock: &ClusterClock) -> Self {
        Self { raft: raft.clone(), clock: clock.clone() }
    }
}

impl<S> Layer<S> for ResponseHeadersLayer {
    type Service = ResponseHeadersService<S>;

    fn layer(&self, inner: S) -> ResponseHeadersService<S> {
        ResponseHeadersService { inner, layer: self.clone() }
    }
}

#[derive(Clone)]
pub struct ResponseHeadersService<S> {
    inner: S,
    layer: ResponseHeadersLayer,
}

/// Encodes the addresses of the managers. Returns `None` if this manager does not know any yet.
fn managers_header(raft: &RaftNode) -> Option<HeaderValue> {
    let addresses = raft.with_view(|view| {
        let cluster = view.state.cluster()?;
        Some(contacts::encode(cluster.managers.values().map(|manager| manager.address.as_str())))
    });
    HeaderValue::try_from(addresses.filter(|addresses| !addresses.is_empty())?).ok()
}

impl<S, B, A> Service<Request<B>> for ResponseHeadersService<S>
where
    S: Service<Request<B>, Response = Response<A>>,
    S::Future: Send + 'static,
{
    type Response = Response<A>;
    type Error = S::Error;
    type Future = Either<BoxFuture<'static, Result<Response<A>, S::Error>>, S::Future>;

    fn poll_ready(&mut self, context: &mut task::Context<'_>) -> task::Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        let is_user_rpc = request.uri().path().starts_with(CONTROL_API_PREFIX);
        let response = self.inner.call(request);
        if !is_user_rpc {
            return Either::Right(response);
        }
        let ResponseHeadersLayer { raft, clock } = self.layer.clone();
        let with_headers = response.map(move |response| {
            let mut response = response?;
            if let Some(managers) = managers_header(&raft) {
                response.headers_mut().insert(contacts::HEADER, managers);
            }
            response
                .headers_mut()
                .insert(version::HEADER, u32::from(ClusterVersion::CURRENT).into());
            response.headers_mut().insert(time::HEADER, clock.now_ms().into());
            Ok(response)
        });
        Either::Left(with_headers.boxed())
    }
}
