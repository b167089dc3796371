//! Writes a request anew for a task, and the task's response anew for the client.

use std::net::SocketAddr;
use std::time::Duration;

use http::request::Parts;
use http::uri::PathAndQuery;
use http::{HeaderMap, HeaderValue, Method, Response, StatusCode, Uri, Version, header};
use hyper::body::Body;

use super::path::Path;
use super::{Admitted, RequestBody, header_case, headers};
use crate::Protocol;
use crate::client::Tunnel;
use crate::reply::{Compressor, Download, Page, Record, Reply, Silence, Source};
use crate::task::{self, Answer, Expectation, Link, Outgoing, Upload};

const COOKIE: &str = "cluster-task=";
/// Keeps sums of instants in range, whatever a route says.
const LONGEST_SILENCE: Duration = Duration::from_secs(365 * 24 * 3600);

/// A task's response that lacks only its record.
pub struct Forwarded(Response<Rest>);

enum Rest {
    Body(Source),
    Tunnel(Box<dyn FnOnce(Record) -> Tunnel + Send>),
}

impl Forwarded {
    pub fn into_reply(self, mut record: Record) -> Response<Reply> {
        record.status = self.0.status().as_u16();
        self.0.map(|rest| match rest {
            Rest::Body(source) => Reply::new(source, Some(record)),
            Rest::Tunnel(tunnel) => {
                let client = record.client.clone();
                *crate::lock(&client.tunnel) = Some(Box::new(tunnel(record)));
                Reply::new(Source::Bytes(None), None)
            }
        })
    }
}

/// The protocol that the client offers to switch to. Never HTTP/2: through such a tunnel it could send requests that
/// no route has checked.
pub fn offered_upgrade(head: &Parts) -> Option<&HeaderValue> {
    let protocol = head.headers.get(header::UPGRADE)?;
    let is_http = |item: &[u8]| {
        let item = item.to_ascii_lowercase();
        [&b"h2"[..], b"http/", b"tls/"].iter().any(|start| item.starts_with(start))
    };
    let has_http = headers::items(&head.headers, &header::UPGRADE).any(is_http);
    (head.version == Version::HTTP_11 && !has_http).then_some(protocol)
}

