//! Forward authentication: another service authorizes each request, as with Traefik's `forwardAuth` and Caddy's
//! `forward_auth`.
//!
//! The proxy sends that service a GET with the client's headers and without a body. A 2xx response admits the request,
//! and the client receives any other response. Without a response, the request is refused.

use std::collections::BTreeSet;
use std::future::poll_fn;
use std::net::SocketAddr;

use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Response, header};

use super::headers::{self, ClientInfo};
use crate::ForwardAuth;
use crate::reply::{IdleTimeout, LocalReply, RequestRecord, TaskBody};
use crate::table::RoutingTable;
use crate::task::{self, OutgoingRequest, TaskResponse};

/// Maximum size of the body of an authentication response, which may be a login page.
const MAX_BODY_BYTES: usize = 256 * 1024;
/// An application verifies these headers itself, so they stay on routes without authentication.
const CREDENTIAL_HEADERS: [&str; 2] = ["authorization", "cookie"];

/// The headers that authentication services have set, each with its values. A header without values is removed.
pub type VerifiedHeaders = Vec<(HeaderName, Vec<HeaderValue>)>;

/// The changes that authentication services make to an admitted request and to its response.
#[derive(Default)]
pub struct AuthGrant {
    pub headers: VerifiedHeaders,
    /// `Set-Cookie` values for the client, such as a refreshed session.
    pub cookies: Vec<HeaderValue>,
}

/// The client's request, with its normalized host.
#[derive(Clone, Copy)]
pub struct AuthRequest<'a> {
    pub head: &'a Parts,
    pub client_info: ClientInfo,
    pub host: &'a str,
    pub port: Option<u16>,
}

pub async fn check(
    table: &RoutingTable,
    auth: &ForwardAuth,
    request: AuthRequest<'_>,
    record: &mut RequestRecord,
) -> Result<AuthGrant, LocalReply> {
    let response = fetch_verdict(table, auth, request, record).await;
    // The access log names only the task that serves the request itself.
    record.task = None;
    let response = response.ok_or_else(|| LocalReply::auth_unavailable(&auth.service))?;
    if !response.status().is_success() {
        return Err(LocalReply::auth_denied(response));
    }
    let names = auth.headers.iter().filter_map(|name| HeaderName::try_from(name).ok());
    let with_values = |name| {
        let values = response.headers().get_all(&name).iter().cloned().collect();
        (name, values)
    };
    let is_listed =
        |line: &&HeaderValue| auth.cookies.iter().any(|name| name.as_bytes() == cookie_name(line));
    let cookies =
        response.headers().get_all(header::SET_COOKIE).iter().filter(is_listed).cloned().collect();
    Ok(AuthGrant { headers: names.map(with_values).collect(), cookies })
}

fn cookie_name(line: &HeaderValue) -> &[u8] {
    line.as_bytes().split(|byte| *byte == b'=').next().unwrap_or_default().trim_ascii()
}

/// Adds the granted cookies to a task's response, in place of the task's own cookies with the same names.
pub fn set_cookies(fields: &mut HeaderMap, granted: &[HeaderValue]) {
    if granted.is_empty() {
        return;
    }
    let is_kept =
        |line: &&HeaderValue| granted.iter().all(|new| cookie_name(new) != cookie_name(line));
    let lines: Vec<_> =
        fields.get_all(header::SET_COOKIE).iter().filter(is_kept).chain(granted).cloned().collect();
    fields.remove(header::SET_COOKIE);
    for line in lines {
        fields.append(header::SET_COOKIE, line);
    }
}

/// Replaces the client's identity headers with the verified ones. `names` has those of all routes of the service, because
/// its application cannot know which route a request took.
pub fn set_identity(fields: &mut HeaderMap, names: &BTreeSet<String>, verified: &VerifiedHeaders) {
    if !names.is_empty() {
        remove_identity(fields, names.iter());
        // Without this header, no trailers are forwarded over HTTP/1.1. Some servers merge them into the headers.
        fields.remove(header::TRAILER);
    }
    for (name, values) in verified {
        fields.remove(name);
        for value in values {
            fields.append(name, value.clone());
        }
    }
}

/// Removes the named headers, and look-alikes such as `Remote_User`, which CGI-style servers map to the same variable.
fn remove_identity<'a>(fields: &mut HeaderMap, names: impl Iterator<Item = &'a String> + Clone) {
    let fold = |byte: u8| if byte.is_ascii_alphanumeric() { byte } else { b'-' };
    headers::remove_where(fields, |sent| {
        !CREDENTIAL_HEADERS.contains(&sent)
            && names.clone().any(|name| name.bytes().map(fold).eq(sent.bytes().map(fold)))
    });
}

