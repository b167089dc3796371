//! Sends interim and final responses on an HTTP/2 stream.

use std::cell::RefCell;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::Poll;
use std::time::{SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use h2::server::SendResponse;
use h2::{Reason, SendStream};
use http::{HeaderMap, HeaderValue, Response, StatusCode, header};
use hyper::body::Body;

use crate::lock;
use crate::reply::ResponseBody;
use crate::request::headers;

/// Maximum number of interim responses per stream. They are not flow-controlled, so they would accumulate for a client
/// that does not read.
const MAX_INTERIM_RESPONSES: u8 = 16;

#[derive(Clone)]
pub struct Http2Responder(Arc<Mutex<ResponderState>>);

struct ResponderState {
    respond: SendResponse<Bytes>,
    interim_responses_left: u8,
}

impl Http2Responder {
    pub(super) fn new(respond: SendResponse<Bytes>) -> Self {
        Self(Arc::new(Mutex::new(ResponderState {
            respond,
            interim_responses_left: MAX_INTERIM_RESPONSES,
        })))
    }

    /// Sends an interim (1xx) response. Does nothing once the final response has started.
    pub fn send_interim(&self, status: StatusCode, mut fields: HeaderMap) {
        let mut state = lock(&self.0);
        if state.interim_responses_left > 0 {
            state.interim_responses_left -= 1;
            headers::remove_hop_by_hop(&mut fields);
            fields.remove(header::CONTENT_LENGTH);
            let mut response = Response::new(());
            (*response.status_mut(), *response.headers_mut()) = (status, fields);
            let _ = state.respond.send_informational(response);
        }
    }

    /// Awaits `future`, or returns `None` if the client resets the stream or closes the connection first.
    pub(super) async fn run_until_reset<F: Future + Unpin>(
        &self,
        mut future: F,
    ) -> Option<F::Output> {
        poll_fn(|cx| match Pin::new(&mut future).poll(cx) {
            Poll::Ready(output) => Poll::Ready(Some(output)),
            Poll::Pending => lock(&self.0).respond.poll_reset(cx).map(|_| None),
        })
        .await
    }

    pub(super) async fn send(&self, response: Response<ResponseBody>) {
        let (mut head, mut body) = response.into_parts();
        // Error pages set this header for HTTP/1.1. The hop-by-hop headers of a task's response are already removed.
        head.headers.remove(header::CONNECTION);
        head.headers.entry(header::DATE).or_insert_with(current_date);
        let is_empty = body.is_end_stream();
        // The body of a response to HEAD has the size 0, which is not the length of its resource.
        if let Some(length @ 1..) = body.size_hint().exact().filter(|_| !is_empty) {
            head.headers.entry(header::CONTENT_LENGTH).or_insert_with(|| length.into());
        }
        let stream = {
            let mut state = lock(&self.0);
            state.interim_responses_left = 0;
            state.respond.send_response(Response::from_parts(head, ()), is_empty)
        };
        let is_complete = match stream {
            Ok(mut stream) => is_empty || send_body(&mut stream, &mut body).await.is_some(),
            Err(_) => false,
        };
        if !is_complete {
            lock(&self.0).respond.send_reset(Reason::INTERNAL_ERROR);
        }
    }
}

/// Streams the response body. Returns `None` if the body or the stream fails.
async fn send_body(stream: &mut SendStream<Bytes>, body: &mut ResponseBody) -> Option<()> {
    loop {
        let next_frame = poll_fn(|cx| match Pin::new(&mut *body).poll_frame(cx) {
            Poll::Ready(frame) => Poll::Ready(frame.transpose().ok()),
            Poll::Pending => stream.poll_reset(cx).map(|_| None),
        });
        let Some(frame) = next_frame.await? else {
            return stream.send_data(Bytes::new(), true).ok();
        };
        let data = match frame.into_data() {
            Ok(data) => data,
            Err(frame) => return stream.send_trailers(frame.into_trailers().ok()?).ok(),
        };
        if !data.is_empty() {
            // h2 buffers data without limit, so waiting for capacity is the only back-pressure.
            stream.reserve_capacity(1);
            while stream.capacity() == 0 {
                poll_fn(|cx| stream.poll_capacity(cx)).await?.ok()?;
            }
        }
        let is_last = body.is_end_stream();
        stream.send_data(data, is_last).ok()?;
        if is_last {
            return Some(());
        }
    }
}

/// Returns the value of the `Date` header, which each thread formats at most once per second.
fn current_date() -> HeaderValue {
    thread_local! {
        static CACHE: RefCell<(u64, HeaderValue)> = const { RefCell::new((u64::MAX, HeaderValue::from_static(""))) };
    }
    let now = SystemTime::now().max(UNIX_EPOCH);
    let second = now.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    CACHE.with_borrow_mut(|cache| {
        if cache.0 != second
            && let Ok(date) = httpdate::fmt_http_date(now).try_into()
        {
            *cache = (second, date);
        }
        cache.1.clone()
    })
}
