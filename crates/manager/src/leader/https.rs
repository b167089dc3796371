//! Shared setup of the leader's HTTP clients: trust roots, limits, and the proxy from `HTTPS_PROXY` and `NO_PROXY`.

use std::time::{Duration, SystemTime};

use cluster_daemon::{error_chain, run_blocking};
use cluster_identity::routes::trusted_roots;
use http::HeaderValue;
use reqwest::redirect::Policy;
use rustls::{ClientConfig, RootCertStore};

const USER_AGENT: &str = concat!("cluster-manager/", env!("CARGO_PKG_VERSION"));
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_RETRY_AFTER: Duration = Duration::from_secs(30 * 24 * 3600);

/// Returns a builder for a client that does not follow redirects.
pub fn client_builder(roots: RootCertStore) -> anyhow::Result<reqwest::ClientBuilder> {
    let provider = cluster_identity::crypto_provider();
    let tls = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_no_client_auth();
    let builder = reqwest::Client::builder().tls_backend_preconfigured(tls);
    Ok(builder.user_agent(USER_AGENT).redirect(Policy::none()).connect_timeout(CONNECT_TIMEOUT))
}

/// Builds a client that trusts the system's CAs and those in `ca_pem`.
pub async fn client(ca_pem: &str, timeout: Duration) -> Result<reqwest::Client, String> {
    let ca_pem = ca_pem.to_owned();
    let build = move || anyhow::Ok(client_builder(load_roots(&ca_pem)?)?.timeout(timeout).build()?);
    run_blocking(build)
        .await
        .map_err(|error| error.to_string())?
        .map_err(|error| format!("{error:#}"))
}

/// Loads the system's CAs and the CAs in `ca_pem`. This function blocks.
pub fn load_roots(ca_pem: &str) -> anyhow::Result<RootCertStore> {
    let mut roots = if ca_pem.is_empty() { RootCertStore::empty() } else { trusted_roots(ca_pem)? };
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    anyhow::ensure!(!roots.is_empty(), "the leader trusts no CA; install `ca-certificates` there");
    Ok(roots)
}

/// Reads a response body. Returns `None` if it is longer than `max_bytes`.
pub async fn read_body(
    mut response: reqwest::Response,
    max_bytes: usize,
) -> reqwest::Result<Option<Vec<u8>>> {
    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await? {
        if body.len() + chunk.len() > max_bytes {
            return Ok(None);
        }
        body.extend_from_slice(&chunk);
    }
    Ok(Some(body))
}

/// Returns the innermost cause of an error. The outer errors only state that a request was being sent.
pub fn root_cause(error: &reqwest::Error) -> String {
    let causes =
        std::iter::successors(Some(error as &dyn std::error::Error), |outer| outer.source());
    causes.last().map_or_else(|| error_chain(error), ToString::to_string)
}

/// Parses a `Retry-After` header, which holds seconds or a date.
pub fn parse_retry_after(header: &HeaderValue, now: SystemTime) -> Option<Duration> {
    let text = header.to_str().ok()?.trim();
    let wait = match text.parse() {
        Ok(seconds) => Duration::from_secs(seconds),
        Err(_) => httpdate::parse_http_date(text).ok()?.duration_since(now).unwrap_or_default(),
    };
    Some(wait.min(MAX_RETRY_AFTER))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_is_parsed_and_capped() {
        let now = httpdate::parse_http_date("Fri, 25 Dec 2026 10:00:00 GMT").unwrap();
        let parse = |text| {
            parse_retry_after(&HeaderValue::from_static(text), now).map(|wait| wait.as_secs())
        };
        assert_eq!(parse("120"), Some(120));
        assert_eq!(parse("Fri, 25 Dec 2026 11:00:00 GMT"), Some(3600));
        assert_eq!(parse("Fri, 25 Dec 2026 09:00:00 GMT"), Some(0));
        assert_eq!(parse("18446744073709551615"), Some(MAX_RETRY_AFTER.as_secs()));
        assert_eq!(parse("soon"), None);
    }
}
