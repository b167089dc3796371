//! Path matching. Tasks receive the path unmodified, so access checks must consider every way in which an application
//! may interpret it.
//!
//! | form | definition | used for |
//! | --- | --- | --- |
//! | literal | the bytes as sent | selecting the route whose access rules always apply |
//! | normalized | escapes other than `%2F` are decoded, and `//` becomes `/` | selecting the route that serves the request |
//! | lenient | in addition, `%2F` and `\` become `/`, and `;parameters` and case are ignored | detecting dot segments, and selecting further access rules |

use std::borrow::Cow;

pub struct RequestPath<'a> {
    literal: &'a str,
    normalized: Cow<'a, [u8]>,
}

/// A route's path prefix in all three forms, without a trailing slash.
pub struct PathPrefix {
    literal: String,
    normalized: Vec<u8>,
    lenient: Vec<u8>,
    pub segment_count: usize,
}

impl<'a> RequestPath<'a> {
    /// Parses and validates a request path. The error is a message for the client.
    pub fn parse(literal: &'a str) -> Result<Self, &'static str> {
        let bytes = literal.as_bytes();
        if bytes.first() != Some(&b'/') {
            return Err("The path does not begin with a slash.");
        }
        let needs_normalization =
            |pair: &[u8]| matches!(pair, [_, b'%' | b'\\'] | [b'/', b'/' | b'.']);
        if !bytes.windows(2).any(needs_normalization) {
            return Ok(Self { literal, normalized: bytes.into() });
        }
        let normalized =
            normalize(bytes).ok_or("The path has a bad % escape. Write a percent sign as %25.")?;
        if to_lenient(&normalized)
            .split(|byte| *byte == b'/')
            .any(|segment| matches!(segment, b"." | b".."))
        {
            return Err("The path has a segment . or .. in it. Send the path that it resolves to.");
        }
        Ok(Self { literal, normalized: normalized.into() })
    }

    pub fn matches_prefix(&self, prefix: &PathPrefix) -> bool {
        has_path_prefix(&self.normalized, &prefix.normalized)
    }

    pub fn matches_literally(&self, prefix: &PathPrefix) -> bool {
        has_path_prefix(self.literal.as_bytes(), prefix.literal.as_bytes())
    }

    /// Returns whether any application could interpret this path as matching `prefix`.
    pub fn may_match(&self, prefix: &PathPrefix) -> bool {
        let resolves_to_prefix = |literal: &str| {
            normalize(literal.as_bytes())
                .is_some_and(|path| has_path_prefix(&to_lenient(&path), &prefix.lenient))
        };
        let lenient = to_lenient(&self.normalized);
        // URL parsers treat the first segment of `//a/b` as a host, either before or after decoding.
        let may_have_host = matches!(self.literal.as_bytes(), [_, b'/' | b'\\', ..]);
        let host_end = || lenient.iter().skip(1).position(|byte| *byte == b'/');
        let after_literal_host = || {
            let rest = self.literal.trim_start_matches(['/', '\\']);
            rest.find(['/', '\\']).map(|index| &rest[index..])
        };
        has_path_prefix(&lenient, &prefix.lenient)
            || may_have_host
                && host_end()
                    .is_some_and(|index| has_path_prefix(&lenient[index + 1..], &prefix.lenient))
            || may_have_host && after_literal_host().is_some_and(resolves_to_prefix)
            || self.literal.contains(';') && resolves_to_prefix(&without_parameters(self.literal))
    }

    /// Returns the rest of the path after a matching `prefix`, exactly as the client sent it.
    pub fn strip_route_prefix(&self, prefix: &PathPrefix) -> &'a str {
        let mut rest = self.literal;
        for _ in 0..prefix.segment_count {
            rest = rest.trim_start_matches('/');
            rest = &rest[rest.find('/').unwrap_or(rest.len())..];
        }
        if rest.is_empty() { "/" } else { rest }
    }
}

impl PathPrefix {
    pub fn new(path: &str) -> Self {
        let literal = path.trim_end_matches('/');
        let normalized = normalize(literal.as_bytes()).unwrap_or_else(|| literal.into());
        let segment_count = normalized.iter().filter(|byte| **byte == b'/').count();
        let mut lenient = to_lenient(&normalized);
        // A final segment such as `;a` leaves a trailing slash.
        lenient.pop_if(|byte| *byte == b'/');
        Self { literal: literal.to_owned(), normalized, lenient, segment_count }
    }
}

fn has_path_prefix(path: &[u8], prefix: &[u8]) -> bool {
    path.strip_prefix(prefix).is_some_and(|rest| matches!(rest, [] | [b'/', ..]))
}

/// Removes `;parameters` from each segment. Tomcat removes them before decoding, so `%2F` does not end a parameter
/// there.
fn without_parameters(literal: &str) -> String {
    let names =
        literal.split('/').map(|segment| segment.split_once(';').map_or(segment, |(name, _)| name));
    names.collect::<Vec<_>>().join("/")
}

/// Returns the normalized form, or `None` for an invalid escape. Like `%2F`, `%25` stays encoded, so that `%252F` and
/// `%2F` remain distinct.
fn normalize(mut path: &[u8]) -> Option<Vec<u8>> {
    let mut normalized = Vec::with_capacity(path.len());
    while let [byte, rest @ ..] = path {
        path = rest;
        match byte {
            b'/' if normalized.last() == Some(&b'/') => {}
            b'%' => {
                let mut decoded = [0];
                hex::decode_to_slice(path.get(..2)?, &mut decoded).ok()?;
                path = &path[2..];
                match decoded {
                    [0] => return None,
                    [b'/'] => normalized.extend(b"%2F"),
                    [b'%'] => normalized.extend(b"%25"),
                    _ => normalized.extend(decoded),
                }
            }
            _ => normalized.push(*byte),
        }
    }
    Some(normalized)
}

fn to_lenient(mut normalized: &[u8]) -> Vec<u8> {
    let mut lenient = Vec::with_capacity(normalized.len());
    let mut is_parameter = false;
    loop {
        match normalized {
            [] => return lenient,
            [b'/' | b'\\', rest @ ..] | [b'%', b'2', b'F', rest @ ..] => {
                if lenient.last() != Some(&b'/') {
                    lenient.push(b'/');
                }
                (normalized, is_parameter) = (rest, false);
            }
            [byte, rest @ ..] => {
                is_parameter |= *byte == b';';
                if !is_parameter {
                    lenient.push(byte.to_ascii_lowercase());
                }
                normalized = rest;
            }
        }
    }
}
