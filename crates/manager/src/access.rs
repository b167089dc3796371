//! Authorization of RPCs. One table, keyed by the RPC's path, lists the allowed roles and is enforced for every request
//! before its handler runs. A test compares the table with the protobuf descriptors and fails if an RPC has no row.
//!
//! This layer also limits the number of concurrent user requests. Excess requests are rejected immediately and may be
//! retried. The limit never applies to worker sessions or to requests between managers.

pub mod users;

use std::sync::Arc;
use std::task::{Context, Poll};

use cluster_identity::{PeerInfo, Role, TlsIdentity, TlsPeer};
use cluster_model::NodeId;
use cluster_raft::RaftNode;
use cluster_wire::error::unknown_rpc;
use cluster_wire::{ApiError, Code};
use futures::future::{BoxFuture, Either, FutureExt as _, Ready, ready};
use http::{Request, Response};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::Status;
use tonic::body::Body;
use tower::{Layer, Service};
use tracing::Instrument as _;

use self::users::{UserAuthorizer, user_name};

/// Maximum number of user requests in flight on one manager. A request takes a few milliseconds without load. With a
/// higher limit, clients would give up on the additional requests before they are processed.
pub const USER_REQUESTS_MAX: usize = 512;
/// Path prefix of the RPCs that users call.
pub const CONTROL_API_PREFIX: &str = "/cluster.control.v1.Control/";

/// The callers that may use an RPC.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AccessRule {
    /// No certificate is required, because the request carries its own credentials.
    Anyone,
    Roles(&'static [Role]),
}

const ADMIN: AccessRule = AccessRule::Roles(&[Role::Admin]);
const WORKER: AccessRule = AccessRule::Roles(&[Role::Worker]);
const MANAGER: AccessRule = AccessRule::Roles(&[Role::Manager]);
const NODE: AccessRule = AccessRule::Roles(&[Role::Worker, Role::Manager]);
const NODE_OR_ADMIN: AccessRule = AccessRule::Roles(&[Role::Worker, Role::Manager, Role::Admin]);

