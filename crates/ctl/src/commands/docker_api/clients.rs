//! A pool of cluster clients for concurrent requests. A [`Client`] sends one request at a time, so each request borrows
//! a client from the pool.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use cluster_client::contexts::Selection;
use cluster_client::{Client, Code, Error, Exit};
use cluster_docker::{Control, RpcStream};
use cluster_pb::control::v1 as pb;
use cluster_wire::ApiError;
use cluster_wire::error::ErrorSubject;
use futures::{StreamExt, TryStreamExt};
use tokio::sync::{Semaphore, SemaphorePermit, mpsc};
use tonic::Streaming;

use crate::invocation::GlobalArgs;

const MAX_CONCURRENT_REQUESTS: usize = 16;
/// Clients are replaced at this age, because a client renews the context's certificate only on its first request.
const MAX_CLIENT_AGE: Duration = Duration::from_secs(600);

pub struct Clients {
    selection: Selection,
    timeout: Duration,
    permits: Semaphore,
    /// The clients that are not in use, each with the time at which it was opened.
    idle: Mutex<Vec<(Instant, Client)>>,
}

struct PooledClient<'a> {
    client: Client,
    opened_at: Instant,
    _permit: Option<SemaphorePermit<'a>>,
}

impl Clients {
    pub fn new(global: &GlobalArgs) -> Result<Self, Error> {
        // Select the context by its file, so that a later `context use` does not switch the socket to another cluster.
        let selection = Selection { file: Some(global.context_selection().path()?), name: None };
        let permits = Semaphore::new(MAX_CONCURRENT_REQUESTS);
        Ok(Self { selection, timeout: global.timeout, permits, idle: Mutex::default() })
    }

    fn lock_idle(&self) -> MutexGuard<'_, Vec<(Instant, Client)>> {
        self.idle.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn borrow(&self) -> Result<PooledClient<'_>, ApiError> {
        let _permit = self.permits.acquire().await.ok();
        self.lock_idle().retain(|(opened_at, _)| opened_at.elapsed() < MAX_CLIENT_AGE);
        let idle = self.lock_idle().pop();
        let (opened_at, client) = match idle {
            Some(idle) => idle,
            None => (Instant::now(), Client::open(&self.selection, self.timeout).map_err(failure)?),
        };
        Ok(PooledClient { client, opened_at, _permit })
    }

    /// Returns a client to the pool, and converts the error of its request. A client that lost its connection, or whose
    /// manager is too old for the Docker API, is dropped instead, so that its replacement tries all managers again.
    fn give_back<T>(
        &self,
        borrowed: PooledClient<'_>,
        result: Result<T, Error>,
    ) -> Result<T, ApiError> {
        let is_connected = result.as_ref().err().is_none_or(|error| error.exit == Exit::Refused);
        let subject =
            borrowed.client.rejected_field().map(|field| ErrorSubject::Field(field.to_owned()));
        if is_connected && borrowed.client.serves_docker() {
            self.lock_idle().push((borrowed.opened_at, borrowed.client));
        }
        result.map_err(|error| ApiError { subject, ..failure(error) })
    }
}

/// Fails if the manager is too old for the Docker API: it would send services and tasks without their revisions and
/// addresses.
pub fn check(client: &Client) -> Result<(), Error> {
    if client.serves_docker() {
        return Ok(());
    }
    let error = Error::refused("the managers are of an earlier release, which lacks Docker's API");
    Err(Error { code: Some(Code::OlderManager), ..error.hint(Code::OlderManager.hint()) })
}

/// Converts a client error to the error type of the control API.
fn failure(error: Error) -> ApiError {
    let code = error.code.unwrap_or(match error.exit {
        Exit::Unreachable | Exit::TimedOut => Code::NoLeader,
        _ => Code::Internal,
    });
    let mut message = [vec![error.message], error.causes].concat().join(": ");
    // Keep the hint, which may warn, for example, that a write may have been applied.
    if let Some(hint) = error.hint.filter(|_| error.code.is_none()) {
        message = format!("{message}; {hint}");
    }
    ApiError::new(code, message)
}

/// Wraps a response stream together with its client, which is never returned to the pool. A few unread streams, as with
/// `docker logs | less`, fill the flow-control window of their connection, and would block all other requests on that
/// connection.
fn streamed<T: Send + 'static>(client: Client, responses: Streaming<T>) -> RpcStream<T> {
    let to_failure = move |status: tonic::Status| {
        let _keep_alive = &client;
        match Error::from_status(&status) {
            Error { code: None, .. } => {
                ApiError::new(Code::Stopping, "the manager's connection broke")
            }
            error => failure(error),
        }
    };
    responses.map_err(to_failure).boxed()
}

macro_rules! implement {
    ($($call:ident($request:ident) -> $response:ident;)*) => {
        #[async_trait::async_trait]
        impl Control for Clients {
            $(async fn $call(&self, request: pb::$request) -> Result<pb::$response, ApiError> {
                let mut borrowed = self.borrow().await?;
                let done = borrowed.client.$call(request).await;
                self.give_back(borrowed, done)
            })*

            async fn watch(
                &self,
                request: pb::WatchRequest,
            ) -> Result<RpcStream<pb::WatchResponse>, ApiError> {
                let mut borrowed = self.borrow().await?;
                let done = borrowed.client.watch(request).await;
                let done = done.and_then(|responses| check(&borrowed.client).map(|()| responses));
                Ok(streamed(borrowed.client, done.map_err(failure)?))
            }

            async fn logs(
                &self,
                request: pb::LogsRequest,
            ) -> Result<RpcStream<pb::LogsResponse>, ApiError> {
                let mut borrowed = self.borrow().await?;
                let done = borrowed.client.logs(request).await;
                Ok(streamed(borrowed.client, done.map_err(failure)?))
            }

            async fn exec(
                &self,
                start: pb::ExecStart,
            ) -> Result<(mpsc::Sender<pb::ExecRequest>, RpcStream<pb::ExecResponse>), ApiError> {
                let mut borrowed = self.borrow().await?;
                let done = borrowed.client.exec(start).await;
                let (input, output) = done.map_err(failure)?;
                Ok((input, streamed(borrowed.client, output)))
            }
        }
    };
}

cluster_docker::with_calls!(implement);
