//! Who may call what: one table, keyed by the RPC's path, enforced for every request before any
//! handler runs. A test holds the table against the descriptors: an RPC without a row fails it.
//!
//! Also here: how many requests of users are worked on at a time. What is beyond is refused at once
//! and may be repeated; sessions of workers and what managers ask of each other are never kept
//! waiting by it.

pub mod users;

use std::sync::Arc;
use std::task::{Context, Poll};

use cluster_identity::{Peer, PeerInfo, Role, TlsIdentity};
use cluster_model::NodeId;
use cluster_raft::RaftNode;
use cluster_wire::error::no_rpc;
use cluster_wire::{Code, Failure};
use futures::future::{BoxFuture, Either, FutureExt as _, Ready, ready};
use http::{Request, Response};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::Status;
use tonic::body::Body;
use tower::{Layer, Service};
use tracing::Instrument as _;

use self::users::{Users, name_of};

/// Requests of users under way on one manager. Each takes a few milliseconds where there is no load,
/// so this is more than the managers get through in the time that a user waits.
pub const REQUESTS_MAX: usize = 512;
/// Where the RPCs of users are.
pub const USERS: &str = "/cluster.control.v1.Control/";

/// Callers an RPC admits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Admit {
    /// No certificate needed: the request itself proves the right.
    Anyone,
    Roles(&'static [Role]),
}

const ADMIN: Admit = Admit::Roles(&[Role::Admin]);
const WORKER: Admit = Admit::Roles(&[Role::Worker]);
const MANAGER: Admit = Admit::Roles(&[Role::Manager]);
const NODE: Admit = Admit::Roles(&[Role::Worker, Role::Manager]);
const MEMBER: Admit = Admit::Roles(&[Role::Worker, Role::Manager, Role::Admin]);

/// Every RPC we serve.
pub const TABLE: &[(&str, Admit)] = &[
    ("/cluster.ca.v1.Ca/ConfirmTrust", NODE),
    ("/cluster.ca.v1.Ca/Join", Admit::Anyone),
    ("/cluster.ca.v1.Ca/Recover", Admit::Anyone),
    ("/cluster.ca.v1.Ca/Renew", MEMBER),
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
    ("/cluster.dispatcher.v1.Dispatcher/FetchArchive", WORKER),
    ("/cluster.dispatcher.v1.Dispatcher/PublishLogs", WORKER),
    ("/cluster.dispatcher.v1.Dispatcher/ServeDocker", WORKER),
    ("/cluster.dispatcher.v1.Dispatcher/ServeExec", WORKER),
    ("/cluster.dispatcher.v1.Dispatcher/Session", WORKER),
    ("/cluster.peer.v1.Peer/AskImages", MANAGER),
    ("/cluster.peer.v1.Peer/GatherLogReports", MANAGER),
    ("/cluster.peer.v1.Peer/CollectLogs", MANAGER),
    ("/cluster.peer.v1.Peer/CollectUsage", MANAGER),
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

/// Refuses a caller that the table does not admit, or whose node was removed.
fn check(
    path: &str,
    info: Option<&PeerInfo>,
    is_removed: impl FnOnce(&str) -> bool,
) -> Result<(), Failure> {
    let Some((_, admit)) = TABLE.iter().find(|(row, _)| *row == path) else {
        return Err(no_rpc(path));
    };
    let Admit::Roles(roles) = admit else { return Ok(()) };
    let Some(peer) = info.and_then(|info| info.peer.as_ref()) else {
        let message = "this call needs a client certificate of the cluster";
        return Err(Failure::new(Code::NoCertificate, message));
    };
    if is_removed(&peer.node_id) {
        let message = format!("node `{}` was removed from the cluster", peer.node_id);
        return Err(Failure::new(Code::Removed, message));
    }
    if roles.contains(&peer.role) {
        return Ok(());
    }
    let wanted: Vec<String> = roles.iter().map(ToString::to_string).collect();
    let message = format!(
        "a {} certificate may not call {path}; it is for: {}",
        peer.role,
        wanted.join(", ")
    );
    Err(Failure::new(Code::WrongRole, message))
}

/// Who calls.
pub fn peer_of<T>(request: &tonic::Request<T>) -> Result<Peer, Failure> {
    request
        .extensions()
        .get::<PeerInfo>()
        .and_then(|info| info.peer.clone())
        .ok_or_else(|| Failure::new(Code::NoCertificate, "this call needs a client certificate"))
}

/// The node that calls.
pub fn node_of<T>(request: &tonic::Request<T>) -> Result<NodeId, Failure> {
    let peer = peer_of(request)?;
    peer.node_id.parse().map_err(|_| {
        Failure::new(Code::NoCertificate, "the certificate's common name is not a node id")
    })
}

/// Puts the check in front of all services.
#[derive(Clone)]
pub struct AccessLayer {
    /// Knows the nodes that were removed.
    identity: TlsIdentity,
    users: Users,
    raft: RaftNode,
    /// Requests of users that may still begin.
    room: Arc<Semaphore>,
}

impl AccessLayer {
    pub fn new(identity: &TlsIdentity, users: &Users, raft: &RaftNode) -> Self {
        let room = Arc::new(Semaphore::new(REQUESTS_MAX));
        Self { identity: identity.clone(), users: users.clone(), raft: raft.clone(), room }
    }
}

impl<S> Layer<S> for AccessLayer {
    type Service = Access<S>;

    fn layer(&self, inner: S) -> Access<S> {
        Access { inner, layer: self.clone() }
    }
}

#[derive(Clone)]
pub struct Access<S> {
    inner: S,
    layer: AccessLayer,
}

/// A place among the requests of users, for a path that needs one. It is given back with the answer;
/// an answer that is a stream is bounded by what reads it.
fn place(path: &str, room: &Arc<Semaphore>) -> Result<Option<OwnedSemaphorePermit>, Failure> {
    if !path.starts_with(USERS) {
        return Ok(None);
    }
    let full = |_| {
        let message = format!(
            "overloaded: this manager works on {REQUESTS_MAX} requests already; retry after 200 ms, and \
             wait longer each time"
        );
        Failure::new(Code::Busy, message)
    };
    room.clone().try_acquire_owned().map(Some).map_err(full)
}

impl<S, B> Service<Request<B>> for Access<S>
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
        let AccessLayer { identity, users, raft, room } = &self.layer;
        let info = request.extensions().get::<PeerInfo>();
        let admitted = check(path, info, |node| identity.is_denied(node));
        let place = match admitted.and_then(|()| place(path, room)) {
            Ok(place) => place,
            Err(failure) => return Either::Right(ready(Ok(refusal(path, failure)))),
        };
        let peer = info.and_then(|info| info.peer.as_ref());
        let Some(user) = peer.filter(|peer| peer.role == Role::Admin).cloned() else {
            let answer = self.inner.call(request);
            return Either::Left(answer.inspect(move |_| drop(place)).boxed());
        };
        // Lines that handlers log carry the caller's name.
        let span = tracing::info_span!("call", by = name_of(&user));
        if users.admits(&user) {
            let answer = self.inner.call(request).instrument(span);
            return Either::Left(answer.inspect(move |_| drop(place)).boxed());
        }
        // This manager may be behind, and the user new.
        let (users, raft, path) = (users.clone(), raft.clone(), path.to_owned());
        let again = self.inner.clone();
        let mut inner = std::mem::replace(&mut self.inner, again);
        let answer = async move {
            let _place = place;
            match users.confirm(&raft, &user).await {
                Ok(()) => inner.call(request).await,
                Err(failure) => Ok(refusal(&path, failure)),
            }
        };
        Either::Left(answer.instrument(span).boxed())
    }
}

