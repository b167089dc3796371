//! Parses and classifies the error responses of registries.

use std::error::Error as StdError;
use std::fmt;
use std::time::{Duration, SystemTime};

use reqwest::StatusCode;
use reqwest::header::{DATE, HeaderMap, RETRY_AFTER};
use serde_json::Value;

use super::response::RegistryResponse;

const MAX_BODY_BYTES: usize = 16 << 10;
const MAX_MESSAGE_CHARS: usize = 300;

#[derive(Debug)]
pub(super) enum RequestFailure {
    /// The response did not arrive or was cut off.
    Unreachable {
        reason: String,
    },
    /// The registry delegates blobs or tokens to another host, and that host failed. `reason` names the host.
    ExternalHostFailed {
        reason: String,
    },
    /// The credentials are missing, wrong or insufficient.
    Unauthorized(ErrorResponse),
    NotFound(ErrorResponse),
    /// A retry may succeed shortly, or after `retry_after` if the registry sent that header.
    Transient {
        response: ErrorResponse,
        retry_after: Option<Duration>,
    },
    Other {
        response: ErrorResponse,
        permanent: bool,
    },
}

/// The status and message of an error from a registry, or from a host that it delegates to.
#[derive(Debug, Clone, Default)]
pub(super) struct ErrorResponse {
    pub(super) external_host: Option<String>,
    pub(super) status: Option<StatusCode>,
    pub(super) message: String,
}

impl fmt::Display for ErrorResponse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(status) = self.status else { return f.write_str(&self.message) };
        match &self.external_host {
            Some(host) => write!(f, "`{host}` answered {status}")?,
            None => write!(f, "it answered {status}")?,
        }
        if self.message.is_empty() { Ok(()) } else { write!(f, ": {}", self.message) }
    }
}

impl StdError for ErrorResponse {}

impl ErrorResponse {
    pub(super) fn from_message(message: impl Into<String>) -> Self {
        Self { message: message.into(), ..Self::default() }
    }

    pub(super) fn is_rate_limit(&self) -> bool {
        self.status == Some(StatusCode::TOO_MANY_REQUESTS)
    }
}

impl RequestFailure {
    pub(super) async fn from_response(mut response: RegistryResponse) -> Self {
        let (status, retry_after) =
            (response.status(), parse_retry_after(response.headers(), SystemTime::now()));
        let body = response.read_body_prefix(MAX_BODY_BYTES).await;
        let ErrorBody { codes, message } = ErrorBody::parse(&body, status);
        let error_response = ErrorResponse {
            external_host: response.external_host(),
            status: Some(status),
            message,
        };
        let has_code = |known: &[&str]| codes.iter().any(|code| known.contains(&code.as_str()));
        match status.as_u16() {
            401 | 403 => Self::Unauthorized(error_response),
            404 => Self::NotFound(error_response),
            408 | 429 | 500 | 502..=504 => {
                Self::Transient { response: error_response, retry_after }
            }
            501.. => Self::Other { response: error_response, permanent: false },
            _ if has_code(&["UNAUTHORIZED", "DENIED"]) => Self::Unauthorized(error_response),
            _ if has_code(&["NAME_UNKNOWN", "MANIFEST_UNKNOWN"]) => Self::NotFound(error_response),
            _ if has_code(&["TOOMANYREQUESTS"]) => {
                Self::Transient { response: error_response, retry_after }
            }
            _ => Self::Other { response: error_response, permanent: true },
        }
    }
}

/// Parses the `Retry-After` header, which holds seconds or a date (RFC 9110, 10.2.3). A date is compared with the
/// server's `Date` header if there is one, and otherwise with `now`.
fn parse_retry_after(headers: &HeaderMap, now: SystemTime) -> Option<Duration> {
    let text = headers.get(RETRY_AFTER)?.to_str().ok()?.trim();
    let parse_date = |text: &str| httpdate::parse_http_date(text.trim()).ok();
    let seconds = text.parse().ok().map(Duration::from_secs);
    seconds.or_else(|| {
        let server_now =
            headers.get(DATE).and_then(|server_now| parse_date(server_now.to_str().ok()?));
        Some(parse_date(text)?.duration_since(server_now.unwrap_or(now)).unwrap_or_default())
    })
}

/// The machine-readable codes and the human-readable message in the body of an error response.
#[derive(Debug, Default, PartialEq, Eq)]
struct ErrorBody {
    codes: Vec<String>,
    message: String,
}

