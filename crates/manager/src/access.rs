//! Authorization of RPCs. One table, keyed by the RPC's path, lists the allowed roles and is enforced for every request
//! before its handler runs. A test compares the table with the protobuf descriptors and fails if an RPC has no row.
//!
//! A user's role must also reach the row's role. Further checks depend on the objects: `refusals` checks writes,
//! `visibility` hides the objects of other stacks, and `masks` hides values.
//!
//! This layer also limits the number of concurrent user requests. Excess requests are rejected immediately and may be
//! retried. The limit never applies to worker sessions or to requests between managers.

mod guesses;
pub mod masks;
pub mod refusals;
mod table;
pub mod users;
mod visibility;

use std::sync::Arc;
use std::task::{Context, Poll};

use cluster_identity::{PeerInfo, Role, TlsIdentity, TlsPeer};
use cluster_model::NodeId;
use cluster_model::rights::{Denial, Rights, UserRole};
use cluster_wire::error::unknown_rpc;
use cluster_wire::{ApiError, Code};
use futures::future::{BoxFuture, Either, FutureExt as _, Ready, ready};
use http::{Request, Response};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::Status;
use tonic::body::Body;
use tower::{Layer, Service};
use tracing::Instrument as _;

pub use self::table::{ACCESS_TABLE, AccessRule};
use self::users::{UserAuthorizer, user_name};
use crate::context::ManagerContext;

/// Maximum number of user requests in flight on one manager. A request takes a few milliseconds without load. With a
/// higher limit, clients would give up on the additional requests before they are processed.
pub const USER_REQUESTS_MAX: usize = 512;
/// Path prefix of the RPCs that users call.
pub const CONTROL_API_PREFIX: &str = "/cluster.control.v1.Control/";

/// Rejects a caller whose role `ACCESS_TABLE` does not allow for `path`, or whose node was removed. Returns the
/// lowest role that a user needs, and the name of the action.
fn authorize(
    path: &str,
    info: Option<&PeerInfo>,
    is_removed: impl FnOnce(&str) -> bool,
) -> Result<(UserRole, &'static str), ApiError> {
    let Some((_, rule)) = ACCESS_TABLE.iter().find(|(rpc_path, _)| *rpc_path == path) else {
        return Err(unknown_rpc(path));
    };
    let (roles, user_role) = match *rule {
        AccessRule::Anyone => return Ok((UserRole::Viewer, "")),
        AccessRule::Roles(roles) => (roles, (UserRole::Viewer, "")),
        AccessRule::User(role, action) => (&[Role::Admin][..], (role, action)),
    };
    let Some(peer) = info.and_then(|info| info.peer.as_ref()) else {
        let message = "this call needs a client certificate of the cluster";
        return Err(ApiError::new(Code::NoCertificate, message));
    };
    if is_removed(&peer.node_id) {
        let message = format!("node `{}` was removed from the cluster", peer.node_id);
        return Err(ApiError::new(Code::Removed, message));
    }
    if roles.contains(&peer.role) {
        return Ok(user_role);
    }
    let allowed: Vec<String> = roles.iter().map(ToString::to_string).collect();
    let message = format!(
        "a {} certificate may not call {path}; it is for: {}",
        peer.role,
        allowed.join(", ")
    );
    Err(ApiError::new(Code::WrongRole, message))
}

/// Returns the caller's identity from its client certificate.
pub fn peer_of<T>(request: &tonic::Request<T>) -> Result<TlsPeer, ApiError> {
    peer_in(request.extensions())
}

/// Like [`peer_of`], for the extensions of a request.
pub fn peer_in(extensions: &http::Extensions) -> Result<TlsPeer, ApiError> {
    extensions
        .get::<PeerInfo>()
        .and_then(|info| info.peer.clone())
        .ok_or_else(|| ApiError::new(Code::NoCertificate, "this call needs a client certificate"))
}

/// Returns the caller's node id from its client certificate.
pub fn node_of<T>(request: &tonic::Request<T>) -> Result<NodeId, ApiError> {
    let peer = peer_of(request)?;
    peer.node_id.parse().map_err(|_| {
        ApiError::new(Code::NoCertificate, "the certificate's common name is not a node id")
    })
}

/// Tower layer that authorizes the requests of all gRPC services.
#[derive(Clone)]
pub struct AccessLayer {
    /// Holds the deny list of removed nodes.
    identity: TlsIdentity,
    users: UserAuthorizer,
    context: Arc<ManagerContext>,
    /// Limits the number of concurrent user requests.
    permits: Arc<Semaphore>,
}

impl AccessLayer {
    pub fn new(identity: &TlsIdentity, users: &UserAuthorizer, context: &ManagerContext) -> Self {
        let permits = Arc::new(Semaphore::new(USER_REQUESTS_MAX));
        Self {
            identity: identity.clone(),
            users: users.clone(),
            context: Arc::new(context.clone()),
            permits,
        }
    }

    /// Catches up with the leader, and then checks the user's role. The user or the role may be new.
    async fn authorize_linearizable(
        &self,
        user: &TlsPeer,
        role: UserRole,
        action: &str,
    ) -> Result<Arc<Rights>, ApiError> {
        self.context.read(false).await?;
        let rights = self.users.rights(user).ok_or_else(|| users::revoked_error(user))?;
        if rights.role < role {
            let context = self.context.for_user(user_name(user), rights.clone());
            context.refuse([Denial::NeedsRole { action: action.to_owned(), role }].into())?;
        }
        Ok(rights)
    }
}

impl<S> Layer<S> for AccessLayer {
    type Service = AccessService<S>;

    fn layer(&self, inner: S) -> AccessService<S> {
        AccessService { inner, layer: self.clone() }
    }
}

