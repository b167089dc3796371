//! An HTTP/1.1 connection to a task.
//!
//! hyper's client connection is a future that is usually spawned. Here, the request that uses the connection polls this
//! future itself, which saves several scheduler round trips per request. An idle connection is not polled, so a close
//! is detected only at the connection's next use.

use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Wake, Waker, ready};

use bytes::Bytes;
use http::{HeaderValue, Request, Response, header};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::AttemptError;
use super::upload::UploadBody;
use crate::limits::{MAX_BUFFER_BYTES, MAX_HEAD_BYTES};
use crate::{ByteStream, lock};

/// Maximum number of poll rounds before yielding to other connections.
const MAX_POLL_ROUNDS: usize = 8;

pub struct Http1Connection {
    pub port: u16,
    /// The number of requests that were sent on this connection.
    pub requests_sent: u64,
    sender: http1::SendRequest<UploadBody>,
    /// hyper's connection future, or `None` after it has finished.
    connection: Option<http1::Connection<TokioIo<TrackedStream>, UploadBody>>,
    /// The stream and the read-ahead bytes that are left after hyper's connection has finished.
    released_stream: Option<(Box<dyn ByteStream>, Bytes)>,
    signals: Arc<IoSignals>,
    waker: Waker,
}

/// The connection's waker, and the I/O progress of the current request.
#[derive(Default)]
struct IoSignals {
    wake_state: Mutex<WakeState>,
    /// Whether any bytes of the current request have been written.
    has_written: AtomicBool,
    read_count: AtomicUsize,
    /// Whether the response starts with `HTTP/`.
    is_http: AtomicBool,
}

#[derive(Default)]
struct WakeState {
    is_woken: bool,
    /// The waker of the request, or `None` while the request is being polled.
    waiter: Option<Waker>,
}

impl Wake for IoSignals {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        let mut state = lock(&self.wake_state);
        state.is_woken = true;
        let waiter = state.waiter.take();
        drop(state);
        if let Some(waiter) = waiter {
            waiter.wake();
        }
    }
}

impl Http1Connection {
    pub async fn start(stream: Box<dyn ByteStream>, port: u16) -> Option<Box<Self>> {
        let signals = Arc::new(IoSignals::default());
        let tracked = TrackedStream { stream, signals: signals.clone(), has_write_failed: false };
        let (sender, connection) = http1::Builder::new()
            // Some legacy applications accept only title-case header names.
            .title_case_headers(true)
            // RFC 9112, sections 5.1 and 5.2, allow a proxy to repair these malformed headers.
            .allow_spaces_after_header_name_in_responses(true)
            .allow_obsolete_multiline_headers_in_responses(true)
            .max_header_size(MAX_HEAD_BYTES)
            .max_buf_size(MAX_BUFFER_BYTES)
            .handshake(TokioIo::new(tracked))
            .await
            .ok()?;
        let waker = Waker::from(signals.clone());
        waker.wake_by_ref();
        Some(Box::new(Self {
            port,
            requests_sent: 0,
            sender,
            connection: Some(connection),
            released_stream: None,
            signals,
            waker,
        }))
    }

    /// Returns whether the connection is open and has finished its last request.
    pub fn is_ready(&mut self) -> bool {
        self.poll_if_woken();
        self.connection.is_some() && self.sender.is_ready()
    }

    pub(super) fn send(
        &mut self,
        request: Request<UploadBody>,
    ) -> impl Future<Output = hyper::Result<Response<Incoming>>> + use<> {
        self.signals.has_written.store(false, Relaxed);
        self.signals.read_count.store(0, Relaxed);
        self.requests_sent += 1;
        self.sender.send_request(request)
    }

    pub(super) fn poll_response(
        &mut self,
        cx: &mut Context<'_>,
        mut response: Pin<&mut impl Future<Output = hyper::Result<Response<Incoming>>>>,
    ) -> Poll<Result<Response<Incoming>, AttemptError>> {
        self.drive(cx, |cx| response.as_mut().poll(cx)).map_err(|error| {
            if !self.signals.has_written.load(Relaxed) {
                AttemptError::Unsent
            } else if self.read_count() == 0 {
                AttemptError::ClosedBeforeResponse
            } else if error.is_parse() && self.signals.is_http.load(Relaxed) {
                AttemptError::Malformed(error)
            } else if error.is_parse() {
                AttemptError::WrongProtocol(error.to_string())
            } else {
                AttemptError::ClosedDuringResponse
            }
        })
    }

