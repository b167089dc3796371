//! Restores the conventional case of header names that some HTTP/1.1 peers compare case-sensitively.
//!
//! Preserving each client's original case instead would slow down all requests, and HTTP/2 header names are always
//! lower case.

use std::future::pending;
use std::sync::{LazyLock, OnceLock};

use futures::FutureExt;
use http::{Extensions, HeaderMap, Response};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;

const SAMPLE_REQUEST: &[u8] = b"GET / HTTP/1.0\r\n\
    Connection:\r\n\
    Upgrade:\r\n\
    Sec-WebSocket-Accept:\r\n\
    Sec-WebSocket-Extensions:\r\n\
    Sec-WebSocket-Key:\r\n\
    Sec-WebSocket-Protocol:\r\n\
    Sec-WebSocket-Version:\r\n\
    SOAPAction:\r\n\r\n";

/// Extensions that hold hyper's header case map. The map is a private type that only hyper's parser can create, so it
/// is obtained by parsing `SAMPLE_REQUEST`.
static CASE_MAP_EXTENSIONS: LazyLock<Extensions> = LazyLock::new(|| {
    let parsed = OnceLock::new();
    let service = service_fn(|request| {
        parsed.get_or_init(|| request.extensions().clone());
        pending::<Result<Response<String>, !>>()
    });
    let stream = TokioIo::new(tokio::io::join(SAMPLE_REQUEST, Vec::new()));
    let _ = http1::Builder::new()
        .preserve_header_case(true)
        .serve_connection(stream, service)
        .now_or_never();
    parsed.into_inner().unwrap_or_default()
});

/// Makes hyper write the conventional case if the message has an `Upgrade` or `SOAPAction` header.
pub fn use_conventional_case(headers: &HeaderMap, extensions: &mut Extensions) {
    if headers.keys().any(|name| matches!(name.as_str(), "upgrade" | "soapaction")) {
        extensions.extend(CASE_MAP_EXTENSIONS.clone());
    }
}