fn refusal(path: &str, failure: Failure) -> Response<Body> {
    // A flood must not become one of log lines.
    match failure.code {
        Code::Busy => tracing::debug!(path, "put off a call"),
        _ => tracing::info!(path, reason = %failure, "refused a call"),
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
    fn every_rpc_has_a_row_and_every_row_an_rpc() {
        let set = FileDescriptorSet::decode(cluster_pb::DESCRIPTORS).expect("descriptors decode");
        let mut served = BTreeSet::new();
        for file in &set.file {
            for service in &file.service {
                for method in &service.method {
                    let (package, service) = (file.package(), service.name());
                    served.insert(format!("/{package}.{service}/{}", method.name()));
                }
            }
        }
        let rows: BTreeSet<String> = TABLE.iter().map(|(path, _)| (*path).to_owned()).collect();
        assert_eq!(rows.len(), TABLE.len(), "a row stands twice");
        assert_eq!(rows, served);
    }

    #[test]
    fn users_share_a_bounded_room_and_nobody_else_needs_one() {
        let room = Arc::new(Semaphore::new(1));
        let write = format!("{USERS}CreateService");
        let held = place(&write, &room).unwrap();
        assert!(held.is_some());
        assert_eq!(place(&write, &room).map(drop).unwrap_err().code, Code::Busy);
        assert!(place("/cluster.dispatcher.v1.Dispatcher/Session", &room).unwrap().is_none());
        drop(held);
        assert!(place(&write, &room).unwrap().is_some());
    }

    #[test]
    fn only_joining_and_coming_back_need_no_certificate() {
        let open: Vec<&str> = TABLE
            .iter()
            .filter(|(_, admit)| *admit == Admit::Anyone)
            .map(|(path, _)| *path)
            .collect();
        assert_eq!(open, ["/cluster.ca.v1.Ca/Join", "/cluster.ca.v1.Ca/Recover"]);
        for (path, admit) in TABLE {
            let anonymous = check(path, None, |_| false).map_err(|failure| failure.code);
            match admit {
                Admit::Anyone => assert_eq!(anonymous, Ok(())),
                Admit::Roles(_) => assert_eq!(anonymous, Err(Code::NoCertificate)),
            }
        }
    }
}
