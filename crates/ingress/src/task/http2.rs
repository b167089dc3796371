//! A cleartext HTTP/2 (h2c) connection to a task, shared by many requests.

use std::error::Error;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};

use http::{Request, Response};
use hyper::body::Incoming;
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};

use super::AttemptError;
use super::upload::UploadBody;
use crate::ByteStream;
use crate::limits::{HTTP2_STREAM_WINDOW, MAX_BUFFER_BYTES, MAX_HEAD_BYTES, MAX_HTTP2_STREAMS};

/// A shared connection, which closes after it has been dropped and its streams have finished.
pub struct Http2Connection {
    pub port: u16,
    sender: http2::SendRequest<UploadBody>,
    /// The task's limit on concurrent streams. Further requests open another connection, because streams may last for
    /// hours.
    max_streams: Arc<AtomicUsize>,
    /// Whether a request used the connection since the pool last checked for expired connections.
    was_used_since_sweep: AtomicBool,
    has_failed: AtomicBool,
}

impl Http2Connection {
    pub async fn start(stream: Box<dyn ByteStream>, port: u16) -> Option<Arc<Self>> {
        let (sender, mut connection) = http2::Builder::new(TokioExecutor::new())
            .initial_stream_window_size(HTTP2_STREAM_WINDOW)
            // The window covers all streams. Otherwise one client that does not read would block the other streams.
            .initial_connection_window_size(MAX_HTTP2_STREAMS * HTTP2_STREAM_WINDOW)
            .max_header_list_size(MAX_HEAD_BYTES as u32)
            .max_send_buf_size(MAX_BUFFER_BYTES)
            .handshake(TokioIo::new(stream))
            .await
            .ok()?;
        let max_streams = Arc::new(AtomicUsize::new(MAX_HTTP2_STREAMS as usize));
        let stream_limit = max_streams.clone();
        tokio::spawn(poll_fn(move |cx| {
            stream_limit.store(
                connection.current_max_send_streams().min(MAX_HTTP2_STREAMS as usize),
                Relaxed,
            );
            Pin::new(&mut connection).poll(cx).map(drop)
        }));
        Some(Arc::new(Self {
            port,
            sender,
            max_streams,
            was_used_since_sweep: false.into(),
            has_failed: false.into(),
        }))
    }

    pub fn has_capacity(&self, active_requests: usize) -> bool {
        active_requests < self.max_streams.load(Relaxed)
            && !self.has_failed.load(Relaxed)
            && !self.sender.is_closed()
    }

    pub fn mark_used(&self) {
        self.was_used_since_sweep.store(true, Relaxed);
    }

    pub fn take_used_flag(&self) -> bool {
        self.was_used_since_sweep.swap(false, Relaxed)
    }

    pub(super) async fn send(
        &self,
        request: Request<UploadBody>,
    ) -> Result<Response<Incoming>, AttemptError> {
        self.sender.clone().try_send_request(request).await.map_err(|mut error| {
            let is_unsent = error.take_message().is_some();
            let error = error.into_error();
            let cause = error.source().and_then(|cause| cause.downcast_ref::<h2::Error>());
            if !cause.is_some_and(h2::Error::is_reset) {
                self.has_failed.store(true, Relaxed);
            }
            match cause {
                _ if is_unsent => AttemptError::Unsent,
                Some(cause) if is_unprocessed(cause) => AttemptError::Unsent,
                Some(cause) if cause.is_library() && cause.is_reset() => {
                    AttemptError::Malformed(error)
                }
                Some(cause) if cause.is_library() => AttemptError::WrongProtocol(cause.to_string()),
                _ => AttemptError::ClosedBeforeResponse,
            }
        })
    }
}

/// Returns whether the task guarantees that it did not process the request (RFC 9113, section 8.7).
fn is_unprocessed(error: &h2::Error) -> bool {
    let reason = if error.is_go_away() { h2::Reason::NO_ERROR } else { h2::Reason::REFUSED_STREAM };
    error.is_remote() && error.reason() == Some(reason)
}
