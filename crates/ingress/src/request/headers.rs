//! Headers that a proxy must not pass on, and those that tell the task who called.

use std::net::{IpAddr, SocketAddr};

use http::header::{self, Entry};
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};

use super::framing::is_hop_by_hop;
use crate::client::Client;
use crate::table::{OwnHeader, Table};

static FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
static FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
static FORWARDED_PORT: HeaderName = HeaderName::from_static("x-forwarded-port");
static FORWARDED_PREFIX: HeaderName = HeaderName::from_static("x-forwarded-prefix");
static FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
static REAL_IP: HeaderName = HeaderName::from_static("x-real-ip");

/// Who sent a request, as far as we believe it.
#[derive(Clone, Copy)]
pub struct Visitor {
    pub address: IpAddr,
    /// See [`Client::replaced_address`]. `allow` accepts either address.
    pub replaced_address: Option<IpAddr>,
    /// It came by HTTPS, to us or to a trusted proxy.
    pub is_secure: bool,
    pub is_behind_proxy: bool,
}

impl Visitor {
    pub fn of(client: &Client, table: &Table, headers: &HeaderMap) -> Self {
        let mut address = client.peer.ip();
        let mut is_secure = client.identity.is_some();
        let replaced_address = client.replaced_address;
        // A trusted proxy on this machine does not make the machine's tasks trusted.
        let is_behind_proxy = replaced_address.is_none() && table.trusts(address);
        if is_behind_proxy {
            // Each proxy appends its peer. What stands before the first stranger is that stranger's own claim.
            for hop in items(headers, &FORWARDED_FOR).rev() {
                let Some(hop) = parse_address(hop) else { break };
                address = hop;
                if !table.trusts(hop) {
                    break;
                }
            }
            let proto = items(headers, &FORWARDED_PROTO).next();
            // Traefik says `wss` for WebSockets.
            is_secure |= proto.is_some_and(|proto| {
                proto.eq_ignore_ascii_case(b"https") || proto.eq_ignore_ascii_case(b"wss")
            });
        }
        Self { address, replaced_address, is_secure, is_behind_proxy }
    }
}

/// Some balancers add the port.
fn parse_address(text: &[u8]) -> Option<IpAddr> {
    let text = str::from_utf8(text).ok()?;
    let address = text.parse().or_else(|_| text.parse().map(|it: SocketAddr| it.ip()));
    address.ok().map(|it| it.to_canonical())
}

pub fn address_value(address: IpAddr) -> HeaderValue {
    HeaderValue::try_from(address.to_string()).unwrap_or(HeaderValue::from_static("unknown"))
}

/// The items of a list, over all its lines.
pub fn items<'a>(
    headers: &'a HeaderMap,
    name: &HeaderName,
) -> impl DoubleEndedIterator<Item = &'a [u8]> + use<'a> {
    let lines = headers.get_all(name).into_iter();
    let items = lines.flat_map(|line| line.as_bytes().split(|byte| *byte == b','));
    items.map(<[u8]>::trim_ascii).filter(|item| !item.is_empty())
}

pub fn has_item(headers: &HeaderMap, name: &HeaderName, item: &str) -> bool {
    items(headers, name).any(|it| it.eq_ignore_ascii_case(item.as_bytes()))
}

/// The content type without its parameters.
pub fn media_type(headers: &HeaderMap) -> &[u8] {
    let value = headers.get(header::CONTENT_TYPE).map_or(&[][..], HeaderValue::as_bytes);
    value.split(|byte| *byte == b';').next().unwrap_or_default().trim_ascii()
}

/// Not gRPC-Web, which is made for HTTP/1.1.
pub fn is_grpc(headers: &HeaderMap) -> bool {
    matches!(media_type(headers).strip_prefix(b"application/grpc"), Some([] | [b'+', ..]))
}