#[derive(Clone)]
pub struct AccessService<S> {
    inner: S,
    layer: AccessLayer,
}

/// Acquires a concurrency permit if the path belongs to the user API. The permit is released when the handler returns.
/// A streaming response continues without a permit, limited only by how fast the client reads.
fn acquire_permit(
    path: &str,
    permits: &Arc<Semaphore>,
) -> Result<Option<OwnedSemaphorePermit>, ApiError> {
    if !path.starts_with(CONTROL_API_PREFIX) {
        return Ok(None);
    }
    let overloaded = |_| {
        let message = format!(
            "overloaded: this manager works on {USER_REQUESTS_MAX} requests already; retry after 200 ms, and \
             wait longer each time"
        );
        ApiError::new(Code::Busy, message)
    };
    permits.clone().try_acquire_owned().map(Some).map_err(overloaded)
}

impl<S, B> Service<Request<B>> for AccessService<S>
where
    S: Service<Request<B>, Response = Response<Body>> + Clone + Send + 'static,
    S::Future: Send + 'static,
    S::Error: Send + 'static,
    B: Send + 'static,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = Either<
        BoxFuture<'static, Result<Response<Body>, S::Error>>,
        Ready<Result<Response<Body>, S::Error>>,
    >;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<B>) -> Self::Future {
        let path = request.uri().path();
        let AccessLayer { identity, users, permits, .. } = &self.layer;
        let info = request.extensions().get::<PeerInfo>();
        let authorized = authorize(path, info, |node| identity.is_denied(node));
        let ((role, action), permit) =
            match authorized.and_then(|role| Ok((role, acquire_permit(path, permits)?))) {
                Ok(admitted) => admitted,
                Err(failure) => return Either::Right(ready(Ok(error_response(path, failure)))),
            };
        let peer = info.and_then(|info| info.peer.as_ref());
        let Some(user) = peer.filter(|peer| peer.role == Role::Admin).cloned() else {
            let response = self.inner.call(request);
            return Either::Left(response.inspect(move |_| drop(permit)).boxed());
        };
        // The span adds the caller's name to the handler's log lines.
        let span = tracing::info_span!("call", by = user_name(&user));
        if let Some(rights) = users.rights(&user).filter(|rights| rights.role >= role) {
            request.extensions_mut().insert(rights);
            let response = self.inner.call(request).instrument(span);
            return Either::Left(response.inspect(move |_| drop(permit)).boxed());
        }
        let (layer, path) = (self.layer.clone(), path.to_owned());
        let replacement = self.inner.clone();
        let mut inner = std::mem::replace(&mut self.inner, replacement);
        let response = async move {
            let _permit = permit;
            match layer.authorize_linearizable(&user, role, action).await {
                Ok(rights) => {
                    request.extensions_mut().insert(rights);
                    inner.call(request).await
                }
                Err(failure) => Ok(error_response(&path, failure)),
            }
        };
        Either::Left(response.instrument(span).boxed())
    }
}

fn error_response(path: &str, failure: ApiError) -> Response<Body> {
    // Overload is logged at debug level, so that a flood of requests does not flood the log.
    match failure.code {
        Code::Busy => tracing::debug!(path, "rejected a request because of overload"),
        _ => tracing::info!(path, reason = %failure, "rejected a request"),
    }
    Status::from(failure).into_http()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use prost::Message as _;
    use prost_types::FileDescriptorSet;

    use super::*;

    #[test]
    fn access_table_matches_rpc_descriptors() {
        let descriptors =
            FileDescriptorSet::decode(cluster_pb::DESCRIPTORS).expect("descriptors decode");
        let mut served = BTreeSet::new();
        for file in &descriptors.file {
            for service in &file.service {
                for method in &service.method {
                    let (package, service) = (file.package(), service.name());
                    served.insert(format!("/{package}.{service}/{}", method.name()));
                }
            }
        }
        let rows: BTreeSet<String> =
            ACCESS_TABLE.iter().map(|(path, _)| (*path).to_owned()).collect();
        assert_eq!(rows.len(), ACCESS_TABLE.len(), "the table has a duplicate row");
        assert_eq!(rows, served);
    }

    #[test]
    fn concurrency_limit_applies_only_to_user_requests() {
        let permits = Arc::new(Semaphore::new(1));
        let path = format!("{CONTROL_API_PREFIX}CreateService");
        let permit = acquire_permit(&path, &permits).unwrap();
        assert!(permit.is_some());
        assert_eq!(acquire_permit(&path, &permits).map(drop).unwrap_err().code, Code::Busy);
        assert!(
            acquire_permit("/cluster.dispatcher.v1.Dispatcher/Session", &permits)
                .unwrap()
                .is_none()
        );
        drop(permit);
        assert!(acquire_permit(&path, &permits).unwrap().is_some());
    }

    #[test]
    fn only_join_login_and_recover_need_no_certificate() {
        let public: Vec<&str> = ACCESS_TABLE
            .iter()
            .filter(|(_, rule)| *rule == AccessRule::Anyone)
            .map(|(path, _)| *path)
            .collect();
        assert_eq!(
            public,
            ["/cluster.ca.v1.Ca/Join", "/cluster.ca.v1.Ca/LogIn", "/cluster.ca.v1.Ca/Recover"]
        );
        for (path, rule) in ACCESS_TABLE {
            let anonymous = authorize(path, None, |_| false).map_err(|failure| failure.code);
            match rule {
                AccessRule::Anyone => assert!(anonymous.is_ok()),
                AccessRule::Roles(_) | AccessRule::User(..) => {
                    assert_eq!(anonymous, Err(Code::NoCertificate))
                }
            }
        }
    }
}
