//! The response body that the proxy streams to a client.

mod compress;
mod idle_timeout;
mod local_reply;
mod record;
mod task_body;

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use hyper::body::{Body, Frame, SizeHint};
use tokio::time::Instant;

pub use self::compress::{BodyCompressor, MAX_COMPRESSORS};
pub use self::idle_timeout::IdleTimeout;
pub use self::local_reply::LocalReply;
pub use self::record::RequestRecord;
pub use self::task_body::TaskBody;

/// The reason why a response body was aborted, as it appears in the access log.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("the response broke off: {0}")]
pub struct AbortReason(&'static str);

pub type FramePoll = Poll<Option<Result<Frame<Bytes>, AbortReason>>>;

pub struct ResponseBody {
    source: BodySource,
    record: Option<RequestRecord>,
    /// An error that is deferred until the next poll.
    deferred_error: Option<AbortReason>,
}

pub enum BodySource {
    Bytes(Option<Bytes>),
    Task(Box<TaskBody>),
    Compressed(Box<TaskBody>, Box<BodyCompressor>),
}

impl ResponseBody {
    pub fn new(source: BodySource, record: Option<RequestRecord>) -> Self {
        Self { source, record, deferred_error: None }
    }
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = AbortReason;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> FramePoll {
        let Self { source, record, deferred_error: error_slot } = self.get_mut();
        if let Some(deferred_error) = *error_slot {
            return Poll::Ready(Some(Err(deferred_error)));
        }
        let frame = match source {
            BodySource::Bytes(bytes) => bytes.take().map(|bytes| Ok(Frame::data(bytes))),
            BodySource::Task(task_body) => ready!(task_body.poll_frame(cx)),
            BodySource::Compressed(task_body, compressor) => {
                ready!(compressor.poll_frame(cx, task_body))
            }
        };
        match (frame, record) {
            (Some(Ok(frame)), Some(record)) => {
                record.response_bytes += frame.data_ref().map_or(0, Bytes::len) as u64;
                record.client.activity.record_progress(Instant::now());
                Poll::Ready(Some(Ok(frame)))
            }
            (Some(Err(error)), Some(record)) => {
                record.reason = Some(error.0);
                if let BodySource::Task(task_body) = source
                    && let Some(trailers) = task_body.end_gracefully(error)
                {
                    *source = BodySource::Bytes(None);
                    return Poll::Ready(trailers.map(|trailers| Ok(Frame::trailers(trailers))));
                }
                // hyper drops its write queue on an error. Defer the error by one poll, so that the client gets the
                // data received so far.
                *error_slot = Some(error);
                cx.waker().wake_by_ref();
                Poll::Pending
            }
            (frame, _) => Poll::Ready(frame),
        }
    }

    fn is_end_stream(&self) -> bool {
        match &self.source {
            BodySource::Bytes(bytes) => bytes.is_none(),
            BodySource::Task(task_body) => {
                self.deferred_error.is_none() && task_body.body.is_end_stream()
            }
            BodySource::Compressed(..) => false,
        }
    }

    fn size_hint(&self) -> SizeHint {
        match &self.source {
            BodySource::Bytes(bytes) => {
                SizeHint::with_exact(bytes.as_ref().map_or(0, Bytes::len) as u64)
            }
            BodySource::Task(task_body) => task_body.body.size_hint(),
            BodySource::Compressed(..) => SizeHint::default(),
        }
    }
}
