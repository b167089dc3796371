//! Fuzz target for the parts of untrusted ingress traffic that this project's own code parses.

use cluster_ingress::fuzzing;

/// Passes the same bytes to each parser. Text after the first space is used as the path of the route.
pub fn request(data: &[u8]) {
    fuzzing::proxy_header(data);
    let Ok(text) = std::str::from_utf8(data) else { return };
    fuzzing::host(text);
    fuzzing::hook_query(text);
    let (path, route) = text.split_once(' ').unwrap_or((text, "/admin"));
    fuzzing::path(path, route);
}