impl ErrorBody {
    /// Parses a JSON, HTML, XML or plain text body. Registries, token servers, storage backends and firewalls each use
    /// their own format.
    fn parse(body: &[u8], status: StatusCode) -> Self {
        let text = String::from_utf8_lossy(body);
        let text = text.trim();
        let Self { codes, message } = match serde_json::from_str(text) {
            Ok(json @ Value::Object(_)) => Self::from_json(&json),
            // Use only the title or message element, never the whole page.
            _ if text.starts_with('<') => {
                let element = text_between(text, "<title>", "</title>");
                let element = element.or_else(|| text_between(text, "<message>", "</message>"));
                Self { message: element.unwrap_or_default().to_owned(), ..Self::default() }
            }
            _ => Self { message: text.to_owned(), ..Self::default() },
        };
        // A message that only repeats the status, such as "403 Forbidden", is dropped.
        let is_informative = !message.starts_with(status.as_str());
        let message = message.chars().take(if is_informative { MAX_MESSAGE_CHARS } else { 0 });
        Self { codes, message: message.collect() }
    }

    fn from_json(json: &Value) -> Self {
        let string_field =
            |value: &Value, name: &str| value[name].as_str().unwrap_or_default().to_owned();
        let errors = json["errors"].as_array().map(Vec::as_slice).unwrap_or_default();
        let codes = errors.iter().map(|error| string_field(error, "code")).collect();
        let message = match errors.first() {
            Some(error) => {
                let (code, message) =
                    (string_field(error, "code").to_lowercase(), string_field(error, "message"));
                let parts = [code, message].into_iter().filter(|part| !part.is_empty());
                parts.collect::<Vec<_>>().join(": ")
            }
            None => {
                let field_names = ["message", "details", "error_description", "error"];
                let mut candidates = field_names.iter().map(|name| string_field(json, name));
                candidates.find(|candidate| !candidate.is_empty()).unwrap_or_default()
            }
        };
        Self { codes, message }
    }
}

/// Returns the text between two tags, ignoring case. The tags must be given in lower case.
fn text_between<'a>(text: &'a str, open: &str, close: &str) -> Option<&'a str> {
    let lowercase = text.to_ascii_lowercase();
    let start = lowercase.find(open)? + open.len();
    let length = lowercase[start..].find(close)?;
    Some(text[start..start + length].trim())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_message_is_extracted_from_every_body_format() {
        let page = |title: &str| format!("<html><head><TITLE> {title} </TITLE></head>…</html>");
        let s3 = "<?xml version=\"1.0\"?>\n<Error><Code>AccessDenied</Code><Message>No.</Message></Error>";
        for (body, expected) in [
            (r#"{"errors":[{"code":"DENIED","message":"no","detail":null}]}"#, "denied: no"),
            (r#"{"errors":[{"code":"DENIED","message":null}]}"#, "denied"),
            (r#"{"details":"incorrect username or password"}"#, "incorrect username or password"),
            (
                r#"{"id":"Unauthorized","message":"Unable to authenticate"}"#,
                "Unable to authenticate",
            ),
            ("Not Authorized\n", "Not Authorized"),
            (&page("Blocked by your administrator"), "Blocked by your administrator"),
            // A message that only repeats the status is dropped.
            (&page("403 Forbidden"), ""),
            (s3, "No."),
            ("", ""),
        ] {
            assert_eq!(
                ErrorBody::parse(body.as_bytes(), StatusCode::FORBIDDEN).message,
                expected,
                "{body}"
            );
        }
    }

    #[test]
    fn retry_after_accepts_seconds_and_dates() {
        let now = httpdate::parse_http_date("Fri, 31 Dec 1999 23:59:00 GMT").unwrap();
        for (text, seconds) in [
            ("120", Some(120)),
            ("Fri, 31 Dec 1999 23:59:59 GMT", Some(59)),
            ("Fri, 31 Dec 1999 23:00:00 GMT", Some(0)),
            ("soon", None),
        ] {
            let headers = HeaderMap::from_iter([(RETRY_AFTER, text.parse().unwrap())]);
            assert_eq!(
                parse_retry_after(&headers, now),
                seconds.map(Duration::from_secs),
                "{text}"
            );
        }
        // The server's clock is an hour ahead.
        let (date, retry_date) = ("Sat, 01 Jan 2000 00:59:00 GMT", "Sat, 01 Jan 2000 00:59:05 GMT");
        let headers = [(DATE, date), (RETRY_AFTER, retry_date)];
        let headers = headers.map(|(name, text)| (name, text.parse().unwrap()));
        let delay = parse_retry_after(&HeaderMap::from_iter(headers), now);
        assert_eq!(delay, Some(Duration::from_secs(5)));
    }
}
