//! Posts batches to Loki and to OTLP receivers, and classifies their responses.
//!
//! Only the status codes 400, 413 and 422 mean that the lines themselves were rejected. All other errors are retried,
//! although OTLP requires retries only for 429 and 502 to 504: a wrong password or path can be fixed, and the lines
//! wait in their files at no cost.

use std::error::Error;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use cluster_model::log_target::{self, LogTargetAddress, LogTargetFormat};
use http::header::{CONTENT_TYPE, RETRY_AFTER};
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use reqwest::Url;
use rustls::ClientConfig;

use super::outcome::{CONNECT_TIMEOUT, ClientSetupError, SendError, SendOutcome};
use super::{loki, otlp};

/// Maximum number of bytes that are read from a response body.
const BODY_BYTES_MAX: usize = 64 << 10;
/// Maximum number of characters of a response body that are shown to users.
const MAX_MESSAGE_CHARS: usize = 240;
/// Minimum length of a credential. Shorter words in a header or path, such as `Bearer` or `push`, are not redacted.
const MIN_CREDENTIAL_LEN: usize = 7;

pub struct HttpLogClient {
    client: reqwest::Client,
    url: Url,
    format: LogTargetFormat,
    /// Strings to redact from responses, which may echo them.
    credentials: Vec<String>,
}

impl HttpLogClient {
    /// Creates a client. `published_addr` is set for a target that runs in the cluster, and the client then connects
    /// there instead of to the host in `address`. `secret` holds the HTTP headers to send with each request.
    pub fn new(
        address: &LogTargetAddress,
        published_addr: Option<SocketAddr>,
        tls: Option<ClientConfig>,
        secret: &[u8],
    ) -> Result<Self, ClientSetupError> {
        let scheme = if address.is_tls { "https" } else { "http" };
        // `login` is the `user:password` part of the URL.
        let login = address.login.as_ref().map(|login| format!("{}@", login.expose()));
        let (login, path) = (login.unwrap_or_default(), address.path.expose());
        let port = published_addr.map_or(address.port, |published_addr| published_addr.port());
        let mut server = address.clone();
        server.port = port;
        let url = Url::parse(&format!("{scheme}://{login}{}{path}", server.host_and_port()));
        let url = url.map_err(|error| ClientSetupError::Url(error.into()))?;

        let headers = log_target::parse_headers(secret)
            .map_err(|problem| ClientSetupError::InvalidSecret(problem.to_string()))?;
        let mut builder = reqwest::Client::builder()
            .user_agent(concat!("cluster-worker/", env!("CARGO_PKG_VERSION")))
            .default_headers(header_map(&headers)?)
            .tls_backend_preconfigured(tls.map_or_else(tls_without_roots, Ok)?)
            // A redirect would send the secret headers to another host.
            .redirect(reqwest::redirect::Policy::none())
            .connect_timeout(CONNECT_TIMEOUT);
        let is_loopback = address.host.parse().is_ok_and(|host: IpAddr| host.is_loopback());
        if let Some(published_addr) = published_addr {
            builder = builder.no_proxy().resolve(&address.host, published_addr);
        } else if is_loopback || address.host == "localhost" {
            builder = builder.no_proxy();
        }
        let client = builder
            .build()
            .map_err(|error| ClientSetupError::Client(root_cause_message(&error)))?;
        let sensitive = headers.iter().map(|(_, value)| *value).chain([path, &login]);
        let words = sensitive.flat_map(|text| text.split([' ', '/', '?', '&', '=', ':', '@']));
        let credentials = words.filter(|word| word.len() >= MIN_CREDENTIAL_LEN).map(str::to_owned);
        Ok(Self { client, url, format: address.format, credentials: credentials.collect() })
    }

    pub async fn send(&self, body: Vec<u8>, entry_count: usize) -> Result<SendOutcome, SendError> {
        let content_type = if self.format == LogTargetFormat::Otlp {
            otlp::CONTENT_TYPE
        } else {
            "application/json"
        };
        let request =
            self.client.post(self.url.clone()).header(CONTENT_TYPE, content_type).body(body);
        let mut response = request.send().await.map_err(|error| SendError {
            // Some servers close the connection if the body is too large.
            may_be_too_large: !error.is_connect(),
            ..SendError::new(root_cause_message(&error.without_url()))
        })?;
        let mut body = Vec::new();
        while body.len() < BODY_BYTES_MAX
            && let Ok(Some(chunk)) = response.chunk().await
        {
            body.extend_from_slice(&chunk);
        }
        self.classify_response(response.status(), response.headers(), &body, entry_count)
    }

