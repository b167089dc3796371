//! Serves one connection: a TLS handshake, one request and its response, all with timeouts.
//!
//! Keep-alive is disabled, so that no connection keeps using a certificate that has been replaced. The cost is one
//! handshake for each scrape, which is small.

use std::io::{self, Write as _};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use cluster_daemon::{run_blocking, unix_time_ms};
use flate2::Compression;
use flate2::write::GzEncoder;
use http::header::{
    ACCEPT_ENCODING, ALLOW, AUTHORIZATION, CONTENT_ENCODING, CONTENT_TYPE, WWW_AUTHENTICATE,
};
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use http_body_util::Full;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::net::TcpStream;
use tokio::sync::{Semaphore, watch};
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;

use crate::{MetricsAccess, PageProvider, ScrapePage};

/// Timeout for the TLS handshake, and separately for reading the request head.
const READ_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for the whole exchange after the handshake. Prometheus' default scrape timeout is 10 s.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(60);
const MAX_REQUEST_BYTES: usize = 16 * 1024;

type Response = http::Response<Full<Bytes>>;

/// State shared by all connections.
pub(crate) struct ServerState<P> {
    pub pages: P,
    pub access: watch::Receiver<MetricsAccess>,
    pub render_permits: Semaphore,
}

/// Serves one connection, and sets `is_authenticated` once the client has presented a valid token.
pub(crate) async fn serve(
    socket: TcpStream,
    acceptor: TlsAcceptor,
    state: Arc<ServerState<impl PageProvider>>,
    is_authenticated: Arc<AtomicBool>,
) -> io::Result<()> {
    socket.set_nodelay(true)?;
    let stream = timeout(READ_TIMEOUT, acceptor.accept(socket)).await??;
    let service = service_fn(move |request| {
        let (state, is_authenticated, (head, _)) =
            (state.clone(), is_authenticated.clone(), request.into_parts());
        async move { Ok::<_, !>(respond(&state, &head, &is_authenticated).await) }
    });
    let exchange = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(READ_TIMEOUT)
        .max_buf_size(MAX_REQUEST_BYTES)
        .keep_alive(false)
        .serve_connection(TokioIo::new(stream), service);
    timeout(EXCHANGE_TIMEOUT, exchange).await?.map_err(io::Error::other)
}

async fn respond(
    state: &ServerState<impl PageProvider>,
    head: &Parts,
    is_authenticated: &AtomicBool,
) -> Response {
    if !bearer_token(&head.headers)
        .is_some_and(|token| state.access.borrow().accepts_token(token, unix_time_ms()))
    {
        let text =
            "send `Authorization: Bearer TOKEN`, with the token of `clusterctl metrics config`\n";
        let mut response = text_response(StatusCode::UNAUTHORIZED, text);
        response.headers_mut().insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        return response;
    }
    is_authenticated.store(true, Ordering::Relaxed);
    if head.method != Method::GET {
        let mut response = text_response(StatusCode::METHOD_NOT_ALLOWED, "only GET is served\n");
        response.headers_mut().insert(ALLOW, HeaderValue::from_static("GET"));
        return response;
    }
    let _permit = state.render_permits.acquire().await;
    let (content_type, text) = match state.pages.page(head.uri.path()).await {
        Some(ScrapePage::Metrics(text)) => ("text/plain; version=0.0.4; charset=utf-8", text),
        Some(ScrapePage::Json(text)) => ("application/json", text),
        None => return text_response(StatusCode::NOT_FOUND, "no such page; try /metrics\n"),
    };
    if !accepts_gzip(&head.headers) {
        return ok_response(content_type, text.into());
    }
    let Ok(Ok(compressed)) = run_blocking(move || gzip(&text)).await else {
        return text_response(StatusCode::SERVICE_UNAVAILABLE, "this node is stopping\n");
    };
    let mut response = ok_response(content_type, compressed.into());
    response.headers_mut().insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    response
}

fn bearer_token(headers: &HeaderMap) -> Option<&[u8]> {
    let (scheme, token) = headers.get(AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then_some(token.trim().as_bytes())
}

fn accepts_gzip(headers: &HeaderMap) -> bool {
    let lists = headers.get_all(ACCEPT_ENCODING).iter().filter_map(|list| list.to_str().ok());
    lists.flat_map(|list| list.split(',')).any(|coding| {
        let (name, weight) = coding.split_once(';').unwrap_or((coding, ""));
        let weight = weight.trim().strip_prefix("q=").and_then(|weight| weight.parse::<f32>().ok());
        name.trim().eq_ignore_ascii_case("gzip") && weight.is_none_or(|weight| weight > 0.0)
    })
}

fn gzip(text: &str) -> io::Result<Vec<u8>> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(text.as_bytes())?;
    encoder.finish()
}

fn ok_response(content_type: &'static str, body: Bytes) -> Response {
    let mut response = Response::new(Full::new(body));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

fn text_response(status: StatusCode, text: &'static str) -> Response {
    let mut response = ok_response("text/plain; charset=utf-8", text.into());
    *response.status_mut() = status;
    response
}
