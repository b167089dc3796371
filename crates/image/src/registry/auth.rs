//! Registry authentication: fetches short-lived tokens when the registry requires them.
//!
//! As the specification prescribes, the challenge comes from the response to the actual request. Some registries allow
//! anonymous access to `/v2/` but still require a token for each repository.

use std::collections::HashMap;
use std::sync::{Arc, Mutex as StdMutex};

use cluster_daemon::lock;
use reqwest::header::{AUTHORIZATION, HeaderValue};
use reqwest::{Client, RequestBuilder, Url};
use serde::Deserialize;
use tokio::sync::Mutex;

use super::challenge::AuthChallenge;
use super::failure::{ErrorResponse, RequestFailure};
use super::options::RegistryCredentials;
use super::response::{RegistryResponse, RemoteHost, RequestTimeouts};

const CLIENT_ID: &str = "cluster-worker";
const MAX_TOKEN_BYTES: usize = 64 << 10;
const MAX_REDIRECTS: u32 = 5;

/// The authentication state for each origin that a pull contacts. The user's credentials are used only for the
/// registry. A redirect target may require its own token, which is fetched anonymously.
pub(super) struct AuthenticatorMap {
    /// The registry's `HOST[:PORT]`.
    registry: String,
    repository: String,
    by_origin: StdMutex<HashMap<String, Arc<HostAuthenticator>>>,
}

impl AuthenticatorMap {
    /// Creates the map with the registry's own entry. `allow_plaintext` permits sending credentials without TLS, for a
    /// registry that is itself insecure.
    pub(super) fn new(
        url: &Url,
        credentials: Option<RegistryCredentials>,
        repository: &str,
        allow_plaintext: bool,
    ) -> Self {
        let registry = host_and_port(url);
        let registry_auth =
            HostAuthenticator::new(credentials, &registry, repository, allow_plaintext);
        let by_origin = HashMap::from([(origin(url), Arc::new(registry_auth))]);
        Self { registry, repository: repository.to_owned(), by_origin: StdMutex::new(by_origin) }
    }

    pub(super) fn for_url(&self, url: &Url) -> Arc<HostAuthenticator> {
        let mut by_origin = lock(&self.by_origin);
        let anonymous =
            || Arc::new(HostAuthenticator::new(None, &self.registry, &self.repository, false));
        Arc::clone(by_origin.entry(origin(url)).or_insert_with(anonymous))
    }

    pub(super) fn remote_host(&self, url: &Url) -> RemoteHost {
        RemoteHost::new(host_and_port(url), &self.registry)
    }
}

fn origin(url: &Url) -> String {
    url.origin().ascii_serialization()
}

/// The credentials and the current `Authorization` header for one origin.
pub(super) struct HostAuthenticator {
    credentials: Option<RegistryCredentials>,
    registry: String,
    /// The scope to request if the challenge names none.
    scope: String,
    allow_plaintext: bool,
    /// The most recently obtained value of the `Authorization` header.
    auth_header: Mutex<Option<HeaderValue>>,
}

/// A token server's response. Either field or both may be present, and one of them may be empty.
#[derive(Default, Deserialize)]
#[serde(default)]
struct TokenResponse {
    token: Option<String>,
    access_token: Option<String>,
}

impl TokenResponse {
    fn token(self) -> Option<String> {
        [self.token, self.access_token].into_iter().flatten().find(|token| !token.is_empty())
    }
}

impl HostAuthenticator {
    fn new(
        credentials: Option<RegistryCredentials>,
        registry: &str,
        repository: &str,
        allow_plaintext: bool,
    ) -> Self {
        let header = match &credentials {
            Some(RegistryCredentials::RegistryToken(token)) => bearer_header(token).ok(),
            _ => None,
        };
        let scope = format!("repository:{repository}:pull");
        let registry = registry.to_owned();
        Self { credentials, registry, scope, allow_plaintext, auth_header: Mutex::new(header) }
    }

    pub(super) async fn auth_header(&self) -> Option<HeaderValue> {
        self.auth_header.lock().await.clone()
    }

    /// Returns whether there are credentials that have not been sent to the registry yet.
    pub(super) async fn has_unsent_credentials(&self) -> bool {
        self.credentials.is_some() && self.auth_header.lock().await.is_none()
    }

    /// Replaces the `Authorization` header after the registry refused a request with the header `rejected`. Returns
    /// `false` if there is no other header to try. If several concurrent requests are refused, only the first one
    /// renews the header.
    pub(super) async fn renew(
        &self,
        client: &Client,
        timeouts: RequestTimeouts,
        challenges: &[AuthChallenge],
        rejected: Option<&HeaderValue>,
    ) -> Result<bool, RequestFailure> {
        let mut header = self.auth_header.lock().await;
        if header.as_ref() != rejected {
            return Ok(true);
        }
        let find_challenge =
            |scheme: &str| challenges.iter().find(|challenge| challenge.scheme == scheme);
        let new_header =
            match (find_challenge("bearer"), find_challenge("basic"), &self.credentials) {
                (_, _, Some(RegistryCredentials::RegistryToken(_))) => return Ok(false),
                (Some(challenge), _, _) => {
                    Some(bearer_header(&self.fetch_token(client, timeouts, challenge).await?)?)
                }
                (None, Some(_), Some(RegistryCredentials::Basic { username, password })) => {
                    Some(basic_header(client, username, password)?)
                }
                // Drop the stale token: some registries send a challenge only to requests that carry none.
                (None, _, _) => None,
            };
        let is_new = new_header.as_ref() != rejected;
        *header = new_header;
        Ok(is_new)
    }

