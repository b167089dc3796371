//! Messages by HTTP, and the calls that say that the cluster is alive.
//!
//! The path of such a URL is its password: no error has more of it than scheme and host.

use std::time::{Duration, SystemTime};

use cluster_model::alerts::Format;
use cluster_model::log_target;
use cluster_model::secrets::Content;
use cluster_model::validate::Invalid;
use http::header::{CONTENT_LENGTH, CONTENT_TYPE, RETRY_AFTER, TRANSFER_ENCODING};
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use reqwest::Url;
use rustls::RootCertStore;

use super::channel::{RefusalScope, Refused, certificate_fix};
use super::{Letter, render};
use crate::leader::https;

/// It includes the name's look-up, in which the C library waits 5 s for a name server that is down.
const TIMEOUT: Duration = Duration::from_secs(10);
const ANSWER_BYTES_MAX: usize = 4096;
const EXPLANATION_BYTES_MAX: usize = 80;
/// A shorter part of a URL or header is no credential.
const CREDENTIAL_BYTES_MIN: usize = 8;

pub struct Webhook {
    client: reqwest::Client,
    url: Url,
    headers: HeaderMap,
    /// None: it is only called.
    format: Option<Format>,
}

pub fn parse_url(text: &str) -> Result<Url, Invalid> {
    let is_http = |url: &Url| matches!(url.scheme(), "http" | "https") && url.has_host();
    let url =
        Url::parse(text).ok().filter(|url| is_http(url) && !text.contains(char::is_whitespace));
    url.ok_or_else(|| Invalid {
        field: "url".into(),
        problem: "write https://HOST/PATH or http://HOST/PATH".into(),
    })
}

/// What may be shown of a URL.
pub fn origin(text: &str) -> String {
    parse_url(text).map(|url| url.origin().ascii_serialization()).unwrap_or_default()
}

impl Webhook {
    /// Blocking.
    pub fn new(
        url: &str,
        format: Option<Format>,
        ca_pem: &str,
        header_secret: Option<&Content>,
    ) -> anyhow::Result<Self> {
        let mut url = parse_url(url).map_err(|invalid| anyhow::anyhow!("{invalid}"))?;
        // Otherwise Discord reports success before it has stored the message.
        if format == Some(Format::Discord) && url.query_pairs().all(|(key, _)| key != "wait") {
            url.query_pairs_mut().append_pair("wait", "true");
        }
        let roots =
            if url.scheme() == "https" { https::roots(ca_pem)? } else { RootCertStore::empty() };
        // Messages are rare, and a connection that has waited so long may be dead.
        let client = https::builder(roots)?.timeout(TIMEOUT).pool_max_idle_per_host(0).build()?;
        let headers = parse_headers(header_secret.map_or(&[], |secret| secret.expose()))?;
        Ok(Self { client, url, headers, format })
    }

    pub async fn send(&self, letter: &Letter) -> Result<(), Refused> {
        let request = match self.format {
            None => self.client.get(self.url.clone()),
            Some(format) => {
                let request = self
                    .client
                    .post(self.url.clone())
                    .header(CONTENT_TYPE, render::content_type(format));
                request.body(render::body(letter, format))
            }
        };
        let request = request.headers(self.headers.clone());
        let response = request.send().await.map_err(|error| Refused::new(&unreached(error)))?;
        let status = response.status();
        if status.is_success() {
            return Ok(());
        }
        if status.is_redirection() {
            return Err(Refused::new(&format!("it redirects ({status}); give the final URL")));
        }
        let retry_after = response.headers().get(RETRY_AFTER);
        let retry_after = retry_after.and_then(|it| https::retry_after(it, SystemTime::now()));
        let answer =
            https::body(response, ANSWER_BYTES_MAX).await.ok().flatten().unwrap_or_default();
        let why = explanation(&answer, &self.url, &self.headers)
            .map(|why| format!(": {why}"))
            .unwrap_or_default();
        let scope = match status {
            StatusCode::BAD_REQUEST
            | StatusCode::PAYLOAD_TOO_LARGE
            | StatusCode::UNPROCESSABLE_ENTITY => RefusalScope::Message,
            _ => RefusalScope::Target,
        };
        Err(Refused { retry_after, scope, ..Refused::new(&format!("HTTP {status}{why}")) })
    }
}

fn parse_headers(secret: &[u8]) -> anyhow::Result<HeaderMap> {
    let parsed = log_target::headers(secret)
        .map_err(|problem| anyhow::anyhow!("the header secret {problem}"))?;
    let mut headers = HeaderMap::new();
    for (name, value) in parsed {
        let (name, mut value) = (HeaderName::try_from(name)?, HeaderValue::try_from(value)?);
        value.set_sensitive(true);
        // A fixed length, copied from an example request, would truncate messages.
        if name != CONTENT_LENGTH && name != TRANSFER_ENCODING {
            headers.try_append(name, value)?;
        }
    }
    Ok(headers)
}

fn unreached(error: reqwest::Error) -> String {
    if error.is_timeout() {
        return format!("no answer within {} s", TIMEOUT.as_secs());
    }
    let cause = https::cause(&error.without_url());
    let fix = certificate_fix(&cause, "alert create --ca");
    format!("{cause}{fix}")
}

/// Slack explains itself in a word, Discord in a field. Other servers' pages may repeat the URL or a header.
fn explanation(answer: &[u8], url: &Url, headers: &HeaderMap) -> Option<String> {
    let text = match serde_json::from_slice::<serde_json::Value>(answer) {
        Ok(json) => json.get("message")?.as_str()?.to_owned(),
        Err(_) => str::from_utf8(answer).ok()?.trim().to_owned(),
    };
    let is_of_words = |c: char| c.is_ascii_alphabetic() || " _.".contains(c);
    let values = || headers.values().filter_map(|value| value.to_str().ok());
    let repeats_token = values()
        .filter_map(|value| value.split_whitespace().last())
        .any(|token| text.contains(token));
    let mut parts = values()
        .chain([url.as_str()])
        .flat_map(|secret| secret.split(|c: char| !c.is_ascii_alphanumeric()));
    let is_harmless = (1..=EXPLANATION_BYTES_MAX).contains(&text.len())
        && text.chars().all(is_of_words)
        && !repeats_token
        && !parts.any(|part| part.len() >= CREDENTIAL_BYTES_MIN && text.contains(part));
    is_harmless.then_some(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_more_of_a_url_is_shown_than_scheme_and_host() {
        let text = "https://anna:hunter2@chat.test:8443/hooks/abcdefghij?key=klmnopqrst";
        assert_eq!(origin(text), "https://chat.test:8443");
        let headers = parse_headers(b"Authorization: Bearer tk_abc").unwrap();
        let explained =
            |answer: &str| explanation(answer.as_bytes(), &parse_url(text).unwrap(), &headers);
        assert_eq!(explained("channel_is_archived").unwrap(), "channel_is_archived");
        assert_eq!(
            explained(r#"{"message": "Unknown Webhook", "code": 10015}"#).unwrap(),
            "Unknown Webhook"
        );
        for answer in [
            "Cannot POST /hooks/abcdefghij",
            "no hook abcdefghij",
            "bad key klmnopqrst",
            "unknown token tk_abc",
            "<html>",
            "",
        ] {
            assert_eq!(explained(answer), None, "{answer}");
        }
        for text in
            ["chat.test/abcdefghij", "ftp://chat.test/abcdefghij", "https://", "https://a.test/a b"]
        {
            assert!(!parse_url(text).unwrap_err().to_string().contains("abcdefghij"));
        }
    }
}