/// Returns the complete response of the authentication service, or `None` if there is none.
async fn fetch_verdict(
    table: &RoutingTable,
    auth: &ForwardAuth,
    request: AuthRequest<'_>,
    record: &mut RequestRecord,
) -> Option<Response<Vec<u8>>> {
    let (entry, limits) = (table.auth_route(auth)?, record.client.shared.limits);
    record.client.activity.raise_idle_timeout(limits.request_idle_timeout);
    let in_flight = entry.balancer.track_request();
    let mut outgoing = OutgoingRequest {
        method: Method::GET,
        uri: auth.path.parse().ok()?,
        headers: request_headers(auth, request)?,
        upload: None,
        responder: None,
        is_http2: false,
        sticky_cookies: Vec::new(),
        client_address: SocketAddr::new(request.client_info.address, 0),
    };
    let mut idle_timeout = IdleTimeout::new(limits.auth_timeout);
    let TaskResponse { response, connection, lease } =
        task::send(entry, &mut outgoing, &mut idle_timeout, record).await.ok()?;
    let (mut parts, body) = response.into_parts();
    if parts.status.is_informational() {
        return None;
    }
    headers::remove_hop_by_hop(&mut parts.headers);
    let mut body = TaskBody {
        body,
        connection: Some(connection),
        upload: None,
        idle_timeout,
        drain_deadline: None,
        is_grpc: false,
        has_ended: false,
        pool_idle_timeout: limits.pool_idle_timeout,
        lease,
        _in_flight: Some(in_flight),
    };
    let read_body = async {
        let mut bytes = Vec::new();
        while let Some(frame) = poll_fn(|cx| body.poll_frame(cx)).await {
            bytes.extend(frame.ok()?.data_ref().into_iter().flatten());
            if bytes.len() > MAX_BODY_BYTES {
                return None;
            }
        }
        Some(bytes)
    };
    let bytes = tokio::time::timeout(limits.auth_timeout, read_body).await.ok()??;
    Some(Response::from_parts(parts, bytes))
}

/// Builds the headers of the authentication request. The service applies its rules to the URL and address in these
/// headers, so none of them comes from the client, not even through a trusted proxy.
fn request_headers(auth: &ForwardAuth, request: AuthRequest<'_>) -> Option<HeaderMap> {
    let AuthRequest { head, client_info, host, port } = request;
    let mut fields = head.headers.clone();
    headers::remove_hop_by_hop(&mut fields);
    headers::remove_spoofed(&mut fields, false);
    remove_identity(&mut fields, auth.headers.iter());
    // Authelia prefers nginx's `X-Original-URL` to the `X-Forwarded-*` headers.
    headers::remove_where(&mut fields, |name| {
        matches!(name, "content-length" | "expect" | "trailer")
            || name.replace(['_', '.'], "-").starts_with("x-original-")
    });
    headers::join_lines(&mut fields, &header::COOKIE, b"; ");
    // Authelia accepts logins in this hop-by-hop header.
    if let Some(login) = head.headers.get(header::PROXY_AUTHORIZATION) {
        fields.insert(header::PROXY_AUTHORIZATION, login.clone());
    }
    let host = super::host::format_for_url(host);
    let authority = port.map_or_else(|| host.to_string(), |port| format!("{host}:{port}"));
    let (scheme, default_port) = if client_info.is_secure { ("https", 443) } else { ("http", 80) };
    let path = head.uri.path();
    let target =
        head.uri.query().map_or_else(|| path.to_owned(), |query| format!("{path}?{query}"));
    for (name, value) in [
        // oauth2-proxy redirects back to the forwarded URL only if this host differs from the forwarded one. Some
        // servers refuse a host with underscores.
        ("host", auth.service.replace('_', "-")),
        ("x-forwarded-method", head.method.to_string()),
        ("x-forwarded-proto", scheme.to_owned()),
        ("x-forwarded-host", authority),
        ("x-forwarded-port", port.unwrap_or(default_port).to_string()),
        ("x-forwarded-uri", target),
        ("x-forwarded-for", client_info.address.to_string()),
        ("x-real-ip", client_info.address.to_string()),
    ] {
        fields.insert(name, HeaderValue::try_from(value.into_bytes()).ok()?);
    }
    Some(fields)
}
