//! The body of a request that arrives over HTTP/2.

use std::task::{Context, Poll, ready};

use bytes::Bytes;
use h2::RecvStream;
use http::{HeaderMap, header};
use hyper::body::Frame;

use super::Http2Responder;
use super::windows::{ReceiveWindows, WindowDemand};

pub struct Http2Body {
    stream: RecvStream,
    window_demand: Option<WindowDemand>,
    /// The declared `Content-Length`, which h2 enforces.
    pub content_length: Option<u64>,
    pub responder: Http2Responder,
}

impl Http2Body {
    pub(super) fn new(
        stream: RecvStream,
        headers: &HeaderMap,
        windows: &ReceiveWindows,
        responder: Http2Responder,
    ) -> Self {
        if stream.is_end_stream() {
            return Self { stream, window_demand: None, content_length: Some(0), responder };
        }
        let length =
            headers.get(header::CONTENT_LENGTH).and_then(|value| value.to_str().ok()?.parse().ok());
        Self {
            stream,
            window_demand: Some(windows.add_upload(headers, length)),
            content_length: length,
            responder,
        }
    }

    pub fn is_end_stream(&self) -> bool {
        self.stream.is_end_stream()
    }

    pub fn poll_frame(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, h2::Error>>> {
        let Some(data) = ready!(self.stream.poll_data(cx)?) else {
            let trailers = ready!(self.stream.poll_trailers(cx)?);
            return Poll::Ready(trailers.map(|trailers| Ok(Frame::trailers(trailers))));
        };
        if let Some(demand) = self.window_demand.as_ref() {
            demand.record_consumed(data.len());
        }
        let _ = self.stream.flow_control().release_capacity(data.len());
        // Withdraw this upload's request for a larger flow-control window now, because the response may last for hours
        // after the request body has ended.
        self.window_demand.take_if(|_| self.stream.is_end_stream());
        Poll::Ready(Some(Ok(Frame::data(data))))
    }
}
