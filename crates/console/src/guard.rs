//! Sign-in, and protection against other web sites and other users of the machine.
//!
//! - The `Host` header must be ours, which defeats DNS rebinding.
//! - A request that can change anything must have our exact `Origin`. `SameSite` is not enough, because a neighbouring
//!   host name or port belongs to the same site.
//! - A browser gets the session cookie in exchange for a key. The key is in the fragment of a link, and works once.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use axum::http::header::{self, HeaderName};
use axum::http::{HeaderMap, HeaderValue, Method};
use subtle::ConstantTimeEq as _;
use tokio::time::Instant;

pub const LINK_LIFETIME: Duration = Duration::from_secs(60);
const CONTENT_POLICY: &str = "default-src 'none'; script-src 'self'; font-src 'self'; img-src 'self'; \
    connect-src 'self'; form-action 'self'; frame-ancestors 'none'; base-uri 'none'; style-src 'self'";

pub struct Guard {
    authority: String,
    /// The cookie of a signed-in browser, as `NAME=VALUE`.
    cookie: String,
    /// The unused key, and the time at which it expires.
    key: Mutex<Option<(String, Instant)>>,
}

impl Guard {
    pub fn new(authority: String) -> Self {
        // Browsers share cookies between the ports of a host, so each console needs its own cookie name.
        let port = authority.rsplit(':').next().unwrap_or_default();
        Self {
            cookie: format!("console-{port}={}", random_token()),
            authority,
            key: Mutex::default(),
        }
    }

    pub fn origin(&self) -> String {
        format!("http://{}", self.authority)
    }

    pub fn new_key(&self) -> String {
        let key = random_token();
        *self.key.lock().unwrap_or_else(PoisonError::into_inner) =
            Some((key.clone(), Instant::now() + LINK_LIFETIME));
        key
    }

    /// Spends the key, and returns the value of the `Set-Cookie` header. A wrong key does not spend the right one.
    pub fn sign_in(&self, key: &str) -> Option<String> {
        let mut unused = self.key.lock().unwrap_or_else(PoisonError::into_inner);
        let (_, expires_at) = unused.take_if(|(expected, _)| is_equal(expected, key))?;
        (Instant::now() < expires_at)
            .then(|| format!("{}; Path=/; HttpOnly; SameSite=Strict", self.cookie))
    }

    pub fn is_signed_in(&self, headers: &HeaderMap) -> bool {
        cookies(headers).any(|cookie| is_equal(&self.cookie, cookie))
    }

    pub fn is_own_request(&self, method: &Method, headers: &HeaderMap) -> bool {
        is_own_request("http", &self.authority, method, headers)
    }
}

/// Returns the cookies of a request, each as `NAME=VALUE`.
pub fn cookies(headers: &HeaderMap) -> impl Iterator<Item = &str> {
    let lines = headers.get_all(header::COOKIE).iter().filter_map(|line| line.to_str().ok());
    lines.flat_map(|line| line.split(';')).map(str::trim)
}

/// Returns whether the request is for `authority` and, unless it only reads, comes from one of its pages.
pub fn is_own_request(scheme: &str, authority: &str, method: &Method, headers: &HeaderMap) -> bool {
    let has =
        |name: HeaderName, value: &str| headers.get(name).is_some_and(|actual| actual == value);
    let only_reads =
        matches!(*method, Method::GET | Method::HEAD) && !headers.contains_key(header::UPGRADE);
    has(header::HOST, authority)
        && (only_reads || has(header::ORIGIN, &format!("{scheme}://{authority}")))
}

/// Whether the browser reports that a page of another origin has caused the request.
pub fn is_from_other_site(headers: &HeaderMap) -> bool {
    headers.get("sec-fetch-site").is_some_and(|site| site != "same-origin" && site != "none")
}

/// Adds the security headers, unless the handler has set them.
pub fn add_headers(headers: &mut HeaderMap) {
    for (name, value) in [
        ("content-security-policy", CONTENT_POLICY),
        ("cache-control", "no-store"),
        ("x-content-type-options", "nosniff"),
        ("cross-origin-resource-policy", "same-origin"),
        // With `no-referrer`, browsers would send `Origin: null` with our own forms.
        ("referrer-policy", "same-origin"),
    ] {
        headers.entry(name).or_insert(HeaderValue::from_static(value));
    }
}

/// Returns the content policy of the shell's page, whose terminal needs inline styles.
pub fn shell_content_policy() -> String {
    format!("{CONTENT_POLICY} 'unsafe-inline'")
}

fn random_token() -> String {
    format!("{:032x}", rand::random::<u128>())
}

fn is_equal(expected: &str, actual: &str) -> bool {
    expected.as_bytes().ct_eq(actual.as_bytes()).into()
}
