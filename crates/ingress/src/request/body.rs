//! The body of a client's request, in either version of HTTP.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use hyper::body::{Body, Frame, Incoming};

use crate::client::{Http2Body, Responder};
use crate::task::Fault;

pub enum RequestBody {
    Http1(Incoming),
    Http2(Http2Body),
}

impl RequestBody {
    pub fn poll_frame(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Fault>>> {
        match self {
            Self::Http1(body) => Pin::new(body).poll_frame(cx).map_err(|_| Fault::Broken),
            Self::Http2(body) => body.poll_frame(cx).map_err(|_| Fault::Broken),
        }
    }

    pub fn is_end_stream(&self) -> bool {
        match self {
            Self::Http1(body) => body.is_end_stream(),
            Self::Http2(body) => body.is_end_stream(),
        }
    }

    /// The announced length. It is valid only before the body is read.
    pub fn length(&self) -> Option<u64> {
        match self {
            Self::Http1(body) => body.size_hint().exact(),
            Self::Http2(body) => body.length,
        }
    }

    /// The sender of interim responses. hyper's HTTP/1.1 server has none: it only sends `100 Continue` when the body is
    /// first read.
    pub fn responder(&self) -> Option<&Responder> {
        match self {
            Self::Http1(_) => None,
            Self::Http2(body) => Some(&body.responder),
        }
    }
}
