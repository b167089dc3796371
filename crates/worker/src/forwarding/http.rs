//! Posting batches to Loki and to OTLP receivers, and what their status codes mean for the lines.
//!
//! Only 400, 413 and 422 say something about the lines. All else is tried again, although OTLP asks that only of 429 and
//! 502 to 504: a wrong password or path gets mended, and the lines wait in their files at no cost.

use std::error::Error;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use cluster_model::log_target::{self, Address, Format};
use http::header::{CONTENT_TYPE, RETRY_AFTER};
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use reqwest::Url;
use rustls::ClientConfig;

use super::outcome::{Answer, CONNECT_TIMEOUT, Failure, SetupError};
use super::{loki, otlp};

/// Of an answer's body, what is read; and of that, what users see.
const BODY_BYTES_MAX: usize = 64 << 10;
const SHOWN_MAX: usize = 240;
/// Shorter words of a header or path, such as `Bearer` or `push`, are no credentials.
const CREDENTIAL_MIN: usize = 7;

pub struct Client {
    client: reqwest::Client,
    url: Url,
    format: Format,
    /// What an answer may repeat, and users must not see.
    credentials: Vec<String>,
}

impl Client {
    /// `published` is where to connect in place of the address's host.
    pub fn new(
        address: &Address,
        published: Option<SocketAddr>,
        tls: Option<ClientConfig>,
        secret: &[u8],
    ) -> Result<Self, SetupError> {
        let scheme = if address.is_tls { "https" } else { "http" };
        let login = address.login.as_ref().map(|login| format!("{}@", login.expose()));
        let (login, path) = (login.unwrap_or_default(), address.path.expose());
        let port = published.map_or(address.port, |published| published.port());
        let mut server = address.clone();
        server.port = port;
        let url = Url::parse(&format!("{scheme}://{login}{}{path}", server.server()));
        let url = url.map_err(|error| SetupError::Url(error.into()))?;

        let given =
            log_target::headers(secret).map_err(|why| SetupError::Secret(why.to_string()))?;
        let mut builder = reqwest::Client::builder()
            .user_agent(concat!("cluster-worker/", env!("CARGO_PKG_VERSION")))
            .default_headers(header_map(&given)?)
            .tls_backend_preconfigured(tls.map_or_else(trusting_nobody, Ok)?)
            // Headers would go along to another host.
            .redirect(reqwest::redirect::Policy::none())
            .connect_timeout(CONNECT_TIMEOUT);
        let is_loopback = address.host.parse().is_ok_and(|host: IpAddr| host.is_loopback());
        if let Some(published) = published {
            builder = builder.no_proxy().resolve(&address.host, published);
        } else if is_loopback || address.host == "localhost" {
            builder = builder.no_proxy();
        }
        let client = builder.build().map_err(|error| SetupError::Client(cause(&error)))?;
        let private = given.iter().map(|(_, value)| *value).chain([path, &login]);
        let words = private.flat_map(|text| text.split([' ', '/', '?', '&', '=', ':', '@']));
        let credentials = words.filter(|word| word.len() >= CREDENTIAL_MIN).map(str::to_owned);
        Ok(Self { client, url, format: address.format, credentials: credentials.collect() })
    }

    pub async fn send(&self, body: Vec<u8>, entries: usize) -> Result<Answer, Failure> {
        let kind =
            if self.format == Format::Otlp { otlp::CONTENT_TYPE } else { "application/json" };
        let request = self.client.post(self.url.clone()).header(CONTENT_TYPE, kind).body(body);
        let mut response = request.send().await.map_err(|error| Failure {
            // Some servers hang up on a body that is too large.
            may_be_size: !error.is_connect(),
            ..Failure::new(cause(&error.without_url()))
        })?;
        let mut body = Vec::new();
        while body.len() < BODY_BYTES_MAX
            && let Ok(Some(chunk)) = response.chunk().await
        {
            body.extend_from_slice(&chunk);
        }
        self.judge(response.status(), response.headers(), &body, entries)
    }