/// The access rule of every RPC that the manager serves.
pub const ACCESS_TABLE: &[(&str, AccessRule)] = &[
    ("/cluster.ca.v1.Ca/ConfirmTrust", NODE),
    ("/cluster.ca.v1.Ca/Join", AccessRule::Anyone),
    ("/cluster.ca.v1.Ca/Recover", AccessRule::Anyone),
    ("/cluster.ca.v1.Ca/Renew", NODE_OR_ADMIN),
    ("/cluster.control.v1.Control/ChangeManager", ADMIN),
    ("/cluster.control.v1.Control/CreateFile", ADMIN),
    ("/cluster.control.v1.Control/CreateNetwork", ADMIN),
    ("/cluster.control.v1.Control/CreateService", ADMIN),
    ("/cluster.control.v1.Control/CreateUser", ADMIN),
    ("/cluster.control.v1.Control/Exec", ADMIN),
    ("/cluster.control.v1.Control/Explain", ADMIN),
    ("/cluster.control.v1.Control/Forecast", ADMIN),
    ("/cluster.control.v1.Control/GetCluster", ADMIN),
    ("/cluster.control.v1.Control/GetNode", ADMIN),
    ("/cluster.control.v1.Control/GetSecurity", ADMIN),
    ("/cluster.control.v1.Control/GetService", ADMIN),
    ("/cluster.control.v1.Control/GetToken", ADMIN),
    ("/cluster.control.v1.Control/GetUnlockKey", ADMIN),
    ("/cluster.control.v1.Control/GetUsage", ADMIN),
    ("/cluster.control.v1.Control/GetHistory", ADMIN),
    ("/cluster.control.v1.Control/ListVolumes", ADMIN),
    ("/cluster.control.v1.Control/CreateVolume", ADMIN),
    ("/cluster.control.v1.Control/UpdateVolume", ADMIN),
    ("/cluster.control.v1.Control/RemoveVolume", ADMIN),
    ("/cluster.control.v1.Control/MoveVolume", ADMIN),
    ("/cluster.control.v1.Control/ResetVolume", ADMIN),
    ("/cluster.control.v1.Control/FinishVolume", ADMIN),
    ("/cluster.control.v1.Control/BackUpVolume", ADMIN),
    ("/cluster.control.v1.Control/ListBackups", ADMIN),
    ("/cluster.control.v1.Control/RestoreVolume", ADMIN),
    ("/cluster.control.v1.Control/CancelRestore", ADMIN),
    ("/cluster.control.v1.Control/RemoveSetAside", ADMIN),
    ("/cluster.control.v1.Control/TakeOverVolume", ADMIN),
    ("/cluster.control.v1.Control/RollBackData", ADMIN),
    ("/cluster.control.v1.Control/GetDataSettings", ADMIN),
    ("/cluster.control.v1.Control/UpdateDataSettings", ADMIN),
    ("/cluster.control.v1.Control/GetBackupKey", ADMIN),
    ("/cluster.control.v1.Control/GetScraping", ADMIN),
    ("/cluster.control.v1.Control/UpdateScraping", ADMIN),
    ("/cluster.control.v1.Control/ListAlerts", ADMIN),
    ("/cluster.control.v1.Control/ListWarnings", ADMIN),
    ("/cluster.control.v1.Control/CreateAlertTarget", ADMIN),
    ("/cluster.control.v1.Control/RemoveAlertTarget", ADMIN),
    ("/cluster.control.v1.Control/TestAlertTarget", ADMIN),
    ("/cluster.control.v1.Control/UpdateMailSettings", ADMIN),
    ("/cluster.control.v1.Control/ListFiles", ADMIN),
    ("/cluster.control.v1.Control/ListImages", ADMIN),
    ("/cluster.control.v1.Control/InspectImage", ADMIN),
    ("/cluster.control.v1.Control/LabelFile", ADMIN),
    ("/cluster.control.v1.Control/ResolveImage", ADMIN),
    ("/cluster.control.v1.Control/ListLogins", ADMIN),
    ("/cluster.control.v1.Control/ListLogTargets", ADMIN),
    ("/cluster.control.v1.Control/CreateLogTarget", ADMIN),
    ("/cluster.control.v1.Control/RemoveLogTarget", ADMIN),
    ("/cluster.control.v1.Control/ListManagers", ADMIN),
    ("/cluster.control.v1.Control/ListNetworks", ADMIN),
    ("/cluster.control.v1.Control/ListNodes", ADMIN),
    ("/cluster.control.v1.Control/ListRevisions", ADMIN),
    ("/cluster.control.v1.Control/ListServices", ADMIN),
    ("/cluster.control.v1.Control/ListTasks", ADMIN),
    ("/cluster.control.v1.Control/ListUsers", ADMIN),
    ("/cluster.control.v1.Control/LoadImages", ADMIN),
    ("/cluster.control.v1.Control/ListMissingLayers", ADMIN),
    ("/cluster.control.v1.Control/Logs", ADMIN),
    ("/cluster.control.v1.Control/ReadConfig", ADMIN),
    ("/cluster.control.v1.Control/RemoveFile", ADMIN),
    ("/cluster.control.v1.Control/RemoveImages", ADMIN),
    ("/cluster.control.v1.Control/RemoveNetwork", ADMIN),
    ("/cluster.control.v1.Control/RemoveNode", ADMIN),
    ("/cluster.control.v1.Control/RemoveService", ADMIN),
    ("/cluster.control.v1.Control/ListQueuedChanges", ADMIN),
    ("/cluster.control.v1.Control/WithdrawQueuedChanges", ADMIN),
    ("/cluster.control.v1.Control/RevokeUser", ADMIN),
    ("/cluster.control.v1.Control/RollBackService", ADMIN),
    ("/cluster.control.v1.Control/RotateCa", ADMIN),
    ("/cluster.control.v1.Control/SaveSnapshot", ADMIN),
    ("/cluster.control.v1.Control/SetLogin", ADMIN),
    ("/cluster.control.v1.Control/SteerRollout", ADMIN),
    ("/cluster.control.v1.Control/UpdateCluster", ADMIN),
    ("/cluster.control.v1.Control/UpdateFile", ADMIN),
    ("/cluster.control.v1.Control/UpdateNetwork", ADMIN),
    ("/cluster.control.v1.Control/UpdateNode", ADMIN),
    ("/cluster.control.v1.Control/UpdateSecurity", ADMIN),
    ("/cluster.control.v1.Control/UpdateService", ADMIN),
    ("/cluster.control.v1.Control/Watch", ADMIN),
    ("/cluster.control.v1.Control/WatchService", ADMIN),
    ("/cluster.control.v1.Control/ListRoutes", ADMIN),
    ("/cluster.control.v1.Control/PauseHost", ADMIN),
    ("/cluster.control.v1.Control/SetRouteCertificate", ADMIN),
    ("/cluster.control.v1.Control/RetryRouteCertificate", ADMIN),
    ("/cluster.control.v1.Control/GetRouteCa", ADMIN),
    ("/cluster.control.v1.Control/RotateRouteCa", ADMIN),
    ("/cluster.control.v1.Control/RotateAcmeKeys", ADMIN),
    ("/cluster.control.v1.Control/GetIngressSettings", ADMIN),
    ("/cluster.control.v1.Control/UpdateIngressSettings", ADMIN),
    ("/cluster.control.v1.Control/SetHook", ADMIN),
    ("/cluster.dispatcher.v1.Dispatcher/CallHook", WORKER),
    ("/cluster.dispatcher.v1.Dispatcher/FindImagePeers", WORKER),
    ("/cluster.dispatcher.v1.Dispatcher/FetchArchive", WORKER),
    ("/cluster.dispatcher.v1.Dispatcher/PublishLogs", WORKER),
    ("/cluster.dispatcher.v1.Dispatcher/ServeDocker", WORKER),
    ("/cluster.dispatcher.v1.Dispatcher/ServeExec", WORKER),
    ("/cluster.dispatcher.v1.Dispatcher/Session", WORKER),
    ("/cluster.peer.v1.Peer/AskImages", MANAGER),
    ("/cluster.peer.v1.Peer/GatherLogReports", MANAGER),
    ("/cluster.peer.v1.Peer/CollectLogs", MANAGER),
    ("/cluster.peer.v1.Peer/CollectUsage", MANAGER),
    ("/cluster.peer.v1.Peer/CopyHistory", MANAGER),
    ("/cluster.peer.v1.Peer/Exec", MANAGER),
    ("/cluster.peer.v1.Peer/FetchArchive", MANAGER),
    ("/cluster.peer.v1.Peer/Hear", MANAGER),
    ("/cluster.peer.v1.Peer/JoinGroup", MANAGER),
    ("/cluster.peer.v1.Peer/Standing", MANAGER),
    ("/cluster.peer.v1.Peer/SteerManager", MANAGER),
    ("/cluster.peer.v1.Peer/SurveyManagers", MANAGER),
    ("/cluster.raft.v1.Raft/AddManager", MANAGER),
    ("/cluster.raft.v1.Raft/Append", MANAGER),
    ("/cluster.raft.v1.Raft/Propose", MANAGER),
    ("/cluster.raft.v1.Raft/ReadIndex", MANAGER),
    ("/cluster.raft.v1.Raft/Recall", MANAGER),
    ("/cluster.raft.v1.Raft/RemoveManager", MANAGER),
    ("/cluster.raft.v1.Raft/Snapshot", MANAGER),
    ("/cluster.raft.v1.Raft/TransferLeader", MANAGER),
    ("/cluster.raft.v1.Raft/Vote", MANAGER),
];

