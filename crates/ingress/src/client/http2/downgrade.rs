//! Recognizes the git pushes that are reliable only over HTTP/1.1.
//!
//! If a flow-control window ends within the last 2 KiB of a body, libcurl 7.88 calls its read callback again after the
//! end of input, and git then blocks on its own pipe. These bodies have no announced length, so a server cannot avoid
//! that position. It can refuse the request that precedes the push with `HTTP_1_1_REQUIRED` (RFC 9113, section 7).
//! libcurl repeats that request on an HTTP/1.1 connection, which it reuses for the push.

use http::{HeaderName, Method, Request, header};

use crate::request::headers;

/// The match is narrow, because a client or proxy that does not repeat the request could never push.
pub fn needs_http1<B>(request: &Request<B>) -> bool {
    let fields = request.headers();
    let is_from_proxy = |name: &HeaderName| {
        name.as_str().starts_with("x-forwarded-")
            || matches!(name.as_str(), "forwarded" | "via" | "x-real-ip")
    };
    request.uri().query() == Some("service=git-receive-pack")
        && request.method() == Method::GET
        // These are the versions of Debian 12.
        && fields.get(header::USER_AGENT).is_some_and(|it| it == "git/2.39.2" || it == "git/2.39.5")
        // A libcurl that is too old to repeat the request does not know zstd either.
        && headers::has_item(fields, &header::ACCEPT_ENCODING, "zstd")
        && !fields.keys().any(is_from_proxy)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_direct_pushes_of_the_affected_git_are_downgraded() {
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
