//! Streams a request body to a task.
//!
//! hyper reads the first chunks before it knows whether the connection works, so these chunks are buffered for replay
//! on a retry.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker, ready};

use bytes::Bytes;
use http::{HeaderMap, StatusCode};
use hyper::body::{Body, Frame, SizeHint};
use tokio::time::{Instant, timeout};

use super::ExpectContinue;
use crate::client::ClientConnection;
use crate::limits::MAX_BUFFER_BYTES;
use crate::lock;
use crate::request::{RequestBody, headers};

const MAX_REPLAY_CHUNKS: usize = 32;

/// An error in the request body that the client caused.
#[derive(Clone, Copy, Debug, thiserror::Error)]
pub enum UploadError {
    #[error("the body has more than {0} bytes")]
    TooLarge(u64),
    #[error("the body is malformed or cut short")]
    Malformed,
}

pub struct ReplayableUpload(Arc<Mutex<UploadState>>);

struct UploadState {
    body: RequestBody,
    /// Set while the client waits for `100 Continue`.
    expect_continue: Option<ExpectContinue>,
    client: Arc<ClientConnection>,
    max_bytes: Option<u64>,
    bytes_read: u64,
    /// All chunks read so far, or `None` once the body can no longer be replayed.
    replay_buffer: Option<Vec<Bytes>>,
    /// The buffered chunks that the current attempt has yet to send, in reverse order.
    pending_replay: Vec<Bytes>,
    /// The number of the current attempt. The bodies of earlier attempts receive no more data.
    attempt: u32,
    last_progress_at: Option<Instant>,
    /// The waker of the reader that is currently waiting for data from the client.
    reader_waker: Option<Waker>,
    has_ended: bool,
    error: Option<UploadError>,
}

impl ReplayableUpload {
    /// Creates an upload, or returns `None` if the request has no body.
    pub fn new(
        body: RequestBody,
        expect_continue: Option<ExpectContinue>,
        max_bytes: Option<u64>,
        client: &Arc<ClientConnection>,
    ) -> Option<Self> {
        (!body.is_end_stream()).then(|| {
            Self(Arc::new(Mutex::new(UploadState {
                body,
                expect_continue,
                client: client.clone(),
                max_bytes,
                bytes_read: 0,
                replay_buffer: Some(Vec::new()),
                pending_replay: Vec::new(),
                attempt: 0,
                last_progress_at: None,
                reader_waker: None,
                has_ended: false,
                error: None,
            })))
        })
    }

    /// Discards the body of a request that is not forwarded to a task.
    pub fn discard(body: RequestBody, client: &Arc<ClientConnection>) {
        drop(Self::new(body, None, None, client));
    }

    /// Prepares a retry. Returns false if the data read so far is no longer buffered.
    pub fn rewind(&self) -> bool {
        let mut state = lock(&self.0);
        let Some(chunks) = &state.replay_buffer else { return false };
        state.pending_replay = chunks.iter().rev().cloned().collect();
        state.end_attempt();
        true
    }

    /// If the client waits for `100 Continue`, returns a function that lets it send the body.
    pub fn continue_callback(&self) -> Option<impl Fn() + Send + Sync + use<>> {
        lock(&self.0).expect_continue.as_ref()?;
        let state = self.0.clone();
        Some(move || lock(&state).expect_continue.iter_mut().for_each(ExpectContinue::stop_waiting))
    }

    pub fn drop_replay_buffer(&self) {
        lock(&self.0).replay_buffer = None;
    }

    pub fn error(&self) -> Option<UploadError> {
        lock(&self.0).error
    }

    pub fn last_progress_at(&self) -> Option<Instant> {
        lock(&self.0).last_progress_at
    }

    pub fn is_waiting_for_client(&self) -> bool {
        lock(&self.0).reader_waker.is_some()
    }

    pub fn has_ended(&self) -> bool {
        lock(&self.0).has_ended()
    }
}

