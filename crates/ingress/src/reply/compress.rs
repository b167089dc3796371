//! gzip and zstd for text, as it streams.

use std::io::{self, Write};
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use flate2::write::GzEncoder;
use http::response::Parts;
use http::{HeaderMap, HeaderValue, StatusCode, header};
use hyper::body::Frame;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::{Cut, Download, Polled};
use crate::request::headers::{has_item, items, media_type};

/// Each takes up to 1 MiB. Further responses go out as they are.
pub const COMPRESSORS: usize = 32;
const SMALL_BYTES: u64 = 1024;
/// After so much input other connections get their turn.
const TURN_BYTES: usize = 256 * 1024;

#[derive(Clone, Copy)]
pub enum Encoding {
    Gzip,
    Zstd,
}

pub struct Compressor {
    /// None after the end.
    encoder: Option<Encoder>,
    has_unflushed: bool,
    turn_bytes: usize,
    trailers: Option<HeaderMap>,
    _place: OwnedSemaphorePermit,
}

enum Encoder {
    Gzip(Box<GzEncoder<Vec<u8>>>),
    Zstd(zstd::Encoder<'static, Vec<u8>>),
}

impl Compressor {
    /// By the weights of `Accept-Encoding`; zstd among equals, for it costs less.
    pub fn choose(request: &HeaderMap) -> Option<Encoding> {
        let weight = |name: &str| {
            items(request, &header::ACCEPT_ENCODING).find_map(|item| {
                let item = str::from_utf8(item).ok()?;
                let (coding, weight) = item.split_once(';').unwrap_or((item, "q=1"));
                let weight =
                    weight.split_once('=').and_then(|(_, it)| it.trim().parse::<f32>().ok());
                coding.trim().eq_ignore_ascii_case(name).then(|| weight.unwrap_or(0.0))
            })
        };
        let gzip = weight("gzip").or_else(|| weight("*")).unwrap_or(0.0);
        match weight("zstd") {
            Some(zstd) if zstd > 0.0 && zstd >= gzip => Some(Encoding::Zstd),
            _ => (gzip > 0.0).then_some(Encoding::Gzip),
        }
    }

    /// Changes the response's headers to fit. None: it goes out as it is.
    pub fn start(
        places: &Arc<Semaphore>,
        encoding: Option<Encoding>,
        response: &mut Parts,
    ) -> Option<Box<Self>> {
        let headers = &mut response.headers;
        let length =
            headers.get(header::CONTENT_LENGTH).and_then(|it| it.to_str().ok()?.parse().ok());
        if length.is_some_and(|length: u64| length <= SMALL_BYTES)
            || response.status == StatusCode::PARTIAL_CONTENT
            || headers.contains_key(header::CONTENT_ENCODING)
            || has_item(headers, &header::CACHE_CONTROL, "no-transform")
            || !is_text(&media_type(headers).to_ascii_lowercase())
        {
            return None;
        }
        if !has_item(headers, &header::VARY, "accept-encoding") {
            headers.append(header::VARY, HeaderValue::from_static("Accept-Encoding"));
        }
        let (encoding, place) = (encoding?, places.clone().try_acquire_owned().ok()?);
        let (name, encoder) = match encoding {
            Encoding::Gzip => (
                "gzip",
                Encoder::Gzip(Box::new(GzEncoder::new(Vec::new(), flate2::Compression::new(4)))),
            ),
            Encoding::Zstd => {
                let mut encoder = zstd::Encoder::new(Vec::new(), 1).ok()?;
                encoder.window_log(17).ok()?;
                ("zstd", Encoder::Zstd(encoder))
            }
        };
        headers.insert(header::CONTENT_ENCODING, HeaderValue::from_static(name));
        headers.remove(header::CONTENT_LENGTH);
        headers.remove(header::ACCEPT_RANGES);
        // A strong tag promises the same bytes.
        if let Some(tag) =
            headers.get_mut(header::ETAG).filter(|tag| !tag.as_bytes().starts_with(b"W/"))
            && let Ok(weak) = HeaderValue::try_from([b"W/", tag.as_bytes()].concat())
        {
            *tag = weak;
        }
        let encoder = Some(encoder);
        Some(Box::new(Self {
            encoder,
            has_unflushed: false,
            turn_bytes: 0,
            trailers: None,
            _place: place,
        }))
    }

    pub(super) fn poll_frame(&mut self, cx: &mut Context<'_>, download: &mut Download) -> Polled {
        let failed = |_: io::Error| Cut("compression-failed");
        while let Some(encoder) = &mut self.encoder {
            if self.turn_bytes >= TURN_BYTES {
                self.turn_bytes = 0;
                // Unlike `wake_by_ref`, this lets tokio poll sockets and timers before the next turn.
                ready!(pin!(tokio::task::yield_now()).poll(cx));
            }
            match download.poll_frame(cx)?.map(|frame| frame.map(Frame::into_data)) {
                Poll::Ready(Some(Ok(part))) => {
                    encoder.input().write_all(&part).map_err(failed)?;
                    self.has_unflushed = true;
                    self.turn_bytes += part.len();
                }
                Poll::Ready(end) => {
                    self.trailers = end.and_then(|frame| frame.err()?.into_trailers().ok());
                    let rest = encoder.finish().map_err(failed)?;
                    self.encoder = None;
                    return Poll::Ready(Some(Ok(Frame::data(rest.into()))));
                }
                // What the task has sent must not wait for what it has not.
                Poll::Pending if std::mem::take(&mut self.has_unflushed) => {
                    encoder.input().flush().map_err(failed)?;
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

impl Encoder {
    fn input(&mut self) -> &mut dyn Write {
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

fn is_text(media_type: &[u8]) -> bool {
    let ends = [&b"json"[..], b"/xml", b"+xml", b"javascript", b"yaml", b"/wasm"];
    media_type.starts_with(b"text/") || ends.iter().any(|end| media_type.ends_with(end))
}
