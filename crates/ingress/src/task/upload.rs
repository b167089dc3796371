//! A request's body on its way to a task.
//!
//! It streams. But hyper takes its first parts before it knows whether the connection works, so those are remembered
//! for the next try.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker, ready};

use bytes::Bytes;
use http::{HeaderMap, StatusCode};
use hyper::body::{Body, Frame, SizeHint};
use tokio::time::{Instant, timeout};

use super::Expectation;
use crate::client::Client;
use crate::limits::BUFFER_BYTES;
use crate::lock;
use crate::request::{RequestBody, headers};

const REMEMBERED_PARTS: usize = 32;

/// What the client did wrong.
#[derive(Clone, Copy, Debug, thiserror::Error)]
pub enum Fault {
    #[error("the body has more than {0} bytes")]
    TooLarge(u64),
    #[error("the body is malformed or cut short")]
    Broken,
}

pub struct Upload(Arc<Mutex<State>>);

struct State {
    body: RequestBody,
    /// Present while the client waits for `100 Continue`.
    expectation: Option<Expectation>,
    client: Arc<Client>,
    most: Option<u64>,
    bytes: u64,
    /// All that was read so far, while that is little.
    start: Option<Vec<Bytes>>,
    /// The parts of `start` that this try has yet to send, the last one first.
    again: Vec<Bytes>,
    /// Counts tries. The bodies of earlier ones get nothing more.
    attempt: u32,
    moved_at: Option<Instant>,
    /// Whoever waits for the client just now.
    reader: Option<Waker>,
    has_ended: bool,
    fault: Option<Fault>,
}

impl Upload {
    /// None without a body.
    pub fn new(
        body: RequestBody,
        expectation: Option<Expectation>,
        most: Option<u64>,
        client: &Arc<Client>,
    ) -> Option<Self> {
        (!body.is_end_stream()).then(|| {
            Self(Arc::new(Mutex::new(State {
                body,
                expectation,
                client: client.clone(),
                most,
                bytes: 0,
                start: Some(Vec::new()),
                again: Vec::new(),
                attempt: 0,
                moved_at: None,
                reader: None,
                has_ended: false,
                fault: None,
            })))
        })
    }

    /// For a request that goes to no task.
    pub fn discard(body: RequestBody, client: &Arc<Client>) {
        drop(Self::new(body, None, None, client));
    }

    /// Prepares another try, if all that was read is still there.
    pub fn rewind(&self) -> bool {
        let mut state = lock(&self.0);
        let Some(start) = &state.start else { return false };
        state.again = start.iter().rev().cloned().collect();
        state.end_attempt();
        true
    }

    /// If the client waits for `100 Continue`, returns a function that lets it send the body.
    pub fn continue_callback(&self) -> Option<impl Fn() + Send + Sync + use<>> {
        lock(&self.0).expectation.as_ref()?;
        let state = self.0.clone();
        Some(move || lock(&state).expectation.iter_mut().for_each(Expectation::release))
    }

    pub fn forget_start(&self) {
        lock(&self.0).start = None;
    }

    pub fn fault(&self) -> Option<Fault> {
        lock(&self.0).fault
    }

    pub fn moved_at(&self) -> Option<Instant> {
        lock(&self.0).moved_at
    }

    pub fn awaits_client(&self) -> bool {
        lock(&self.0).reader.is_some()
    }

    pub fn has_ended(&self) -> bool {
        lock(&self.0).has_ended()
    }
}

/// The response has ended, or is a refusal.
impl Drop for Upload {
    fn drop(&mut self) {
        let mut state = lock(&self.0);
        if state.has_ended() {
            return;
        }
        state.end_attempt();
        state.client.activity.leave_unread();
        // Dropping the body would reset its stream. RFC 9113 allows that, but curl 7 then throws the response away.
        if matches!(state.body, RequestBody::Http2(_))
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            let (linger, upload) = (state.client.shared.limits.linger, self.0.clone());
            runtime.spawn(timeout(linger, async move {
                let next = |cx: &mut Context<'_>| lock(&upload).body.poll_frame(cx);
                while let Some(Ok(_)) = poll_fn(next).await {}
            }));
        }
    }
}

impl State {
    fn end_attempt(&mut self) {
        self.attempt += 1;
        if let Some(reader) = self.reader.take() {
            reader.wake();
        }
    }

    fn has_ended(&self) -> bool {
        self.again.is_empty()
            && self.fault.is_none()
            && (self.has_ended || self.body.is_end_stream())
    }

    fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Fault>>> {
        if let Some(part) = self.again.pop() {
            return Poll::Ready(Some(Ok(Frame::data(part))));
        }
        if self.has_ended {
            return Poll::Ready(None);
        }
        if let Some(expectation) = &mut self.expectation {
            ready!(expectation.poll(cx));
            self.expectation = None;
            if let Some(responder) = self.body.responder() {
                responder.send_interim(StatusCode::CONTINUE, HeaderMap::new());
            }
        }
        let Poll::Ready(frame) = self.body.poll_frame(cx) else {
            self.reader = Some(cx.waker().clone());
            return Poll::Pending;
        };
        self.reader = None;
        let now = Instant::now();
        self.moved_at = Some(now);
        self.client.activity.moved(now);
        let Some(frame) = frame else {
            self.has_ended = true;
            return Poll::Ready(None);
        };
        let frame = frame.and_then(|frame| self.check(frame));
        self.fault = frame.as_ref().err().copied();
        Poll::Ready(Some(frame))
    }

    fn check(&mut self, mut frame: Frame<Bytes>) -> Result<Frame<Bytes>, Fault> {
        if let Some(trailers) = frame.trailers_mut() {
            headers::remove_forged(trailers, false);
            (self.start, self.has_ended) = (None, true);
        } else if let Some(part) = frame.data_ref() {
            self.bytes += part.len() as u64;
            if let Some(most) = self.most.filter(|most| self.bytes > *most) {
                return Err(Fault::TooLarge(most));
            }
            match &mut self.start {
                Some(start)
                    if self.bytes <= BUFFER_BYTES as u64 && start.len() < REMEMBERED_PARTS =>
                {
                    start.push(part.clone());
                }
                _ => self.start = None,
            }
        }
        Ok(frame)
    }
}

/// The body of one try. Its length is in the request's headers.
pub struct UploadBody(Option<(Arc<Mutex<State>>, u32)>);

impl UploadBody {
    pub fn new(upload: Option<&Upload>) -> Self {
        Self(upload.map(|upload| (upload.0.clone(), lock(&upload.0).attempt)))
    }
}

impl Body for UploadBody {
    type Data = Bytes;
    type Error = Fault;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Fault>>> {
        let Some((state, attempt)) = &self.0 else { return Poll::Ready(None) };
        let mut state = lock(state);
        if state.attempt != *attempt {
            return Poll::Ready(Some(Err(Fault::Broken)));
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
