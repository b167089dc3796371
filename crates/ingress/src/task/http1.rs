//! An HTTP/1.1 connection to a task.
//!
//! hyper's client is a future that is usually spawned. Here the request that uses the connection polls it, which saves
//! several trips through the scheduler for each request. While it is idle nobody does, so a close is seen at its next use.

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

use super::Failure;
use super::upload::UploadBody;
use crate::limits::{BUFFER_BYTES, HEAD_BYTES};
use crate::{Connection, lock};

/// Then other connections get their turn.
const ROUNDS: usize = 8;

pub struct Http1 {
    pub port: u16,
    /// The number of requests that were sent on this connection.
    pub requests: u64,
    sender: http1::SendRequest<UploadBody>,
    /// None once it has ended.
    connection: Option<http1::Connection<TokioIo<Wire>, UploadBody>>,
    /// The stream of a connection that has ended, and what was read ahead.
    remains: Option<(Box<dyn Connection>, Bytes)>,
    signals: Arc<Signals>,
    waker: Waker,
}

#[derive(Default)]
struct Signals {
    wake: Mutex<WakeState>,
    /// Since the present request began.
    has_written: AtomicBool,
    reads: AtomicUsize,
    /// Whether the response begins like HTTP.
    is_http: AtomicBool,
}

#[derive(Default)]
struct WakeState {
    is_woken: bool,
    /// The request, unless that is polling just now.
    waiter: Option<Waker>,
}

impl Wake for Signals {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        let mut state = lock(&self.wake);
        state.is_woken = true;
        let waiter = state.waiter.take();
        drop(state);
        if let Some(waiter) = waiter {
            waiter.wake();
        }
    }
}

impl Http1 {
    pub async fn start(stream: Box<dyn Connection>, port: u16) -> Option<Box<Self>> {
        let signals = Arc::new(Signals::default());
        let wire = Wire { stream, signals: signals.clone(), is_broken: false };
        let (sender, connection) = http1::Builder::new()
            // Some old applications know only this spelling.
            .title_case_headers(true)
            // RFC 9112, sections 5.1 and 5.2, let a proxy mend these.
            .allow_spaces_after_header_name_in_responses(true)
            .allow_obsolete_multiline_headers_in_responses(true)
            .max_header_size(HEAD_BYTES)
            .max_buf_size(BUFFER_BYTES)
            .handshake(TokioIo::new(wire))
            .await
            .ok()?;
        let waker = Waker::from(signals.clone());
        waker.wake_by_ref();
        Some(Box::new(Self {
            port,
            requests: 0,
            sender,
            connection: Some(connection),
            remains: None,
            signals,
            waker,
        }))
    }

    /// Whether it is open, and done with its last request.
    pub fn is_ready(&mut self) -> bool {
        self.advance();
        self.connection.is_some() && self.sender.is_ready()
    }

    pub(super) fn send(
        &mut self,
        request: Request<UploadBody>,
    ) -> impl Future<Output = hyper::Result<Response<Incoming>>> + use<> {
        self.signals.has_written.store(false, Relaxed);
        self.signals.reads.store(0, Relaxed);
        self.requests += 1;
        self.sender.send_request(request)
    }

    pub(super) fn poll_response(
        &mut self,
        cx: &mut Context<'_>,
        mut response: Pin<&mut impl Future<Output = hyper::Result<Response<Incoming>>>>,
    ) -> Poll<Result<Response<Incoming>, Failure>> {
        self.drive(cx, |cx| response.as_mut().poll(cx)).map_err(|error| {
            if !self.signals.has_written.load(Relaxed) {
                Failure::Unsent
            } else if self.reads() == 0 {
                Failure::ClosedWithoutByte
            } else if error.is_parse() && self.signals.is_http.load(Relaxed) {
                Failure::Malformed(error)
            } else if error.is_parse() {
                Failure::WrongProtocol(error.to_string())
            } else {
                Failure::Closed
            }
        })
    }

    /// How often bytes have arrived since the current request was sent.
    pub fn reads(&self) -> usize {
        self.signals.reads.load(Relaxed)
    }

    /// Sends HTTP's no-op request (RFC 9110, section 9.3.7), and returns whether any response arrives.
    pub async fn ping(&mut self, host: HeaderValue) -> bool {
        let request = Request::options("*").header(header::HOST, host).body(UploadBody::new(None));
        let Ok(request) = request else { return false };
        let mut response = pin!(self.send(request));
        poll_fn(|cx| self.poll_response(cx, response.as_mut())).await.is_ok()
    }

    /// Polls the connection together with something that depends on it.
    pub fn drive<T>(
        &mut self,
        cx: &mut Context<'_>,
        mut poll: impl FnMut(&mut Context<'_>) -> Poll<T>,
    ) -> Poll<T> {
        for _ in 0..ROUNDS {
            self.advance();
            if let Poll::Ready(value) = poll(&mut Context::from_waker(&self.waker)) {
                return Poll::Ready(value);
            }
            let mut state = lock(&self.signals.wake);
            if !state.is_woken {
                state.waiter = Some(cx.waker().clone());
                return Poll::Pending;
            }
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    }

    /// After `101 Switching Protocols`.
    pub fn into_stream(mut self: Box<Self>) -> Option<(Box<dyn Connection>, Bytes)> {
        self.end();
        self.remains
    }

    fn advance(&mut self) {
        let state = std::mem::take(&mut *lock(&self.signals.wake));
        if state.is_woken
            && let Some(connection) = &mut self.connection
            && connection.poll_without_shutdown(&mut Context::from_waker(&self.waker)).is_ready()
        {
            self.end();
        }
    }

    /// Dropping hyper's part fails whatever still waits for it.
    fn end(&mut self) {
        if let Some(parts) = self.connection.take().map(http1::Connection::into_parts) {
            self.remains = Some((parts.io.into_inner().stream, parts.read_buf));
        }
    }
}

/// Notes whether bytes have moved.
struct Wire {
    stream: Box<dyn Connection>,
    signals: Arc<Signals>,
    is_broken: bool,
}

impl Wire {
    fn write(
        &mut self,
        write: impl FnOnce(Pin<&mut Box<dyn Connection>>) -> Poll<io::Result<usize>>,
    ) -> Poll<io::Result<usize>> {
        if self.is_broken {
            return Poll::Pending;
        }
        let written = ready!(write(Pin::new(&mut self.stream)));
        if written.is_ok() {
            self.signals.has_written.store(true, Relaxed);
        } else if self.signals.has_written.load(Relaxed) {
            // A task that refuses an upload answers and closes. Reading brings that answer, or else the error.
            self.is_broken = true;
            return Poll::Pending;
        }
        Poll::Ready(written)
    }
}

impl AsyncRead for Wire {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        to: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = to.filled().len();
        let read = Pin::new(&mut self.stream).poll_read(cx, to);
        if to.filled().len() > before && self.signals.reads.fetch_add(1, Relaxed) == 0 {
            self.signals.is_http.store(to.filled()[before..].starts_with(b"HTTP/"), Relaxed);
        }
        read
    }
}

impl AsyncWrite for Wire {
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
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.write(|stream| stream.poll_write_vectored(cx, parts))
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
