//! Sends notifications over HTTP, and the periodic pings that show that the cluster is alive.
//!
//! The path of a webhook URL is a credential, so errors contain only the scheme and the host.

use std::time::{Duration, SystemTime};

use cluster_model::alerts::WebhookFormat;
use cluster_model::log_target;
use cluster_model::secrets::FileContent;
use cluster_model::validate::ValidationError;
use http::header::{CONTENT_LENGTH, CONTENT_TYPE, RETRY_AFTER, TRANSFER_ENCODING};
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use reqwest::Url;
use rustls::RootCertStore;

use super::channel::{DeliveryError, DeliveryErrorScope, certificate_hint};
use super::{Notification, render};
use crate::leader::https;

/// Timeout for a whole request. It includes the DNS lookup, in which the C library waits 5 s for a name server that is
/// down.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_RESPONSE_BYTES: usize = 4096;
const MAX_ERROR_DETAIL_BYTES: usize = 80;
/// Shorter segments of a URL or header are not treated as credentials.
const MIN_CREDENTIAL_BYTES: usize = 8;

pub struct WebhookClient {
    client: reqwest::Client,
    url: Url,
    headers: HeaderMap,
    /// The format of the body, or `None` for a target that is only pinged with `GET`.
    format: Option<WebhookFormat>,
}

pub fn parse_url(text: &str) -> Result<Url, ValidationError> {
    let is_http = |url: &Url| matches!(url.scheme(), "http" | "https") && url.has_host();
    let url =
        Url::parse(text).ok().filter(|url| is_http(url) && !text.contains(char::is_whitespace));
    url.ok_or_else(|| ValidationError {
        field: "url".into(),
        problem: "write https://HOST/PATH or http://HOST/PATH".into(),
    })
}

/// Returns the part of a URL that is safe to display.
pub fn origin(text: &str) -> String {
    parse_url(text).map(|url| url.origin().ascii_serialization()).unwrap_or_default()
}

impl WebhookClient {
    /// Creates the client. This function blocks.
    pub fn new(
        url: &str,
        format: Option<WebhookFormat>,
        ca_pem: &str,
        header_secret: Option<&FileContent>,
    ) -> anyhow::Result<Self> {
        let mut url = parse_url(url).map_err(|invalid| anyhow::anyhow!("{invalid}"))?;
        // Otherwise Discord reports success before it has stored the message.
        if format == Some(WebhookFormat::Discord) && url.query_pairs().all(|(key, _)| key != "wait")
        {
            url.query_pairs_mut().append_pair("wait", "true");
        }
        let roots = if url.scheme() == "https" {
            https::load_roots(ca_pem)?
        } else {
            RootCertStore::empty()
        };
        // Do not pool connections: messages are rare, and a connection that was idle for that long may be dead.
        let client = https::client_builder(roots)?
            .timeout(REQUEST_TIMEOUT)
            .pool_max_idle_per_host(0)
            .build()?;
        let headers = parse_headers(header_secret.map_or(&[], |secret| secret.expose()))?;
        Ok(Self { client, url, headers, format })
    }

    pub async fn send(&self, notification: &Notification) -> Result<(), DeliveryError> {
        let request = match self.format {
            None => self.client.get(self.url.clone()),
            Some(format) => {
                let request = self
                    .client
                    .post(self.url.clone())
                    .header(CONTENT_TYPE, render::content_type(format));
                request.body(render::body(notification, format))
            }
        };
        let request = request.headers(self.headers.clone());
        let response = request
            .send()
            .await
            .map_err(|error| DeliveryError::new(&describe_request_error(error)))?;
        let status = response.status();
        if status.is_success() {
            return Ok(());
        }
        if status.is_redirection() {
            return Err(DeliveryError::new(&format!(
                "it redirects ({status}); give the final URL"
            )));
        }
        let retry_after = response.headers().get(RETRY_AFTER);
        let retry_after =
            retry_after.and_then(|value| https::parse_retry_after(value, SystemTime::now()));
        let body =
            https::read_body(response, MAX_RESPONSE_BYTES).await.ok().flatten().unwrap_or_default();
        let detail = safe_error_detail(&body, &self.url, &self.headers)
            .map(|detail| format!(": {detail}"))
            .unwrap_or_default();
        let scope = match status {
            StatusCode::BAD_REQUEST
            | StatusCode::PAYLOAD_TOO_LARGE
            | StatusCode::UNPROCESSABLE_ENTITY => DeliveryErrorScope::Message,
            _ => DeliveryErrorScope::Target,
        };
        Err(DeliveryError {
            retry_after,
            scope,
            ..DeliveryError::new(&format!("HTTP {status}{detail}"))
        })
    }
}