pub async fn forward(
    admitted: &Admitted,
    head: &mut Parts,
    body: RequestBody,
    record: &mut Record,
) -> Result<Forwarded, Page> {
    let (entry, client) = (&admitted.entry, record.client.clone());
    let (route, limits) = (&entry.route, &client.shared.limits);
    let timeout = route.timeout_ms.map(|ms| Duration::from_millis(ms).min(LONGEST_SILENCE));
    client.activity.allow_silence(timeout.unwrap_or(limits.silence));
    let mut silence = Silence::new(timeout.unwrap_or(limits.silence));
    let counted = entry.balancer.count();
    let upgrade = offered_upgrade(head)
        .filter(|_| headers::has_item(&head.headers, &header::CONNECTION, "upgrade"))
        .cloned();
    let is_grpc = headers::is_grpc(&head.headers);
    let encoding = route.compress.then(|| Compressor::choose(&head.headers));
    let mut outgoing = rewrite(admitted, head, body, upgrade.clone(), is_grpc, record)?;

    let Answer { response, link, lease } =
        task::send(entry, &mut outgoing, &mut silence, record).await?;
    let (mut parts, body) = response.into_parts();
    let is_switch = parts.status == StatusCode::SWITCHING_PROTOCOLS;
    let switched_to = is_switch.then(|| parts.headers.get(header::UPGRADE).cloned()).flatten();
    if parts.headers.contains_key(header::TRANSFER_ENCODING) {
        let mut codings = headers::items(&parts.headers, &header::TRANSFER_ENCODING);
        if codings.any(|it| !it.eq_ignore_ascii_case(b"chunked") && it != b"identity") {
            // We offered none, and could not name it to the client.
            let cause = "its transfer encoding is not `chunked`";
            return Err(Page::bad_response(&entry.service_name, cause));
        }
        drop(codings);
        // RFC 9112, section 6.3.
        parts.headers.remove(header::CONTENT_LENGTH);
    }
    headers::remove_hop_by_hop(&mut parts.headers);
    if head.version == Version::HTTP_2 {
        headers::mend_length(&mut parts.headers, parts.status);
    } else if outgoing.upload.as_ref().is_some_and(|upload| !upload.has_ended()) {
        // hyper closes if the response ends before the body. A client that is not told would lose its next request.
        parts.headers.insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
    // hyper lowers it for clients of HTTP/1.0. A task's old version must not end the client's connection.
    parts.version = Version::HTTP_11;
    if route.sticky && !outgoing.sticky.contains(&lease.task.cookie) {
        set_cookie(&mut parts.headers, admitted, lease.task.cookie);
    }
    headers::set_own(&mut parts.headers, &entry.response_headers);

    if is_switch {
        let (Some(asked), Link::Http1(link)) = (upgrade, link) else {
            let cause = "it switches protocols although the request offered no upgrade";
            return Err(Page::bad_response(&entry.service_name, cause));
        };
        parts.headers.insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
        parts.headers.insert(header::UPGRADE, switched_to.unwrap_or(asked));
        header_case::restore(&parts.headers, &mut parts.extensions);
        let (task, unread) =
            link.into_stream().ok_or_else(|| Page::task_closed(&entry.service_name))?;
        let silence = timeout.unwrap_or(limits.tunnel_silence);
        let tunnel = move |record| Tunnel { task, unread, lease, silence, record };
        return Ok(Forwarded(Response::from_parts(parts, Rest::Tunnel(Box::new(tunnel)))));
    }
    let is_events = headers::media_type(&parts.headers).eq_ignore_ascii_case(b"text/event-stream");
    let compressor = encoding.filter(|_| !is_events && !is_grpc).and_then(|encoding| {
        let has_body = outgoing.method != Method::HEAD && !body.is_end_stream();
        Compressor::start(&client.shared.compressors, encoding.filter(|_| has_body), &mut parts)
    });
    let download = Box::new(Download {
        body,
        link: Some(link),
        upload: outgoing.upload,
        silence,
        drained: is_events.then(|| lease.drained()),
        _counted: (!is_events).then_some(counted),
        is_grpc: is_grpc && headers::is_grpc(&parts.headers),
        has_ended: false,
        idle_for: limits.idle_task,
        lease,
    });
    let source = match compressor {
        Some(compressor) => Source::Compressed(download, compressor),
        None => Source::Task(download),
    };
    Ok(Forwarded(Response::from_parts(parts, Rest::Body(source))))
}

fn rewrite(
    admitted: &Admitted,
    head: &mut Parts,
    body: RequestBody,
    upgrade: Option<HeaderValue>,
    is_grpc: bool,
    record: &Record,
) -> Result<Outgoing, Page> {
    let Admitted { entry, visitor, authority, port } = admitted;
    let (route, client) = (&entry.route, &record.client);
    let is_http2 = upgrade.is_none() && (is_grpc || route.protocol == Protocol::H2c);
    let mut fields = std::mem::take(&mut head.headers);
    let takes_trailers = headers::has_item(&fields, &header::TE, "trailers");
    let had_length = fields.contains_key(header::CONTENT_LENGTH);
    headers::remove_hop_by_hop(&mut fields);
    headers::remove_forged(&mut fields, visitor.is_behind_proxy);
    headers::join(&mut fields, &header::COOKIE, b"; ");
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
    headers::add_forwarding(&mut fields, client, *visitor, authority, *port);

    let mut target = head.uri.path_and_query().cloned().unwrap_or(PathAndQuery::from_static("/"));
    let is_stripped = route.strip && entry.prefix.segments > 0;
    // `http://host?query` has no path.
    if is_stripped || !target.as_str().starts_with('/') {
        let mut path = head.uri.path();
        if is_stripped {
            path = Path::parse(path).map_err(Page::bad_request)?.without(&entry.prefix);
            headers::add_prefix(&mut fields, &route.path);
        }
        let text =
            head.uri.query().map_or_else(|| path.to_owned(), |query| format!("{path}?{query}"));
        target = text.try_into().map_err(|_| Page::bad_request("The path is not valid."))?;
    }
    let sticky = if route.sticky { cookies(&fields) } else { Vec::new() };
    headers::set_own(&mut fields, &entry.request_headers);
    let expectation = expects_continue.then(|| {
        let is_forwarded = fields.contains_key(header::EXPECT);
        Expectation::new(if is_forwarded {
            client.shared.limits.expect_continue
        } else {
            Duration::ZERO
        })
    });

    // The framing comes from what hyper will read, never from what the client claimed.
    match body.length() {
        Some(0)
            if !had_length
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
    if takes_trailers || is_grpc {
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
        uri.build().map_err(|_| Page::bad_request("The host is no valid name or address."))?
    } else {
        target.into()
    };
    let port = if visitor.address == client.peer.ip() { client.peer.port() } else { 0 };
    Ok(Outgoing {
        method: head.method.clone(),
        uri,
        headers: fields,
        responder: body.responder().cloned(),
        upload: Upload::new(body, expectation, route.max_body_bytes, client),
        is_http2,
        sticky,
        visitor: SocketAddr::new(visitor.address, port),
    })
}

/// Each sticky route above the path has set one.
fn cookies(headers: &HeaderMap) -> Vec<u64> {
    let line = headers.get(header::COOKIE).map_or(&[][..], HeaderValue::as_bytes);
    let cookies = line.split(|byte| *byte == b';').map(<[u8]>::trim_ascii);
    let values = cookies.filter_map(|cookie| cookie.strip_prefix(COOKIE.as_bytes()));
    values
        .filter_map(|it| u64::from_str_radix(str::from_utf8(it).ok()?, 16).ok())
        .take(16)
        .collect()
}

fn set_cookie(headers: &mut HeaderMap, admitted: &Admitted, task: u64) {
    let path = &admitted.entry.route.path;
    let secure = if admitted.visitor.is_secure { "; Secure" } else { "" };
    let cookie = format!("{COOKIE}{task:016x}; Path={path}; HttpOnly; SameSite=Lax{secure}");
    if let Ok(cookie) = HeaderValue::try_from(cookie) {
        headers.append(header::SET_COOKIE, cookie);
    }
}