    /// Returns the number of reads that produced data since the current request was sent.
    pub fn read_count(&self) -> usize {
        self.signals.read_count.load(Relaxed)
    }

    /// Sends HTTP's no-op request (RFC 9110, section 9.3.7), and returns whether any response arrives.
    pub async fn ping(&mut self, host: HeaderValue) -> bool {
        let request = Request::options("*").header(header::HOST, host).body(UploadBody::new(None));
        let Ok(request) = request else { return false };
        let mut response = pin!(self.send(request));
        poll_fn(|cx| self.poll_response(cx, response.as_mut())).await.is_ok()
    }

    /// Drives the connection while polling an operation that depends on it.
    pub fn drive<T>(
        &mut self,
        cx: &mut Context<'_>,
        mut poll: impl FnMut(&mut Context<'_>) -> Poll<T>,
    ) -> Poll<T> {
        for _ in 0..MAX_POLL_ROUNDS {
            self.poll_if_woken();
            if let Poll::Ready(value) = poll(&mut Context::from_waker(&self.waker)) {
                return Poll::Ready(value);
            }
            let mut state = lock(&self.signals.wake_state);
            if !state.is_woken {
                state.waiter = Some(cx.waker().clone());
                return Poll::Pending;
            }
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    }

    /// Returns the raw stream and its read-ahead bytes after `101 Switching Protocols`.
    pub fn into_stream(mut self: Box<Self>) -> Option<(Box<dyn ByteStream>, Bytes)> {
        self.release_stream();
        self.released_stream
    }

    fn poll_if_woken(&mut self) {
        let state = std::mem::take(&mut *lock(&self.signals.wake_state));
        if state.is_woken
            && let Some(connection) = &mut self.connection
            && connection.poll_without_shutdown(&mut Context::from_waker(&self.waker)).is_ready()
        {
            self.release_stream();
        }
    }

    /// Takes the stream back and drops hyper's connection, which fails all operations that are still waiting for it.
    fn release_stream(&mut self) {
        if let Some(parts) = self.connection.take().map(http1::Connection::into_parts) {
            self.released_stream = Some((parts.io.into_inner().stream, parts.read_buf));
        }
    }
}

/// A stream that records reads and writes in [`IoSignals`].
struct TrackedStream {
    stream: Box<dyn ByteStream>,
    signals: Arc<IoSignals>,
    has_write_failed: bool,
}

impl TrackedStream {
    fn write(
        &mut self,
        write: impl FnOnce(Pin<&mut Box<dyn ByteStream>>) -> Poll<io::Result<usize>>,
    ) -> Poll<io::Result<usize>> {
        if self.has_write_failed {
            return Poll::Pending;
        }
        let written = ready!(write(Pin::new(&mut self.stream)));
        if written.is_ok() {
            self.signals.has_written.store(true, Relaxed);
        } else if self.signals.has_written.load(Relaxed) {
            // A task that rejects an upload responds and closes the connection. Suppress the write error, so that the
            // next read returns the task's response, or fails if there is none.
            self.has_write_failed = true;
            return Poll::Pending;
        }
        Poll::Ready(written)
    }
}

impl AsyncRead for TrackedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let filled_before = buf.filled().len();
        let result = Pin::new(&mut self.stream).poll_read(cx, buf);
        if buf.filled().len() > filled_before && self.signals.read_count.fetch_add(1, Relaxed) == 0
        {
            self.signals
                .is_http
                .store(buf.filled()[filled_before..].starts_with(b"HTTP/"), Relaxed);
        }
        result
    }
}

impl AsyncWrite for TrackedStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.write(|stream| stream.poll_write(cx, bytes))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.write(|stream| stream.poll_write_vectored(cx, slices))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
