//! The body of a client's request, for both HTTP/1.1 and HTTP/2.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use hyper::body::{Body, Frame, Incoming};

use crate::client::{Http2Body, Http2Responder};
use crate::task::UploadError;

pub enum RequestBody {
    Http1(Incoming),
    Http2(Http2Body),
}

impl RequestBody {
    pub fn poll_frame(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, UploadError>>> {
        match self {
            Self::Http1(body) => Pin::new(body).poll_frame(cx).map_err(|_| UploadError::Malformed),
            Self::Http2(body) => body.poll_frame(cx).map_err(|_| UploadError::Malformed),
        }
    }

    pub fn is_end_stream(&self) -> bool {
        match self {
            Self::Http1(body) => body.is_end_stream(),
            Self::Http2(body) => body.is_end_stream(),
        }
    }

    /// Returns the declared length. The result is valid only before the body is read.
    pub fn content_length(&self) -> Option<u64> {
        match self {
            Self::Http1(body) => body.size_hint().exact(),
            Self::Http2(body) => body.content_length,
        }
    }

    /// Returns the handle for sending interim responses. hyper's HTTP/1.1 server has no such handle: it only sends `100
    /// Continue` when the body is first read.
    pub fn responder(&self) -> Option<&Http2Responder> {
        match self {
            Self::Http1(_) => None,
            Self::Http2(body) => Some(&body.responder),
        }
    }
}
