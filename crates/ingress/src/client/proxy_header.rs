//! Parser for HAProxy's PROXY protocol, versions 1 and 2. A load balancer uses it to send the client's address ahead of
//! the client's data.

use std::net::{IpAddr, SocketAddr};

const V1_SIGNATURE: &[u8] = b"PROXY ";
const MAX_V1_BYTES: usize = 107;
const V2_SIGNATURE: &[u8] = b"\r\n\r\n\0\r\nQUIT\n";

#[derive(Debug, PartialEq, Eq)]
pub enum ParseOutcome {
    Incomplete,
    Invalid,
    /// A valid header. `source` is `None` if the load balancer connects on its own behalf, as in a health check.
    Complete {
        length: usize,
        source: Option<SocketAddr>,
    },
}

pub fn parse(bytes: &[u8]) -> ParseOutcome {
    if bytes.starts_with(V1_SIGNATURE) {
        let line = &bytes[..bytes.len().min(MAX_V1_BYTES)];
        match line.windows(2).position(|pair| pair == b"\r\n") {
            Some(end) => {
                parse_v1(&line[V1_SIGNATURE.len()..end]).map_or(ParseOutcome::Invalid, |source| {
                    ParseOutcome::Complete { length: end + 2, source }
                })
            }
            None if line.len() == MAX_V1_BYTES => ParseOutcome::Invalid,
            None => ParseOutcome::Incomplete,
        }
    } else if let Some(rest) = bytes.strip_prefix(V2_SIGNATURE) {
        parse_v2(rest)
    } else if V1_SIGNATURE.starts_with(bytes) || V2_SIGNATURE.starts_with(bytes) {
        ParseOutcome::Incomplete
    } else {
        ParseOutcome::Invalid
    }
}

/// Returns `None` for an invalid line, and `Some(None)` for a valid line without a source address.
fn parse_v1(line: &[u8]) -> Option<Option<SocketAddr>> {
    if line.starts_with(b"UNKNOWN") {
        return Some(None);
    }
    let words: Vec<_> = str::from_utf8(line).ok()?.split(' ').collect();
    let [family @ ("TCP4" | "TCP6"), source, target, source_port, target_port] = words[..] else {
        return None;
    };
    let parse_ip =
        |word: &str| word.parse().ok().filter(|ip: &IpAddr| ip.is_ipv4() == (family == "TCP4"));
    let parse_port = |word: &str| word.parse::<u16>().ok().filter(|_| !word.starts_with('+'));
    parse_ip(target).and(parse_port(target_port))?;
    Some(Some(SocketAddr::new(parse_ip(source)?, parse_port(source_port)?)))
}

fn parse_v2(bytes: &[u8]) -> ParseOutcome {
    const LOCAL: u8 = 0x20;
    const PROXY: u8 = 0x21;
    let [command, family, high, low, rest @ ..] = bytes else { return ParseOutcome::Incomplete };
    if !matches!(*command, LOCAL | PROXY) {
        return ParseOutcome::Invalid;
    }
    let Some(body) = rest.get(..usize::from(u16::from_be_bytes([*high, *low]))) else {
        return ParseOutcome::Incomplete;
    };
    let length = V2_SIGNATURE.len() + 4 + body.len();
    // The address families are 0 (unspecified), 1 (IPv4), 2 (IPv6) and 3 (Unix).
    let source = match (*command, family >> 4) {
        (LOCAL, _) | (_, 0 | 3) => return ParseOutcome::Complete { length, source: None },
        (_, 1) => parse_v2_source::<4>(body),
        (_, 2) => parse_v2_source::<16>(body),
        _ => None,
    };
    if source.is_some() { ParseOutcome::Complete { length, source } } else { ParseOutcome::Invalid }
}

/// Returns the source address from a version 2 body: two addresses of `N` bytes, two ports, and ignored extensions.
fn parse_v2_source<const N: usize>(body: &[u8]) -> Option<SocketAddr>
where
    IpAddr: From<[u8; N]>,
{
    let [high, low, _, _] = *body.get(2 * N..)?.first_chunk()?;
    Some(SocketAddr::new(IpAddr::from(*body.first_chunk::<N>()?), u16::from_be_bytes([high, low])))
}