/// An upload is dropped when its response has ended or its request is rejected. The rest of the body is then discarded.
impl Drop for ReplayableUpload {
    fn drop(&mut self) {
        let mut state = lock(&self.0);
        if state.has_ended() {
            return;
        }
        state.end_attempt();
        state.client.activity.mark_unread_input();
        // Drain the body, because dropping it would reset its stream. RFC 9113 allows that, but curl 7 then discards
        // the response.
        if matches!(state.body, RequestBody::Http2(_))
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            let (linger_timeout, upload) =
                (state.client.shared.limits.linger_timeout, self.0.clone());
            runtime.spawn(timeout(linger_timeout, async move {
                let poll_next = |cx: &mut Context<'_>| lock(&upload).body.poll_frame(cx);
                while let Some(Ok(_)) = poll_fn(poll_next).await {}
            }));
        }
    }
}

impl UploadState {
    fn end_attempt(&mut self) {
        self.attempt += 1;
        if let Some(reader) = self.reader_waker.take() {
            reader.wake();
        }
    }

    fn has_ended(&self) -> bool {
        self.pending_replay.is_empty()
            && self.error.is_none()
            && (self.has_ended || self.body.is_end_stream())
    }

    fn poll_frame(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, UploadError>>> {
        if let Some(chunk) = self.pending_replay.pop() {
            return Poll::Ready(Some(Ok(Frame::data(chunk))));
        }
        if self.has_ended {
            return Poll::Ready(None);
        }
        if let Some(expectation) = &mut self.expect_continue {
            ready!(expectation.poll(cx));
            self.expect_continue = None;
            if let Some(responder) = self.body.responder() {
                responder.send_interim(StatusCode::CONTINUE, HeaderMap::new());
            }
        }
        let Poll::Ready(frame) = self.body.poll_frame(cx) else {
            self.reader_waker = Some(cx.waker().clone());
            return Poll::Pending;
        };
        self.reader_waker = None;
        let now = Instant::now();
        self.last_progress_at = Some(now);
        self.client.activity.record_progress(now);
        let Some(frame) = frame else {
            self.has_ended = true;
            return Poll::Ready(None);
        };
        let frame = frame.and_then(|frame| self.process_frame(frame));
        self.error = frame.as_ref().err().copied();
        Poll::Ready(Some(frame))
    }

    fn process_frame(&mut self, mut frame: Frame<Bytes>) -> Result<Frame<Bytes>, UploadError> {
        if let Some(trailers) = frame.trailers_mut() {
            headers::remove_spoofed(trailers, false);
            (self.replay_buffer, self.has_ended) = (None, true);
        } else if let Some(chunk) = frame.data_ref() {
            self.bytes_read += chunk.len() as u64;
            if let Some(max_bytes) = self.max_bytes.filter(|max_bytes| self.bytes_read > *max_bytes)
            {
                return Err(UploadError::TooLarge(max_bytes));
            }
            match &mut self.replay_buffer {
                Some(chunks)
                    if self.bytes_read <= MAX_BUFFER_BYTES as u64
                        && chunks.len() < MAX_REPLAY_CHUNKS =>
                {
                    chunks.push(chunk.clone());
                }
                _ => self.replay_buffer = None,
            }
        }
        Ok(frame)
    }
}

/// The request body of one attempt. Its length is declared in the request headers, not in the size hint.
pub struct UploadBody(Option<(Arc<Mutex<UploadState>>, u32)>);

impl UploadBody {
    pub fn new(upload: Option<&ReplayableUpload>) -> Self {
        Self(upload.map(|upload| (upload.0.clone(), lock(&upload.0).attempt)))
    }
}

impl Body for UploadBody {
    type Data = Bytes;
    type Error = UploadError;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, UploadError>>> {
        let Some((state, attempt)) = &self.0 else { return Poll::Ready(None) };
        let mut state = lock(state);
        if state.attempt != *attempt {
            return Poll::Ready(Some(Err(UploadError::Malformed)));
        }
        state.poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.0.as_ref().is_none_or(|(state, attempt)| {
            let state = lock(state);
            state.attempt == *attempt && state.has_ended()
        })
    }

    fn size_hint(&self) -> SizeHint {
        if self.0.is_none() { SizeHint::with_exact(0) } else { SizeHint::default() }
    }
}
