//! Sends a request to a task, and decides when to retry or queue it.
//!
//! - If nothing was sent, or HTTP/2 reports the request as unprocessed, the request is retried on the next task,
//!   regardless of its method.
//! - If the task closes the connection without sending a byte, GET, HEAD and OPTIONS requests without a body are
//!   retried once. A failure on a reused idle connection does not consume that retry.
//! - If the task rejects `Expect` with 417 before it has received the body, the request is retried once without that
//!   header.
//! - If a new connection takes long, other tasks are tried in parallel, and the request also accepts a connection that
//!   has become idle in the meantime.
//! - If no untried task remains, the request is queued, provided that the service can sleep or had a ready task
//!   recently. It waits longer for a sleeping service, and during a verified update.

mod balancer;
mod expectation;
mod http1;
mod http2;
mod pool;
mod selection;
mod upload;

use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Uri, Version, header};
use hyper::body::Incoming;
use tokio::time::Instant;

pub use self::balancer::{InFlightGuard, LoadBalancer, TaskEndpoint, TaskLease};
pub use self::expectation::ExpectContinue;
use self::http1::Http1Connection;
use self::http2::Http2Connection;
use self::selection::{ObtainedConnection, TaskSelection};
use self::upload::UploadBody;
pub use self::upload::{ReplayableUpload, UploadError};
use crate::client::{ClientConnection, Http2Responder};
use crate::reply::{IdleTimeout, LocalReply, RequestRecord};
use crate::request::header_case;
use crate::table::RouteEntry;

/// A request after rewriting for the task. It is kept for retries until a response starts.
pub struct OutgoingRequest {
    pub method: Method,
    pub uri: Uri,
    pub headers: HeaderMap,
    pub upload: Option<ReplayableUpload>,
    pub responder: Option<Http2Responder>,
    pub is_http2: bool,
    /// The values of the client's sticky-session cookies, each of which identifies a task.
    pub sticky_cookies: Vec<u64>,
    pub client_address: SocketAddr,
}

impl OutgoingRequest {
    fn is_retryable(&self) -> bool {
        self.upload.is_none() && matches!(self.method, Method::GET | Method::HEAD | Method::OPTIONS)
    }

    /// Prepares a retry without `Expect`. Returns false unless the request had that header and its body has not been
    /// sent.
    ///
    /// Applications also use 417 for their own errors, so a request whose body was sent may have had side effects.
    fn prepare_retry_without_expect(&mut self) -> bool {
        let Some(upload) = &self.upload else { return false };
        let Some(allow_body) = upload.continue_callback() else { return false };
        let can_retry = self.headers.remove(header::EXPECT).is_some() && upload.rewind();
        if can_retry {
            allow_body();
        }
        can_retry
    }

    fn relay_interim_responses(&self, request: &mut Request<UploadBody>) {
        let allow_body = self.upload.as_ref().and_then(ReplayableUpload::continue_callback);
        if request.headers().contains_key(header::EXPECT) {
            // With `Expect`, the body may never be sent. A task that rejects the upload could then confuse the body
            // with the next request, so the connection must not be reused.
            request.headers_mut().append(header::CONNECTION, HeaderValue::from_static("close"));
        }
        let responder = self.responder.clone();
        if allow_body.is_none() && responder.is_none() {
            return;
        }
        hyper::ext::on_informational(request, move |response| {
            match (response.status(), &allow_body, &responder) {
                (StatusCode::CONTINUE, Some(allow_body), _) => allow_body(),
                (StatusCode::CONTINUE, None, _) | (_, _, None) => {}
                (status, _, Some(responder)) => {
                    responder.send_interim(status, response.headers().clone())
                }
            }
        });
    }
}

pub struct TaskResponse {
    pub response: Response<Incoming>,
    pub connection: TaskConnection,
    pub lease: TaskLease,
}

/// A connection to a task, held for the duration of a request.
pub enum TaskConnection {
    Http1(Box<Http1Connection>),
    Http2(Arc<Http2Connection>),
}

/// The reason why an attempt produced no response.
enum AttemptError {
    /// The request was not sent, or HTTP/2 reported it as unprocessed.
    Unsent,
    ClosedBeforeResponse,
    ClosedDuringResponse,
    Malformed(hyper::Error),
    WrongProtocol(String),
    TimedOut,
}

