//! Admission control for requests from tasks: checks each request against the task's current grant (the access scope
//! given to its service), and limits concurrency.
//!
//! *Guarantees*: before a request is rejected, or allowed with a scope above `discover` (the lowest), this manager's
//! state catches up with the leader's. A grant or its revocation therefore applies to the next request. Requests that
//! are allowed with the scope `discover` skip this step, so they put no load on the leader.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use cluster_wire::ApiError;
use http::StatusCode;
use http_body_util::BodyExt as _;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::timeout;

use super::{AccessGrant, AccessScope, CallerRights};
use crate::error::DockerError;
use crate::reply::Reply;

/// Maximum number of concurrent unary requests per task.
const MAX_REQUESTS: usize = 64;
/// Maximum number of streams per task. Log viewers and collectors open a stream for each container.
const MAX_STREAMS: usize = 256;
/// Maximum number of statistics streams per task. Dashboards open a stream for each container, and the streams of one
/// service share their data source.
const MAX_STATS_STREAMS: usize = 256;
/// Maximum time that a unary request waits for a permit. Such requests are queued instead of rejected, because clients
/// request many objects at once and few clients retry.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(10);

/// Looks up the grant of one task.
#[async_trait::async_trait]
pub trait GrantSource: Send + Sync + 'static {
    /// Returns the grant according to the local state, which may be stale. The error explains why the task has no
    /// grant.
    fn local_grant(&self) -> Result<AccessGrant, String>;

    /// Waits until the local state includes all committed writes.
    async fn catch_up(&self) -> Result<(), ApiError>;

    /// Waits until the local state shows that the task lacks this scope.
    async fn wait_until_revoked(&self, scope: AccessScope);
}

/// Kind of response. Each kind has its own concurrency limit, and streams last until the client closes them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResponseKind {
    Unary,
    Stream,
    StatsStream,
}

/// The grant source and concurrency limits that all connections of a task share.
pub struct TaskSocket {
    grants: Arc<dyn GrantSource>,
    requests: Arc<Semaphore>,
    streams: Arc<Semaphore>,
    stats_streams: Arc<Semaphore>,
}

/// One connection to a task's Docker socket.
pub struct TaskConnection {
    socket: Arc<TaskSocket>,
    /// The scope that the active stream requires, if there is such a stream.
    stream_scope: watch::Sender<Option<AccessScope>>,
    /// The permit of a request that has upgraded the connection.
    upgrade_permit: Mutex<Option<RequestPermit>>,
}

/// Admission of one request, held until its response is complete.
pub struct RequestPermit {
    stream_scope: watch::Sender<Option<AccessScope>>,
    _semaphore_permit: OwnedSemaphorePermit,
}

impl TaskSocket {
    pub fn new(grants: Arc<dyn GrantSource>) -> Self {
        let semaphore = |permits| Arc::new(Semaphore::new(permits));
        Self {
            grants,
            requests: semaphore(MAX_REQUESTS),
            streams: semaphore(MAX_STREAMS),
            stats_streams: semaphore(MAX_STATS_STREAMS),
        }
    }

    async fn acquire_permit(
        &self,
        kind: ResponseKind,
    ) -> Result<OwnedSemaphorePermit, DockerError> {
        let try_acquire = |semaphore: &Arc<Semaphore>| semaphore.clone().try_acquire_owned().ok();
        let (permit, limit, noun) = match kind {
            ResponseKind::Unary => {
                let acquired = timeout(QUEUE_TIMEOUT, self.requests.clone().acquire_owned()).await;
                (acquired.ok().and_then(Result::ok), MAX_REQUESTS, "requests")
            }
            ResponseKind::Stream => (try_acquire(&self.streams), MAX_STREAMS, "streams"),
            ResponseKind::StatsStream => {
                (try_acquire(&self.stats_streams), MAX_STATS_STREAMS, "streams of statistics")
            }
        };
        permit.ok_or_else(|| {
            let message =
                format!("this socket has {limit} {noun} in progress; try again when one has ended");
            DockerError::new(StatusCode::TOO_MANY_REQUESTS, message)
        })
    }

    async fn authorize(&self, required: AccessScope) -> Result<CallerRights, DockerError> {
        let is_discover_only =
            |grant: &AccessGrant| grant.effective_scope().max(required) == AccessScope::Discover;
        if let Some(grant) = self.grants.local_grant().ok().filter(is_discover_only) {
            return grant.authorize(required);
        }
        self.grants.catch_up().await?;
        self.grants
            .local_grant()
            .map_err(|reason| DockerError::new(StatusCode::FORBIDDEN, reason))?
            .authorize(required)
    }
}

impl TaskConnection {
    pub fn new(socket: Arc<TaskSocket>) -> Self {
        Self { socket, stream_scope: watch::Sender::new(None), upgrade_permit: Mutex::default() }
    }

    /// Waits until the task loses the scope that its active stream requires. The caller must then close the connection.
    pub async fn wait_for_revocation(&self) {
        let mut stream_scope = self.stream_scope.subscribe();
        loop {
            let required = *stream_scope.borrow_and_update();
            let revocation = async {
                match required {
                    Some(scope) => self.socket.grants.wait_until_revoked(scope).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                _ = stream_scope.changed() => {}
                () = revocation => return,
            }
        }
    }

    pub(crate) async fn admit(
        &self,
        required: AccessScope,
        kind: ResponseKind,
    ) -> Result<(CallerRights, RequestPermit), DockerError> {
        let _semaphore_permit = self.socket.acquire_permit(kind).await?;
        let rights = self.socket.authorize(required).await?;
        // Only streams are closed on revocation: a write gets its response even if it revokes the caller's own grant.
        self.stream_scope.send_replace((kind != ResponseKind::Unary).then_some(required));
        Ok((rights, RequestPermit { stream_scope: self.stream_scope.clone(), _semaphore_permit }))
    }

    /// Holds the permit until the reply's body is dropped or, after an upgrade, until the connection is dropped.
    pub(crate) fn attach_permit(&self, reply: Reply, permit: RequestPermit) -> Reply {
        if reply.status() == StatusCode::SWITCHING_PROTOCOLS {
            *self.upgrade_permit.lock().unwrap_or_else(PoisonError::into_inner) = Some(permit);
            return reply;
        }
        // The closure owns the permit, so the permit lives as long as the body. `map_err` is used because it preserves
        // the body's known length, which `map_frame` would lose.
        let hold_permit = move |error| {
            let _held = &permit;
            error
        };
        reply.map(|body| body.map_err(hold_permit).boxed_unsync())
    }
}

impl Drop for RequestPermit {
    fn drop(&mut self) {
        self.stream_scope.send_replace(None);
    }
}
