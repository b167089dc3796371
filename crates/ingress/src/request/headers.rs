//! Header processing: removes hop-by-hop and spoofed headers, and adds the forwarding headers that identify the client.

use std::net::{IpAddr, SocketAddr};

use http::header::{self, Entry};
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};

use super::framing::is_hop_by_hop;
use crate::client::ClientConnection;
use crate::table::{HeaderRule, RoutingTable};

static FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
static FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
static FORWARDED_PORT: HeaderName = HeaderName::from_static("x-forwarded-port");
static FORWARDED_PREFIX: HeaderName = HeaderName::from_static("x-forwarded-prefix");
static FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
static REAL_IP: HeaderName = HeaderName::from_static("x-real-ip");

/// The original client of a request, determined from the connection and from the headers of trusted proxies.
#[derive(Clone, Copy)]
pub struct ClientInfo {
    pub address: IpAddr,
    /// See [`ClientConnection::original_source`]. A route's `allow` list may match either address.
    pub original_source: Option<IpAddr>,
    /// Whether the client used HTTPS, to this proxy or to a trusted proxy in front of it.
    pub is_secure: bool,
    pub is_behind_proxy: bool,
}

impl ClientInfo {
    pub fn from_request(
        client: &ClientConnection,
        table: &RoutingTable,
        headers: &HeaderMap,
    ) -> Self {
        let mut address = client.peer.ip();
        let mut is_secure = client.tls_identity.is_some();
        let original_source = client.original_source;
        // Trusting a proxy on this host does not make the host's tasks trusted.
        let is_behind_proxy = original_source.is_none() && table.is_trusted_proxy(address);
        if is_behind_proxy {
            // Each proxy appends its peer's address, so walk the list from the end. The first untrusted address is the
            // client. Earlier entries came from that client and may be forged.
            for hop in list_items(headers, &FORWARDED_FOR).rev() {
                let Some(hop) = parse_address(hop) else { break };
                address = hop;
                if !table.is_trusted_proxy(hop) {
                    break;
                }
            }
            let proto = list_items(headers, &FORWARDED_PROTO).next();
            // Traefik sends `wss` for WebSockets.
            is_secure |= proto.is_some_and(|proto| {
                proto.eq_ignore_ascii_case(b"https") || proto.eq_ignore_ascii_case(b"wss")
            });
        }
        Self { address, original_source, is_secure, is_behind_proxy }
    }
}

/// Parses an `X-Forwarded-For` entry. Some load balancers include the port.
fn parse_address(text: &[u8]) -> Option<IpAddr> {
    let text = str::from_utf8(text).ok()?;
    let address = text.parse().or_else(|_| text.parse().map(|socket: SocketAddr| socket.ip()));
    address.ok().map(|ip| ip.to_canonical())
}

pub fn address_value(address: IpAddr) -> HeaderValue {
    HeaderValue::try_from(address.to_string()).unwrap_or(HeaderValue::from_static("unknown"))
}

/// Returns the items of a comma-separated list header, across all its field lines.
pub fn list_items<'a>(
    headers: &'a HeaderMap,
    name: &HeaderName,
) -> impl DoubleEndedIterator<Item = &'a [u8]> + use<'a> {
    let lines = headers.get_all(name).into_iter();
    let items = lines.flat_map(|line| line.as_bytes().split(|byte| *byte == b','));
    items.map(<[u8]>::trim_ascii).filter(|item| !item.is_empty())
}

pub fn has_item(headers: &HeaderMap, name: &HeaderName, item: &str) -> bool {
    list_items(headers, name).any(|value| value.eq_ignore_ascii_case(item.as_bytes()))
}

/// Returns the content type without its parameters.
pub fn media_type(headers: &HeaderMap) -> &[u8] {
    let value = headers.get(header::CONTENT_TYPE).map_or(&[][..], HeaderValue::as_bytes);
    value.split(|byte| *byte == b';').next().unwrap_or_default().trim_ascii()
}

/// Returns whether the content type is gRPC. gRPC-Web does not count, because it works over HTTP/1.1.
pub fn is_grpc(headers: &HeaderMap) -> bool {
    matches!(media_type(headers).strip_prefix(b"application/grpc"), Some([] | [b'+', ..]))
}

/// Removes the hop-by-hop headers (RFC 9110, section 7.6.1).
pub fn remove_hop_by_hop(headers: &mut HeaderMap) {
    let connection_options = list_items(headers, &header::CONNECTION)
        .filter(|item| !item.eq_ignore_ascii_case(b"keep-alive"))
        .filter_map(|item| HeaderName::from_bytes(item).ok());
    for name in connection_options.collect::<Vec<_>>() {
        headers.remove(name);
    }
    remove_where(headers, is_hop_by_hop);
}

