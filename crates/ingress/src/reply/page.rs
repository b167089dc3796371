//! The responses that ingress gives itself: each says why, and what to do.
//!
//! Strangers read them, so they name a service at most: no task, address or port.

use std::fmt::{Display, Write};
use std::net::IpAddr;
use std::time::Duration;

use http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode, header};

use super::{Record, Reply, Source};
use crate::limits::{HEAD_BYTES, HEAD_FIELDS};
use crate::request::{headers, host};

static REASON: HeaderName = HeaderName::from_static("cluster-reason");
pub const GRPC_UNAVAILABLE: u16 = 14;

/// Boxed, since each step of a request returns one or its result.
pub struct Page(Box<Content>);

struct Content {
    status: StatusCode,
    /// None: `text` is the whole body.
    reason: Option<&'static str>,
    text: String,
    headers: HeaderMap,
}

impl Page {
    fn new(status: StatusCode, reason: Option<&'static str>, text: impl Into<String>) -> Self {
        let page = Self(Box::new(Content {
            status,
            reason,
            text: text.into(),
            headers: HeaderMap::new(),
        }));
        page.with(header::CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"))
    }

    fn error(status: StatusCode, reason: &'static str, text: impl Into<String>) -> Self {
        Self::new(status, Some(reason), text)
    }

    fn unavailable(reason: &'static str, seconds: u16, text: impl Into<String>) -> Self {
        Self::error(StatusCode::SERVICE_UNAVAILABLE, reason, text)
            .with(header::RETRY_AFTER, seconds.into())
    }

    fn closing(self) -> Self {
        self.with(header::CONNECTION, HeaderValue::from_static("close"))
    }

    pub fn with(mut self, name: HeaderName, value: HeaderValue) -> Self {
        self.0.headers.insert(name, value);
        self
    }

    pub fn with_status(mut self, status: StatusCode) -> Self {
        self.0.status = status;
        self
    }

    pub fn document(status: StatusCode, media_type: &'static str, text: String) -> Self {
        Self::new(status, None, text)
            .with(header::CONTENT_TYPE, HeaderValue::from_static(media_type))
    }

    pub fn redirect(is_https: bool, host: &str, path: &str, query: Option<&str>) -> Self {
        let scheme = if is_https { "https" } else { "http" };
        let mut location = format!("{scheme}://{}{path}", host::in_url(host));
        location.extend(query.into_iter().flat_map(|query| ["?", query]));
        match HeaderValue::try_from(location) {
            Ok(location) => {
                Self::new(StatusCode::PERMANENT_REDIRECT, None, "").with(header::LOCATION, location)
            }
            Err(_) => Self::bad_request("The path is not valid."),
        }
    }

    pub fn bad_request(problem: &'static str) -> Self {
        Self::error(StatusCode::BAD_REQUEST, "bad-request", problem).closing()
    }

    pub fn login(host: &str) -> Self {
        let challenge = HeaderValue::try_from(format!("Basic realm=\"{host}\", charset=\"UTF-8\""));
        Self::error(
            StatusCode::UNAUTHORIZED,
            "login-required",
            "This address needs a user name and a password.",
        )
        .with(header::WWW_AUTHENTICATE, challenge.unwrap_or(HeaderValue::from_static("Basic")))
    }

    pub fn too_many_logins() -> Self {
        Self::unavailable(
            "too-many-logins",
            5,
            "Too many passwords wait to be checked. Try again shortly.",
        )
    }

    pub fn not_allowed(visitor: IpAddr) -> Self {
        let text = format!("Your address, {visitor}, is not among those that this route allows.");
        Self::error(StatusCode::FORBIDDEN, "not-allowed", text)
    }

    pub fn hook_in_clear(service: &str) -> Self {
        let text = format!(
            "Call this hook with https://. Its key has now travelled in clear.\n\
             Operator: `clusterctl service hook {service} --rotate` replaces it."
        );
        Self::error(StatusCode::FORBIDDEN, "hook-in-clear", text)
    }

    pub fn no_hook() -> Self {
        let text = "No deploy hook of this host has that key.\n\
                    Operator: `clusterctl service hook SERVICE --rotate` prints a new address.";
        Self::error(StatusCode::NOT_FOUND, "no-hook", text)
    }

    pub fn no_route(host: &str) -> Self {
        let text = format!(
            "No route leads from this address at {host} to a service.\nOperator: `clusterctl route ls` lists the routes."
        );
        Self::error(StatusCode::NOT_FOUND, "no-route", text)
    }

    pub fn no_challenge() -> Self {
        Self::error(
            StatusCode::NOT_FOUND,
            "no-challenge",
            "No order of a certificate has this token.",
        )
    }

    pub fn client_silent() -> Self {
        Self::error(
            StatusCode::REQUEST_TIMEOUT,
            "client-silent",
            "The rest of the request's body did not come.",
        )
        .closing()
    }

    pub fn too_large(most: u64) -> Self {
        let text = format!(
            "The body may have {most} bytes at most.\nOperator: the route's `max-body` sets this."
        );
        Self::error(StatusCode::PAYLOAD_TOO_LARGE, "body-too-large", text).closing()
    }

    pub fn misdirected(host: &str) -> Self {
        let text = format!(
            "The certificate of this connection is not for {host}. Connect again with that name."
        );
        Self::error(StatusCode::MISDIRECTED_REQUEST, "wrong-certificate", text)
    }

    pub fn task_closed(service: &str) -> Self {
        let text = format!(
            "The application closed the connection without an answer.\nOperator: see `clusterctl service logs {service}`."
        );
        Self::error(StatusCode::BAD_GATEWAY, "task-closed", text)
    }

    pub fn not_http(service: &str, cause: impl Display) -> Self {
        let text = format!(
            "The application's answer is not valid HTTP: {cause}.\n\
             Operator: check `port` and `protocol` of the route to {service}. Tasks must answer without TLS."
        );
        Self::error(StatusCode::BAD_GATEWAY, "bad-response", text)
    }

    /// The task speaks the right protocol, so the route's settings are not the cause.
    pub fn bad_response(service: &str, cause: impl Display) -> Self {
        let text = format!(
            "The application's answer cannot be forwarded: {cause}.\n\
             Operator: check the status line and headers that {service} sends for this request."
        );
        Self::error(StatusCode::BAD_GATEWAY, "bad-response", text)
    }

    pub fn unparsable_response(service: &str, error: &hyper::Error) -> Self {
        if error.is_parse_too_large() {
            let cause =
                format!("its head has more than {HEAD_FIELDS} fields or {HEAD_BYTES} bytes");
            return Self::bad_response(service, cause);
        }
        Self::bad_response(service, error)
    }

    pub fn no_ready_task(service: &str) -> Self {
        let text = format!(
            "The service {service} has no ready task. Try again shortly.\nOperator: `clusterctl explain {service}` says why."
        );
        Self::unavailable("no-ready-task", 5, text)
    }

    pub fn no_reachable_task(service: &str) -> Self {
        let text = format!(
            "No task of the service {service} takes connections. Try again shortly.\n\
             Operator: its node may be out of reach (`clusterctl node ls`), or it listens on another \
             `port` than the route's, or only on localhost (`clusterctl route ls`)."
        );
        Self::unavailable("no-ready-task", 5, text)
    }

    pub fn no_certificate(host: &str) -> Self {
        let text = format!(
            "{host} has no certificate yet, and is not served without one. Try again shortly.\n\
             Operator: `clusterctl route ls` says what is missing."
        );
        Self::unavailable("no-certificate", 10, text)
    }

    pub fn paused(message: &str) -> Self {
        let text =
            if message.is_empty() { "This site is paused. Try again later." } else { message };
        Self::unavailable("paused", 60, text)
    }

    pub fn task_silent(service: &str, silence: Duration) -> Self {
        let text = format!(
            "The application did not answer within {}.\n\
             Operator: see `clusterctl service logs {service}`, or raise the route's `timeout`.",
            humantime::format_duration(silence)
        );
        Self::error(StatusCode::GATEWAY_TIMEOUT, "task-silent", text)
    }

    pub fn into_reply(self, mut record: Record, is_grpc: bool) -> Response<Reply> {
        let Content { mut status, reason, mut text, mut headers } = *self.0;
        (record.status, record.reason) = (status.as_u16(), reason);
        if let Some(entry) = &record.entry {
            // Browsers hide a response without the route's CORS headers from the script that asked.
            headers::set_own(&mut headers, &entry.response_headers);
        }
        if let Some(reason) = reason {
            headers.insert(&REASON, HeaderValue::from_static(reason));
            headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
            headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
            if is_grpc {
                headers.extend(grpc_status(grpc_code(status), &std::mem::take(&mut text)));
                headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
                status = StatusCode::OK;
            } else if reason == "paused" {
                // The operator's own words for visitors.
                text.push('\n');
            } else {
                let node = &record.client.shared.node;
                let at = if node.is_empty() { "" } else { " on " };
                text = format!("{status}\n\n{text}\n\ningress{at}{node}: {reason}\n");
            }
        }
        headers.insert(header::CONTENT_LENGTH, text.len().into());
        let body = (!text.is_empty() && !record.is_head()).then(|| text.into());
        let mut response = Response::new(Reply::new(Source::Bytes(body), Some(record)));
        (*response.status_mut(), *response.headers_mut()) = (status, headers);
        response
    }
}

/// As gRPC's clients map a bare status, but for 413, which has an exact counterpart.
fn grpc_code(status: StatusCode) -> u16 {
    match status.as_u16() {
        401 => 16,
        403 => 7,
        404 => 12,
        413 => 8,
        421 | 502..=504 => GRPC_UNAVAILABLE,
        _ => 13,
    }
}

pub fn grpc_status(code: u16, message: &str) -> HeaderMap {
    let mut encoded = String::new();
    for byte in message.trim().bytes() {
        let _ = match byte {
            b'\n' => write!(encoded, " "),
            b' '..=b'~' if byte != b'%' => write!(encoded, "{}", char::from(byte)),
            _ => write!(encoded, "%{byte:02X}"),
        };
    }
    let mut headers = HeaderMap::new();
    headers.insert("grpc-status", code.into());
    if let Ok(message) = HeaderValue::try_from(encoded) {
        headers.insert("grpc-message", message);
    }
    headers
}