    fn judge(
        &self,
        status: StatusCode,
        headers: &HeaderMap,
        body: &[u8],
        entries: usize,
    ) -> Result<Answer, Failure> {
        let header = |name| headers.get(name).and_then(|value| value.to_str().ok());
        let is_protobuf = header(CONTENT_TYPE).is_some_and(|it| it.starts_with(otlp::CONTENT_TYPE));
        if status.is_success() {
            if header(CONTENT_TYPE).is_some_and(|kind| kind.starts_with("text/html")) {
                return Err(Failure::new("it answers with a web page; check the URL"));
            }
            return Ok(match otlp::rejected(body).filter(|_| is_protobuf) {
                Some((dropped, why)) => Answer::Partly { dropped, why: self.shown(&why) },
                None => Answer::Taken,
            });
        }
        // Loki calls its `Status` application/octet-stream.
        let is_binary = is_protobuf || header(CONTENT_TYPE) == Some("application/octet-stream");
        let text = otlp::status_message(body).filter(|_| is_binary);
        let text = text.unwrap_or_else(|| String::from_utf8_lossy(body).into_owned());
        let why = match self.shown(&text) {
            text if text.is_empty() || text.starts_with('<') => format!("HTTP {status}"),
            text => format!("HTTP {status}: {text}"),
        };
        match (status.as_u16(), loki::ignored(&text, entries)) {
            // Vendors publish base URLs, to which OpenTelemetry's own exporters add the path.
            (404, _) if self.format == Format::Otlp && !self.url.path().ends_with("/v1/logs") => {
                Err(Failure::new(format!("{why}; the URL's path usually ends with /v1/logs")))
            }
            (400, Some(dropped)) => Ok(Answer::Partly { dropped, why }),
            (400 | 413 | 422, _) => Ok(Answer::Refused { why, is_too_large: status == 413 }),
            _ => {
                let seconds = header(RETRY_AFTER).and_then(|seconds| seconds.parse().ok());
                let retry_after = Duration::from_secs(seconds.unwrap_or_default());
                // Loki never takes a batch that is larger than its burst.
                Err(Failure { why, retry_after, may_be_size: status == 429 })
            }
        }
    }

    fn shown(&self, text: &str) -> String {
        let mut line = text.trim().lines().next().unwrap_or_default().to_owned();
        // OpenTelemetry's collector repeats the whole header that it does not accept.
        for scheme in ["Bearer ", "Basic "] {
            if let Some(at) = line.find(scheme) {
                line.replace_range(at + scheme.len().., "…");
            }
        }
        let line = self.credentials.iter().fold(line, |line, word| line.replace(word, "…"));
        line.chars().filter(|c| !c.is_control()).take(SHOWN_MAX).collect()
    }
}

fn header_map(headers: &[(&str, &str)]) -> Result<HeaderMap, SetupError> {
    let header = |(name, value): &(&str, &str)| {
        let mut value = HeaderValue::from_str(value).ok()?;
        value.set_sensitive(true);
        Some((HeaderName::from_bytes(name.as_bytes()).ok()?, value))
    };
    let map: Option<HeaderMap> = headers.iter().map(header).collect();
    map.ok_or(SetupError::Header)
}

/// For plain HTTP, which must also work on a machine without CAs.
fn trusting_nobody() -> Result<ClientConfig, SetupError> {
    let provider = rustls::crypto::ring::default_provider().into();
    let builder =
        ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let builder = builder.map_err(|error| SetupError::Client(error.to_string()))?;
    Ok(builder.with_root_certificates(rustls::RootCertStore::empty()).with_no_client_auth())
}

/// The innermost error says what happened, the others only where.
pub fn cause(error: &(dyn Error + 'static)) -> String {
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

    fn judged(path: &str, status: u16, kind: &'static str, body: &[u8]) -> Result<Answer, Failure> {
        let address = Address::parse(&format!("otlp+http://127.0.0.1{path}")).unwrap();
        let headers = HeaderMap::from_iter([(CONTENT_TYPE, HeaderValue::from_static(kind))]);
        let client = Client::new(&address, None, None, b"").unwrap();
        client.judge(StatusCode::from_u16(status).unwrap(), &headers, body, 1)
    }

    #[tokio::test]
    async fn lokis_refusal_of_otlp_is_read() {
        let text = "x".repeat(60);
        let status = [&[0x12, 60][..], text.as_bytes()].concat();
        let why = format!("HTTP 400 Bad Request: {text}");
        let refused = Answer::Refused { why, is_too_large: false };
        assert_eq!(judged("", 400, "application/octet-stream", &status), Ok(refused));
    }

    #[tokio::test]
    async fn a_base_url_is_told_its_missing_end() {
        let why = |path| judged(path, 404, "text/plain", b"").unwrap_err().why;
        assert_eq!(why("/otlp"), "HTTP 404 Not Found; the URL's path usually ends with /v1/logs");
        assert_eq!(why("/otlp/v1/logs"), "HTTP 404 Not Found");
    }
}
