//! Headers that describe a connection or the length of a message, not its content.

use http::{HeaderName, header};

pub fn is_hop_by_hop(name: &str) -> bool {
    matches!(
        name,
        "connection"
            | "keep-alive"
            | "proxy-authenticate"
            | "proxy-authorization"
            | "proxy-connection"
            | "te"
            | "transfer-encoding"
            | "upgrade"
    )
}

/// Whether a wrong value of this header would make sender and receiver disagree about the end of a message.
pub fn is_framing(name: &HeaderName) -> bool {
    name == header::CONTENT_LENGTH || is_hop_by_hop(name.as_str())
}
