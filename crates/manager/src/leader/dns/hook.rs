//! The client of the DNS hook, the user's HTTP service that calls their DNS provider.

use std::time::Duration;

use cluster_model::State;
use cluster_model::log_target::parse_headers;
use http::header::CONTENT_TYPE;
use serde_json::Value;

use crate::leader::https::{client, root_cause};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Errors contain neither the hook's URL nor its response, because every viewer of a route can read them.
pub async fn post(state: &State, action: &str, body: &Value) -> Result<(), String> {
    let acme = &state.ingress_settings().acme;
    let url = format!("{}/{action}", acme.dns.hook_url.trim_end_matches('/'));
    let mut request = client(&acme.ca_pem, TIMEOUT)
        .await?
        .post(url)
        .header(CONTENT_TYPE, "application/json")
        .body(body.to_string());
    if let Some(content) = super::secret(state, &acme.dns.header_secret) {
        for (name, value) in parse_headers(content.expose())? {
            request = request.header(name, value);
        }
    }
    match request.send().await {
        Ok(response) if response.status().is_success() => Ok(()),
        Ok(response) => {
            Err(format!("the DNS hook answers {} to /{action}; see its log", response.status()))
        }
        Err(error) => Err(format!(
            "the leader cannot reach the DNS hook: {}",
            root_cause(&error.without_url())
        )),
    }
}
