//! Adds three headers to every response to a user. Where the managers are: `clusterctl` was given the address of
//! one, and must reach the cluster when that one is gone. How much this manager understands: it ignores fields that
//! it does not know. And the cluster's time.

use std::task;

use cluster_raft::RaftNode;
use cluster_wire::{contacts, time, version};
use futures::future::{BoxFuture, Either, FutureExt as _};
use http::{HeaderValue, Request, Response};
use tower::{Layer, Service};

use crate::access::USERS;
use crate::clock::ClusterClock;
use cluster_model::ClusterVersion;

/// Runs after the access check, so strangers learn nothing.
#[derive(Clone)]
pub struct ContactsLayer {
    raft: RaftNode,
    clock: ClusterClock,
}

impl ContactsLayer {
    pub fn new(raft: &RaftNode, clock: &ClusterClock) -> Self {
        Self { raft: raft.clone(), clock: clock.clone() }
    }
}

impl<S> Layer<S> for ContactsLayer {
    type Service = Contacts<S>;

    fn layer(&self, inner: S) -> Contacts<S> {
        Contacts { inner, layer: self.clone() }
    }
}

#[derive(Clone)]
pub struct Contacts<S> {
    inner: S,
    layer: ContactsLayer,
}

/// `None` when this manager knows of none yet.
fn managers(raft: &RaftNode) -> Option<HeaderValue> {
    let addresses = raft.look(|view| {
        let cluster = view.state.cluster()?;
        Some(contacts::encode(cluster.managers.values().map(|manager| manager.address.as_str())))
    });
    HeaderValue::try_from(addresses.filter(|addresses| !addresses.is_empty())?).ok()
}

impl<S, B, A> Service<Request<B>> for Contacts<S>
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
        let is_users = request.uri().path().starts_with(USERS);
        let response = self.inner.call(request);
        if !is_users {
            return Either::Right(response);
        }
        let ContactsLayer { raft, clock } = self.layer.clone();
        let with_headers = response.map(move |response| {
            let mut response = response?;
            if let Some(managers) = managers(&raft) {
                response.headers_mut().insert(contacts::KEY, managers);
            }
            response
                .headers_mut()
                .insert(version::HEADER, u32::from(ClusterVersion::CURRENT).into());
            response.headers_mut().insert(time::KEY, clock.now_ms().into());
            Ok(response)
        });
        Either::Left(with_headers.boxed())
    }
}
