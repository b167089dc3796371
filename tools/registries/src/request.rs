//! HTTP request and response types of the mock registry.

use std::sync::Arc;

/// The three hosts of a registry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HostRole {
    Registry,
    /// The blob storage, or the upstream registry.
    Storage,
    TokenServer,
}

#[derive(Debug, Clone)]
pub struct HttpRequest {
    pub role: HostRole,
    pub method: String,
    /// The raw request target, including the query.
    pub target: String,
    /// Headers with lower-case names.
    pub headers: Vec<(String, String)>,
    pub body: String,
}

/// A response that a test configures for a path.
#[derive(Debug, Clone)]
pub enum StubResponse {
    Body(Vec<u8>),
    Status(u16, &'static str),
    /// Accepts the request and never responds.
    Hang,
}

impl HttpRequest {
    pub fn header(&self, name: &str) -> Option<&str> {
        let found = self.headers.iter().find(|(key, _)| key == name);
        found.map(|(_, value)| value.as_str())
    }

    /// Returns the lower-case scheme and the credentials of the `Authorization` header.
    pub fn authorization(&self) -> (String, &str) {
        let header = self.header("authorization").unwrap_or_default();
        let (scheme, value) = header.split_once(' ').unwrap_or((header, ""));
        (scheme.to_ascii_lowercase(), value.trim())
    }

    pub(crate) fn path(&self) -> &str {
        self.target.split('?').next().unwrap_or_default()
    }

    pub(crate) fn query(&self, name: &str) -> Vec<String> {
        param_values(self.target.split_once('?').map_or("", |(_, query)| query), name)
    }

    pub(crate) fn form(&self, name: &str) -> Vec<String> {
        param_values(&self.body, name)
    }
}

fn param_values(pairs: &str, name: &str) -> Vec<String> {
    let pairs = pairs.split('&').filter_map(|pair| pair.split_once('='));
    pairs.filter(|(key, _)| *key == name).map(|(_, value)| url_decode(value)).collect()
}

/// Decodes form encoding: plus signs and percent escapes such as `%3A`.
fn url_decode(text: &str) -> String {
    let mut bytes = Vec::new();
    let mut rest = text.as_bytes();
    while let Some((first, after)) = rest.split_first() {
        let escaped = after.get(..2).and_then(|hex| std::str::from_utf8(hex).ok());
        let escaped = escaped.and_then(|hex| u8::from_str_radix(hex, 16).ok());
        rest = after;
        bytes.push(match (first, escaped) {
            (b'%', Some(byte)) => {
                rest = &after[2..];
                byte
            }
            (b'+', _) => b' ',
            (byte, _) => *byte,
        });
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

#[derive(Debug, Clone)]
pub(crate) struct HttpResponse {
    pub(crate) status: u16,
    pub(crate) headers: Vec<(String, String)>,
    pub(crate) body: Arc<[u8]>,
    /// Number of body bytes after which the connection is closed.
    pub(crate) truncate_at: Option<usize>,
    pub(crate) chunked: bool,
    pub(crate) hang: bool,
}

impl HttpResponse {
    pub(crate) fn new(status: u16, content_type: &str, body: impl Into<Arc<[u8]>>) -> Self {
        let headers = vec![("Content-Type".to_owned(), content_type.to_owned())];
        Self { status, headers, body: body.into(), truncate_at: None, chunked: false, hang: false }
    }

    pub(crate) fn with_header(mut self, name: &str, value: impl Into<String>) -> Self {
        self.headers.push((name.to_owned(), value.into()));
        self
    }

    pub(crate) fn json(status: u16, body: &str) -> Self {
        Self::new(status, "application/json", body.as_bytes())
    }

    /// Returns an error in the JSON format of registries.
    pub(crate) fn error(status: u16, code: &str, message: &str) -> Self {
        let error = serde_json::json!({ "errors": [{ "code": code, "message": message }] });
        Self::json(status, &error.to_string())
    }

    /// Returns an HTML error page, as web servers do.
    pub(crate) fn html(status: u16, title: &str) -> Self {
        let page = format!(
            "<html>\r\n<head><title>{title}</title></head>\r\n<body><center><h1>{title}</h1></center></body></html>"
        );
        Self::new(status, "text/html", page.as_bytes())
    }

    /// Returns an error in the XML format of object storage.
    pub(crate) fn xml(status: u16, code: &str, message: &str) -> Self {
        let text = format!(
            "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n<Error><Code>{code}</Code><Message>{message}</Message></Error>"
        );
        Self::new(status, "application/xml", text.as_bytes())
    }

    pub(crate) fn redirect(status: u16, to: String) -> Self {
        Self::new(status, "text/html; charset=utf-8", &b""[..]).with_header("Location", to)
    }
}
