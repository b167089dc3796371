//! Sends HTTP requests and reads their responses, with timeouts.

use std::error::Error as StdError;
use std::io;
use std::time::Duration;

use bytes::Bytes;
use reqwest::header::{CONTENT_RANGE, HeaderMap, LOCATION};
use reqwest::{RequestBuilder, Response, StatusCode, Url};
use rustls::InvalidMessage;
use tokio::time::timeout;

use super::failure::RequestFailure;

/// The host that a request is sent to.
#[derive(Debug, Clone)]
pub(super) struct RemoteHost {
    /// Address as `HOST[:PORT]`.
    pub(super) host: String,
    /// Whether this is a host that the registry delegates to, rather than the registry itself.
    pub(super) is_external: bool,
}

/// Maximum wait for the response headers, and maximum idle time while reading the body.
#[derive(Debug, Clone, Copy)]
pub(super) struct RequestTimeouts {
    pub(super) headers: Duration,
    pub(super) idle: Duration,
}

/// A response with any status, whose body has not been read yet.
pub(super) struct RegistryResponse {
    response: Response,
    remote: RemoteHost,
    idle_timeout: Duration,
}

impl RegistryResponse {
    pub(super) async fn send(
        request: RequestBuilder,
        remote: RemoteHost,
        timeouts: RequestTimeouts,
    ) -> Result<Self, RequestFailure> {
        match timeout(timeouts.headers, request.send()).await {
            Ok(Ok(response)) => Ok(Self { response, remote, idle_timeout: timeouts.idle }),
            Ok(Err(error)) => Err(remote.transport_failure(&error)),
            Err(_) => Err(remote.timeout_failure()),
        }
    }

    pub(super) fn status(&self) -> StatusCode {
        self.response.status()
    }

    pub(super) fn headers(&self) -> &HeaderMap {
        self.response.headers()
    }

    /// Returns the responding host, unless it is the registry itself.
    pub(super) fn external_host(&self) -> Option<String> {
        self.remote.is_external.then(|| self.remote.host.clone())
    }

    /// Returns the target URL if this response is a redirect.
    pub(super) fn redirect_url(&self) -> Option<Url> {
        if !matches!(self.status().as_u16(), 301 | 302 | 303 | 307 | 308) {
            return None;
        }
        let location =
            String::from_utf8_lossy(self.headers().get(LOCATION)?.as_bytes()).into_owned();
        self.response.url().join(&location).ok()
    }

    /// Returns the blob offset at which the body starts, or `None` if it is unknown (RFC 9110, 15.3.7).
    pub(super) fn body_offset(&self) -> Option<u64> {
        match self.status() {
            StatusCode::PARTIAL_CONTENT => content_range_start(self.headers()),
            status if status.is_success() => Some(0),
            _ => None,
        }
    }

    /// Returns the next chunk of the body, or `None` at its end.
    pub(super) async fn next_chunk(&mut self) -> Result<Option<Bytes>, RequestFailure> {
        match timeout(self.idle_timeout, self.response.chunk()).await {
            Ok(Ok(chunk)) => Ok(chunk),
            Ok(Err(error)) => {
                let (host, cause) = (&self.remote.host, root_cause(&error));
                Err(self
                    .remote
                    .connection_failure(format!("the connection to `{host}` broke: {cause}")))
            }
            Err(_) => Err(self.remote.timeout_failure()),
        }
    }

    /// Reads the body up to `limit` bytes.
    pub(super) async fn read_body_prefix(&mut self, limit: usize) -> Vec<u8> {
        let mut bytes = Vec::new();
        while let Ok(Some(chunk)) = self.next_chunk().await {
            bytes.extend_from_slice(&chunk);
            if bytes.len() > limit {
                break;
            }
        }
        bytes.truncate(limit);
        bytes
    }
}

impl RemoteHost {
    pub(super) fn new(host: String, registry: &str) -> Self {
        let is_external = host != registry;
        Self { host, is_external }
    }

