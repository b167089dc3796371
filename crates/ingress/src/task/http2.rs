//! An HTTP/2 connection in clear to a task, which many requests share.

use std::error::Error;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};

use http::{Request, Response};
use hyper::body::Incoming;
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};

use super::Failure;
use super::upload::UploadBody;
use crate::Connection;
use crate::limits::{BUFFER_BYTES, HEAD_BYTES, HTTP2_STREAM_WINDOW, HTTP2_STREAMS};

/// It closes when it is dropped and its streams have ended.
pub struct Http2 {
    pub port: u16,
    sender: http2::SendRequest<UploadBody>,
    /// What the task allows. Further requests get another connection, since streams may last for hours.
    streams: Arc<AtomicUsize>,
    is_used: AtomicBool,
    is_spent: AtomicBool,
}

impl Http2 {
    pub async fn start(stream: Box<dyn Connection>, port: u16) -> Option<Arc<Self>> {
        let (sender, mut connection) = http2::Builder::new(TokioExecutor::new())
            .initial_stream_window_size(HTTP2_STREAM_WINDOW)
            // Room for all streams, or one visitor who does not read would stop the others.
            .initial_connection_window_size(HTTP2_STREAMS * HTTP2_STREAM_WINDOW)
            .max_header_list_size(HEAD_BYTES as u32)
            .max_send_buf_size(BUFFER_BYTES)
            .handshake(TokioIo::new(stream))
            .await
            .ok()?;
        let streams = Arc::new(AtomicUsize::new(HTTP2_STREAMS as usize));
        let allowed = streams.clone();
        tokio::spawn(poll_fn(move |cx| {
            allowed
                .store(connection.current_max_send_streams().min(HTTP2_STREAMS as usize), Relaxed);
            Pin::new(&mut connection).poll(cx).map(drop)
        }));
        Some(Arc::new(Self {
            port,
            sender,
            streams,
            is_used: false.into(),
            is_spent: false.into(),
        }))
    }

    pub fn has_room(&self, requests: usize) -> bool {
        requests < self.streams.load(Relaxed)
            && !self.is_spent.load(Relaxed)
            && !self.sender.is_closed()
    }

    pub fn mark_used(&self) {
        self.is_used.store(true, Relaxed);
    }

    pub fn take_used(&self) -> bool {
        self.is_used.swap(false, Relaxed)
    }

    pub(super) async fn send(
        &self,
        request: Request<UploadBody>,
    ) -> Result<Response<Incoming>, Failure> {
        self.sender.clone().try_send_request(request).await.map_err(|mut error| {
            let is_unsent = error.take_message().is_some();
            let error = error.into_error();
            let cause = error.source().and_then(|cause| cause.downcast_ref::<h2::Error>());
            if !cause.is_some_and(h2::Error::is_reset) {
                self.is_spent.store(true, Relaxed);
            }
            match cause {
                _ if is_unsent => Failure::Unsent,
                Some(cause) if is_unprocessed(cause) => Failure::Unsent,
                Some(cause) if cause.is_library() && cause.is_reset() => Failure::Malformed(error),
                Some(cause) if cause.is_library() => Failure::WrongProtocol(cause.to_string()),
                _ => Failure::ClosedWithoutByte,
            }
        })
    }
}

/// RFC 9113, section 8.7.
fn is_unprocessed(error: &h2::Error) -> bool {
    let reason = if error.is_go_away() { h2::Reason::NO_ERROR } else { h2::Reason::REFUSED_STREAM };
    error.is_remote() && error.reason() == Some(reason)
}