    async fn fetch_token(
        &self,
        client: &Client,
        timeouts: RequestTimeouts,
        challenge: &AuthChallenge,
    ) -> Result<String, RequestFailure> {
        let realm = challenge.param("realm").and_then(|realm| Url::parse(realm).ok());
        let realm = realm.ok_or_else(|| auth_failure("it names no server that gives tokens"))?;
        // `param` treats an empty value as absent. This matters because some servers reject an empty service, and an
        // empty scope grants no access.
        let service = challenge.param("service");
        let scope = challenge.param("scope").unwrap_or(&self.scope);
        let mut url = realm;
        if !matches!(self.credentials, Some(RegistryCredentials::IdentityToken(_))) {
            let mut query = url.query_pairs_mut();
            query.extend_pairs(service.map(|service| ("service", service)));
            query.extend_pairs(scope.split_whitespace().map(|scope| ("scope", scope)));
        }
        for _ in 0..MAX_REDIRECTS {
            if self.credentials.is_some() && url.scheme() != "https" && !self.allow_plaintext {
                return Err(auth_failure(
                    "its token server has no TLS, so no credentials are sent",
                ));
            }
            let remote = RemoteHost::new(host_and_port(&url), &self.registry);
            let request = self.token_request(client, url.clone(), service, scope);
            let mut response = RegistryResponse::send(request, remote.clone(), timeouts).await?;
            if let Some(redirect_url) = response.redirect_url() {
                // This is usually a redirect to the same URL over HTTPS.
                if self.credentials.is_some() && redirect_url.host_str() != url.host_str() {
                    return Err(auth_failure(
                        "its token server sends to another host with the login",
                    ));
                }
                url = redirect_url;
                continue;
            }
            if !response.status().is_success() {
                return Err(match RequestFailure::from_response(response).await {
                    RequestFailure::NotFound(_) => {
                        remote.failure("has no tokens where they should be")
                    }
                    failure => failure,
                });
            }
            let body = response.read_body_prefix(MAX_TOKEN_BYTES).await;
            let token =
                serde_json::from_slice::<TokenResponse>(&body).ok().and_then(TokenResponse::token);
            return token.ok_or_else(|| remote.failure("sent something else than a token"));
        }
        Err(auth_failure("its token server sends from one address to the next"))
    }

    fn token_request(
        &self,
        client: &Client,
        url: Url,
        service: Option<&str>,
        scope: &str,
    ) -> RequestBuilder {
        match &self.credentials {
            Some(RegistryCredentials::IdentityToken(token)) => {
                let mut form = vec![
                    ("grant_type", "refresh_token"),
                    ("client_id", CLIENT_ID),
                    ("scope", scope),
                    ("refresh_token", token),
                ];
                form.extend(service.map(|service| ("service", service)));
                client.post(url).form(&form)
            }
            Some(RegistryCredentials::Basic { username, password }) => {
                client.get(url).basic_auth(username, Some(password))
            }
            Some(RegistryCredentials::RegistryToken(_)) | None => client.get(url),
        }
    }
}

/// Returns the URL's `HOST[:PORT]`.
pub(super) fn host_and_port(url: &Url) -> String {
    let host = url.host_str().unwrap_or_default();
    url.port().map_or_else(|| host.to_owned(), |port| format!("{host}:{port}"))
}

fn bearer_header(token: &str) -> Result<HeaderValue, RequestFailure> {
    let header = HeaderValue::from_str(&format!("Bearer {token}"));
    let mut header =
        header.map_err(|_| auth_failure("the token has signs that no token may have"))?;
    header.set_sensitive(true);
    Ok(header)
}

pub(super) fn is_bearer(header: &HeaderValue) -> bool {
    header.as_bytes().starts_with(b"Bearer ")
}

/// Builds a Basic `Authorization` header, using the HTTP client for the encoding.
fn basic_header(
    client: &Client,
    username: &str,
    password: &str,
) -> Result<HeaderValue, RequestFailure> {
    let request = client.get("http://localhost").basic_auth(username, Some(password)).build();
    let header = request.ok().and_then(|mut r| r.headers_mut().remove(AUTHORIZATION));
    header.ok_or_else(|| auth_failure("the user or the password cannot be sent"))
}

fn auth_failure(message: &str) -> RequestFailure {
    RequestFailure::Unauthorized(ErrorResponse::from_message(message))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_is_read_from_either_field() {
        for (server, response) in [
            ("GitHub", r#"{"token":"t"}"#),
            ("Azure", r#"{"access_token":"t"}"#),
            ("Docker Hub", r#"{"token":"t","access_token":"t","expires_in":300}"#),
            ("Harbor", r#"{"token":"t","access_token":"","expires_in":1800}"#),
            ("null token", r#"{"token":null,"access_token":"t"}"#),
        ] {
            let issued: TokenResponse = serde_json::from_str(response).unwrap();
            assert_eq!(issued.token().as_deref(), Some("t"), "{server}");
        }
        assert!(serde_json::from_str::<TokenResponse>("{}").unwrap().token().is_none());
    }
}