    /// Returns a connection failure whose message is the host followed by `problem`.
    pub(super) fn failure(&self, problem: &str) -> RequestFailure {
        self.connection_failure(format!("`{}` {problem}", self.host))
    }

    fn connection_failure(&self, reason: String) -> RequestFailure {
        if self.is_external {
            RequestFailure::ExternalHostFailed { reason }
        } else {
            RequestFailure::Unreachable { reason }
        }
    }

    fn timeout_failure(&self) -> RequestFailure {
        self.failure("does not answer in time")
    }

    fn transport_failure(&self, error: &reqwest::Error) -> RequestFailure {
        let (host, cause) = (&self.host, root_cause(error).to_string());
        if error.is_timeout() {
            return self.timeout_failure();
        }
        self.connection_failure(if is_plaintext_reply(error) {
            format!(
                "`{host}` does not speak TLS; if that is meant, start workers with --insecure-registry"
            )
        } else if root_cause(error).is::<super::resolver::ResolveError>() {
            cause
        } else if error.is_connect() {
            format!("connecting to `{host}`: {cause}")
        } else {
            format!("the connection to `{host}` broke: {cause}")
        })
    }
}

/// Returns the start offset from a `Content-Range` header such as `bytes 5-9/10`.
fn content_range_start(headers: &HeaderMap) -> Option<u64> {
    let range = headers.get(CONTENT_RANGE)?.to_str().ok()?;
    let (unit, range) = range.trim().split_once(' ')?;
    let (start, _) = range.trim().split_once('-')?;
    start.parse().ok().filter(|_| unit.eq_ignore_ascii_case("bytes"))
}

fn root_cause<'a>(error: &'a (dyn StdError + 'static)) -> &'a (dyn StdError + 'static) {
    std::iter::successors(Some(error), |&error| error.source()).last().unwrap_or(error)
}

/// Returns whether the reply to the TLS ClientHello was not TLS, which most likely means plain HTTP.
fn is_plaintext_reply(error: &(dyn StdError + 'static)) -> bool {
    // `io::Error::source` skips the wrapped error, which may itself be an `io::Error`, so unwrap them by hand.
    let mut cause = root_cause(error);
    while let Some(wrapped) = cause.downcast_ref::<io::Error>().and_then(io::Error::get_ref) {
        cause = wrapped;
    }
    let tls_error = cause.downcast_ref::<rustls::Error>();
    matches!(tls_error, Some(rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType)))
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _};
    use std::net::TcpListener;

    use super::super::tls;
    use super::*;

    #[test]
    fn content_range_start_is_parsed() {
        for (range, start) in [
            ("bytes 5-9/10", Some(5)),
            ("Bytes 5-9/*", Some(5)),
            ("bytes */10", None),
            ("items 5-9/10", None),
            ("5-9/10", None),
        ] {
            let headers = HeaderMap::from_iter([(CONTENT_RANGE, range.parse().unwrap())]);
            assert_eq!(content_range_start(&headers), start, "{range}");
        }
        assert_eq!(content_range_start(&HeaderMap::new()), None);
    }

    #[tokio::test]
    async fn plain_http_error_suggests_insecure_registry_flag() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let host = listener.local_addr().unwrap().to_string();
        let server = std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            let _client_hello = stream.read(&mut [0; 1024]).unwrap();
            stream.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").unwrap();
        });
        let tls = tls::client_config(&host, &[], false).unwrap();
        let client =
            reqwest::Client::builder().no_proxy().tls_backend_preconfigured(tls).build().unwrap();
        let error = client.get(format!("https://{host}/v2/")).send().await.unwrap_err();
        server.join().unwrap();
        let remote = RemoteHost { host, is_external: false };
        let RequestFailure::Unreachable { reason } = remote.transport_failure(&error) else {
            panic!()
        };
        assert!(reason.contains("--insecure-registry"), "{reason}");
    }
}
