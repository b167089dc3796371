//! Streaming gzip and zstd compression of text responses.

use std::io::{self, Write};
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use flate2::write::GzEncoder;
use http::response::Parts;
use http::{HeaderMap, HeaderValue, StatusCode, header};
use hyper::body::Frame;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::{AbortReason, FramePoll, TaskBody};
use crate::request::headers::{has_item, list_items, media_type};

/// Maximum number of concurrent compressors, each using up to 1 MiB. Further responses are sent uncompressed.
pub const MAX_COMPRESSORS: usize = 32;
/// Bodies up to this size are sent uncompressed.
const SMALL_BODY_BYTES: u64 = 1024;
/// Input bytes after which a compressor yields to other connections.
const YIELD_AFTER_BYTES: usize = 256 * 1024;

#[derive(Clone, Copy)]
pub enum ContentEncoding {
    Gzip,
    Zstd,
}

pub struct BodyCompressor {
    /// The encoder, or `None` after the body has ended.
    encoder: Option<StreamEncoder>,
    needs_flush: bool,
    bytes_since_yield: usize,
    trailers: Option<HeaderMap>,
    _permit: OwnedSemaphorePermit,
}

enum StreamEncoder {
    Gzip(Box<GzEncoder<Vec<u8>>>),
    Zstd(zstd::Encoder<'static, Vec<u8>>),
}

impl BodyCompressor {
    /// Chooses an encoding by the weights in `Accept-Encoding`. zstd wins a tie because it is cheaper.
    pub fn negotiate(request_headers: &HeaderMap) -> Option<ContentEncoding> {
        let weight_of = |name: &str| {
            list_items(request_headers, &header::ACCEPT_ENCODING).find_map(|item| {
                let item = str::from_utf8(item).ok()?;
                let (coding, weight) = item.split_once(';').unwrap_or((item, "q=1"));
                let weight =
                    weight.split_once('=').and_then(|(_, value)| value.trim().parse::<f32>().ok());
                coding.trim().eq_ignore_ascii_case(name).then(|| weight.unwrap_or(0.0))
            })
        };
        let gzip = weight_of("gzip").or_else(|| weight_of("*")).unwrap_or(0.0);
        match weight_of("zstd") {
            Some(zstd) if zstd > 0.0 && zstd >= gzip => Some(ContentEncoding::Zstd),
            _ => (gzip > 0.0).then_some(ContentEncoding::Gzip),
        }
    }

    /// Creates a compressor and adjusts the response headers. Returns `None` if the response is sent uncompressed.
    pub fn start(
        permits: &Arc<Semaphore>,
        encoding: Option<ContentEncoding>,
        response: &mut Parts,
    ) -> Option<Box<Self>> {
        let headers = &mut response.headers;
        let length =
            headers.get(header::CONTENT_LENGTH).and_then(|value| value.to_str().ok()?.parse().ok());
        if length.is_some_and(|length: u64| length <= SMALL_BODY_BYTES)
            || response.status == StatusCode::PARTIAL_CONTENT
            || headers.contains_key(header::CONTENT_ENCODING)
            || has_item(headers, &header::CACHE_CONTROL, "no-transform")
            || !is_compressible(&media_type(headers).to_ascii_lowercase())
        {
            return None;
        }
        if !has_item(headers, &header::VARY, "accept-encoding") {
            headers.append(header::VARY, HeaderValue::from_static("Accept-Encoding"));
        }
        let (encoding, permit) = (encoding?, permits.clone().try_acquire_owned().ok()?);
        let (name, encoder) = match encoding {
            ContentEncoding::Gzip => (
                "gzip",
                StreamEncoder::Gzip(Box::new(GzEncoder::new(
                    Vec::new(),
                    flate2::Compression::new(4),
                ))),
            ),
            ContentEncoding::Zstd => {
                let mut encoder = zstd::Encoder::new(Vec::new(), 1).ok()?;
                encoder.window_log(17).ok()?;
                ("zstd", StreamEncoder::Zstd(encoder))
            }
        };
        headers.insert(header::CONTENT_ENCODING, HeaderValue::from_static(name));
        headers.remove(header::CONTENT_LENGTH);
        headers.remove(header::ACCEPT_RANGES);
        // Weaken the ETag, because a strong ETag guarantees identical bytes.
        if let Some(tag) =
            headers.get_mut(header::ETAG).filter(|tag| !tag.as_bytes().starts_with(b"W/"))
            && let Ok(weak) = HeaderValue::try_from([b"W/", tag.as_bytes()].concat())
        {
            *tag = weak;
        }
        let encoder = Some(encoder);
        Some(Box::new(Self {
            encoder,
            needs_flush: false,
            bytes_since_yield: 0,
            trailers: None,
            _permit: permit,
        }))
    }

    pub(super) fn poll_frame(
        &mut self,
        cx: &mut Context<'_>,
        task_body: &mut TaskBody,
    ) -> FramePoll {
        let to_abort_reason = |_: io::Error| AbortReason("compression-failed");
        while let Some(encoder) = &mut self.encoder {
            if self.bytes_since_yield >= YIELD_AFTER_BYTES {
                self.bytes_since_yield = 0;
                // Unlike `wake_by_ref`, this lets tokio poll sockets and timers before compression resumes.
                ready!(pin!(tokio::task::yield_now()).poll(cx));
            }
            match task_body.poll_frame(cx)?.map(|frame| frame.map(Frame::into_data)) {
                Poll::Ready(Some(Ok(chunk))) => {
                    encoder.writer().write_all(&chunk).map_err(to_abort_reason)?;
                    self.needs_flush = true;
                    self.bytes_since_yield += chunk.len();
                }
                Poll::Ready(end) => {
                    self.trailers = end.and_then(|frame| frame.err()?.into_trailers().ok());
                    let rest = encoder.finish().map_err(to_abort_reason)?;
                    self.encoder = None;
                    return Poll::Ready(Some(Ok(Frame::data(rest.into()))));
                }
                // Flush while the task has no more data, so that data already received is not delayed.
                Poll::Pending if std::mem::take(&mut self.needs_flush) => {
                    encoder.writer().flush().map_err(to_abort_reason)?;
                }
                Poll::Pending => return Poll::Pending,
            }
            let output = encoder.take_output();
            if !output.is_empty() {
                return Poll::Ready(Some(Ok(Frame::data(output.into()))));
            }
        }
        Poll::Ready(self.trailers.take().map(|trailers| Ok(Frame::trailers(trailers))))
    }
}

impl StreamEncoder {
    fn writer(&mut self) -> &mut dyn Write {
        match self {
            Self::Gzip(encoder) => encoder,
            Self::Zstd(encoder) => encoder,
        }
    }

    fn take_output(&mut self) -> Vec<u8> {
        std::mem::take(match self {
            Self::Gzip(encoder) => encoder.get_mut(),
            Self::Zstd(encoder) => encoder.get_mut(),
        })
    }

    fn finish(&mut self) -> io::Result<Vec<u8>> {
        match self {
            Self::Gzip(encoder) => encoder.try_finish()?,
            Self::Zstd(encoder) => encoder.do_finish()?,
        }
        Ok(self.take_output())
    }
}

fn is_compressible(media_type: &[u8]) -> bool {
    let suffixes = [&b"json"[..], b"/xml", b"+xml", b"javascript", b"yaml", b"/wasm"];
    media_type.starts_with(b"text/") || suffixes.iter().any(|suffix| media_type.ends_with(suffix))
}
