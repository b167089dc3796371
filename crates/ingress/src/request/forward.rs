//! Rewrites a request for the task, and the task's response for the client.

use std::net::SocketAddr;
use std::time::Duration;

use http::request::Parts;
use http::uri::PathAndQuery;
use http::{HeaderMap, HeaderValue, Method, Response, StatusCode, Uri, Version, header};
use hyper::body::Body;

use super::path::RequestPath;
use super::{AdmittedRequest, RequestBody, forward_auth, header_case, headers};
use crate::BackendProtocol;
use crate::client::UpgradeTunnel;
use crate::reply::{
    BodyCompressor, BodySource, IdleTimeout, LocalReply, RequestRecord, ResponseBody, TaskBody,
};
use crate::task::{
    self, ExpectContinue, OutgoingRequest, ReplayableUpload, TaskConnection, TaskResponse,
};

const STICKY_COOKIE: &str = "cluster-task=";
/// Upper bound for a route's timeout, which keeps `Instant` arithmetic from overflowing.
const MAX_IDLE_TIMEOUT: Duration = Duration::from_secs(365 * 24 * 3600);

/// A task's response that is ready to be sent once the request's [`RequestRecord`] is attached.
pub struct ForwardedResponse(Response<ResponsePayload>);

enum ResponsePayload {
    Body(BodySource),
    Tunnel(Box<dyn FnOnce(RequestRecord) -> UpgradeTunnel + Send>),
}

impl ForwardedResponse {
    pub fn into_response(self, mut record: RequestRecord) -> Response<ResponseBody> {
        record.status = self.0.status().as_u16();
        self.0.map(|payload| match payload {
            ResponsePayload::Body(source) => ResponseBody::new(source, Some(record)),
            ResponsePayload::Tunnel(build_tunnel) => {
                let client = record.client.clone();
                *crate::lock(&client.tunnel) = Some(Box::new(build_tunnel(record)));
                ResponseBody::new(BodySource::Bytes(None), None)
            }
        })
    }
}

/// Returns the protocol that the client offers to upgrade to. Upgrades to HTTP/2 are ignored, because the client could
/// send requests through such a tunnel that bypass all route checks.
pub fn offered_upgrade(head: &Parts) -> Option<&HeaderValue> {
    let protocol = head.headers.get(header::UPGRADE)?;
    let is_http_or_tls = |item: &[u8]| {
        let item = item.to_ascii_lowercase();
        [&b"h2"[..], b"http/", b"tls/"].iter().any(|prefix| item.starts_with(prefix))
    };
    let offers_http_or_tls =
        headers::list_items(&head.headers, &header::UPGRADE).any(is_http_or_tls);
    (head.version == Version::HTTP_11 && !offers_http_or_tls).then_some(protocol)
}