pub async fn send(
    entry: &RouteEntry,
    outgoing: &mut OutgoingRequest,
    idle_timeout: &mut IdleTimeout,
    record: &mut RequestRecord,
) -> Result<TaskResponse, LocalReply> {
    let client = record.client.clone();
    let (shared, service) = (&*client.shared, &entry.service_name);
    let is_retryable = outgoing.is_retryable();
    if !is_retryable {
        // Yield so that the runtime notices idle connections that the task has just closed.
        tokio::task::yield_now().await;
    }
    let mut selection = TaskSelection::new(record.started_at, shared.limits.queue_timeout);
    let mut has_retried = false;
    loop {
        let Some(lease) = entry.balancer.pick(
            entry.route.sticky,
            &outgoing.sticky_cookies,
            &selection.failed_tasks,
        ) else {
            Box::pin(selection.wait(shared, entry)).await?;
            continue;
        };
        record.task = Some(lease.task.clone());
        let pooled = selection.take_pooled(entry, outgoing, &lease);
        let is_pooled = pooled.is_some();
        let obtained = match pooled {
            Some(connection) => Some(ObtainedConnection { connection, lease, is_reused: true }),
            None => Box::pin(selection.obtain_connection(shared, entry, outgoing, lease)).await,
        };
        let Some(ObtainedConnection { mut connection, lease, is_reused }) = obtained else {
            continue;
        };
        if !is_pooled {
            record.task = Some(lease.task.clone());
        }
        selection.queue_permit = None;
        let failure = match send_attempt(&mut connection, outgoing, idle_timeout, &client).await {
            Ok(response)
                if response.status() == StatusCode::EXPECTATION_FAILED
                    && outgoing.prepare_retry_without_expect() =>
            {
                continue;
            }
            Ok(response) => {
                outgoing.upload.iter().for_each(ReplayableUpload::drop_replay_buffer);
                return Ok(TaskResponse { response, connection, lease });
            }
            Err(failure) => failure,
        };
        match outgoing.upload.as_ref().and_then(ReplayableUpload::error) {
            Some(UploadError::TooLarge(limit)) => return Err(LocalReply::too_large(limit)),
            Some(UploadError::Malformed) => {
                return Err(LocalReply::bad_request("The body is malformed or cut short."));
            }
            None => {}
        }
        if is_reused && matches!(failure, AttemptError::ClosedBeforeResponse) {
            lease.task.pool.unmark_keep_alive(entry.route.port);
        }
        match failure {
            AttemptError::Unsent
                if outgoing.upload.as_ref().is_none_or(ReplayableUpload::rewind) => {}
            AttemptError::ClosedBeforeResponse if is_retryable && !has_retried => {
                has_retried = !is_reused;
                selection.deadline = Instant::now() + shared.limits.queue_timeout;
            }
            AttemptError::TimedOut
                if outgoing
                    .upload
                    .as_ref()
                    .is_some_and(ReplayableUpload::is_waiting_for_client) =>
            {
                return Err(LocalReply::client_timeout());
            }
            AttemptError::TimedOut => {
                return Err(LocalReply::task_timeout(service, idle_timeout.duration()));
            }
            AttemptError::Malformed(error) => {
                return Err(LocalReply::unparsable_response(service, &error));
            }
            AttemptError::WrongProtocol(cause) => return Err(LocalReply::not_http(service, cause)),
            _ => return Err(LocalReply::task_closed(service)),
        }
        selection.has_lost_connection = true;
        if !is_reused {
            selection.mark_failed(&lease.task);
        }
    }
}

async fn send_attempt(
    connection: &mut TaskConnection,
    outgoing: &OutgoingRequest,
    idle_timeout: &mut IdleTimeout,
    client: &ClientConnection,
) -> Result<Response<Incoming>, AttemptError> {
    let mut request = Request::new(UploadBody::new(outgoing.upload.as_ref()));
    *request.method_mut() = outgoing.method.clone();
    *request.uri_mut() = outgoing.uri.clone();
    *request.headers_mut() = outgoing.headers.clone();
    idle_timeout.record_activity(Instant::now());
    let or_timeout =
        |idle_timeout: &mut IdleTimeout, cx: &mut Context<'_>, response: Poll<_>| match response {
            Poll::Pending => idle_timeout
                .poll_with_upload(cx, outgoing.upload.as_ref())
                .map(|()| Err(AttemptError::TimedOut)),
            ready => ready,
        };
    match connection {
        TaskConnection::Http1(connection) => {
            header_case::use_conventional_case(&outgoing.headers, request.extensions_mut());
            outgoing.relay_interim_responses(&mut request);
            let mut seen_read_count = 0;
            let mut response = pin!(connection.send(request));
            poll_fn(|cx| {
                let response = connection.poll_response(cx, response.as_mut());
                if response.is_pending() && seen_read_count != connection.read_count() {
                    // Interim responses count as activity.
                    seen_read_count = connection.read_count();
                    let now = Instant::now();
                    idle_timeout.record_activity(now);
                    client.activity.record_progress(now);
                }
                or_timeout(idle_timeout, cx, response)
            })
            .await
        }
        TaskConnection::Http2(connection) => {
            *request.version_mut() = Version::HTTP_2;
            let mut response = Box::pin(connection.send(request));
            poll_fn(|cx| {
                let response = response.as_mut().poll(cx);
                or_timeout(idle_timeout, cx, response)
            })
            .await
        }
    }
}
