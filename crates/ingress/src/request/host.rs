//! Parses the host of a request and normalizes it to the form that routes use.

use std::borrow::Cow;
use std::net::Ipv6Addr;

#[derive(Debug, PartialEq, Eq)]
pub struct RequestHost<'a> {
    /// The lower-case name or IP address, without a trailing dot or IPv6 brackets.
    pub name: Cow<'a, str>,
    pub port: Option<u16>,
}

/// Parses `host[:port]`. This is stricter than RFC 3986, because applications put the host into links and emails.
pub fn parse(authority: &str) -> Option<RequestHost<'_>> {
    let (name, port) = if let Some(rest) = authority.strip_prefix('[') {
        let (address, port) = rest.split_once(']')?;
        (Cow::Owned(address.parse::<Ipv6Addr>().ok()?.to_string()), port)
    } else {
        let (name, port) = authority.split_at(authority.find(':').unwrap_or(authority.len()));
        (parse_name(name.strip_suffix('.').unwrap_or(name))?, port)
    };
    let port = match port {
        "" | ":" => None,
        _ => Some(port.strip_prefix(':').filter(|digits| !digits.starts_with('+'))?.parse().ok()?),
    };
    Some(RequestHost { name, port })
}

fn parse_name(name: &str) -> Option<Cow<'_, str>> {
    let mut has_uppercase = false;
    let mut previous = b'.';
    for byte in name.bytes() {
        match byte {
            b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_' => {}
            b'A'..=b'Z' => has_uppercase = true,
            b'.' if previous != b'.' => {}
            _ => return None,
        }
        previous = byte;
    }
    (previous != b'.' && name.len() <= 253)
        .then(|| if has_uppercase { name.to_ascii_lowercase().into() } else { name.into() })
}

/// Formats a host for use in a URL, which requires brackets around an IPv6 address.
pub fn format_for_url(name: &str) -> Cow<'_, str> {
    if name.parse::<Ipv6Addr>().is_ok() { format!("[{name}]").into() } else { name.into() }
}