/// RFC 9110, section 7.6.1.
pub fn remove_hop_by_hop(headers: &mut HeaderMap) {
    let named = items(headers, &header::CONNECTION)
        .filter(|item| !item.eq_ignore_ascii_case(b"keep-alive"))
        .filter_map(|item| HeaderName::from_bytes(item).ok());
    for name in named.collect::<Vec<_>>() {
        headers.remove(name);
    }
    remove_where(headers, is_hop_by_hop);
}

/// Clients of HTTP/1.1 forgive a length that is repeated, or that a 204 has. curl refuses both in HTTP/2.
pub fn mend_length(headers: &mut HeaderMap, status: StatusCode) {
    let Entry::Occupied(mut lines) = headers.entry(header::CONTENT_LENGTH) else { return };
    if status == StatusCode::NO_CONTENT {
        lines.remove();
    } else if lines.iter().nth(1).is_some() {
        lines.insert(lines.get().clone());
    }
}

/// Removes what only a proxy may say.
pub fn remove_forged(headers: &mut HeaderMap, is_trusted: bool) {
    let is_claim =
        |name: &str| name.starts_with("x-forwarded-") || matches!(name, "forwarded" | "x-real-ip");
    remove_where(headers, |name| {
        // CGI and its heirs turn `-` and `_` into the same variable, and `Proxy` into `HTTP_PROXY`. A trusted proxy
        // may have passed these on unseen.
        let is_look_alike = || {
            name.starts_with('x')
                && name.bytes().any(|byte| matches!(byte, b'_' | b'.'))
                && is_claim(&name.replace(['_', '.'], "-"))
        };
        name == "proxy" || is_look_alike() || !is_trusted && is_claim(name)
    });
}

fn remove_where(headers: &mut HeaderMap, is_unwanted: impl Fn(&str) -> bool) {
    while let Some(name) = headers.keys().find(|name| is_unwanted(name.as_str())).cloned() {
        headers.remove(name);
    }
}

/// Values that are there already come from a trusted proxy, and stay.
pub fn add_forwarding(
    headers: &mut HeaderMap,
    client: &Client,
    visitor: Visitor,
    host: &HeaderValue,
    port: Option<u16>,
) {
    let (proto, usual_port) = if visitor.is_secure { ("https", "443") } else { ("http", "80") };
    headers.append(&FORWARDED_FOR, client.peer_text.clone());
    if visitor.is_behind_proxy {
        join(headers, &FORWARDED_FOR, b", ");
    }
    headers.entry(&FORWARDED_PROTO).or_insert(HeaderValue::from_static(proto));
    headers.entry(&FORWARDED_HOST).or_insert_with(|| host.clone());
    let port = || port.map_or(HeaderValue::from_static(usual_port), HeaderValue::from);
    headers.entry(&FORWARDED_PORT).or_insert_with(port);
    if visitor.address == client.peer.ip() {
        headers.entry(&REAL_IP).or_insert_with(|| client.peer_text.clone());
    } else {
        // Many balancers write only `X-Forwarded-For`, and pass on whatever the visitor claims here.
        headers.insert(&REAL_IP, address_value(visitor.address));
    }
}

/// Behind what a trusted proxy has stripped before.
pub fn add_prefix(headers: &mut HeaderMap, prefix: &str) {
    if let Ok(prefix) = HeaderValue::try_from(prefix) {
        headers.append(&FORWARDED_PREFIX, prefix);
        join(headers, &FORWARDED_PREFIX, b"");
    }
}

/// Makes one line of several, for applications that read only one.
pub fn join(headers: &mut HeaderMap, name: &HeaderName, separator: &[u8]) {
    if headers.get_all(name).iter().nth(1).is_some()
        && let Entry::Occupied(mut lines) = headers.entry(name)
    {
        let parts: Vec<_> = lines.iter().map(HeaderValue::as_bytes).collect();
        if let Ok(line) = HeaderValue::try_from(parts.join(separator)) {
            lines.insert(line);
        }
    }
}

pub fn set_own(headers: &mut HeaderMap, own: &[OwnHeader]) {
    for (name, value) in own {
        match value {
            Some(value) => headers.insert(name, value.clone()),
            None => headers.remove(name),
        };
    }
}
