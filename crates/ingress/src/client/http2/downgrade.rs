//! Recognizes the git pushes that are reliable only over HTTP/1.1.
//!
//! If a flow-control window ends within the last 2 KiB of a body, libcurl 7.88 calls its read callback again after the
//! end of input, and git then blocks on its own pipe. These bodies have no declared length, so a server cannot keep the
//! window from ending there. Instead, the proxy refuses the request that precedes the push with `HTTP_1_1_REQUIRED`
//! (RFC 9113, section 7). libcurl retries that request on an HTTP/1.1 connection, which it reuses for the push.

use http::{HeaderName, Method, Request, header};

use crate::request::headers;

/// Returns whether the request precedes a push by an affected git version. The match is deliberately narrow, because a
/// client or proxy that does not retry over HTTP/1.1 could never push.
pub fn needs_http1<B>(request: &Request<B>) -> bool {
    let fields = request.headers();
    let is_proxy_header = |name: &HeaderName| {
        name.as_str().starts_with("x-forwarded-")
            || matches!(name.as_str(), "forwarded" | "via" | "x-real-ip")
    };
    request.uri().query() == Some("service=git-receive-pack")
        && request.method() == Method::GET
        // Debian 12 ships these git versions.
        && fields.get(header::USER_AGENT).is_some_and(|agent| agent == "git/2.39.2" || agent == "git/2.39.5")
        // A libcurl that is too old to retry the request does not support zstd either.
        && headers::has_item(fields, &header::ACCEPT_ENCODING, "zstd")
        && !fields.keys().any(is_proxy_header)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_direct_pushes_from_affected_git_are_downgraded() {
        for (service, agent, encodings, other_header, expected) in [
            ("receive", "git/2.39.5", "gzip, zstd", "pragma", true),
            ("upload", "git/2.39.5", "gzip, zstd", "pragma", false),
            ("receive", "git/2.39.5 (Apple Git-154)", "gzip, zstd", "pragma", false),
            ("receive", "git/2.39.5", "gzip", "pragma", false),
            ("receive", "git/2.39.5", "gzip, zstd", "x-forwarded-for", false),
        ] {
            let request = Request::get(format!("/info/refs?service=git-{service}-pack"))
                .header(header::USER_AGENT, agent)
                .header(header::ACCEPT_ENCODING, encodings)
                .header(other_header, "x");
            let request = request.body(()).unwrap();
            assert_eq!(needs_http1(&request), expected, "{request:?}");
        }
    }
}