/// Removes `Content-Length` from a 204 response, and reduces duplicates of the header to one. HTTP/1.1 clients tolerate
/// both defects, but curl rejects them in HTTP/2.
pub fn normalize_content_length(headers: &mut HeaderMap, status: StatusCode) {
    let Entry::Occupied(mut lines) = headers.entry(header::CONTENT_LENGTH) else { return };
    if status == StatusCode::NO_CONTENT {
        lines.remove();
    } else if lines.iter().nth(1).is_some() {
        lines.insert(lines.get().clone());
    }
}

/// Removes the `Proxy` header, look-alikes of forwarding headers, and the forwarding headers of an untrusted peer.
pub fn remove_spoofed(headers: &mut HeaderMap, is_trusted: bool) {
    let is_forwarding =
        |name: &str| name.starts_with("x-forwarded-") || matches!(name, "forwarded" | "x-real-ip");
    remove_where(headers, |name| {
        // CGI-style servers map `-` and `_` to the same variable, and `Proxy` to `HTTP_PROXY`. Even a trusted proxy may
        // have forwarded such headers unchecked.
        let is_look_alike = || {
            name.starts_with('x')
                && name.bytes().any(|byte| matches!(byte, b'_' | b'.'))
                && is_forwarding(&name.replace(['_', '.'], "-"))
        };
        name == "proxy" || is_look_alike() || !is_trusted && is_forwarding(name)
    });
}

pub fn remove_where(headers: &mut HeaderMap, should_remove: impl Fn(&str) -> bool) {
    while let Some(name) = headers.keys().find(|name| should_remove(name.as_str())).cloned() {
        headers.remove(name);
    }
}

/// Adds the `X-Forwarded-*` and `X-Real-IP` headers. Existing `X-Forwarded-*` values come from a trusted proxy and are
/// kept.
pub fn add_forwarding(
    headers: &mut HeaderMap,
    client: &ClientConnection,
    client_info: ClientInfo,
    host: &HeaderValue,
    port: Option<u16>,
) {
    let (proto, default_port) =
        if client_info.is_secure { ("https", "443") } else { ("http", "80") };
    headers.append(&FORWARDED_FOR, client.peer_header.clone());
    if client_info.is_behind_proxy {
        join_lines(headers, &FORWARDED_FOR, b", ");
    }
    headers.entry(&FORWARDED_PROTO).or_insert(HeaderValue::from_static(proto));
    headers.entry(&FORWARDED_HOST).or_insert_with(|| host.clone());
    let port_value = || port.map_or(HeaderValue::from_static(default_port), HeaderValue::from);
    headers.entry(&FORWARDED_PORT).or_insert_with(port_value);
    if client_info.address == client.peer.ip() {
        headers.entry(&REAL_IP).or_insert_with(|| client.peer_header.clone());
    } else {
        // Overwrite the header: many load balancers set only `X-Forwarded-For` and forward a client-supplied
        // `X-Real-IP`.
        headers.insert(&REAL_IP, address_value(client_info.address));
    }
}

/// Appends `prefix` to `X-Forwarded-Prefix`, after any prefix that a trusted proxy has already stripped.
pub fn add_forwarded_prefix(headers: &mut HeaderMap, prefix: &str) {
    if let Ok(prefix) = HeaderValue::from_bytes(prefix.as_bytes()) {
        headers.append(&FORWARDED_PREFIX, prefix);
        join_lines(headers, &FORWARDED_PREFIX, b"");
    }
}

/// Joins the field lines of a header into one line, for applications that read only a single line.
pub fn join_lines(headers: &mut HeaderMap, name: &HeaderName, separator: &[u8]) {
    if headers.get_all(name).iter().nth(1).is_some()
        && let Entry::Occupied(mut lines) = headers.entry(name)
    {
        let parts: Vec<_> = lines.iter().map(HeaderValue::as_bytes).collect();
        if let Ok(line) = HeaderValue::try_from(parts.join(separator)) {
            lines.insert(line);
        }
    }
}

pub fn apply_rules(headers: &mut HeaderMap, rules: &[HeaderRule]) {
    for (name, value) in rules {
        match value {
            Some(value) => headers.insert(name, value.clone()),
            None => headers.remove(name),
        };
    }
}