fn parse_headers(secret: &[u8]) -> anyhow::Result<HeaderMap> {
    let parsed = log_target::parse_headers(secret)
        .map_err(|problem| anyhow::anyhow!("the header secret {problem}"))?;
    let mut headers = HeaderMap::new();
    for (name, value) in parsed {
        let (name, mut value) = (HeaderName::try_from(name)?, HeaderValue::try_from(value)?);
        value.set_sensitive(true);
        // Ignore headers that set the body length: a `Content-Length` that the user copied from an example request
        // would truncate messages.
        if name != CONTENT_LENGTH && name != TRANSFER_ENCODING {
            headers.try_append(name, value)?;
        }
    }
    Ok(headers)
}

fn describe_request_error(error: reqwest::Error) -> String {
    if error.is_timeout() {
        return format!("no answer within {} s", REQUEST_TIMEOUT.as_secs());
    }
    let cause = https::root_cause(&error.without_url());
    let hint = certificate_hint(&cause, "alert create --ca");
    format!("{cause}{hint}")
}

/// Extracts the error detail from a response, if it is safe to display. Slack sends a single word, and Discord a JSON
/// field. Error pages of other servers may echo the URL or a header.
fn safe_error_detail(body: &[u8], url: &Url, headers: &HeaderMap) -> Option<String> {
    let text = match serde_json::from_slice::<serde_json::Value>(body) {
        Ok(json) => json.get("message")?.as_str()?.to_owned(),
        Err(_) => str::from_utf8(body).ok()?.trim().to_owned(),
    };
    let is_harmless_char = |c: char| c.is_ascii_alphabetic() || " _.".contains(c);
    let header_values = || headers.values().filter_map(|value| value.to_str().ok());
    let repeats_token = header_values()
        .filter_map(|value| value.split_whitespace().last())
        .any(|token| text.contains(token));
    let mut secret_segments = header_values()
        .chain([url.as_str()])
        .flat_map(|secret| secret.split(|c: char| !c.is_ascii_alphanumeric()));
    let is_safe = (1..=MAX_ERROR_DETAIL_BYTES).contains(&text.len())
        && text.chars().all(is_harmless_char)
        && !repeats_token
        && !secret_segments
            .any(|segment| segment.len() >= MIN_CREDENTIAL_BYTES && text.contains(segment));
    is_safe.then_some(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_reveal_only_url_scheme_and_host() {
        let text = "https://anna:hunter2@chat.test:8443/hooks/abcdefghij?key=klmnopqrst";
        assert_eq!(origin(text), "https://chat.test:8443");
        let headers = parse_headers(b"Authorization: Bearer tk_abc").unwrap();
        let detail_of =
            |body: &str| safe_error_detail(body.as_bytes(), &parse_url(text).unwrap(), &headers);
        assert_eq!(detail_of("channel_is_archived").unwrap(), "channel_is_archived");
        assert_eq!(
            detail_of(r#"{"message": "Unknown Webhook", "code": 10015}"#).unwrap(),
            "Unknown Webhook"
        );
        for body in [
            "Cannot POST /hooks/abcdefghij",
            "no hook abcdefghij",
            "bad key klmnopqrst",
            "unknown token tk_abc",
            "<html>",
            "",
        ] {
            assert_eq!(detail_of(body), None, "{body}");
        }
        for text in
            ["chat.test/abcdefghij", "ftp://chat.test/abcdefghij", "https://", "https://a.test/a b"]
        {
            assert!(!parse_url(text).unwrap_err().to_string().contains("abcdefghij"));
        }
    }
}