    fn classify_response(
        &self,
        status: StatusCode,
        headers: &HeaderMap,
        body: &[u8],
        entry_count: usize,
    ) -> Result<SendOutcome, SendError> {
        let header = |name| headers.get(name).and_then(|value| value.to_str().ok());
        let is_protobuf =
            header(CONTENT_TYPE).is_some_and(|value| value.starts_with(otlp::CONTENT_TYPE));
        if status.is_success() {
            if header(CONTENT_TYPE)
                .is_some_and(|content_type| content_type.starts_with("text/html"))
            {
                return Err(SendError::new("it answers with a web page; check the URL"));
            }
            return Ok(match otlp::rejected_lines(body).filter(|_| is_protobuf) {
                Some((dropped, reason)) => {
                    SendOutcome::PartlyAccepted { dropped, reason: self.redact(&reason) }
                }
                None => SendOutcome::Accepted,
            });
        }
        // Loki sends its protobuf `Status` with the content type application/octet-stream.
        let is_binary = is_protobuf || header(CONTENT_TYPE) == Some("application/octet-stream");
        let text = otlp::status_message(body).filter(|_| is_binary);
        let text = text.unwrap_or_else(|| String::from_utf8_lossy(body).into_owned());
        let reason = match self.redact(&text) {
            text if text.is_empty() || text.starts_with('<') => format!("HTTP {status}"),
            text => format!("HTTP {status}: {text}"),
        };
        match (status.as_u16(), loki::ignored_line_count(&text, entry_count)) {
            // Log vendors document only a base URL, because OpenTelemetry's own exporters append `/v1/logs` to it.
            (404, _)
                if self.format == LogTargetFormat::Otlp
                    && !self.url.path().ends_with("/v1/logs") =>
            {
                Err(SendError::new(format!("{reason}; the URL's path usually ends with /v1/logs")))
            }
            (400, Some(dropped)) => Ok(SendOutcome::PartlyAccepted { dropped, reason }),
            (400 | 413 | 422, _) => {
                Ok(SendOutcome::Rejected { reason, is_too_large: status == 413 })
            }
            _ => {
                let seconds = header(RETRY_AFTER).and_then(|seconds| seconds.parse().ok());
                let retry_after = Duration::from_secs(seconds.unwrap_or_default());
                // A 429 may be caused by the size: Loki never accepts a batch that exceeds its burst limit.
                Err(SendError { reason, retry_after, may_be_too_large: status == 429 })
            }
        }
    }

    fn redact(&self, text: &str) -> String {
        let mut line = text.trim().lines().next().unwrap_or_default().to_owned();
        // The OpenTelemetry collector echoes the whole header that it rejects.
        for scheme in ["Bearer ", "Basic "] {
            if let Some(index) = line.find(scheme) {
                line.replace_range(index + scheme.len().., "…");
            }
        }
        let line = self.credentials.iter().fold(line, |line, word| line.replace(word, "…"));
        line.chars().filter(|c| !c.is_control()).take(MAX_MESSAGE_CHARS).collect()
    }
}

fn header_map(headers: &[(&str, &str)]) -> Result<HeaderMap, ClientSetupError> {
    let header = |(name, value): &(&str, &str)| {
        let mut value = HeaderValue::from_str(value).ok()?;
        value.set_sensitive(true);
        Some((HeaderName::from_bytes(name.as_bytes()).ok()?, value))
    };
    let map: Option<HeaderMap> = headers.iter().map(header).collect();
    map.ok_or(ClientSetupError::InvalidHeader)
}

/// Returns a TLS config without root certificates. Plain HTTP uses it, so that it also works on a host without CAs.
fn tls_without_roots() -> Result<ClientConfig, ClientSetupError> {
    let provider = cluster_identity::crypto_provider();
    let builder =
        ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let builder = builder.map_err(|error| ClientSetupError::Client(error.to_string()))?;
    Ok(builder.with_root_certificates(rustls::RootCertStore::empty()).with_no_client_auth())
}

/// Returns a message for users from the innermost error. The outer errors only add context.
pub fn root_cause_message(error: &(dyn Error + 'static)) -> String {
    let innermost = std::iter::successors(Some(error), |&error| error.source()).last();
    match innermost.unwrap_or(error).to_string() {
        text if text.contains("UnknownIssuer") || text.contains("CaUsedAsEndEntity") => {
            "its certificate is not trusted; create the target with --ca".to_owned()
        }
        text if text == "deadline has elapsed" || text == "operation timed out" => {
            format!("no connection within {} s", CONNECT_TIMEOUT.as_secs())
        }
        text => text,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn classify(
        path: &str,
        status: u16,
        content_type: &'static str,
        body: &[u8],
    ) -> Result<SendOutcome, SendError> {
        let address = LogTargetAddress::parse(&format!("otlp+http://127.0.0.1{path}")).unwrap();
        let headers =
            HeaderMap::from_iter([(CONTENT_TYPE, HeaderValue::from_static(content_type))]);
        let client = HttpLogClient::new(&address, None, None, b"").unwrap();
        client.classify_response(StatusCode::from_u16(status).unwrap(), &headers, body, 1)
    }

    #[tokio::test]
    async fn loki_otlp_error_status_is_decoded() {
        let text = "x".repeat(60);
        let status = [&[0x12, 60][..], text.as_bytes()].concat();
        let reason = format!("HTTP 400 Bad Request: {text}");
        let refused = SendOutcome::Rejected { reason, is_too_large: false };
        assert_eq!(classify("", 400, "application/octet-stream", &status), Ok(refused));
    }

    #[tokio::test]
    async fn otlp_404_hints_at_the_missing_path() {
        let reason = |path| classify(path, 404, "text/plain", b"").unwrap_err().reason;
        assert_eq!(
            reason("/otlp"),
            "HTTP 404 Not Found; the URL's path usually ends with /v1/logs"
        );
        assert_eq!(reason("/otlp/v1/logs"), "HTTP 404 Not Found");
    }
}
