//! Entry points for the fuzz targets in tools/fuzz. Each function panics if its property is violated.

use crate::client::proxy_header::{self, ParseOutcome};
use crate::request::path::{PathPrefix, RequestPath};
use crate::request::{hook, host};

/// Checks that a parsed host name survives a round trip through formatting and parsing.
pub fn host(text: &str) {
    let Some(parsed) = host::parse(text) else { return };
    let formatted = host::format_for_url(&parsed.name);
    assert_eq!(
        host::parse(&formatted).map(|reparsed| reparsed.name),
        Some(parsed.name.clone()),
        "{text}"
    );
}

/// Checks that every path that matches a route is subject to that route's access rules, and that stripping the route's
/// prefix leaves a valid path.
pub fn path(text: &str, route: &str) {
    let Ok(path) = RequestPath::parse(text) else { return };
    assert!(!text.split('/').any(|segment| matches!(segment, "." | "..")), "{text}");
    assert!(path.matches_prefix(&PathPrefix::new("/")), "{text}");
    if RequestPath::parse(route).is_err() {
        return;
    }
    let prefix = PathPrefix::new(route);
    assert!(path.matches_prefix(&prefix) || !path.matches_literally(&prefix), "{text} and {route}");
    if path.matches_prefix(&prefix) {
        assert!(path.may_match(&prefix), "{text} and {route}");
        let rest = path.strip_route_prefix(&prefix);
        assert!(
            RequestPath::parse(rest).is_ok() && (rest == "/" || text.ends_with(rest)),
            "{text} and {route}"
        );
    }
}

pub fn hook_query(text: &str) {
    if let Ok((Some(tag), _)) = hook::parse_query(text) {
        assert!(!tag.is_empty() && !tag.contains(['/', ':', '@']), "{text}");
    }
}

/// Checks that the parse result does not depend on how the bytes are split into packets.
pub fn proxy_header(bytes: &[u8]) {
    let outcome = proxy_header::parse(bytes);
    if let ParseOutcome::Complete { length, .. } = outcome {
        assert_eq!(proxy_header::parse(&bytes[..length]), outcome);
        assert!(
            (0..length).all(|end| proxy_header::parse(&bytes[..end]) == ParseOutcome::Incomplete)
        );
    }
}