pub async fn forward(
    admitted: &AdmittedRequest,
    head: &mut Parts,
    body: RequestBody,
    record: &mut RequestRecord,
) -> Result<ForwardedResponse, LocalReply> {
    let (entry, client) = (&admitted.entry, record.client.clone());
    let (route, limits) = (&entry.route, &client.shared.limits);
    let route_timeout = route.timeout_ms.map(|ms| Duration::from_millis(ms).min(MAX_IDLE_TIMEOUT));
    client.activity.raise_idle_timeout(route_timeout.unwrap_or(limits.request_idle_timeout));
    let mut idle_timeout = IdleTimeout::new(route_timeout.unwrap_or(limits.request_idle_timeout));
    let in_flight = entry.balancer.track_request();
    let upgrade = offered_upgrade(head)
        .filter(|_| headers::has_item(&head.headers, &header::CONNECTION, "upgrade"))
        .cloned();
    let is_grpc = headers::is_grpc(&head.headers);
    let encoding = route.compress.then(|| BodyCompressor::negotiate(&head.headers));
    let mut outgoing = rewrite_request(admitted, head, body, upgrade.clone(), is_grpc, record)?;

    let TaskResponse { response, connection: task_connection, lease } =
        task::send(entry, &mut outgoing, &mut idle_timeout, record).await?;
    let (mut parts, body) = response.into_parts();
    entry.status_counters.record_task_response(parts.status.is_server_error());
    // Servers use these statuses while they start or are overloaded.
    if !(502..=504).contains(&parts.status.as_u16()) {
        entry.balancer.record_response(&lease.task, parts.status.is_server_error());
    }
    let is_switch = parts.status == StatusCode::SWITCHING_PROTOCOLS;
    let switched_to = is_switch.then(|| parts.headers.get(header::UPGRADE).cloned()).flatten();
    if parts.headers.contains_key(header::TRANSFER_ENCODING) {
        let mut codings = headers::list_items(&parts.headers, &header::TRANSFER_ENCODING);
        if codings.any(|coding| !coding.eq_ignore_ascii_case(b"chunked") && coding != b"identity") {
            // The proxy offered no other transfer coding, and cannot signal one to the client.
            let cause = "its transfer encoding is not `chunked`";
            return Err(LocalReply::bad_response(&entry.service_name, cause));
        }
        drop(codings);
        // RFC 9112, section 6.3.
        parts.headers.remove(header::CONTENT_LENGTH);
    }
    headers::remove_hop_by_hop(&mut parts.headers);
    if head.version == Version::HTTP_2 {
        headers::normalize_content_length(&mut parts.headers, parts.status);
    } else if outgoing.upload.as_ref().is_some_and(|upload| !upload.has_ended()) {
        // hyper closes the connection if the response ends before the request body. Announce the close, or the client
        // would send its next request on the closing connection.
        parts.headers.insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
    // A task's HTTP/1.0 response must not close the client's connection. hyper downgrades the version for HTTP/1.0
    // clients.
    parts.version = Version::HTTP_11;
    if route.sticky && !outgoing.sticky_cookies.contains(&lease.task.sticky_cookie) {
        set_sticky_cookie(&mut parts.headers, admitted, lease.task.sticky_cookie);
    }
    headers::apply_rules(&mut parts.headers, &entry.response_headers);

    if is_switch {
        let (Some(offered), TaskConnection::Http1(connection)) = (upgrade, task_connection) else {
            let cause = "it switches protocols although the request offered no upgrade";
            return Err(LocalReply::bad_response(&entry.service_name, cause));
        };
        parts.headers.insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
        parts.headers.insert(header::UPGRADE, switched_to.unwrap_or(offered));
        header_case::use_conventional_case(&parts.headers, &mut parts.extensions);
        let (task_stream, read_ahead) =
            connection.into_stream().ok_or_else(|| LocalReply::task_closed(&entry.service_name))?;
        let tunnel_timeout = route_timeout.unwrap_or(limits.tunnel_idle_timeout);
        let build_tunnel = move |record| UpgradeTunnel {
            task_stream,
            read_ahead,
            lease,
            idle_timeout: tunnel_timeout,
            record,
        };
        return Ok(ForwardedResponse(Response::from_parts(
            parts,
            ResponsePayload::Tunnel(Box::new(build_tunnel)),
        )));
    }
    let is_event_stream =
        headers::media_type(&parts.headers).eq_ignore_ascii_case(b"text/event-stream");
    let compressor = encoding.filter(|_| !is_event_stream && !is_grpc).and_then(|encoding| {
        let has_body = outgoing.method != Method::HEAD && !body.is_end_stream();
        BodyCompressor::start(
            &client.shared.compressor_permits,
            encoding.filter(|_| has_body),
            &mut parts,
        )
    });
    let task_body = Box::new(TaskBody {
        body,
        connection: Some(task_connection),
        upload: outgoing.upload,
        idle_timeout,
        drain_deadline: is_event_stream.then(|| lease.wait_for_drain()),
        _in_flight: (!is_event_stream).then_some(in_flight),
        is_grpc: is_grpc && headers::is_grpc(&parts.headers),
        has_ended: false,
        pool_idle_timeout: limits.pool_idle_timeout,
        lease,
    });
    let source = match compressor {
        Some(compressor) => BodySource::Compressed(task_body, compressor),
        None => BodySource::Task(task_body),
    };
    Ok(ForwardedResponse(Response::from_parts(parts, ResponsePayload::Body(source))))
}

fn rewrite_request(
    admitted: &AdmittedRequest,
    head: &mut Parts,
    body: RequestBody,
    upgrade: Option<HeaderValue>,
    is_grpc: bool,
    record: &RequestRecord,
) -> Result<OutgoingRequest, LocalReply> {
    let AdmittedRequest { entry, client_info, authority, port, auth_grant } = admitted;
    let (route, client) = (&entry.route, &record.client);
    let is_http2 = upgrade.is_none() && (is_grpc || route.protocol == BackendProtocol::H2c);
    let mut fields = std::mem::take(&mut head.headers);
    let accepts_trailers = headers::has_item(&fields, &header::TE, "trailers");
    let had_content_length = fields.contains_key(header::CONTENT_LENGTH);
    headers::remove_hop_by_hop(&mut fields);
    headers::remove_spoofed(&mut fields, client_info.is_behind_proxy);
    headers::join_lines(&mut fields, &header::COOKIE, b"; ");
    let expects_continue = fields.remove(header::EXPECT).is_some_and(|value| {
        value.as_bytes().eq_ignore_ascii_case(b"100-continue")
            && head.version > Version::HTTP_10
            && !body.is_end_stream()
    });
    // hyper's HTTP/2 client does not report interim responses.
    if expects_continue && !is_http2 {
        fields.insert(header::EXPECT, HeaderValue::from_static("100-continue"));
    }
    fields.insert(header::HOST, authority.clone());
    headers::add_forwarding(&mut fields, client, *client_info, authority, *port);
    forward_auth::set_identity(&mut fields, &entry.identity_headers, &auth_grant.headers);

    let mut target = head.uri.path_and_query().cloned().unwrap_or(PathAndQuery::from_static("/"));
    let is_stripped = route.strip && entry.prefix.segment_count > 0;
    // `http://host?query` has no path.
    if is_stripped || !target.as_str().starts_with('/') {
        let mut path = head.uri.path();
        if is_stripped {
            path = RequestPath::parse(path)
                .map_err(LocalReply::bad_request)?
                .strip_route_prefix(&entry.prefix);
            headers::add_forwarded_prefix(&mut fields, &route.path);
        }
        let text =
            head.uri.query().map_or_else(|| path.to_owned(), |query| format!("{path}?{query}"));
        target = text.try_into().map_err(|_| LocalReply::bad_request("The path is not valid."))?;
    }
    let cookie_values = if route.sticky { sticky_cookies(&fields) } else { Vec::new() };
    headers::apply_rules(&mut fields, &entry.request_headers);
    let expectation = expects_continue.then(|| {
        let forwards_expect = fields.contains_key(header::EXPECT);
        ExpectContinue::new(if forwards_expect {
            client.shared.limits.continue_timeout
        } else {
            Duration::ZERO
        })
    });

    // Derive the framing from the body that hyper will actually read, never from the client's headers.
    match body.content_length() {
        Some(0)
            if !had_content_length
                && !matches!(head.method, Method::POST | Method::PUT | Method::PATCH) =>
        {
            None
        }
        Some(length) => fields.insert(header::CONTENT_LENGTH, length.into()),
        None if is_http2 => fields.remove(header::CONTENT_LENGTH),
        None => {
            fields.remove(header::CONTENT_LENGTH);
            fields.insert(header::TRANSFER_ENCODING, HeaderValue::from_static("chunked"))
        }
    };
    if accepts_trailers || is_grpc {
        fields.insert(header::TE, HeaderValue::from_static("trailers"));
        if !is_http2 {
            fields.insert(header::CONNECTION, HeaderValue::from_static("TE"));
        }
    }
    if let Some(protocol) = upgrade {
        fields.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
        fields.insert(header::UPGRADE, protocol);
    }
    let uri = if is_http2 {
        let host = fields.remove(header::HOST).unwrap_or_else(|| authority.clone());
        let uri = Uri::builder().scheme("http").authority(host.as_bytes()).path_and_query(target);
        uri.build()
            .map_err(|_| LocalReply::bad_request("The host is not a valid name or address."))?
    } else {
        target.into()
    };
    let client_port = if client_info.address == client.peer.ip() { client.peer.port() } else { 0 };
    Ok(OutgoingRequest {
        method: head.method.clone(),
        uri,
        headers: fields,
        responder: body.responder().cloned(),
        upload: ReplayableUpload::new(body, expectation, route.max_body_bytes, client),
        is_http2,
        sticky_cookies: cookie_values,
        client_address: SocketAddr::new(client_info.address, client_port),
    })
}

/// Returns the values of the sticky-session cookies. There may be several: one for each sticky route whose path is a
/// prefix of the request's path.
fn sticky_cookies(headers: &HeaderMap) -> Vec<u64> {
    let line = headers.get(header::COOKIE).map_or(&[][..], HeaderValue::as_bytes);
    let cookies = line.split(|byte| *byte == b';').map(<[u8]>::trim_ascii);
    let values = cookies.filter_map(|cookie| cookie.strip_prefix(STICKY_COOKIE.as_bytes()));
    values
        .filter_map(|value| u64::from_str_radix(str::from_utf8(value).ok()?, 16).ok())
        .take(16)
        .collect()
}

fn set_sticky_cookie(headers: &mut HeaderMap, admitted: &AdmittedRequest, task: u64) {
    let path = &admitted.entry.route.path;
    let secure = if admitted.client_info.is_secure { "; Secure" } else { "" };
    let cookie = format!("{STICKY_COOKIE}{task:016x}; Path={path}; HttpOnly; SameSite=Lax{secure}");
    if let Ok(cookie) = HeaderValue::try_from(cookie.into_bytes()) {
        headers.append(header::SET_COOKIE, cookie);
    }
}