/// Rejects a caller whose role `ACCESS_TABLE` does not allow for `path`, or whose node was removed.
fn authorize(
    path: &str,
    info: Option<&PeerInfo>,
    is_removed: impl FnOnce(&str) -> bool,
) -> Result<(), ApiError> {
    let Some((_, rule)) = ACCESS_TABLE.iter().find(|(rpc_path, _)| *rpc_path == path) else {
        return Err(unknown_rpc(path));
    };
    let AccessRule::Roles(roles) = rule else { return Ok(()) };
    let Some(peer) = info.and_then(|info| info.peer.as_ref()) else {
        let message = "this call needs a client certificate of the cluster";
        return Err(ApiError::new(Code::NoCertificate, message));
    };
    if is_removed(&peer.node_id) {
        let message = format!("node `{}` was removed from the cluster", peer.node_id);
        return Err(ApiError::new(Code::Removed, message));
    }
    if roles.contains(&peer.role) {
        return Ok(());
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
    request
        .extensions()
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
    raft: RaftNode,
    /// Limits the number of concurrent user requests.
    permits: Arc<Semaphore>,
}

impl AccessLayer {
    pub fn new(identity: &TlsIdentity, users: &UserAuthorizer, raft: &RaftNode) -> Self {
        let permits = Arc::new(Semaphore::new(USER_REQUESTS_MAX));
        Self { identity: identity.clone(), users: users.clone(), raft: raft.clone(), permits }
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

    fn call(&mut self, request: Request<B>) -> Self::Future {
        let path = request.uri().path();
        let AccessLayer { identity, users, raft, permits } = &self.layer;
        let info = request.extensions().get::<PeerInfo>();
        let authorized = authorize(path, info, |node| identity.is_denied(node));
        let permit = match authorized.and_then(|()| acquire_permit(path, permits)) {
            Ok(permit) => permit,
            Err(failure) => return Either::Right(ready(Ok(error_response(path, failure)))),
        };
        let peer = info.and_then(|info| info.peer.as_ref());
        let Some(user) = peer.filter(|peer| peer.role == Role::Admin).cloned() else {
            let response = self.inner.call(request);
            return Either::Left(response.inspect(move |_| drop(permit)).boxed());
        };
        // The span adds the caller's name to the handler's log lines.
        let span = tracing::info_span!("call", by = user_name(&user));
        if users.is_authorized(&user) {
            let response = self.inner.call(request).instrument(span);
            return Either::Left(response.inspect(move |_| drop(permit)).boxed());
        }
        // The user may be new and this manager's state stale, so catch up with the leader before rejecting.
        let (users, raft, path) = (users.clone(), raft.clone(), path.to_owned());
        let replacement = self.inner.clone();
        let mut inner = std::mem::replace(&mut self.inner, replacement);
        let response = async move {
            let _permit = permit;
            match users.authorize_linearizable(&raft, &user).await {
                Ok(()) => inner.call(request).await,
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
    fn only_join_and_recover_need_no_certificate() {
        let public: Vec<&str> = ACCESS_TABLE
            .iter()
            .filter(|(_, rule)| *rule == AccessRule::Anyone)
            .map(|(path, _)| *path)
            .collect();
        assert_eq!(public, ["/cluster.ca.v1.Ca/Join", "/cluster.ca.v1.Ca/Recover"]);
        for (path, rule) in ACCESS_TABLE {
            let anonymous = authorize(path, None, |_| false).map_err(|failure| failure.code);
            match rule {
                AccessRule::Anyone => assert_eq!(anonymous, Ok(())),
                AccessRule::Roles(_) => assert_eq!(anonymous, Err(Code::NoCertificate)),
            }
        }
    }
}
