//! Error pages and log lines for requests whose head could not be parsed.

use std::time::Duration;

use http::StatusCode;

use super::ClientConnection;
use crate::access_log::AccessLogEntry;
use crate::limits::{MAX_HEAD_BYTES, MAX_HEAD_FIELDS};
use crate::request::host;

pub const BAD_REQUEST_REASON: &str = "bad-request";

pub fn status(error: &hyper::Error) -> StatusCode {
    if error.is_parse_too_large() {
        StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE
    } else {
        StatusCode::BAD_REQUEST
    }
}

/// Returns the complete HTTP/1.1 error response. It replaces hyper's own error response, which has no body.
pub fn response(error: &hyper::Error, head: &[u8]) -> String {
    let status = status(error);
    let hint = if error.is_parse_too_large() {
        format!("The limits are {MAX_HEAD_FIELDS} header fields and {MAX_HEAD_BYTES} bytes.")
    } else {
        "In a URL, spaces, the characters \" < > ` and bytes that are not UTF-8 must be percent-encoded.".to_owned()
    };
    let text = format!(
        "{status}\n\nThe request cannot be parsed: {error}.\n{hint}\n\ningress: {BAD_REQUEST_REASON}\n"
    );
    format!(
        "HTTP/1.1 {status}\r\nconnection: close\r\ncluster-reason: {BAD_REQUEST_REASON}\r\n\
         content-type: text/plain; charset=utf-8\r\ncontent-length: {}\r\n\r\n{}",
        text.len(),
        if head.starts_with(b"HEAD ") { "" } else { &text }
    )
}

/// Logs and counts a rejected request. `head` is the captured prefix of the request. If it has no `Host` header, the
/// log line is attributed to the TLS server name.
pub fn log_rejected_request(
    client: &ClientConnection,
    head: &[u8],
    status: StatusCode,
    reason: &str,
) {
    client.shared.unrouted_counters.record(status.as_u16());
    let Some(log) = &client.shared.access_log_writer else { return };
    let head = String::from_utf8_lossy(head);
    let mut lines = head.trim_start().lines().take_while(|line| !line.is_empty());
    // Accept only a request line: any other text could be part of a header or a body, and so contain a secret.
    let (method, target) = lines
        .next()
        .and_then(|line| line.split_once(' '))
        .filter(|(method, target)| {
            method.bytes().all(|byte| byte.is_ascii_uppercase()) && target.starts_with('/')
        })
        .unwrap_or_default();
    let mut fields = lines.filter_map(|line| line.split_once(':'));
    let authority = fields.find(|(name, _)| name.eq_ignore_ascii_case("host"));
    let authority = authority.map_or(client.server_name.as_str(), |(_, value)| value.trim());
    let table = client.shared.table();
    let host_route = host::parse(authority)
        .and_then(|host| table.routes(&host.name, client.tls_identity.is_none()).first());
    log.write(&AccessLogEntry {
        host: authority,
        route_host: host_route.map_or("", |entry| &entry.route.host),
        route_path: "",
        method,
        path: target.split([' ', '?', '#']).next().unwrap_or_default(),
        status: status.as_u16(),
        bytes: 0,
        duration: Duration::ZERO,
        client_ip: client.peer.ip(),
        service: "",
        task: "",
        reason,
    });
}
